//! `MIGRATE`: sends keys to another server, and deletes them here once that server has stored them
//! durably.
//!
//! Valkey blocks entirely for the duration. Holdfast pauses only writes to the keys' slots. A key
//! is deleted only if no write can have intervened: if the pause ends early because this node loses
//! leadership, the command fails and the keys remain on both sides.

use super::sockets::{KEPT_FOR, Sockets};
use crate::peers::resp::{self, read_reply};
use bytes::Bytes;
use holdfast_executor::mailbox::{DeferredToken, ExecutorHandle};
use holdfast_executor::migration::migrate_keys::{
    Dumped, Migrate, MigrateFailure, RESTORE_LATE, RESTORE_WITHIN,
};
use holdfast_executor::requests::{CollectKeys, FinishMigrate, NoteSockets};
use holdfast_feed::migrated::{Fingerprint, fingerprint};
use holdfast_raft_log::Transport;
use holdfast_resp::write;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};

/// Number of attempts to make while the primary is briefly without a lease.
const LEASE_TRIES: u32 = 100;
/// Delay between these attempts.
const LEASE_WAIT: Duration = Duration::from_millis(10);
/// The first deadline for a transfer between durable shards, and the transfer rate by which it grows
/// for large values. It normally passes before a crashed source can have a successor.
const WINDOW_MIN: Duration = Duration::from_millis(250);
const BYTES_PER_MS: usize = 50_000;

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
                    // These states are temporary, so retry without a limit.
                    Ok(Err(MigrateFailure::Paused | MigrateFailure::Reading)) => {}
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
                Ok(Err(MigrateFailure::NoMemory)) => {
                    write::error(&mut answer, holdfast_engine::CmdError::NO_MEMORY.as_bytes());
                }
                Ok(Err(MigrateFailure::Unreadable)) => {
                    write::error(&mut answer, holdfast_engine::tier::UNREADABLE.as_bytes());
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
    let Ok(stream) = sockets.connect(command).await else {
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

/// One connection's transfer, and its result so far.
struct Transfer<'a> {
    stream: Transport,
    command: &'a Migrate,
    /// Commands that have not been written yet.
    out: Vec<u8>,
    /// Received bytes that have not been parsed yet.
    buf: Vec<u8>,
    there: Vec<Stored>,
    /// The first error reply.
    refused: Option<String>,
    heard: bool,
}

impl Transfer<'_> {
    async fn flush(&mut self) -> Result<(), &'static str> {
        let out = std::mem::take(&mut self.out);
        let writing = resp::send(&mut self.stream, &out);
        let written = timeout(self.command.timeout, writing).await;
        self.heard |= written.is_err();
        let written = written.ok().and_then(Result::ok);
        written.ok_or("IOERR error or timeout writing to target instance")
    }

    /// Reads a reply, and returns its text if it is an error.
    async fn next_error(&mut self) -> Result<Option<String>, &'static str> {
        let reading = read_reply(&mut self.stream, &mut self.buf);
        let reply = timeout(self.command.timeout, reading).await;
        self.heard |= !matches!(reply, Ok(Err(_)));
        match reply {
            Ok(Ok(reply)) => Ok(resp::accepted(reply).err()),
            Ok(Err(_)) | Err(_) => Err("IOERR error or timeout reading to target instance"),
        }
    }

    fn note_error(&mut self, text: &str) {
        let error = || format!("ERR Target instance replied with error: {text}");
        self.refused.get_or_insert_with(error);
    }

    fn queue_keys(&mut self, word: &[u8], keys: &[Dumped]) {
        for key in keys {
            let ttl = key.ttl_ms.to_string();
            let mut argv: Vec<&[u8]> = vec![word, &key.key, ttl.as_bytes(), &key.payload];
            if self.command.replace {
                argv.push(b"REPLACE");
            }
            write::command(&mut self.out, &argv);
        }
    }

    /// Writes the queued commands, and reads the replies to the first `count`, which prepare the
    /// connection. Returns whether they have succeeded.
    async fn prepare(&mut self, count: usize) -> Result<bool, &'static str> {
        self.flush().await?;
        let mut is_ready = true;
        for _ in 0..count {
            if let Some(text) = self.next_error().await? {
                self.note_error(&text);
                is_ready = false;
            }
        }
        Ok(is_ready)
    }

    /// Sends keys after `before` queued commands. Returns those that have missed their deadline.
    async fn send_keys<'k>(
        &mut self,
        before: usize,
        word: &[u8],
        keys: &'k [Dumped],
    ) -> Result<&'k [Dumped], &'static str> {
        self.queue_keys(word, keys);
        // If `AUTH` or `SELECT` has failed, the keys do not reach the intended database.
        let is_placed = self.prepare(before).await?;
        let mut first_late = keys.len();
        for (at, key) in keys.iter().enumerate() {
            match self.next_error().await? {
                Some(text) if text == RESTORE_LATE => first_late = first_late.min(at),
                Some(text) => self.note_error(&text),
                None if is_placed => {
                    let stored = fingerprint(self.command.db, &key.payload);
                    self.there.push((key.key.clone(), stored));
                }
                None => {}
            }
        }
        Ok(&keys[first_late..])
    }

    /// Sends keys such that the target cannot store one after this function has returned.
    ///
    /// The target first confirms a deadline, which it measures on its own monotonic clock. If the
    /// transfer then breaks, the write pause lasts until that deadline has passed. The deadline is
    /// short to keep that pause short, and keys that miss it are sent again with a longer one.
    async fn send_with_deadline(
        &mut self,
        mut before: usize,
        mut keys: &[Dumped],
        is_node: bool,
    ) -> Result<(), &'static str> {
        let bytes: usize = keys.iter().map(|key| key.payload.len()).sum();
        let mut window = WINDOW_MIN + Duration::from_millis((bytes / BYTES_PER_MS) as u64);
        while !keys.is_empty() {
            window = window.min(self.command.timeout);
            let capability = format!("{RESTORE_WITHIN}{}", window.as_millis());
            write::command(&mut self.out, &["CLIENT", "CAPA", &capability]);
            let is_ready = self.prepare(std::mem::take(&mut before)).await?;
            // Other servers may not know the command.
            let denial = self.next_error().await?.filter(|_| is_node);
            if denial.is_some_and(|it| it.starts_with("NOPERM")) {
                static WARNED: std::sync::Once = std::sync::Once::new();
                WARNED.call_once(|| {
                    tracing::warn!(
                        "The user of MIGRATE lacks '+client|capa' on the target. If a transfer \
                         fails, its keys can therefore arrive late, and overwrite newer ones"
                    );
                });
            }
            if !is_ready {
                return Ok(());
            }
            let deadline = Instant::now() + window;
            let sent = self.send_keys(0, b"RESTORE-ASKING", keys).await;
            if sent.is_err() {
                sleep_until(deadline).await;
            }
            let late = sent?;
            if late.len() == keys.len() && window == self.command.timeout {
                self.note_error(RESTORE_LATE);
                break;
            }
            (keys, window) = (late, window * 2);
        }
        Ok(())
    }
}

async fn send_on(
    stream: Transport,
    command: &Migrate,
    dumped: &[Dumped],
    asking: bool,
    sockets: &Sockets,
) -> Result<Sent, Broken> {
    let mut it = Transfer {
        stream,
        command,
        out: Vec::new(),
        buf: Vec::new(),
        there: Vec::new(),
        refused: None,
        heard: false,
    };
    let (user, password) = (command.user.as_deref(), command.password.as_deref());
    let before = usize::from(resp::write_auth(&mut it.out, user, password)) + 1;
    write::command(&mut it.out, &["SELECT", &command.db.to_string()]);
    let sent = if asking && sockets.is_durable() {
        let is_node = sockets.is_node(&command.host, command.port);
        it.send_with_deadline(before, dumped, is_node).await
    } else {
        let word = if asking { "RESTORE-ASKING" } else { "RESTORE" };
        it.send_keys(before, word.as_bytes(), dumped)
            .await
            .map(drop)
    };
    if let Err(error) = sent {
        return Err(Broken {
            there: it.there,
            error: it.refused.unwrap_or_else(|| error.into()),
            heard: it.heard,
        });
    }
    let kept = sockets.keep(&command.host, command.port, it.stream);
    Ok((it.there, it.refused, Some(kept)))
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
