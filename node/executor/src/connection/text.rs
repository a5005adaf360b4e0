//! Payloads that are sent to many clients. Long payloads are shared between output buffers instead
//! of copied.

use holdfast_engine::{Blobs, Engine};
use holdfast_resp::UNCHECKED_BYTES;
use std::borrow::Cow;
use std::sync::Arc;

/// Minimum length of a shared payload. For shorter ones, copying is at least as fast.
const SHARED_BYTES_MIN: usize = 16 * 1024;
/// The same, for a payload whose copies would take much memory together.
const WIDELY_SHARED_BYTES_MIN: usize = 1024;

/// A payload that is copied if short and reference-counted if long.
#[derive(Debug)]
pub(crate) enum Text<'a> {
    Short(Cow<'a, [u8]>),
    Long(Arc<Vec<u8>>),
}

impl<'a> Text<'a> {
    /// Creates a payload from a command argument. If the argument was large enough to be read into
    /// its own buffer, that buffer is obtained from the engine and shared instead of copied.
    pub fn of_argument(bytes: &'a [u8], engine: &Engine) -> Text<'a> {
        if bytes.len() < SHARED_BYTES_MIN {
            return Text::Short(bytes.into());
        }
        let offered = engine.offered_at(bytes);
        Text::Long(offered.unwrap_or_else(|| Arc::new(bytes.to_vec())))
    }

    /// Creates a payload from an owned buffer.
    pub fn new(bytes: Vec<u8>) -> Text<'static> {
        match bytes.len() < SHARED_BYTES_MIN {
            true => Text::Short(bytes.into()),
            false => Text::Long(Arc::new(bytes)),
        }
    }

    /// Returns a shared form of a short payload, if it has too many receivers to be copied.
    #[inline]
    pub fn shared_among(&self, receivers: usize) -> Option<Text<'static>> {
        match self {
            Text::Short(it)
                if it.len() >= WIDELY_SHARED_BYTES_MIN
                    && it.len() * receivers > UNCHECKED_BYTES =>
            {
                Some(Text::Long(Arc::new(it.to_vec())))
            }
            _ => None,
        }
    }

    pub fn len(&self) -> usize {
        match self {
            Text::Short(bytes) => bytes.len(),
            Text::Long(bytes) => bytes.len(),
        }
    }

    /// Appends the payload, followed by CRLF.
    pub fn write_line(&self, out: &mut Vec<u8>, blobs: &mut Blobs) {
        match self {
            Text::Short(bytes) => {
                // The line ending alone would otherwise double the buffer.
                out.reserve(bytes.len() + 2);
                out.extend_from_slice(bytes);
            }
            Text::Long(bytes) => blobs.push(out.len(), bytes.clone()),
        }
        out.extend_from_slice(b"\r\n");
    }
}

#[cfg(test)]
mod tests {
    use crate::connection::id::ConnId;
    use crate::tests::Test;

    fn command(argv: &[&str]) -> String {
        let words = argv.iter().map(|word| format!("${}\n{word}\n", word.len()));
        format!("*{}\n{}", argv.len(), words.collect::<String>())
    }

    /// Returns the address and length of the first long slice in a client's output.
    fn long_part(t: &Test, id: ConnId) -> (*const u8, usize) {
        let mut parts = t.ex.core.conns[id].out.ready();
        let part = parts.find(|part| part.len() >= 20_000);
        part.map(|part| (part.as_ptr(), part.len()))
            .expect("a long part")
    }

    #[test]
    fn all_outputs_share_a_long_message() {
        let mut t = Test::new(false);
        let [a, b, own] = [(); 3].map(|()| t.connect());
        t.send(a, "SUBSCRIBE c\n");
        t.send(b, "HELLO 3\nPSUBSCRIBE c*\n");
        t.send(own, "HELLO 3\nSUBSCRIBE c\n");
        for id in [a, b, own] {
            t.read(id);
        }
        for len in [20_000, 200_000] {
            let text = "x".repeat(len);
            t.send(own, &command(&["PUBLISH", "c", &text]));
            let first = long_part(&t, a);
            assert_eq!(first.1, len);
            assert!([b, own].iter().all(|id| long_part(&t, *id) == first));
            assert!(t.ex.core.conns[a].out.pending_bytes() > len);
            let message = format!("3\n$7\nmessage\n$1\nc\n${len}\n{text}\n");
            assert_eq!(t.read(a), format!("*{message}"));
            assert_eq!(t.read(own), format!(":3\n>{message}"));
            let start = ">4\n$8\npmessage\n$2\nc*\n$1\nc\n$";
            assert_eq!(t.read(b), format!("{start}{len}\n{text}\n"));
        }
    }

    #[test]
    fn many_subscribers_share_a_shorter_message() {
        let mut t = Test::new(false);
        let [publisher, subscribers @ ..] = [(); 101].map(|()| t.connect());
        for id in subscribers {
            t.send(id, "SUBSCRIBE c\n");
            t.read(id);
        }
        let text = "x".repeat(15_000);
        t.send(publisher, &command(&["PUBLISH", "c", &text]));
        for id in subscribers {
            assert!(t.ex.core.conns[id].out.room() < text.len());
            assert_eq!(t.read(id), command(&["message", "c", &text]));
        }
    }

    #[test]
    fn monitors_and_caches_share_a_long_key() {
        let mut t = Test::new(false);
        let key = "k".repeat(20_000);
        let clients = [(); 6].map(|()| t.connect());
        let [a, b, c, d, e, f] = clients;
        for id in [a, b] {
            t.send(id, "HELLO 3\nCLIENT TRACKING ON\n");
            t.send(id, &command(&["GET", &key]));
        }
        for id in [c, d] {
            t.send(id, "HELLO 3\nCLIENT TRACKING ON BCAST\n");
        }
        for id in [e, f] {
            t.send(id, "MONITOR\n");
        }
        for id in clients {
            t.read(id);
        }
        let other = t.connect();
        t.send(other, &command(&["SET", &key, "v"]));
        for (one, another) in [(a, b), (c, d), (e, f)] {
            assert_eq!(long_part(&t, one), long_part(&t, another));
        }
        let told = format!(">2\n$10\ninvalidate\n*1\n$20000\n{key}\n");
        assert!([a, b, c, d].iter().all(|id| t.read(*id) == told));
        assert!(t.read(e).ends_with("\" \"v\"\n"));
    }
}
