//! The replica side of Valkey's replication protocol. Used by a replica under `durability async`,
//! and by the leader of a durable shard that replicates from an external primary.
//!
//! Each link runs as one task. The executor (`holdfast_executor::replication::replica`) decides
//! which primary to connect to, which offset to request, and whether the link is still needed.

mod dual_channel;
mod logged;

use crate::blocking::run_blocking;
use crate::durable::app::drop_elsewhere;
use crate::peers::{CONNECT_LIMIT, connect, resp};
use crate::sync_files::{Kept, SyncFiles};
use dual_channel::StreamBuffer;
use holdfast_executor::COMPATIBLE_VALKEY_VERSION;
use holdfast_executor::mailbox::ExecutorHandle;
use holdfast_executor::persistence::rdb::aux_fields::StreamStart;
use holdfast_executor::persistence::rdb::load::{SyncEnd, SyncLoad};
use holdfast_executor::persistence::{LoadRequest, RdbIn};
use holdfast_executor::replication::replica::{LinkPlan, LoadMode, Stage, StreamAt};
use holdfast_executor::requests::{
    ApplyStream, BeginSync, ContinueStream, EndLink, LoadSync, LookAtStream, MakeWayForSync,
    NoteKind, NoteLink, NoteRefusal, PlanLink,
};
use holdfast_net::tls::peer::PeerStream;
use holdfast_net::tls::{Link, Tls};
use holdfast_resp::write;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tracing::{info, warn};

/// Interval between acknowledgements to the primary, which also serve as heartbeats.
const ACK_PERIOD: Duration = Duration::from_secs(1);
/// Delay before reconnecting, unless the previous attempt reached the streaming phase.
const RETRY: Duration = Duration::from_secs(1);
/// Delay before reconnecting after an RDB file that could not be written to the shard's log. The
/// next file will probably fail too, and is just as expensive for the primary to produce.
const FILE_RETRY: Duration = Duration::from_secs(30);
/// Polling interval while waiting for the shard's log.
const LOG_POLL: Duration = Duration::from_millis(2);
/// Read size. A chunk is executed as one batch, which should take less than a millisecond.
const CHUNK_BYTES: usize = 64 << 10;
/// How long to let a dense (high-rate) stream accumulate between reads. Writes become visible that
/// much later.
const GATHER: Duration = Duration::from_micros(400);
/// Commands per second at which a stream counts as dense. A single client without pipelining stays
/// below this rate.
const DENSE_RATE: f64 = 25_000.0;
/// The window over which the command rate is measured.
const COUNT_PERIOD: Duration = Duration::from_millis(10);
/// Maximum length of a handshake line.
const LINE_BYTES_MAX: usize = 4096;
/// The reply to `PSYNC FAILOVER` from a server that is not a replica.
const NOT_A_REPLICA_ERROR: &str = "-ERR PSYNC FAILOVER can't be sent to a master";
/// The handshake command that asks for the primary's cluster node id.
const MYID_COMMAND: &str = "CLUSTER MYID";
/// The handshake command that announces this node's version.
const VERSION: &str = "REPLCONF VERSION";
/// The reply to `CLUSTER MYID` from a server that is not in cluster mode.
const CLUSTER_DISABLED_ERROR: &str = "-ERR This instance has cluster support disabled";
/// Length of the EOF marker that terminates an RDB file of unknown size.
const MARK_BYTES: usize = 40;

/// The reason why a link ended.
enum End {
    /// The executor no longer needs the link.
    Unwanted,
    /// The connection failed or the primary refused a request, for the given reason.
    Broken(String),
    /// The primary's RDB file could not be loaded. The executor has recorded the reason.
    Unloadable,
    /// The primary's RDB file could not be written to the shard's log. The reason is in the server
    /// log.
    Unloggable,
}

type Step<T> = Result<T, End>;

/// Logs `reason` and returns it as [`End::Broken`].
fn broken(reason: impl std::fmt::Display) -> End {
    warn!("{reason}");
    End::Broken(reason.to_string())
}

/// Returns the retry delay after `failed_loads` consecutive RDB files failed to load. Each attempt
/// makes the primary save its whole dataset, so the delay doubles up to [`FILE_RETRY`].
fn load_retry(failed_loads: u32) -> Duration {
    let factor = 2_u32.saturating_pow(failed_loads.saturating_sub(1));
    RETRY.saturating_mul(factor).min(FILE_RETRY)
}

