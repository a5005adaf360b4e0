//! What the executor tells the control loop, also while the loop cannot go on.

use super::messages::reply;
use holdfast_executor::seam::{ControlInbox, ExecutorHandle, TO_CONTROL_MAX, ToControl};
use holdfast_executor::texts::LOADING;
use holdfast_resp::write;
use std::collections::VecDeque;
use std::time::Duration;

/// So many messages are kept while the loop cannot go on. What comes then stays in the queue. Once
/// that is full, too, the executor takes no more commands from clients.
const KEPT_MAX: usize = TO_CONTROL_MAX;

/// Published messages are dropped once so many messages are kept: they would come late, and need
/// not come. They must not keep clients from going on.
const PUBLISHED_MAX: usize = 1024;

/// The loop is given so long to go on by itself.
const PATIENCE: Duration = Duration::from_secs(1);

/// A node that takes longer to read its log says so to whoever asks for the cluster.
const START_PATIENCE: Duration = Duration::from_secs(2);

/// See the module's description.
pub struct Inbox {
    queue: ControlInbox,
    /// What has come while the loop could not go on.
    kept: VecDeque<ToControl>,
    /// The last message was a command.
    took_command: bool,
}

impl Inbox {
    /// Over the executor's queue.
    pub fn new(queue: ControlInbox) -> Inbox {
        Inbox {
            queue,
            kept: VecDeque::new(),
            took_command: false,
        }
    }

    /// The next message; `None`: the executor has ended.
    ///
    /// After each command the thread's other tasks have their turn: the shard's log is among them.
    /// In a large cluster an answer can take a millisecond, and thousands may ask at once.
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

    /// Returns when the process is to end, and keeps what comes before. The loop may be waiting for room on a full disk; if it
    /// waits for a moment only, everything stays in the queue.
    pub async fn end(&mut self) {
        tokio::time::sleep(PATIENCE).await;
        self.keep(None).await;
    }

    /// The same while this node starts. Clients that look for slots then go on to another node.
    pub async fn end_of_start(&mut self, executor: &ExecutorHandle) {
        tokio::time::sleep(START_PATIENCE).await;
        self.keep(Some(executor)).await;
    }

    /// `loading`: tells clients that the node has yet to read its log.
    async fn keep(&mut self, loading: Option<&ExecutorHandle>) {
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
                        // The executor has written all but the lines about the cluster.
                        [name, before, behind] if name.eq_ignore_ascii_case(b"info") => {
                            let known = [&before[..], &behind[..]].concat();
                            write::verbatim(&mut text, client.proto, b"txt", &known);
                        }
                        _ => write::error(&mut text, LOADING.as_bytes()),
                    }
                    reply(executor, token, text);
                }
                (Some(ToControl::Publish { .. }), _) if self.kept.len() >= PUBLISHED_MAX => {}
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
    use holdfast_executor::seam::{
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
    async fn what_is_published_is_dropped_before_anything_else() {
        let (mut out, queue) = control_queue();
        let mut inbox = Inbox::new(queue);
        for _ in 0..2 * PUBLISHED_MAX {
            out.send(ToControl::Publish {
                channel: Default::default(),
                message: Default::default(),
                sharded: false,
                counted: Default::default(),
            });
        }
        out.send(ToControl::Follow(Some(7)));
        let ended = timeout(2 * PATIENCE, inbox.end()).await;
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

    /// Clients may come back and ask again and again while a disk hangs.
    #[tokio::test]
    async fn no_more_is_kept_than_there_is_room_for_and_the_end_is_heard() {
        let (mut out, queue) = control_queue();
        let mut inbox = Inbox::new(queue);
        let earlier = (0..KEPT_MAX).map(|_| ToControl::ResetStats);
        inbox.kept.extend(earlier);
        while !out.is_congested() {
            out.send(ToControl::ResetStats);
        }
        let mut end = pin!(inbox.end());
        let ended = timeout(2 * PATIENCE, end.as_mut()).await;
        ended.expect_err("nobody has said so");
        assert!(!out.retry(), "clients wait");
        out.send(ToControl::Shutdown);
        end.await;
    }

    /// An operator who waits for the node looks at `INFO ALL`, too.
    #[tokio::test]
    async fn a_node_that_reads_its_log_answers_what_it_knows() {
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
                () = inbox.keep(Some(&executor)) => None,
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

    /// Thousands of clients may ask for the slots of a large cluster at once.
    #[tokio::test]
    async fn other_tasks_go_on_between_two_commands() {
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
