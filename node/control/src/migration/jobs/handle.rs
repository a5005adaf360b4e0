//! How the rest of the node talks to the task.

use super::{Input, MigrationContext, Task};
use crate::migration::peer::Credentials;
use bytes::Bytes;
use holdfast_executor::requests::HearMigrations;
use holdfast_executor::seam::DeferredToken;
use holdfast_ids::NodeId;
use holdfast_resp::Proto;
use holdfast_slot_migration::Limits;
use tokio::sync::{mpsc, oneshot};

/// A handle of the task; clones are the same.
#[derive(Clone, Debug)]
pub struct Migration {
    tx: mpsc::UnboundedSender<Input>,
}

impl Migration {
    /// Starts the task, and has the executor tell it what happens from now on.
    ///
    /// # Errors
    /// The executor has ended.
    pub async fn start(
        context: MigrationContext,
    ) -> Result<Migration, holdfast_executor::seam::ExecutorGone> {
        let (tx, rx) = mpsc::unbounded_channel();
        let events = tx.clone();
        let executor = context.executor.clone();
        tokio::spawn(Task::new(context, &tx).run(rx));
        // The control loop waits for this. A script that runs may wait for the loop.
        let hear = HearMigrations(Box::new(move |event| {
            // The control thread ends before the executor does.
            let _ = events.send(Input::Exec(event));
        }));
        executor.run_now(hear).await?;
        Ok(Migration { tx })
    }

    /// Whether a command is one of ours: the `CLUSTER` subcommands of slot migration.
    pub fn is_ours(argv: &[Bytes]) -> bool {
        let word = |i: usize, word: &str| {
            argv.get(i)
                .is_some_and(|a| a.eq_ignore_ascii_case(word.as_bytes()))
        };
        word(0, "cluster")
            && [
                "migrateslots",
                "getslotmigrations",
                "cancelslotmigrations",
                "syncslots",
            ]
            .iter()
            .any(|name| word(1, name))
    }

    /// Takes a command that is ours. Its answer goes to the executor.
    pub fn command(&self, token: DeferredToken, argv: Vec<Bytes>, proto: Proto) {
        self.send(Input::Command { token, argv, proto });
    }

    /// Takes a slot over in the older way: returns when it is ours, durably, or with an error's text.
    ///
    /// # Errors
    /// The source holds keys of it still, or could not be asked.
    pub async fn take_slot(&self, slot: u16, from: NodeId) -> Result<(), String> {
        let (done, answer) = oneshot::channel();
        self.send(Input::Take { slot, from, done });
        answer
            .await
            .unwrap_or_else(|_| Err("the node is stopping".into()))
    }

    /// Gives a slot away in the older way: fine when the new owner has taken it already.
    ///
    /// # Errors
    /// It is still ours: the new owner must be told first, and takes it.
    pub async fn give_slot(&self, slot: u16) -> Result<(), String> {
        let (done, answer) = oneshot::channel();
        self.send(Input::Give { slot, done });
        answer
            .await
            .unwrap_or_else(|_| Err("the node is stopping".into()))
    }

    /// Puts other limits in force for new jobs, and other credentials for new connections.
    pub fn configure(&self, limits: Limits, log_max: usize, credentials: Credentials) {
        self.send(Input::Configure(limits, log_max, credentials));
    }

    fn send(&self, input: Input) {
        // The task runs as long as there are handles.
        let _ = self.tx.send(input);
    }
}

#[cfg(test)]
mod tests {
    use super::super::Asked;
    use super::*;
    use crate::migration::directory::SharedDirectory;
    use holdfast_executor::executor::ConnId;
    use holdfast_executor::seam::{ExecutorHandle, ToExecutor, Wake, executor_queue};
    use std::time::Duration;

    fn context(executor: ExecutorHandle) -> MigrationContext {
        MigrationContext {
            me: NodeId([1; 20]),
            executor,
            directory: SharedDirectory::default(),
            credentials: Credentials::default(),
            limits: Limits::default(),
            log_max: 1,
            is_rebuilt: false,
        }
    }

    /// One that asks for `CLUSTER INFO` just then would never hear it, and would never end.
    #[tokio::test]
    async fn the_task_starts_while_a_script_waits_for_the_loop() {
        let (executor, mut inbox) = executor_queue(Wake::Channel);
        let told = tokio::select! {
            biased;
            _ = Migration::start(context(executor)) => None,
            told = inbox.next() => told,
        };
        assert!(
            matches!(told, Some(ToExecutor::Request { now: true, .. })),
            "{told:?}"
        );
    }

    /// A node gets another one with each `CLUSTER RESET HARD`.
    #[tokio::test]
    async fn a_task_ends_when_another_one_has_taken_its_place() {
        let (executor, mut inbox) = executor_queue(Wake::Channel);
        let (tx, rx) = mpsc::unbounded_channel();
        let mut task = Task::new(context(executor), &tx);
        let (index, serial, seq) = (0, 0, 0);
        let conn = ConnId { index, serial };
        task.unheard.push(Asked {
            token: DeferredToken { conn, seq },
            argv: Vec::new(),
            proto: Proto::Resp2,
            until_ms: u64::MAX,
        });
        drop(tx);
        let ended = tokio::time::timeout(Duration::from_secs(10), task.run(rx)).await;
        ended.expect("it ends");
        let told = inbox.try_next();
        assert!(matches!(told, Some(ToExecutor::Reply { .. })), "{told:?}");
    }
}