/// Replicates from the primary, reconnecting as needed, until the executor cancels the link.
pub async fn follow(executor: ExecutorHandle, tls: Tls, files: Arc<dyn SyncFiles>, link: u64) {
    loop {
        let Ok(Some(plan)) = executor.run(PlanLink(link)).await else {
            return;
        };
        info!("Connecting to PRIMARY {}:{}", plan.host, plan.port);
        let mut session = Session::new(executor.clone(), files.clone(), link, plan);
        session.ahead = StreamBuffer::new(session.plan.ahead.clone());
        let retry = match session.run(&tls).await {
            Err(End::Unwanted) => return,
            Err(End::Unloggable) => {
                session.plan.failure.count_failed_load();
                FILE_RETRY
            }
            Err(End::Unloadable) => load_retry(session.plan.failure.count_failed_load()),
            Err(End::Broken(reason)) => {
                session.plan.failure.set_reason(&reason);
                RETRY
            }
            Ok(()) => RETRY,
        };
        if executor.run(EndLink(link)).await.is_err() {
            return;
        }
        let has_streamed = session.has_streamed;
        // Free the buffered stream before sleeping.
        drop(session);
        if !has_streamed {
            tokio::time::sleep(retry).await;
        }
    }
}

struct Session {
    executor: ExecutorHandle,
    files: Arc<dyn SyncFiles>,
    link: u64,
    plan: LinkPlan,
    /// Bytes read but not yet consumed.
    buf: Vec<u8>,
    /// Stream data buffered while the RDB file was loading. Precedes `buf`.
    ahead: StreamBuffer,
    /// Whether this session receives only the RDB file, while another session receives the stream.
    is_file_channel: bool,
    has_streamed: bool,
    /// The task that writes the primary's RDB file to the shard's log. Aborted with the session,
    /// since the next attempt starts over with a new file.
    logging: Option<JoinHandle<()>>,
    /// Size of the RDB file being written to the log.
    file_bytes: u64,
}

impl Drop for Session {
    fn drop(&mut self) {
        if let Some(logging) = &self.logging {
            logging.abort();
        }
    }
}

/// The primary's reply to `PSYNC`.
enum Answer {
    Continue(Option<String>),
    Full(StreamStart),
    /// The RDB file must be fetched on a second connection.
    DualChannel,
}

impl Session {
    fn new(executor: ExecutorHandle, files: Arc<dyn SyncFiles>, link: u64, plan: LinkPlan) -> Self {
        Session {
            executor,
            files,
            link,
            plan,
            buf: Vec::new(),
            ahead: StreamBuffer::default(),
            is_file_channel: false,
            has_streamed: false,
            logging: None,
            file_bytes: 0,
        }
    }

    async fn run(&mut self, tls: &Tls) -> Step<()> {
        let mut stream = self.connect(tls).await?;
        info!("PRIMARY <-> REPLICA sync started");
        self.note(Stage::Handshake).await?;
        self.handshake(&mut stream).await?;
        match self.ask(&mut stream).await? {
            Answer::Continue(id) => {
                let link = self.link;
                let goes_on = self.executor.run(ContinueStream(link, id));
                if !goes_on.await.unwrap_or(false) {
                    return Err(End::Unwanted);
                }
                info!("PRIMARY <-> REPLICA sync: Primary accepted a Partial Resynchronization.");
            }
            Answer::Full(start) => self.receive_file(&mut stream, start).await?,
            Answer::DualChannel => self.receive_dual_channel(&mut stream, tls).await?,
        }
        self.has_streamed = true;
        self.plan.failure.clear();
        self.stream(&mut stream).await
    }

    async fn connect(&self, tls: &Tls) -> Step<PeerStream> {
        let (host, port) = (&self.plan.host, self.plan.port);
        let limit = self.limit().max(CONNECT_LIMIT);
        let connected = connect(host, port, (tls, Link::Replication), limit).await;
        connected.map_err(|error| broken(format!("Error condition on socket for SYNC: {error}")))
    }

    /// Returns the current replication timeout.
    fn limit(&self) -> Duration {
        Duration::from_millis(self.plan.timeout_ms.load(Ordering::Relaxed))
    }

    async fn note(&self, stage: Stage) -> Step<()> {
        match self.executor.run(NoteLink(self.link, stage)).await {
            Ok(true) => Ok(()),
            _ => Err(End::Unwanted),
        }
    }

    async fn send(&self, stream: &mut PeerStream, bytes: &[u8]) -> Step<()> {
        match timeout(self.limit(), resp::send(stream, bytes)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(broken(format!("I/O error writing to PRIMARY: {error}"))),
            Err(_) => Err(broken("I/O error writing to PRIMARY: timed out")),
        }
    }

