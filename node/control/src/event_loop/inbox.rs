//! Receives the executor's messages for the control loop, and buffers them while the loop is
//! blocked.

use crate::reply::reply;
use crate::report::Reporter;
use holdfast_executor::mailbox::{ControlInbox, ExecutorHandle, TO_CONTROL_MAX, ToControl};
use holdfast_executor::texts::LOADING;
use holdfast_resp::write;
use std::collections::VecDeque;
use std::time::Duration;

/// Maximum number of messages buffered while the loop is blocked. Further messages stay in the
/// queue. Once the queue is also full, the executor stops accepting client commands.
pub(super) const KEPT_MAX: usize = TO_CONTROL_MAX;

/// Buffer length at which pub/sub messages are dropped. They are best-effort and would arrive late,
/// so they must not block clients.
const PUBLISHED_MAX: usize = 1024;

/// How long the loop may be blocked before buffering starts.
const BUFFER_DELAY: Duration = Duration::from_millis(500);

/// How long log replay may take at startup before cluster commands are answered with `-LOADING`.
pub(super) const LOADING_REPLY_DELAY: Duration = Duration::from_secs(2);

/// The control loop's message inbox. See the module documentation.
pub struct Inbox {
    queue: ControlInbox,
    /// Messages received while the loop was blocked.
    kept: VecDeque<ToControl>,
    /// Whether the last message returned was a command.
    took_command: bool,
}

impl Inbox {
    /// Wraps the queue from the executor.
    pub fn new(queue: ControlInbox) -> Inbox {
        Inbox {
            queue,
            kept: VecDeque::new(),
            took_command: false,
        }
    }

    /// Returns the next message, or `None` if the executor has stopped.
    ///
    /// Yields after each command, so that the thread's other tasks, including the shard's log, can
    /// run. In a large cluster a reply can take a millisecond, and thousands of clients may ask at
    /// once.
    pub async fn next(&mut self) -> Option<ToControl> {
        if std::mem::take(&mut self.took_command) {
            tokio::task::yield_now().await;
        }
        let next = match self.kept.pop_front() {
            Some(kept) => Some(kept),
            None => self.queue.recv().await,
        };
        self.took_command = matches!(next, Some(ToControl::Command { .. }));
        next
    }

    /// Like [`Inbox::next`], but waits only for a shutdown unless the caller `has_room`.
    pub async fn next_if(&mut self, has_room: bool) -> Option<ToControl> {
        match has_room {
            true => self.next().await,
            false => self.queue.recv_until_end(false).await,
        }
    }

    /// Returns messages to the front of the inbox.
    pub fn put_back(&mut self, mut messages: VecDeque<ToControl>) {
        messages.append(&mut self.kept);
        self.kept = messages;
    }

    /// Waits for a shutdown request, buffering the messages that precede it. This lets the process
    /// exit while the loop is blocked, for example on a full disk. If the loop is only blocked
    /// briefly, all messages stay in the queue. Otherwise `reporter` answers `HOLDFAST REPORT`.
    pub async fn end(&mut self, reporter: Option<&Reporter>) {
        tokio::time::sleep(BUFFER_DELAY).await;
        self.keep(None, reporter).await;
    }

    /// Waits for a shutdown request during startup. After [`LOADING_REPLY_DELAY`], commands that
    /// arrive are answered with `-LOADING`, so that clients asking for the slot map try another
    /// node. Other messages are buffered.
    pub async fn end_of_start(&mut self, executor: &ExecutorHandle) {
        tokio::time::sleep(LOADING_REPLY_DELAY).await;
        self.keep(Some(executor), None).await;
    }

