//! Tests that the replies and errors of server commands match Valkey's.

use super::Test;
use holdfast_resp::reply;
use holdfast_resp::reply::Reply;

/// Commands and their expected replies, as verified against a Valkey server.
const LINES: &str = include_str!("as_valkey.txt");

fn show(reply: &Reply) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let list = |items: &[Reply]| items.iter().map(show).collect::<Vec<_>>().join(" ");
    match reply {
        Reply::Simple(it) => text(it),
        Reply::Error(it) => format!("(error) {}", text(it)),
        Reply::Int(n) => n.to_string(),
        Reply::Bulk(it) | Reply::BigNumber(it) | Reply::Verbatim(_, it) => {
            format!("\"{}\"", text(it).replace('\\', r"\\").replace('\n', r"\n"))
        }
        Reply::Null => "nil".into(),
        Reply::Array(items) | Reply::Set(items) | Reply::Push(items) => {
            format!("[{}]", list(items))
        }
        Reply::Map(pairs) => {
            let pair = |(key, value): &(Reply, Reply)| format!("{}:{}", show(key), show(value));
            format!(
                "{{{}}}",
                pairs.iter().map(pair).collect::<Vec<_>>().join(" ")
            )
        }
        Reply::Double(n) => n.to_string(),
        Reply::Bool(it) => it.to_string(),
    }
}

#[test]
fn replies_are_those_of_a_valkey() {
    let mut wrong = Vec::new();
    for server in LINES.split("\n\n") {
        let lines = server.lines().filter(|line| !line.starts_with('#'));
        let (directives, lines): (Vec<&str>, Vec<&str>) = lines.partition(|l| l.starts_with('@'));
        let directives = directives
            .iter()
            .filter_map(|line| line[1..].split_once(' '));
        let mut t = Test::with(false, &directives.collect::<Vec<_>>());
        let id = t.connect();
        for line in lines {
            let (command, expect) = line.split_once(" => ").unwrap_or((line, ""));
            t.send(id, &format!("{command}\n"));
            // The command may block briefly.
            t.pass(20);
            let c = &mut t.ex.core.conns[id];
            let bytes = c.out.ready().collect::<Vec<_>>().concat();
            c.out.on_written(bytes.len());
            let told = match reply::parse(&bytes) {
                Ok(Some((reply, len))) if len == bytes.len() => show(&reply),
                _ => format!("not one reply: {}", bytes.escape_ascii()),
            };
            if told != expect && !expect.is_empty() {
                wrong.push(format!("{command} => {told}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