    /// Appends more input to `buf`. Fails if the primary is silent for longer than the replication
    /// timeout.
    async fn read_more(&mut self, stream: &mut PeerStream) -> Step<usize> {
        self.buf.reserve(CHUNK_BYTES);
        let began = Instant::now();
        loop {
            match timeout(ACK_PERIOD, stream.read_buf(&mut self.buf)).await {
                Ok(Ok(0)) => return Err(broken("Connection with primary lost.")),
                Ok(Ok(n)) => return Ok(n),
                Ok(Err(error)) => return Err(broken(format!("Reading from primary: {error}"))),
                Err(_) if began.elapsed() <= self.limit() => {}
                Err(_) => return Err(broken("Timeout connecting to the PRIMARY...")),
            }
        }
    }

    /// Reads the next non-empty line and strips its terminator.
    async fn line(&mut self, stream: &mut PeerStream) -> Step<String> {
        loop {
            if let Some(end) = self.buf.iter().position(|b| *b == b'\n') {
                let line: Vec<u8> = self.buf.drain(..=end).collect();
                let text = String::from_utf8_lossy(&line).trim_end().to_owned();
                if !text.is_empty() {
                    return Ok(text);
                }
                continue;
            }
            if self.buf.len() > LINE_BYTES_MAX {
                return Err(broken("The primary sent an unterminated line"));
            }
            self.read_more(stream).await?;
        }
    }

    /// Appends `AUTH` if a password is configured. Returns whether it did.
    fn write_auth(&self, out: &mut Vec<u8>) -> bool {
        let LinkPlan { user, password, .. } = &self.plan;
        resp::write_auth(out, user.as_deref(), password.as_deref())
    }

    async fn handshake(&mut self, stream: &mut PeerStream) -> Step<()> {
        let pong = self.question(stream, &["PING"]).await?;
        // Authentication errors are expected here, since `AUTH` is sent after `PING`.
        let known = ["+", "-NOAUTH", "-NOPERM", "-ERR operation not permitted"];
        if !known.iter().any(|start| pong.starts_with(start)) {
            return Err(broken(format!(
                "Error reply to PING from primary: '{pong}'"
            )));
        }
        info!("Primary replied to PING, replication can continue...");
        let (mut out, plan) = (Vec::new(), &self.plan);
        let mut told = Vec::new();
        if self.write_auth(&mut out) {
            told.push("AUTH");
        }
        if plan.primary.is_some() {
            write::command(&mut out, &["CLUSTER", "MYID"]);
            told.push(MYID_COMMAND);
        }
        let port = plan.announced_port.to_string();
        write::command(&mut out, &["REPLCONF", "listening-port", &port]);
        told.push("REPLCONF listening-port");
        if let Some(ip) = &plan.announced_ip {
            write::command(&mut out, &["REPLCONF", "ip-address", ip]);
            told.push("REPLCONF ip-address");
        }
        let mut capa = vec!["REPLCONF", "capa", "eof", "capa", "psync2"];
        if plan.dual_channel {
            capa.extend(["capa", "dual-channel"]);
        }
        write::command(&mut out, &capa);
        told.push("REPLCONF capa");
        write::command(
            &mut out,
            &["REPLCONF", "version", COMPATIBLE_VALKEY_VERSION],
        );
        told.push(VERSION);
        if let Some(node) = &plan.node {
            write::command(&mut out, &["REPLCONF", "set-cluster-node-id", node]);
            told.push("REPLCONF set-cluster-node-id");
        }
        self.send(stream, &out).await?;
        let mut is_redis = false;
        for what in told {
            let mut answer = self.line(stream).await?;
            if answer.starts_with('$') {
                // Skip the bulk string's length header.
                answer = self.line(stream).await?;
            }
            let meant = self.plan.primary.as_ref().filter(|_| what == MYID_COMMAND);
            if let Some(meant) = meant.filter(|meant| is_unrelated(&answer, meant)) {
                let LinkPlan { host, port, .. } = &self.plan;
                return Err(broken(format!(
                    "{host}:{port} is not the PRIMARY {meant} according to its reply: {answer}"
                )));
            }
            match answer.starts_with('-') {
                true if what == "AUTH" => {
                    return Err(broken(format!("Unable to AUTH to PRIMARY: {answer}")));
                }
                // Older primaries do not support all of these commands.
                true => {
                    info!("(Non critical) Primary does not understand {what}: {answer}");
                    // Assume that a primary that rejects `REPLCONF version` is Redis, whose module
                    // commands differ from Valkey's. No Redis version supports the command. Some
                    // old Valkey versions do not either, but that is harmless, because they cannot
                    // load the JSON module.
                    is_redis |= what == VERSION;
                }
                false => {}
            }
        }
        let noted = self.executor.run(NoteKind(self.link, is_redis));
        noted.await.map_err(|_| End::Unwanted)
    }

