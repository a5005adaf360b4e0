//! `MIGRATE`: sends keys to another server, and deletes them here once that server has stored them
//! durably.
//!
//! Valkey blocks entirely for the duration. Holdfast pauses only writes to the keys' slots. A key
//! is deleted only if no write can have intervened: if the pause ends early because this node loses
//! leadership, the command fails and the keys remain on both sides.

use super::peer::{Credentials, connect_from_any, read_reply};
use super::sockets::{KEPT_FOR, Sockets};
use bytes::Bytes;
use holdfast_executor::mailbox::{DeferredToken, ExecutorHandle};
use holdfast_executor::migrate::command::{Dumped, Migrate, MigrateFailure};
use holdfast_executor::requests::{CollectKeys, FinishMigrate, NoteSockets};
use holdfast_feed::migrated::{Fingerprint, fingerprint};
use holdfast_net::tls::Link;
use holdfast_net::tls::peer::PeerStream;
use holdfast_resp::reply::Reply;
use holdfast_resp::write;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;

/// Number of attempts to make while the primary is briefly without a lease.
const LEASE_TRIES: u32 = 100;
/// Delay between these attempts.
const LEASE_WAIT: Duration = Duration::from_millis(10);

/// The error returned when sending is aborted because leadership may have been lost.
const REPLACED: &str =
    "IOERR another node may now lead this shard. The keys may exist on both nodes";

/// Executes a `MIGRATE` command. `db` is the client's selected database.
pub async fn run(
    executor: ExecutorHandle,
    sockets: Arc<Sockets>,
    token: DeferredToken,
    argv: Vec<Bytes>,
    db: u16,
    asking: bool,
) {
    let mut answer = Vec::new();
    let mut gone = Vec::new();
    match Migrate::parse(&argv) {
        Err(error) => write::error(&mut answer, error.as_bytes()),
        Ok(command) => {
            let mut tries = 0;
            let dumped = loop {
                let collect = CollectKeys(token, db, command.keys.clone());
                let dumped = executor.run(collect).await;
                match dumped {
                    // Writes to the slot are paused by another operation. That is temporary, so
                    // retry without a limit.
                    Ok(Err(MigrateFailure::Paused)) => {}
                    Ok(Err(MigrateFailure::NotLeading)) if tries < LEASE_TRIES => tries += 1,
                    dumped => break dumped,
                }
                tokio::time::sleep(LEASE_WAIT).await;
            };
            match dumped {
                Err(_) => return,
                Ok(Err(MigrateFailure::Moved)) => {
                    write::error(&mut answer, b"TRYAGAIN The keys have moved to another node");
                }
                Ok(Err(_)) => write::error(&mut answer, b"ERR This node has lost its leadership"),
                Ok(Ok(dumped)) if dumped.is_empty() => write::simple(&mut answer, "NOKEY"),
                Ok(Ok(dumped)) => {
                    let sending = send(&command, &dumped, asking, &sockets);
                    let (there, error, kept) = while_leading(&executor, token, sending).await;
                    if let Some(number) = kept {
                        tokio::spawn(expire(executor.clone(), sockets.clone(), number));
                    }
                    if !command.copy {
                        gone = there;
                    }
                    match error {
                        None => write::ok(&mut answer),
                        Some(error) => write::error(&mut answer, error.as_bytes()),
                    }
                }
            }
        }
    }
    loop {
        let (keys, fingerprints) = gone.iter().cloned().unzip();
        let finish = FinishMigrate(
            token,
            db,
            keys,
            fingerprints,
            answer.clone(),
            sockets.count(),
        );
        // If the executor has exited, no client is waiting for the reply.
        if executor.run(finish).await != Ok(false) {
            return;
        }
        tokio::time::sleep(LEASE_WAIT).await;
    }
}

/// Closes a cached connection after its idle timeout.
async fn expire(executor: ExecutorHandle, sockets: Arc<Sockets>, number: u64) {
    tokio::time::sleep(KEPT_FOR).await;
    sockets.expire(number);
    // Fails only if the executor has exited.
    let _ = executor.run(NoteSockets(sockets.count())).await;
}

/// A key that the target has stored, and the fingerprint of its value.
type Stored = (Vec<u8>, Fingerprint);

/// The keys that the target acknowledged, the error if any, and the connection's number if it was
/// cached.
type Sent = (Vec<Stored>, Option<String>, Option<u64>);

/// Runs `sending`, but aborts it once another node may have become the shard's leader.
///
/// Otherwise, during a partition, the keys could sit in the send buffer and reach the target after
/// the network heals. That stale copy could restore keys that clients have since deleted, or
/// overwrite newer values.
async fn while_leading(
    executor: &ExecutorHandle,
    token: DeferredToken,
    sending: impl Future<Output = Sent>,
) -> Sent {
    tokio::select! {
        biased;
        sent = sending => sent,
        // Dropping the future resets the connection, so the kernel discards unsent data.
        () = until_replaced(executor, token) => (Vec::new(), Some(REPLACED.into()), None),
    }
}

/// Returns once this node has lost its leadership, or has been without a lease for a second.
async fn until_replaced(executor: &ExecutorHandle, token: DeferredToken) {
    let mut tries = 0;
    while tries < LEASE_TRIES {
        tokio::time::sleep(LEASE_WAIT).await;
        match executor.read_now(move |ex| ex.sends_keys(token)).await {
            Ok(Some(true)) => tries = 0,
            Ok(Some(false)) => tries += 1,
            // If the executor has exited, this node is no longer the leader.
            Ok(None) | Err(_) => return,
        }
    }
}

