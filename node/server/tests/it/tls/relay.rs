//! Tests members that are connected through a man-in-the-middle relay, which terminates TLS with a
//! valid client certificate.

use super::certificates::{Authority, certificate};
use crate::harness::{Client, Cluster};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::version::TLS13;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

const LOCAL: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const PASSWORD: &str = "a-long-secret";
const VALUE: &str = "only-members-may-read-this";

/// The bytes that have passed through the relay, after TLS decryption.
type Seen = Arc<Mutex<Vec<u8>>>;

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    seen: &Seen,
) -> io::Result<()> {
    let mut bytes = vec![0; 1 << 16];
    loop {
        let len = from.read(&mut bytes).await?;
        if len == 0 {
            return Ok(());
        }
        seen.lock().expect("no panic").extend(&bytes[..len]);
        to.write_all(&bytes[..len]).await?;
        to.flush().await?;
    }
}

async fn relay(listener: TcpListener, port: u16, tls: (TlsAcceptor, TlsConnector), seen: Seen) {
    while let Ok((caller, _)) = listener.accept().await {
        let ((acceptor, connector), seen) = (tls.clone(), seen.clone());
        tokio::spawn(async move {
            let caller = split(acceptor.accept(caller).await?);
            let member = TcpStream::connect((LOCAL, port)).await?;
            let member = split(connector.connect(ServerName::from(LOCAL), member).await?);
            tokio::select! {
                ended = copy(caller.0, member.1, &seen) => ended,
                ended = copy(member.0, caller.1, &seen) => ended,
            }
        });
    }
}

#[test]
fn a_relay_reads_neither_the_log_nor_forwarded_commands_nor_the_password() {
    let authority = Authority::new();
    let key = PrivateKeyDer::from_pem_file(authority.path("client.key")).expect("a key");
    let server = ServerConfig::builder_with_provider(Arc::new(holdfast_certificates::provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| {
            let chain = vec![certificate(&authority.path("client.crt"))];
            builder.with_no_client_auth().with_single_cert(chain, key)
        });
    let tls = (
        TlsAcceptor::from(Arc::new(server.expect("a configuration"))),
        TlsConnector::from(Arc::new(authority.client(true, &TLS13))),
    );
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().expect("a runtime");

    let mut cluster = Cluster::new();
    let nodes = cluster.plan_durable_server();
    let (seen, mut places) = (Seen::default(), String::new());
    for node in nodes {
        let listener = runtime.block_on(TcpListener::bind((LOCAL, 0)));
        let listener = listener.expect("a port");
        let relayed = listener.local_addr().expect("bound").port();
        let own = cluster.cluster_port(node);
        runtime.spawn(relay(listener, own, tls.clone(), seen.clone()));
        places += &format!(" 127.0.0.1:{}@{relayed}", cluster.port(node));
        let lines = [
            "tls-cluster yes".into(),
            format!("tls-port {}", cluster.tls_port(node)),
            format!("requirepass {PASSWORD}"),
            format!("cluster-port {own}"),
            format!("cluster-announce-bus-port {relayed}"),
        ];
        for line in lines.into_iter().chain(authority.directives()) {
            cluster.configure(node, &line);
        }
    }
    // The relays run until `_running` is dropped.
    let (_running, ended) = tokio::sync::oneshot::channel::<()>();
    std::thread::spawn(move || runtime.block_on(ended));
    for node in nodes {
        cluster.configure(node, &format!("durable-nodes{places}"));
        cluster.spawn(node);
    }

    // One of the two data nodes forwards the write to the other.
    for node in &nodes[..2] {
        cluster.wait("a replicated write", |cluster| {
            let write = || {
                let mut client = Client::connect(cluster.port(*node)).ok()?;
                client.try_run(&format!("AUTH {PASSWORD}")).ok()?;
                let voters = client.info("durability", "durability_voters")?;
                let reply = client.try_run(&format!("SET key {VALUE}")).ok()?;
                Some(voters == "3" && reply.is_ok())
            };
            write() == Some(true)
        });
    }
    let seen = seen.lock().expect("no panic");
    let has = |text: &[u8]| seen.windows(text.len()).any(|bytes| bytes == text);
    assert!(has(&holdfast_raft_log::MAGIC), "the members use the relay");
    assert!(!has(VALUE.as_bytes()));
    assert!(!has(PASSWORD.as_bytes()));
}