    /// Sends a command and returns its one-line reply.
    async fn question(&mut self, stream: &mut PeerStream, words: &[&str]) -> Step<String> {
        let mut out = Vec::new();
        write::command(&mut out, words);
        self.send(stream, &out).await?;
        self.line(stream).await
    }

    /// Sends `PSYNC` with this node's replication id and offset.
    async fn ask(&mut self, stream: &mut PeerStream) -> Step<Answer> {
        let (id, next) = (self.plan.stream.clone(), self.plan.next.to_string());
        match self.plan.next {
            -1 => info!("Partial resynchronization not possible (no cached primary)"),
            _ => info!("Trying a partial resynchronization (request {id}:{next})."),
        }
        let asked = ["PSYNC", &id, &next, "FAILOVER"];
        let (usual, takes_over) = (&asked[..3], self.plan.takes_over);
        let first = if takes_over { &asked[..] } else { usual };
        let mut answer = self.question(stream, first).await?;
        if takes_over && answer.starts_with(NOT_A_REPLICA_ERROR) {
            // The peer says that it is already a primary. An earlier `PSYNC FAILOVER` may have
            // succeeded and only its reply was lost. In that case a plain `PSYNC` can continue from
            // this node's offset, so try that. If the peer offers a full resynchronization instead,
            // its data differs, and the failover fails.
            let again = self.question(stream, usual).await?;
            if again.starts_with("+CONTINUE") {
                answer = again;
            }
        }
        let mut words = answer.split(' ');
        match words.next().unwrap_or_default() {
            "+FULLRESYNC" => {
                let id = words.next().filter(|id| id.len() == MARK_BYTES);
                let offset = words.next().and_then(|offset| offset.parse().ok());
                let (Some(id), Some(offset)) = (id, offset) else {
                    return Err(broken("Primary replied with wrong +FULLRESYNC syntax."));
                };
                info!("Full resync from primary: {id}:{offset}");
                Ok(Answer::Full(StreamStart {
                    id: id.into(),
                    offset,
                }))
            }
            "+CONTINUE" => {
                info!("Successful partial resynchronization with primary.");
                Ok(Answer::Continue(words.next().map(str::to_owned)))
            }
            "+DUALCHANNELSYNC" => Ok(Answer::DualChannel),
            word => {
                // A failure here is detected by the next request to the executor.
                let _ = self.executor.run(NoteRefusal(self.link)).await;
                Err(broken(match word {
                    "-NOMASTERLINK" | "-LOADING" => format!(
                        "Primary is currently unable to PSYNC but should be in the future: {answer}"
                    ),
                    _ => format!("Unexpected reply to PSYNC from primary: {answer}"),
                }))
            }
        }
    }

