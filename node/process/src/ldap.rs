//! Runs LDAP logins and health checks on their own thread, which starts when LDAP is first enabled.

use holdfast_executor::config::Config;
use holdfast_executor::core::directory::{Directory, Verdict};
use holdfast_executor::executor::ConnId;
use holdfast_executor::mailbox::ExecutorHandle;
use holdfast_executor::requests::ResumeLogin;
use holdfast_ldap::Servers;
use holdfast_os::affinity::{self, Part};
use std::sync::{Arc, OnceLock};
use std::{fmt, io};
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;

/// The most logins in progress. Further ones fail immediately.
const LOGINS_MAX: usize = 1024;
/// The most threads that resolve host names.
const RESOLVERS_MAX: usize = 16;

static LOGINS: Semaphore = Semaphore::const_new(LOGINS_MAX);

fn runtime() -> io::Result<&'static Handle> {
    static HANDLE: OnceLock<Handle> = OnceLock::new();
    if let Some(handle) = HANDLE.get() {
        return Ok(handle);
    }
    let runtime = Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(RESOLVERS_MAX)
        // tokio panics if it has no such thread and the system refuses to create one.
        .thread_keep_alive(std::time::Duration::from_secs(u32::MAX.into()))
        .build()?;
    let handle = runtime.handle().clone();
    std::thread::Builder::new()
        .name("ldap".into())
        .spawn(move || {
            affinity::join(Part::Beside);
            runtime.block_on(std::future::pending::<()>());
        })?;
    Ok(HANDLE.get_or_init(|| handle))
}

struct Ldap {
    servers: Arc<Servers>,
    runtime: &'static Handle,
    executor: ExecutorHandle,
    _health_checks: JoinSet<()>,
}

/// Returns the configured directory, or `None` if LDAP is disabled.
pub fn open(
    config: &Config,
    executor: &ExecutorHandle,
) -> Result<Option<Box<dyn Directory>>, String> {
    let Some(servers) = Servers::new(config)? else {
        return Ok(None);
    };
    let runtime = runtime().map_err(|error| format!("cannot start the LDAP thread: {error}"))?;
    Ok(Some(Box::new(Ldap {
        _health_checks: servers.monitor(runtime),
        servers: Arc::new(servers),
        runtime,
        executor: executor.clone(),
    })))
}

impl Directory for Ldap {
    fn verify(&self, client: ConnId, name: &[u8], password: &[u8]) -> oneshot::Receiver<Verdict> {
        let (mut sender, receiver) = oneshot::channel();
        let Ok(permit) = LOGINS.try_acquire() else {
            return receiver;
        };
        let (servers, executor) = (self.servers.clone(), self.executor.clone());
        let (name, password) = (name.to_vec(), password.to_vec());
        self.runtime.spawn(async move {
            let is_valid = tokio::select! {
                is_valid = servers.verify(&name, &password) => is_valid,
                () = sender.closed() => return,
            };
            // These two fail only if the client or the executor is gone.
            let _ = sender.send(match is_valid {
                Some(true) => Verdict::Accepted,
                Some(false) => Verdict::Refused,
                None => Verdict::Unavailable,
            });
            let _ = executor.run_now(ResumeLogin(client)).await;
            drop(permit);
        });
        receiver
    }

    fn info(&self) -> String {
        self.servers.info()
    }
}

impl fmt::Debug for Ldap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Ldap")
    }
}
