use super::*;
use holdfast_executor::config;
use holdfast_executor::mailbox::Account;
use holdfast_net::tls::{Link as Use, Tls};
use mio::{Events, Poll as Epoll};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};

const LINK: LinkId = LinkId::Accepted(1);
const LONG: Duration = Duration::from_secs(10);

/// One end of a link, recording the notifications that its executor would receive.
struct End {
    poll: Epoll,
    links: Links,
    asks: holdfast_executor::forwarding::Links,
    ends: Ends,
    queued: Account,
    is_open: bool,
    is_lost: bool,
    bytes: Vec<u8>,
}

impl End {
    fn new() -> End {
        let (links, asks, ends) = Links::new();
        End {
            poll: Epoll::new().expect("an epoll"),
            links,
            asks,
            ends,
            queued: Account::default(),
            is_open: false,
            is_lost: false,
            bytes: Vec::new(),
        }
    }

    fn on(stream: Transport) -> End {
        let mut end = End::new();
        end.make(LINK, Ok(stream));
        assert!(end.is_open && !end.is_lost);
        end
    }

    /// Delivers a link as if the control thread had established it.
    fn make(&mut self, link: LinkId, stream: io::Result<Transport>) {
        let told = self.ends.made.send(Made { link, stream });
        assert!(told.is_ok(), "the driver is there");
        self.turn();
    }

    fn ask(&self, asked: ToLinks) {
        assert!(self.asks.send(asked).is_ok(), "the driver is there");
    }

    fn send(&self, bytes: &[u8]) {
        self.ask(ToLinks::Send {
            link: LINK,
            bytes: bytes.to_vec().into(),
            counted: self.queued.charge(bytes.len()),
        });
    }

    fn turn(&mut self) {
        let mut events = Events::with_capacity(16);
        let timeout = match self.links.has_unread() {
            true => Duration::ZERO,
            false => Duration::from_millis(1),
        };
        let polled = self.poll.poll(&mut events, Some(timeout));
        polled.expect("an epoll");
        let registry = self.poll.registry();
        for event in &events {
            let (read, write) = (event.is_readable(), event.is_writable());
            self.links.on_event(event.token().0, read, write, registry);
        }
        let mut tell = |news| match news {
            FromLinks::Open { .. } => self.is_open = true,
            FromLinks::Bytes { bytes, .. } => self.bytes.extend(bytes),
            FromLinks::Lost { .. } | FromLinks::Refused { .. } => self.is_lost = true,
        };
        self.links.take_made(registry, &mut tell);
        self.links.read(registry, &mut [0; 10_000], &mut tell);
        self.links.write(registry);
    }
}

/// Runs turns on both ends until `is_done` returns true.
fn run(a: &mut End, b: &mut End, is_done: impl Fn(&End, &End) -> bool) {
    let began = std::time::Instant::now();
    while !is_done(a, b) {
        assert!(
            began.elapsed() < LONG,
            "{} {}",
            a.bytes.len(),
            b.bytes.len()
        );
        a.turn();
        b.turn();
    }
}

fn runtime() -> Runtime {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime")
}

async fn connected() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let a = TcpStream::connect(listener.local_addr().expect("its address"));
    let (a, b) = tokio::join!(a, listener.accept());
    (a.expect("a connection"), b.expect("a connection").0)
}

fn connected_by_tcp(runtime: &Runtime) -> (Transport, Transport) {
    let (a, b) = runtime.block_on(connected());
    (Transport::Tcp(a), Transport::Tcp(b))
}

/// Connects two streams over TLS, as nodes do with `tls-cluster`.
async fn connected_by_tls() -> (Transport, Transport) {
    let own = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]);
    let own = own.expect("a certificate");
    let dir = tempfile::tempdir().expect("a directory");
    let [cert, key] = ["cert", "key"].map(|name| dir.path().join(name).display().to_string());
    std::fs::write(&cert, own.cert.pem()).expect("there is room");
    std::fs::write(&key, own.signing_key.serialize_pem()).expect("there is room");
    let config = config::from_args(&[
        "--tls-cluster",
        "yes",
        "--tls-cert-file",
        &cert,
        "--tls-key-file",
        &key,
        "--tls-ca-cert-file",
        &cert,
    ]);
    let tls = Tls::default();
    tls.put(Tls::prepare(&config.expect("a configuration")).expect("its files"));
    let (a, b) = connected().await;
    let (a, b) = tokio::join!(tls.connect(Use::Cluster, a), tls.accept(Use::Cluster, b));
    (
        a.expect("a handshake").into(),
        b.expect("a handshake").into(),
    )
}

#[test]
fn large_bidirectional_transfer_arrives_in_order() {
    let runtime = runtime();
    let by_tls = runtime.block_on(connected_by_tls());
    assert!(matches!(by_tls.0, Transport::Other(_)));
    for (a, b) in [connected_by_tcp(&runtime), by_tls] {
        let (mut a, mut b) = (End::on(a), End::on(b));
        // Send more than the socket buffers hold, in small and large chunks.
        let pieces = [10, 100_000, 1, 20_000_000, 70_000, 0, 500];
        let all: Vec<u8> = (0..pieces.iter().sum())
            .map(|at| (at % 251) as u8)
            .collect();
        for end in [&a, &b] {
            let mut rest = &all[..];
            for len in pieces {
                let (piece, behind) = rest.split_at(len);
                end.send(piece);
                rest = behind;
            }
        }
        a.turn();
        assert!(a.queued.get() > 0, "what is unwritten counts");
        run(&mut a, &mut b, |a, b| {
            a.bytes.len() + b.bytes.len() == 2 * all.len()
        });
        assert!(a.bytes == all && b.bytes == all);
        assert_eq!((a.queued.get(), b.queued.get()), (0, 0));
    }
}

#[test]
fn data_sent_before_close_is_delivered() {
    let runtime = runtime();
    let (a, b) = connected_by_tcp(&runtime);
    let (mut a, mut b) = (End::on(a), End::on(b));
    let last = vec![7; 20_000_000];
    a.send(&last);
    a.ask(ToLinks::Close { link: LINK });
    run(&mut a, &mut b, |_, b| b.is_lost);
    assert!(b.bytes == last);
    assert!(!a.is_lost, "the closing side gets no further notifications");
}

#[test]
fn link_can_be_closed_before_it_is_established() {
    let (stream, b) = connected_by_tcp(&runtime());
    let (mut a, mut b) = (End::new(), End::on(b));
    let node = NodeId([1; 20]);
    for link in [1, 2] {
        a.ask(ToLinks::Dial { link, node });
        a.turn();
        assert_eq!(a.ends.wanted.try_recv(), Ok((link, node)));
    }
    let closed = LinkId::Dialled(1);
    a.ask(ToLinks::Close { link: closed });
    a.turn();
    a.make(closed, Ok(stream));
    run(&mut a, &mut b, |_, b| b.is_lost);
    assert!(!a.is_open && !a.is_lost);
    a.make(LinkId::Dialled(2), Err(io::ErrorKind::NotFound.into()));
    assert!(!a.is_open && a.is_lost);
}