    /// Receives the primary's RDB file and waits until it is loaded.
    async fn receive_file(&mut self, stream: &mut PeerStream, start: StreamStart) -> Step<()> {
        let head = self.line(stream).await?;
        let what = head.strip_prefix('$').ok_or_else(|| match head.strip_prefix('-') {
            Some(error) => broken(format!("PRIMARY aborted replication with an error: {error}")),
            None => broken(format!(
                "Bad protocol from PRIMARY, the first byte is not '$' (we received '{head}'), are you sure the host \
                 and port are right?"
            )),
        })?;
        let length = match what.strip_prefix("EOF:") {
            Some(mark) if mark.len() == MARK_BYTES => Length::Mark(mark.as_bytes().to_vec()),
            _ => match what.parse() {
                Ok(bytes) => Length::Known(bytes),
                Err(_) => {
                    return Err(broken(format!(
                        "Invalid RDB length from the primary: '{head}'"
                    )));
                }
            },
        };
        let total = match &length {
            Length::Known(bytes) => Some(*bytes),
            Length::Mark(_) => None,
        };
        if self.plan.cannot_swap {
            warn!("A second dataset may not fit into memory, so 'swapdb' is not used");
        }
        let to = match self.plan.load {
            LoadMode::FromDisk => "to disk",
            LoadMode::Streaming | LoadMode::Beside => "to parser",
        };
        match total {
            Some(bytes) => {
                info!("PRIMARY <-> REPLICA sync: receiving {bytes} bytes from primary {to}");
            }
            None => {
                info!(
                    "PRIMARY <-> REPLICA sync: receiving streamed RDB from primary with EOF {to}"
                );
            }
        }
        let begin = BeginSync(self.link, total, start.clone());
        let begun = self.executor.run(begin).await;
        let Some(count) = begun.ok().flatten() else {
            return Err(End::Unwanted);
        };
        let add = |bytes: usize| count.add(bytes);
        let failed = |e: io::Error| {
            broken(format!(
                "Opening the temp file needed for PRIMARY <-> REPLICA synchronization: {e}"
            ))
        };
        if self.plan.load == LoadMode::FromDisk {
            let (files, names) = (self.files.clone(), self.plan.file.clone());
            let kept = run_blocking(move || files.keep(&names)).await;
            let Kept { to, whole } = kept.map_err(failed)?;
            self.forward_file(stream, length, &to, add).await?;
            let make_way = self.executor.run(MakeWayForSync(self.link));
            // Stop if the executor no longer wants this file. If the executor has exited, continue:
            // no concurrent save can then be writing to the same path.
            if !make_way.await.unwrap_or(true) {
                return Err(End::Unwanted);
            }
            // An empty chunk marks the end of the file.
            // If the writer has stopped, `whole` has the reason.
            let _ = to.send(Vec::new()).await;
            let written = whole.await;
            if let Some(error) = written.unwrap_or_else(|_| Some("the thread has exited".into())) {
                return Err(broken(format!(
                    "Write error or short write writing to the DB dump file needed for PRIMARY <-> REPLICA \
                     synchronization: {error}"
                )));
            }
            let request = LoadRequest {
                path: self.plan.file[0].clone(),
                ..self.plan.request.clone()
            };
            let files = self.files.clone();
            let opened = run_blocking(move || files.open(request)).await;
            let input = opened.map_err(failed)?;
            if self.plan.is_logged {
                // In a durable shard, the data is copied from the open file into the Raft log.
                // Unlink the file now, so that it is not left behind if another node becomes leader
                // before the copy is complete.
                let (files, path) = (self.files.clone(), self.plan.file[0].clone());
                let unlinked = run_blocking(move || files.unlink(&path)).await;
                unlinked.map_err(failed)?;
                self.file_bytes = count.bytes();
            }
            let loaded = self.load(input, start);
            return self.wait_loaded(stream, loaded).await;
        }
        let fed = self.files.open_fed(self.plan.request.clone(), total);
        let (input, to) = fed.map_err(failed)?;
        let loaded = self.load(input, start);
        self.forward_file(stream, length, &to, add).await?;
        drop(to);
        self.wait_loaded(stream, loaded).await
    }

    /// Starts loading an RDB file. Returns a receiver for the result.
    fn load(&mut self, input: Box<dyn RdbIn>, start: StreamStart) -> oneshot::Receiver<SyncEnd> {
        let (tell, told) = oneshot::channel();
        if self.plan.is_logged {
            let (executor, link) = (self.executor.clone(), self.link);
            self.logging = Some(tokio::spawn(async move {
                // The receiver may have been dropped.
                let _ = tell.send(logged::log_file(executor, link, input, start).await);
            }));
            return told;
        }
        let beside = self.plan.load == LoadMode::Beside;
        let done = Box::new(move |end, gone: Option<_>| {
            if gone.is_some() {
                drop_elsewhere(gone);
            }
            // The receiver may have been dropped.
            let _ = tell.send(end);
        });
        let mut load = SyncLoad::new(start, beside, done);
        let is_kept = self.plan.load == LoadMode::FromDisk;
        load.kept = is_kept.then(|| self.plan.file[0].clone());
        let (executor, link) = (self.executor.clone(), self.link);
        tokio::spawn(async move {
            // If the executor has exited, `tell` is dropped, which the receiver observes.
            let _ = executor.run(LoadSync(link, input, Box::new(load))).await;
        });
        told
    }

    async fn wait_loaded(
        &mut self,
        stream: &mut PeerStream,
        mut loaded: oneshot::Receiver<SyncEnd>,
    ) -> Step<()> {
        if self.plan.is_logged {
            return self.wait_logged(stream, loaded).await;
        }
        // Keep loading even if the connection is lost, because the next connection can resume from
        // the file's replication offset. Otherwise a load that outlasts the connection could never
        // complete. In dual-channel replication, the file's connection counts as lost from the
        // start, since the primary closes it after sending the file.
        let mut is_lost = self.is_file_channel;
        loop {
            match timeout(ACK_PERIOD, &mut loaded).await {
                Ok(end) => return outcome(end.ok()),
                Err(_) if is_lost => {}
                // Send a keepalive so that the primary does not time out this replica.
                Err(_) => is_lost = self.send(stream, b"\n").await.is_err(),
            }
        }
    }

