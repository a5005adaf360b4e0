//! Requests to the metrics server.
#![no_main]

mod harness;
#[path = "../../../../process/src/metrics/request.rs"]
mod request;

use harness::{Parser, Seeds, finish, texts};
use tokio::io::{AsyncReadExt, repeat};

const PARSERS: &[Parser] = &[(head, seeds)];

fn head(data: &[u8]) {
    let whole = finish(request::read(data)).unwrap();
    let (first, second) = data.split_at(data.len() / 2);
    assert_eq!(whole, finish(request::read(first.chain(second))).unwrap());
    // A client that never stops sending gets an answer too.
    let endless = finish(request::read(data.chain(repeat(b'x')))).unwrap();
    assert_eq!(whole.ok(), endless.ok());
}

fn seeds() -> Seeds {
    texts(&[
        "GET /metrics?a=b HTTP/1.1\r\nHost: node\r\n\r\n",
        "\nHEAD http://node/ready HTTP/1.0\n\n",
    ])
}
