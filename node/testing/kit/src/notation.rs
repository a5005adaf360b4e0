//! Commands and replies in the one-line notation of `valkey-cli`.

use holdfast_resp::reply::Reply;

/// Splits a command line into arguments, honouring quotes.
pub fn words(line: &str) -> Vec<Vec<u8>> {
    let mut parser = holdfast_resp::RequestParser::new();
    let text = format!("{line}\n");
    parser
        .parse(text.as_bytes(), &Default::default())
        .expect(line);
    parser.args(text.as_bytes()).map(<[u8]>::to_vec).collect()
}

/// Formats a reply on one line.
pub fn show(reply: &Reply) -> String {
    let list = |items: &[Reply]| items.iter().map(show).collect::<Vec<_>>().join(" ");
    match reply {
        Reply::Simple(s) => String::from_utf8_lossy(s).into_owned(),
        Reply::Error(s) => format!("(error) {}", String::from_utf8_lossy(s)),
        Reply::Int(n) => n.to_string(),
        Reply::Bulk(b) | Reply::BigNumber(b) | Reply::Verbatim(_, b) => {
            format!("\"{}\"", b.escape_ascii())
        }
        Reply::Null => "nil".into(),
        Reply::Array(items) | Reply::Set(items) | Reply::Push(items) => {
            format!("[{}]", list(items))
        }
        Reply::Map(pairs) => {
            let pairs: Vec<_> = pairs
                .iter()
                .map(|(k, v)| format!("{}:{}", show(k), show(v)))
                .collect();
            format!("{{{}}}", pairs.join(" "))
        }
        Reply::Double(d) => format!("{d}"),
        Reply::Bool(b) => b.to_string(),
    }
}