    /// Forwards the bytes of the RDB file to `to`, up to the end of the file.
    async fn forward_file(
        &mut self,
        stream: &mut PeerStream,
        length: Length,
        to: &mpsc::Sender<Vec<u8>>,
        count: impl Fn(usize),
    ) -> Step<()> {
        let mut left = match &length {
            Length::Known(bytes) => *bytes,
            Length::Mark(_) => u64::MAX,
        };
        loop {
            let is_over = match &length {
                Length::Known(_) => left <= self.buf.len() as u64,
                Length::Mark(mark) => self.buf.ends_with(mark),
            };
            let ready = match (&length, is_over) {
                (Length::Known(_), true) => left as usize,
                (Length::Known(_), false) => self.buf.len(),
                // Hold back the tail, which may be the start of the EOF marker.
                (Length::Mark(_), _) => self.buf.len().saturating_sub(MARK_BYTES),
            };
            if ready > 0 {
                let rest = self.buf.split_off(ready);
                let piece = std::mem::replace(&mut self.buf, rest);
                count(piece.len());
                left -= piece.len() as u64;
                if to.send(piece).await.is_err() {
                    // The consumer has stopped and reports the error itself.
                    return Ok(());
                }
            }
            if is_over {
                if let Length::Mark(_) = length {
                    self.buf.clear();
                }
                return Ok(());
            }
            self.read_more(stream).await?;
        }
    }

    /// Feeds the replication stream to the executor until the link ends.
    async fn stream(&mut self, stream: &mut PeerStream) -> Step<()> {
        let link = self.link;
        let mut ticks = interval(ACK_PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last: Option<StreamAt> = None;
        let mut asked = PendingAcks::default();
        let mut density = Density::new(Instant::now());
        let mut looks = true;
        let mut heard = Instant::now();
        let mut acked = Instant::now();
        loop {
            if !self.buf.is_empty() || looks {
                let was_held = last.is_some_and(|at| at.is_held);
                let is_ahead = !self.ahead.is_empty();
                let piece = match is_ahead {
                    // Keep the data buffered until the log has capacity.
                    true if was_held => Vec::new(),
                    true => self.ahead.take().unwrap_or_default(),
                    false => std::mem::take(&mut self.buf),
                };
                // Do not delay after a full chunk, since more data is probably waiting.
                let gathers = density.is_dense && (1..CHUNK_BYTES).contains(&piece.len());
                let Ok(applied) = self.executor.begin(ApplyStream(link, piece)).await else {
                    return Err(End::Unwanted);
                };
                if gathers {
                    gather().await;
                }
                let Ok((at, commands, mut piece)) = applied.await else {
                    return Err(End::Unwanted);
                };
                let Some(at) = at else {
                    // The primary will resend the failing command, so back off before reconnecting.
                    self.has_streamed = false;
                    let reason = self.plan.failure.reason().unwrap_or_else(|| {
                        "Cannot apply the primary's replication stream: see the server log".into()
                    });
                    return Err(End::Broken(reason));
                };
                if !self.plan.is_logged {
                    density.note(commands, at.is_asked_for, Instant::now());
                }
                if is_ahead {
                    // Acknowledge only after the whole buffered stream has been executed.
                    last = at.is_held.then_some(at);
                    if self.ahead.is_empty() && !self.plan.is_logged {
                        info!(
                            "Dual channel replication: Successfully streamed replication data into memory"
                        );
                    }
                    if !at.is_held {
                        continue;
                    }
                } else {
                    piece.clear();
                    self.buf = piece;
                    let is_first = last.replace(at).is_none();
                    if at.is_asked_for {
                        asked.note(at.executed);
                    }
                    let is_there = asked.is_answered_by(at.offset);
                    // Check for an overdue periodic acknowledgement here. While input is always
                    // available, the biased `select!` below never reaches the ticker that normally
                    // sends it.
                    let is_late = acked.elapsed() >= 2 * ACK_PERIOD;
                    if is_there || is_first || is_late {
                        acked = Instant::now();
                        self.acknowledge(stream, at).await?;
                    }
                }
            }
            looks = false;
            let is_held = last.is_some_and(|at| at.is_held);
            self.buf.reserve(CHUNK_BYTES);
            tokio::select! {
                biased;
                read = stream.read_buf(&mut self.buf), if !is_held => {
                    heard = Instant::now();
                    match read {
                        Ok(0) => return Err(broken("Connection with primary lost.")),
                        Ok(_) if density.is_dense => read_rest(stream, &mut self.buf).await,
                        Ok(_) => {}
                        Err(error) => {
                            return Err(broken(format!("Reading from primary: {error}")));
                        }
                    }
                }
                () = tokio::time::sleep(LOG_POLL), if is_held || asked.is_open() => {
                    looks = true;
                    if is_held {
                        heard = Instant::now();
                    }
                }
                _ = ticks.tick() => {
                    if heard.elapsed() > self.limit() {
                        return Err(broken("PRIMARY timeout: no data nor PING received..."));
                    }
                    let at = self.executor.run(LookAtStream(link)).await;
                    let Ok(Some(at)) = at else {
                        return Err(End::Unwanted);
                    };
                    acked = Instant::now();
                    let told = self.acknowledge(stream, at).await;
                    // Ignore a write error while buffered data remains, since it can be applied
                    // without the connection.
                    if self.ahead.is_empty() {
                        told?;
                    }
                }
            }
        }
    }

    async fn acknowledge(&self, stream: &mut PeerStream, at: StreamAt) -> Step<()> {
        let mut out = Vec::new();
        let offset = at.offset.to_string();
        match at.synced.map(|synced| synced.to_string()) {
            Some(synced) => {
                write::command(&mut out, &["REPLCONF", "ACK", &offset, "FACK", &synced]);
            }
            None => write::command(&mut out, &["REPLCONF", "ACK", &offset]),
        }
        self.send(stream, &out).await
    }
}

/// Returns whether the reply to `CLUSTER MYID` shows that the peer is not the node `meant`. Syncing
/// from the wrong server would replace the local data, which may be the last copy.
///
/// A peer that refuses the command is accepted, because the `primaryauth` user may lack permission
/// for it. A peer that is still loading is rejected: it will be able to answer soon, and could
/// otherwise send its data without having been identified.
fn is_unrelated(answer: &str, meant: &str) -> bool {
    match answer.starts_with('-') {
        true => answer == CLUSTER_DISABLED_ERROR || answer.starts_with("-LOADING "),
        false => answer != meant,
    }
}

/// Reads any immediately available input, up to one chunk. An EOF or error is left for the next
/// read to report.
async fn read_rest(stream: &mut (impl AsyncRead + Unpin), buf: &mut Vec<u8>) {
    while buf.len() < CHUNK_BYTES {
        let read = tokio::select! {
            biased;
            read = stream.read_buf(buf) => read,
            () = std::future::ready(()) => return,
        };
        if !matches!(read, Ok(1..)) {
            return;
        }
    }
}

/// Pauses briefly so that a high-rate replication stream accumulates. Passing many writes to the
/// executor at once is cheaper than passing them one by one. The executor keeps working during the
/// pause, and does not need to wake this thread when it finishes.
///
/// This deliberately blocks the thread, because with an async sleep every packet would wake it.
/// Blocking does little harm to other tasks, since the pause is shorter than the 1 ms resolution of
/// tokio's timers. It never delays a Raft log either, because durable shards do not use this pause.
async fn gather() {
    #[cfg(not(madsim))]
    std::thread::sleep(GATHER);
    #[cfg(madsim)]
    tokio::time::sleep(GATHER).await;
}

/// Measures the command rate to decide whether the stream is dense enough to batch.
struct Density {
    /// Commands received since `since`.
    commands: u64,
    since: Instant,
    /// Whether the stream was dense in the last completed period.
    is_dense: bool,
}

impl Density {
    fn new(now: Instant) -> Density {
        Density {
            commands: 0,
            since: now,
            is_dense: false,
        }
    }

