//! Sending commands and receiving replies.

use crate::{ClientError, Info, NodeLine, Reply, Stream, error_text};
use holdfast_resp::{reply, write};
use std::io::{self, ErrorKind, Read, Write};
use std::time::{Duration, Instant};

/// Default limit for the size of one reply.
const REPLY_BYTES_MAX: usize = 64 << 20;

/// Bytes requested from the stream per read. The size doubles whenever a read fills it, because an
/// incomplete reply is parsed again after each read.
const READ_BYTES_MIN: usize = 16 << 10;
const READ_BYTES_MAX: usize = 512 << 10;

/// The first bytes of a TLS alert record, with which some servers reject plaintext.
const TLS_ALERT: &[u8] = b"\x15\x03";

/// A connection to one server, opened by [`Target::connect`](crate::Target::connect).
///
/// After any error other than [`ClientError::Refused`], a reply may still be in flight, so the
/// connection must not be used for further commands.
#[derive(Debug)]
pub struct Connection {
    stream: Stream,
    /// Bytes that were received and not yet returned as a reply.
    received: Vec<u8>,
    /// The buffer for one read.
    chunk: Vec<u8>,
    timeout: Duration,
    reply_bytes_max: usize,
    /// Whether this is a plain TCP connection on which nothing has been received yet.
    may_need_tls: bool,
}

impl Connection {
    pub(crate) fn new(stream: Stream, timeout: Duration, has_answered: bool) -> Connection {
        Connection {
            may_need_tls: !has_answered && matches!(stream, Stream::Tcp(_)),
            stream,
            received: Vec::new(),
            chunk: vec![0; READ_BYTES_MIN],
            timeout,
            reply_bytes_max: REPLY_BYTES_MAX,
        }
    }

    /// Sets how long one whole reply may take, and how long a write may block.
    ///
    /// # Errors
    /// `timeout` is zero.
    pub fn set_timeout(&mut self, timeout: Duration) -> Result<(), ClientError> {
        self.stream.set_timeouts(timeout)?;
        self.timeout = timeout;
        Ok(())
    }

    /// Sets the size limit of one reply. The default is 64 MiB.
    pub fn set_reply_bytes_max(&mut self, bytes: usize) {
        self.reply_bytes_max = bytes;
    }

    /// Sends a command without waiting for its reply.
    ///
    /// # Errors
    /// [`ClientError::Io`]
    pub fn send<A: AsRef<[u8]>>(&mut self, args: &[A]) -> Result<(), ClientError> {
        let mut request = Vec::new();
        write::command(&mut request, args);
        self.send_raw(&request)
    }

    /// Sends bytes that are encoded already.
    ///
    /// # Errors
    /// [`ClientError::Io`]
    pub fn send_raw(&mut self, bytes: &[u8]) -> Result<(), ClientError> {
        self.stream.write_all(bytes)?;
        Ok(self.stream.flush()?)
    }

    /// Waits for the next message, which may be an error reply or a RESP3 push.
    ///
    /// # Errors
    /// [`ClientError::Io`] or [`ClientError::Garbled`]
    pub fn receive(&mut self) -> Result<Reply, ClientError> {
        self.receive_until(Instant::now() + self.timeout)
    }

    fn receive_until(&mut self, deadline: Instant) -> Result<Reply, ClientError> {
        let mut is_first_read = true;
        loop {
            let parsed = reply::parse(&self.received);
            match parsed.map_err(|error| ClientError::Garbled(error.to_string()))? {
                Some((reply, taken)) => {
                    self.received.drain(..taken);
                    // Keep the room for a large reply only while such replies follow each other.
                    self.received.shrink_to(2 * taken.max(READ_BYTES_MAX));
                    return Ok(reply);
                }
                None if self.received.len() >= self.reply_bytes_max => {
                    return Err(ClientError::Garbled("unterminated reply".into()));
                }
                None => {}
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(io::Error::from(ErrorKind::TimedOut).into());
            }
            // The first read can use the socket's configured timeout. Later reads must be limited
            // to the time that remains until the deadline.
            if std::mem::take(&mut is_first_read) {
                self.read()?;
            } else {
                self.stream.set_timeouts(left)?;
                let read = self.read();
                self.stream.set_timeouts(self.timeout)?;
                read?;
            }
        }
    }

