//! Exposes the decoders of forwarding frames to the `member` fuzz target.

use super::frames::{self, Choices, Kind, NO_CLIENT, Offer, Recover, Recovered, WatchMark};
use super::proxy::wire::{self, Lead, Progress, Wishes};
use super::read_index::ReadIndex;
use super::subscribers::Counts;
use crate::connection::forwarded_client::End;
use crate::pubsub::remote::Published;

/// Decodes the payload of each frame as every kind of message, and the remaining bytes too.
pub fn stream(data: &[u8]) {
    let mut at = 0;
    while let Ok(Some(frame)) = frames::next(data, at) {
        assert_eq!(frames::next(&data[..frame.rest.end - 1], at), Ok(None));
        at = frame.rest.end;
        payload(&data[frame.rest]);
    }
    payload(&data[at..]);
}

fn written(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    write(&mut out);
    out
}

fn unframed(put: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let bytes = written(put);
    bytes[frames::next(&bytes, 0).unwrap().unwrap().rest].to_vec()
}

fn payload(data: &[u8]) {
    if let Ok(it) = Choices::decode(data) {
        assert_eq!(Choices::decode(&written(|out| it.encode(out))), Ok(it));
    }
    if let Ok(it) = Offer::decode(data) {
        assert_eq!(Offer::decode(&unframed(|out| it.put(out))), Ok(it));
    }
    if let Ok(it) = Recover::decode(data) {
        assert!(data.starts_with(&unframed(|out| it.put(out, NO_CLIENT))));
    }
    if let Ok(it) = Recovered::decode(data) {
        let bytes = unframed(|out| it.put(out, NO_CLIENT));
        assert_eq!(Recovered::decode(&bytes), Ok(it));
    }
    if let Ok(it) = Lead::decode(data) {
        assert_eq!(Lead::decode(&written(|out| it.encode(out))), Ok(it));
    }
    let end = End::decode(data);
    assert_eq!(End::decode(&written(|out| end.encode(out))), end);
    let _ = (WatchMark::decode_all(data), Published::decode(data));
    let _ = (ReadIndex::decode(data), Counts::decode(data));
    let _ = (Progress::decode(data), Wishes::decode(data));
    let _ = (
        wire::open(data),
        wire::credentials(data),
        wire::verdict(data),
    );
}

pub fn seeds() -> Vec<Vec<u8>> {
    vec![
        written(Offer::request),
        written(|out| Recovered::Executed(vec![b"+OK\r\n"]).put(out, NO_CLIENT)),
        // Zeros are valid in most fields. The second seed has room for a slot bitmap.
        vec![0; 140],
        written(|out| frames::put_bytes(out, Kind::Proxy, NO_CLIENT, &[0; 2100])),
    ]
}