    /// Records `commands` received commands. A request for an acknowledgement means that clients
    /// are waiting on this replica and are likely to do so again, so it disables batching for the
    /// next period.
    fn note(&mut self, commands: u64, is_asked_for: bool, now: Instant) {
        self.commands += commands;
        let took = now.saturating_duration_since(self.since);
        if is_asked_for || took >= COUNT_PERIOD {
            let is_dense = self.commands as f64 >= DENSE_RATE * took.as_secs_f64();
            *self = Density {
                is_dense: is_dense && !is_asked_for,
                ..Density::new(now)
            };
        }
    }
}

/// The first and last offsets of the primary's unanswered acknowledgement requests.
#[derive(Default)]
struct PendingAcks(Option<(u64, u64)>);

impl PendingAcks {
    fn note(&mut self, upto: u64) {
        let first = self.0.map_or(upto, |(first, _)| first);
        self.0 = Some((first, upto));
    }

    fn is_open(&self) -> bool {
        self.0.is_some()
    }

    /// Returns whether `offset` should be acknowledged now, which is the case once it covers the
    /// first pending request. Waiting for the last one could take indefinitely: under write load
    /// the primary keeps asking, and the disk or quorum always lags slightly.
    fn is_answered_by(&mut self, offset: u64) -> bool {
        let Some((_, last)) = self.0.filter(|(first, _)| offset >= *first) else {
            return false;
        };
        self.0 = (offset < last).then_some((last, last));
        true
    }
}

/// Maps the result of loading an RDB file to the link's next step. `None` means that the loader was
/// dropped without a result.
fn outcome(end: Option<SyncEnd>) -> Step<()> {
    match end {
        Some(SyncEnd::Loaded) => Ok(()),
        Some(SyncEnd::Failed) => Err(End::Unloadable),
        Some(SyncEnd::GivenUp) | None => Err(End::Unwanted),
    }
}

/// How the end of an RDB transfer is detected.
enum Length {
    Known(u64),
    Mark(Vec<u8>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(not(madsim))]
    #[tokio::test]
    async fn blocking_disk_io_does_not_stall_other_tasks() {
        let (answer, disk) = std::sync::mpsc::channel();
        let asks = run_blocking(move || disk.recv().map_err(io::Error::other));
        let goes_on = async { answer.send(7) };
        let (answered, sent) = tokio::join!(asks, goes_on);
        sent.expect("somebody waits");
        assert_eq!(answered.expect("an answer"), 7);
    }