async fn send(command: &Migrate, dumped: &[Dumped], asking: bool, sockets: &Sockets) -> Sent {
    let (host, port) = (&command.host, command.port);
    if let Some(stream) = sockets.take(host, port) {
        let sent = send_on(stream, command, dumped, asking, sockets).await;
        match sent {
            // The peer may have closed the cached connection. Retry once on a new one.
            Err(Broken { heard: false, .. }) => {}
            Err(broken) => return (broken.there, Some(broken.error), None),
            Ok(sent) => return sent,
        }
    }
    let way = (&sockets.tls, Link::Cluster);
    let Ok(stream) = connect_from_any(host, port, way, command.timeout).await else {
        let error = "IOERR error or timeout connecting to the client";
        return (Vec::new(), Some(error.into()), None);
    };
    match send_on(stream, command, dumped, asking, sockets).await {
        Ok(sent) => sent,
        Err(broken) => (broken.there, Some(broken.error), None),
    }
}

/// A transfer that failed with a connection error or a timeout.
struct Broken {
    there: Vec<Stored>,
    error: String,
    /// Whether the peer has replied or may still do so, in which case a retry is unsafe.
    heard: bool,
}

async fn send_on(
    mut stream: PeerStream,
    command: &Migrate,
    dumped: &[Dumped],
    asking: bool,
    sockets: &Sockets,
) -> Result<Sent, Broken> {
    let mut there = Vec::new();
    let mut out = Vec::new();
    let credentials = Credentials {
        user: command.user.clone(),
        password: command.password.clone(),
        ..Credentials::default()
    };
    let mut before = usize::from(credentials.write(&mut out));
    write::command(&mut out, &["SELECT", &command.db.to_string()]);
    before += 1;
    let word: &[u8] = if asking {
        b"RESTORE-ASKING"
    } else {
        b"RESTORE"
    };
    for d in dumped {
        let ttl = d.ttl_ms.to_string();
        let mut argv: Vec<&[u8]> = vec![word, &d.key, ttl.as_bytes(), &d.payload];
        if command.replace {
            argv.push(b"REPLACE");
        }
        write::command(&mut out, &argv);
    }
    let writing = async {
        stream.write_all(&out).await?;
        stream.flush().await
    };
    let written = tokio::time::timeout(command.timeout, writing).await;
    if !matches!(written, Ok(Ok(()))) {
        return Err(Broken {
            there,
            error: "IOERR error or timeout writing to target instance".into(),
            heard: written.is_err(),
        });
    }
    let mut refused: Option<String> = None;
    let mut misplaced = false;
    let mut buf = Vec::new();
    for i in 0..before + dumped.len() {
        let reply = tokio::time::timeout(command.timeout, read_reply(&mut stream, &mut buf)).await;
        match reply {
            Ok(Ok(Reply::Error(error))) => {
                let text = String::from_utf8_lossy(&error).into_owned();
                refused.get_or_insert(format!("ERR Target instance replied with error: {text}"));
                // If `AUTH` or `SELECT` failed, the keys that follow do not reach the intended
                // database.
                misplaced |= i < before;
            }
            Ok(Ok(_)) => {
                if let Some(d) = i.checked_sub(before).and_then(|i| dumped.get(i))
                    && !misplaced
                {
                    there.push((d.key.clone(), fingerprint(command.db, &d.payload)));
                }
            }
            Ok(Err(_)) | Err(_) => {
                let error = "IOERR error or timeout reading to target instance";
                return Err(Broken {
                    there,
                    error: refused.unwrap_or_else(|| error.into()),
                    heard: reply.is_err() || i > 0,
                });
            }
        }
    }
    let kept = sockets.keep(&command.host, command.port, stream);
    Ok((there, refused, Some(kept)))
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;
    use holdfast_executor::executor::ConnId;
    use holdfast_executor::mailbox::{Wake, executor_queue};
    use std::io::{ErrorKind, Read};
    use std::net::TcpListener;

    /// Checks that `MIGRATE` sends no keys without leadership. Otherwise the target would execute
    /// the delayed command once the network heals.
    #[tokio::test]
    async fn keys_are_not_sent_without_leadership() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("bound").port().to_string();
        let argv = ["migrate", "127.0.0.1", &port, "k", "0", "60000"];
        let command = Migrate::parse(&argv).expect("a command");
        let dumped = [Dumped {
            key: b"k".to_vec(),
            ttl_ms: 0,
            payload: Vec::new(),
        }];
        let (executor, inbox) = executor_queue(Wake::Channel);
        drop(inbox);
        let (index, serial, seq) = (0, 0, 0);
        let conn = ConnId { index, serial };
        let sockets = Sockets::default();
        let sending = send(&command, &dumped, true, &sockets);
        let sent = while_leading(&executor, DeferredToken { conn, seq }, sending);
        let sent = tokio::time::timeout(Duration::from_secs(10), sent).await;
        let (there, error, _) = sent.expect("it does not wait for an answer");
        assert_eq!((there.len(), error.as_deref()), (0, Some(REPLACED)));

        let (mut stream, _) = listener.accept().expect("a connection");
        let end = stream.read_to_end(&mut Vec::new());
        let error = end.expect_err("the connection was reset");
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    }
}