    fn read(&mut self) -> Result<(), ClientError> {
        let chunk = &mut self.chunk;
        let read = self.stream.read(chunk);
        let is_rejected = match &read {
            Ok(bytes) => *bytes == 0 || chunk.starts_with(TLS_ALERT),
            Err(error) => error.kind() == ErrorKind::ConnectionReset,
        };
        if self.may_need_tls && is_rejected {
            let text =
                "the connection was closed without a reply. If this is a TLS port, use --tls";
            return Err(ClientError::Io(text.into()));
        }
        self.may_need_tls &= read.is_err();
        match read {
            Ok(0) => return Err(ClientError::Io("the connection was closed".into())),
            Ok(bytes) => {
                self.received.extend_from_slice(&chunk[..bytes]);
                if bytes == chunk.len() {
                    chunk.resize((2 * bytes).min(READ_BYTES_MAX), 0);
                }
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// The next message that is not a push.
    fn receive_reply(&mut self) -> Result<Reply, ClientError> {
        let deadline = Instant::now() + self.timeout;
        loop {
            match self.receive_until(deadline)? {
                Reply::Push(_) => {}
                reply => return Ok(reply),
            }
        }
    }

    /// Sends a command and returns its reply, which may be [`Reply::Error`]. Pushes are discarded.
    ///
    /// # Errors
    /// [`ClientError::Io`] or [`ClientError::Garbled`]
    pub fn call<A: AsRef<[u8]>>(&mut self, args: &[A]) -> Result<Reply, ClientError> {
        self.send(args)?;
        self.receive_reply()
    }

    /// Like [`Connection::call`] for several commands, which are all sent before a reply is read.
    ///
    /// # Errors
    /// [`ClientError::Io`] or [`ClientError::Garbled`]
    pub fn pipeline<A: AsRef<[u8]>>(
        &mut self,
        commands: &[impl AsRef<[A]>],
    ) -> Result<Vec<Reply>, ClientError> {
        let mut request = Vec::new();
        for command in commands {
            write::command(&mut request, command.as_ref());
        }
        self.send_raw(&request)?;
        commands.iter().map(|_| self.receive_reply()).collect()
    }

    /// Like [`Connection::call`], but an error reply is an error.
    ///
    /// # Errors
    /// Any [`ClientError`].
    pub fn query<A: AsRef<[u8]>>(&mut self, args: &[A]) -> Result<Reply, ClientError> {
        match self.call(args)? {
            Reply::Error(text) => Err(ClientError::Refused(error_text(&text))),
            reply => Ok(reply),
        }
    }

    /// Like [`Connection::query`], for commands that reply with a string.
    ///
    /// # Errors
    /// Any [`ClientError`].
    pub fn text(&mut self, args: &[&str]) -> Result<String, ClientError> {
        let reply = self.query(args)?;
        let text = reply.as_bytes().map(lossy);
        text.ok_or_else(|| ClientError::Garbled(format!("{reply:?}")))
    }

    /// One section of `INFO`.
    ///
    /// # Errors
    /// Any [`ClientError`].
    pub fn info(&mut self, section: &str) -> Result<Info, ClientError> {
        self.text(&["INFO", section]).map(Info::from)
    }

    /// `CLUSTER INFO`
    ///
    /// # Errors
    /// Any [`ClientError`].
    pub fn cluster_info(&mut self) -> Result<Info, ClientError> {
        self.text(&["CLUSTER", "INFO"]).map(Info::from)
    }

    /// `CLUSTER NODES`
    ///
    /// # Errors
    /// Any [`ClientError`].
    pub fn cluster_nodes(&mut self) -> Result<Vec<NodeLine>, ClientError> {
        Ok(NodeLine::parse_all(&self.text(&["CLUSTER", "NODES"])?))
    }

    /// The transport, for writing a large request in pieces.
    pub fn stream(&mut self) -> &mut Stream {
        &mut self.stream
    }

    /// The transport, for a caller with its own event loop. Unread replies are discarded.
    pub fn into_stream(self) -> Stream {
        self.stream
    }
}

fn lossy(text: &[u8]) -> String {
    String::from_utf8_lossy(text).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Address, Target};
    use std::net::{TcpListener, TcpStream};
    use std::thread::{sleep, spawn};

    const PING: &str = "*1\r\n$4\r\nPING\r\n";

    /// Runs `client` against a server that expects `request` and then runs `respond`.
    fn exchange<T>(
        request: String,
        respond: impl FnOnce(TcpStream) + Send + 'static,
        client: impl FnOnce(Target) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("bound").port();
        let server = spawn(move || {
            let (mut stream, _) = listener.accept().expect("a client");
            let mut received = vec![0; request.len()];
            stream.read_exact(&mut received).expect("a request");
            assert_eq!(lossy(&received), request);
            respond(stream);
        });
        let result = client(Target::plain(Address::Tcp("127.0.0.1".into(), port)));
        server.join().expect("the expected request");
        result
    }

    fn sends(reply: &'static str) -> impl FnOnce(TcpStream) + Send {
        move |mut stream| stream.write_all(reply.as_bytes()).expect("sent")
    }

    fn answer(reply: &'static str) -> Result<String, ClientError> {
        exchange(PING.into(), sends(reply), |it| {
            it.connect()?.text(&["PING"])
        })
    }

    #[test]
    fn parses_each_reply_type() {
        assert_eq!(answer("+PONG\r\n"), Ok("PONG".into()));
        assert_eq!(answer("$5\r\na\r\nbc\r\n"), Ok("a\r\nbc".into()));
        let refused = ClientError::Refused("ERR no".into());
        assert_eq!(answer("-ERR no\r\n"), Err(refused));
    }

    #[test]
    fn malformed_reply_is_an_error() {
        assert!(matches!(answer("hello\r\n"), Err(ClientError::Garbled(_))));
        assert!(matches!(answer(":1\r\n"), Err(ClientError::Garbled(_))));
        assert!(matches!(answer("$5\r\nab"), Err(ClientError::Io(_))));
    }

    #[test]
    fn a_pipeline_returns_error_replies_and_skips_pushes() {
        let replies = exchange(
            PING.repeat(2),
            sends("-ERR no\r\n>1\r\n+push\r\n:2\r\n"),
            |it| it.connect()?.pipeline(&[["PING"], ["PING"]]),
        );
        assert_eq!(
            replies,
            Ok(vec![Reply::Error(b"ERR no".to_vec()), Reply::Int(2)])
        );
    }

    #[test]
    fn a_rejected_login_is_an_error() {
        let request = "*3\r\n$4\r\nAUTH\r\n$3\r\nann\r\n$1\r\nx\r\n".to_owned();
        let result = exchange(request, sends("-WRONGPASS no\r\n"), |mut it| {
            (it.user, it.password) = (Some("ann".into()), Some("x".into()));
            it.connect()
        });
        assert!(matches!(result, Err(ClientError::Refused(text)) if text.contains("WRONGPASS")));
    }

    #[test]
    fn a_server_without_auth_does_not_reveal_the_password() {
        let request = "*2\r\n$4\r\nAUTH\r\n$6\r\nsecret\r\n".to_owned();
        let reply = "-ERR unknown command 'AUTH', with args beginning with: 'secret' \r\n";
        let result = exchange(request, sends(reply), |mut it| {
            it.password = Some("secret".into());
            it.connect().map(drop)
        });
        let error = result.expect_err("refused").to_string();
        assert!(error.ends_with("unknown command 'AUTH'"), "{error}");
    }

    #[test]
    fn only_the_needed_password_is_accepted() {
        let request = "*2\r\n$4\r\nINFO\r\n$6\r\nserver\r\n";
        for (replies, expected) in [
            ("+\r\n", None),
            ("-NOAUTH\r\n+OK\r\n", Some("x\n")),
            ("-NOAUTH\r\n-WRONGPASS\r\n+OK\r\n", Some("x")),
        ] {
            let respond = move |mut stream: TcpStream| {
                stream.write_all(replies.as_bytes()).expect("sent");
                stream.read_to_end(&mut Vec::new()).expect("closed");
            };
            let result = exchange(request.into(), respond, |mut it| {
                (it.password, it.is_login_optional) = (Some("x\n".into()), true);
                it.with_accepted_password()
            });
            assert_eq!(result.expect("a login").password.as_deref(), expected);
        }
    }

    #[test]
    fn the_timeout_covers_the_whole_reply() {
        let trickle = |mut stream: TcpStream| {
            while stream.write_all(b"+").is_ok() {
                sleep(Duration::from_millis(10));
            }
        };
        let result = exchange(PING.into(), trickle, |it| {
            it.connect_within(Duration::from_millis(200))?
                .call(&["PING"])
        });
        assert_eq!(result, Err(ClientError::Io("no answer in time".into())));
    }

    #[test]
    fn the_size_of_a_reply_is_limited() {
        let result = exchange(PING.into(), sends("$100\r\n0123456789"), |it| {
            let mut connection = it.connect()?;
            connection.set_reply_bytes_max(8);
            connection.call(&["PING"])
        });
        assert!(matches!(result, Err(ClientError::Garbled(_))), "{result:?}");
    }

    #[test]
    fn a_server_that_has_answered_before_is_no_tls_port() {
        let result = exchange(PING.into(), sends(""), |it| {
            let mut target = it.clone();
            target.has_answered = true;
            target.connect()?.call(&["PING"])
        });
        let error = result.expect_err("closed").to_string();
        assert!(!error.contains("--tls"), "{error}");
    }

    #[test]
    fn a_close_before_any_reply_suggests_tls() {
        for (reply, suggests) in [
            ("", true),
            ("\x15\x03\x03\0\x02\x02\x32", true),
            ("+PO", false),
        ] {
            let error = answer(reply).expect_err("closed").to_string();
            assert_eq!(error.contains("--tls"), suggests, "{error}");
        }
    }
}