    #[test]
    fn wrong_primary_is_detected_from_myid_reply() {
        let [meant, other] = ["a", "b"].map(|digit| digit.repeat(40));
        let known = [
            (&meant[..], false),
            (&other[..], true),
            (CLUSTER_DISABLED_ERROR, true),
            ("-LOADING Valkey is loading the dataset in memory", true),
            ("-ERR unknown command 'CLUSTER'", false),
            ("-NOPERM this user has no permissions", false),
        ];
        for (answer, is_other) in known {
            assert_eq!(is_unrelated(answer, &meant), is_other, "{answer}");
        }
    }

    /// Checks that the replica answers repeated requests for an acknowledgement. Otherwise `WAIT`
    /// would block until the next periodic acknowledgement, up to a second later.
    #[test]
    fn repeated_ack_requests_are_answered() {
        let mut asked = PendingAcks::default();
        assert!(!asked.is_answered_by(10));
        let mut answers = 0;
        for place in 1..=10 {
            asked.note(place * 10);
            // Everything but the latest chunk is on disk.
            answers += u32::from(asked.is_answered_by(place * 10 - 10));
        }
        assert_eq!(answers, 9);
        assert!(asked.is_open() && !asked.is_answered_by(99));
        assert!(asked.is_answered_by(100) && !asked.is_open());
    }

    /// Simulates one command every `gap_us` microseconds for 100 ms. Returns the end time.
    fn send(density: &mut Density, mut now: Instant, gap_us: u64) -> Instant {
        for _ in 0..100_000 / gap_us {
            now += Duration::from_micros(gap_us);
            density.note(1, false, now);
        }
        now
    }

    #[test]
    fn only_a_dense_stream_is_batched() {
        let begin = Instant::now();
        let mut density = Density::new(begin);
        let now = send(&mut density, begin, 100);
        assert!(!density.is_dense, "10,000 a second");
        let now = send(&mut density, now, 20);
        assert!(density.is_dense, "50,000 a second");
        density.note(1, false, now + Duration::from_secs(1));
        assert!(!density.is_dense, "a write behind a pause");
    }

    /// A request for an acknowledgement must disable batching on the replica, because batching
    /// would add latency to `WAIT`.
    #[test]
    fn ack_requests_disable_batching() {
        let begin = Instant::now();
        let mut density = Density::new(begin);
        let mut now = send(&mut density, begin, 10);
        assert!(density.is_dense);
        for _ in 0..20 {
            density.note(100, true, now);
            assert!(!density.is_dense);
            now += COUNT_PERIOD / 2;
            density.note(1000, false, now);
            assert!(!density.is_dense, "it has asked just now");
        }
        send(&mut density, now, 10);
        assert!(density.is_dense);
    }

    #[tokio::test]
    async fn available_input_is_read_as_one_chunk() {
        let mut stream = (&b"one"[..]).chain(&b"two"[..]).chain(&b"three"[..]);
        let mut buf = Vec::with_capacity(CHUNK_BYTES);
        assert_eq!(stream.read_buf(&mut buf).await.ok(), Some(3));
        read_rest(&mut stream, &mut buf).await;
        assert_eq!(buf, b"onetwothree");
        let long = vec![0_u8; 3 * CHUNK_BYTES];
        read_rest(&mut &long[..], &mut buf).await;
        assert!((CHUNK_BYTES..2 * CHUNK_BYTES).contains(&buf.len()));
        // No input is available yet.
        let (mut stream, _other) = tokio::io::duplex(8);
        buf.clear();
        read_rest(&mut stream, &mut buf).await;
        assert!(buf.is_empty());
    }
}