    /// Buffers messages until shutdown. If `loading` is set, commands are instead answered
    /// immediately to report that the log is still being replayed.
    async fn keep(&mut self, loading: Option<&ExecutorHandle>, reporter: Option<&Reporter>) {
        loop {
            let has_room = self.kept.len() < KEPT_MAX;
            match (self.queue.recv_until_end(has_room).await, loading) {
                (None, _) => return,
                (
                    Some(ToControl::Command {
                        token,
                        argv,
                        client,
                    }),
                    Some(executor),
                ) => {
                    let mut text = Vec::new();
                    match &argv[..] {
                        // The executor has already formatted everything except the cluster fields.
                        [name, before, behind] if name.eq_ignore_ascii_case(b"info") => {
                            let known = [&before[..], &behind[..]].concat();
                            write::verbatim(&mut text, client.proto, b"txt", &known);
                        }
                        _ => write::error(&mut text, LOADING.as_bytes()),
                    }
                    reply(executor, token, text);
                }
                (
                    Some(ToControl::Log(token, ..) | ToControl::Standby(token, _)),
                    Some(executor),
                ) => {
                    reply(executor, token, format!("-{LOADING}\r\n").into_bytes());
                }
                (Some(ToControl::Publish { .. }), _) if self.kept.len() >= PUBLISHED_MAX => {}
                (Some(ToControl::Report(to)), _) => match reporter.filter(|it| it.is_recent()) {
                    Some(reporter) => reporter.report(to),
                    None => self.kept.push_back(ToControl::Report(to)),
                },
                (Some(message), _) => self.kept.push_back(message),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use holdfast_cluster_bus::Reach;
    use holdfast_executor::executor::ConnId;
    use holdfast_executor::mailbox::{
        ClientInfo, DeferredToken, ToExecutor, Wake, control_queue, executor_queue,
    };
    use holdfast_resp::Proto;
    use std::pin::pin;
    use tokio::time::timeout;

    fn command(seq: u64, argv: [&'static str; 3]) -> ToControl {
        let (index, serial) = (0, 0);
        let conn = ConnId { index, serial };
        ToControl::Command {
            token: DeferredToken { conn, seq },
            argv: argv.map(Bytes::from).into(),
            client: ClientInfo {
                id: 1,
                proto: Proto::Resp2,
                db: 0,
                peer: None,
                keys_in_slot: 0,
                local: None,
                reach: Reach::default(),
            },
        }
    }

    #[tokio::test]
    async fn pubsub_messages_are_dropped_first() {
        let (mut out, queue) = control_queue();
        let mut inbox = Inbox::new(queue);
        for _ in 0..2 * PUBLISHED_MAX {
            out.send(ToControl::Publish {
                channel: Default::default(),
                message: Default::default(),
                sharded: false,
                except: Vec::new(),
                counted: Default::default(),
            });
        }
        out.send(ToControl::Follow(Some(7)));
        let ended = timeout(2 * BUFFER_DELAY, inbox.end(None)).await;
        ended.expect_err("nobody has said so");
        for _ in 0..PUBLISHED_MAX {
            assert!(matches!(
                inbox.next().await,
                Some(ToControl::Publish { .. })
            ));
        }
        assert!(matches!(
            inbox.next().await,
            Some(ToControl::Follow(Some(7)))
        ));
    }

    /// The inbox must bound its buffer and still receive a shutdown request, because clients may
    /// keep reconnecting and sending commands while a disk hangs.
    #[tokio::test]
    async fn buffer_is_bounded_and_shutdown_is_still_received() {
        let (mut out, queue) = control_queue();
        let mut inbox = Inbox::new(queue);
        let earlier = (0..KEPT_MAX).map(|_| ToControl::ResetStats);
        inbox.kept.extend(earlier);
        while !out.is_congested() {
            out.send(ToControl::ResetStats);
        }
        let mut end = pin!(inbox.end(None));
        let ended = timeout(2 * BUFFER_DELAY, end.as_mut()).await;
        ended.expect_err("nobody has said so");
        assert!(!out.retry(), "clients wait");
        out.send(ToControl::Shutdown);
        end.await;
    }

    /// The inbox must answer commands during log replay, because an operator who is waiting for the
    /// node may run `INFO ALL`.
    #[tokio::test]
    async fn commands_are_answered_during_log_replay() {
        let (mut out, queue) = control_queue();
        let (executor, mut answers) = executor_queue(Wake::Channel);
        let mut inbox = Inbox::new(queue);
        for (argv, expected) in [
            (
                ["info", "before ", "behind"],
                "$13\r\nbefore behind\r\n".to_owned(),
            ),
            (["cluster", "keyslot", "k"], format!("-{LOADING}\r\n")),
        ] {
            out.send(command(0, argv));
            let answer = tokio::select! {
                () = inbox.keep(Some(&executor), None) => None,
                answer = answers.next() => answer,
            };
            match answer {
                Some(ToExecutor::Reply { bytes, .. }) => {
                    assert_eq!(String::from_utf8_lossy(&bytes), expected);
                }
                other => panic!("{other:?}"),
            }
        }
    }

    /// The inbox must yield to other tasks between commands, because thousands of clients may
    /// request the slot map of a large cluster at once.
    #[tokio::test]
    async fn yields_between_commands() {
        let (mut out, queue) = control_queue();
        let mut inbox = Inbox::new(queue);
        for seq in 0..2 {
            out.send(command(seq, ["CLUSTER", "KEYSLOT", "k"]));
        }
        inbox.next().await;
        let other = tokio::spawn(async {});
        inbox.next().await;
        assert!(other.is_finished());
    }
}
