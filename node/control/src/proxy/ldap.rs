//! Verifies the passwords of LDAP users by logging in to a node, which asks the directory.

use super::commands::{self, call};
use super::dialer::Dialer;
use holdfast_executor::core::directory::{Directory, Verdict};
use holdfast_executor::executor::ConnId;
use holdfast_executor::mailbox::ExecutorHandle;
use holdfast_executor::requests::ResumeLogin;
use holdfast_raft_log::spawn;
use holdfast_resp::reply::Reply;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{sleep, timeout};

/// Limits on the logins that are being verified, and on those that wait for their turn.
const RUNNING_MAX: usize = 16;
const WAITING_MAX: usize = 1024;
/// The number of nodes that are tried, and the timeout for each.
const ATTEMPTS_MAX: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a node's host name is tried in addition to its IP address.
const FALLBACK_DELAY: Duration = Duration::from_millis(100);

struct Request {
    client: ConnId,
    name: Vec<u8>,
    password: Vec<u8>,
    verdict: oneshot::Sender<Verdict>,
}

#[derive(Debug)]
struct ViaNodes(mpsc::Sender<Request>);

impl Directory for ViaNodes {
    fn verify(&self, client: ConnId, name: &[u8], password: &[u8]) -> oneshot::Receiver<Verdict> {
        let (verdict, receiver) = oneshot::channel();
        // If the queue is full, the closed receiver reports the overload.
        let _ = self.0.try_send(Request {
            client,
            name: name.into(),
            password: password.into(),
            verdict,
        });
        receiver
    }

    fn info(&self) -> String {
        String::new()
    }
}

/// Spawns a task that verifies passwords until the returned directory is dropped.
pub(super) fn start(dialer: &Dialer, executor: &ExecutorHandle) -> Box<dyn Directory> {
    let (sender, mut requests) = mpsc::channel::<Request>(WAITING_MAX);
    let (dialer, executor) = (dialer.clone(), executor.clone());
    let permits = Arc::new(Semaphore::new(RUNNING_MAX));
    spawn(async move {
        while let Some(request) = requests.recv().await {
            let permit = permits.clone().acquire_owned().await;
            let (dialer, executor) = (dialer.clone(), executor.clone());
            spawn(async move {
                let verdict = log_in(&dialer, &request).await;
                drop(permit);
                if request.verdict.send(verdict).is_ok() {
                    // Fails only if the executor has exited.
                    let _ = executor.run_now(ResumeLogin(request.client)).await;
                }
            });
        }
    });
    Box::new(ViaNodes(sender))
}

async fn log_in(dialer: &Dialer, request: &Request) -> Verdict {
    let nodes = dialer.reachable().into_iter().take(ATTEMPTS_MAX);
    for (hosts, port) in nodes {
        if request.verdict.is_closed() {
            break;
        }
        let attempt = async {
            let by_ip = async { commands::connect(dialer, hosts.first()?, port).await.ok() };
            let by_name = async { commands::connect(dialer, hosts.get(1)?, port).await.ok() };
            let mut stream = with_fallback(by_ip, by_name).await?;
            call(&mut stream, &[b"AUTH", &request.name, &request.password])
                .await
                .ok()
        };
        match timeout(TIMEOUT, attempt).await {
            Ok(Some(reply)) if reply.is_ok() => return Verdict::Accepted,
            Ok(Some(Reply::Error(it))) if it.starts_with(b"WRONGPASS") => return Verdict::Refused,
            _ => {}
        }
    }
    Verdict::Unavailable
}

/// Returns the first success.
async fn with_fallback<T>(
    first: impl Future<Output = Option<T>>,
    second: impl Future<Output = Option<T>>,
) -> Option<T> {
    let second = async {
        sleep(FALLBACK_DELAY).await;
        second.await
    };
    tokio::select! {
        biased;
        Some(it) = first => Some(it),
        Some(it) = second => Some(it),
        else => None,
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;
    use std::future::{pending, ready};

    #[tokio::test]
    async fn the_fallback_replaces_an_attempt_that_fails_or_hangs() {
        assert_eq!(with_fallback(ready(None), ready(Some(2))).await, Some(2));
        assert_eq!(with_fallback(pending(), ready(Some(2))).await, Some(2));
        assert_eq!(with_fallback(ready(None::<u8>), ready(None)).await, None);
    }
}
