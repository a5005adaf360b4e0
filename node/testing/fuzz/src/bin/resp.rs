//! RESP requests and replies, and the quoting of inline commands.
#![no_main]

mod harness;

use harness::{Parser, Seeds, texts, written};
use holdfast_resp::quoting::{quote, split_bytes};
use holdfast_resp::skip::Skip;
use holdfast_resp::{Limits, Parse, ProtocolError, RequestParser, parse_i64, reply, write};

const PARSERS: &[Parser] = &[
    (requests, request_seeds),
    (replies, reply_seeds),
    (words, request_seeds),
];

type Command = Vec<Vec<u8>>;

/// Parses `data`, which arrives `step` bytes at a time.
fn commands(data: &[u8], step: usize, limits: &Limits) -> Vec<Result<Command, ProtocolError>> {
    let (mut parser, mut found) = (RequestParser::new(), Vec::new());
    let (mut start, mut end) = (0, 0);
    loop {
        let buffer = &data[start..end];
        match parser.parse(buffer, limits) {
            Ok(Parse::Incomplete { .. }) if end == data.len() => return found,
            Ok(Parse::Incomplete { .. }) => end = data.len().min(end + step),
            Ok(Parse::Empty { consumed }) => start += consumed,
            Ok(Parse::Command { consumed }) => {
                found.push(Ok(parser.args(buffer).map(Vec::from).collect()));
                start += consumed;
            }
            Err(error) => {
                found.push(Err(error));
                return found;
            }
        }
    }
}

fn requests(data: &[u8]) {
    let strict = Limits {
        bulk_bytes_max: 50,
        authenticated: false,
    };
    let forwarded = Limits {
        bulk_bytes_max: usize::MAX,
        authenticated: true,
    };
    for limits in [strict, forwarded] {
        let whole = commands(data, data.len(), &limits);
        assert_eq!(whole, commands(data, 1 + data.len() % 7, &limits));
        for command in whole.into_iter().flatten() {
            let bytes = written(|out| write::command(out, &command));
            assert_eq!(commands(&bytes, bytes.len(), &forwarded), [Ok(command)]);
        }
    }
}

fn request_seeds() -> Seeds {
    let mut seeds = texts(&[
        "SET \"a\\x41\\n\" 'b\\''\r\n\nPING\n",
        "*0\r\n*-1\r\n",
        "-12",
    ]);
    seeds.push(written(|out| {
        write::command(out, &["SET", "a longer key", &"v".repeat(100)])
    }));
    seeds
}

/// Finds the end of the first reply, which arrives `step` bytes at a time.
fn reply_len(data: &[u8], step: usize) -> Result<Option<usize>, reply::InvalidReply> {
    let (mut skip, mut len) = (Skip::default(), 0);
    for piece in data.chunks(step) {
        let (taken, is_complete) = skip.on_bytes(piece)?;
        len += taken;
        if is_complete {
            return Ok(Some(len));
        }
    }
    Ok(None)
}

fn replies(data: &[u8]) {
    let skipped = reply_len(data, usize::MAX);
    assert_eq!(skipped, reply_len(data, 1 + data.len() % 7));
    if let Ok(Some((_, len))) = reply::parse(data) {
        assert_eq!(reply::parse(&data[..len - 1]), Ok(None));
        // RESP forbids a bare line feed in a line, and only `Skip` ends the line there.
        if data[..len]
            .windows(2)
            .all(|it| it[1] != b'\n' || it[0] == b'\r')
        {
            assert_eq!(skipped, Ok(Some(len)));
        }
    }
}

fn reply_seeds() -> Seeds {
    texts(&[
        "*4\r\n+OK\r\n-ERR no\r\n:-12\r\n$2\r\nab\r\n",
        "%1\r\n,1.5\r\n~2\r\n#t\r\n_\r\n",
        "|1\r\n(12\r\n$-1\r\n>2\r\n=5\r\ntxt:a\r\n!1\r\ne\r\n",
    ])
}

fn words(data: &[u8]) {
    assert_eq!(split_bytes(quote(data).as_bytes()).unwrap(), [data]);
    if let Some(number) = parse_i64(data) {
        assert_eq!(number.to_string().as_bytes(), data);
    }
}
