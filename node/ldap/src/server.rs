//! One LDAP server: its connection pool, timeouts and health.

use crate::connection::Connection;
use crate::settings::{Address, Settings};
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

/// A connection that has been idle for longer is not reused: a firewall may have dropped it.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// How long a server is avoided after it has failed a login, even if it passes health checks.
const LOGIN_FAILURE_PENALTY: Duration = Duration::from_secs(30);

#[derive(Default)]
enum Health {
    #[default]
    Unknown,
    Healthy,
    /// `until` is the earliest time at which a health check may clear the failure.
    Failed {
        error: String,
        until: Instant,
    },
}

#[derive(Default)]
struct State {
    health: Health,
    /// The error that the server returned for the last login. Health checks do not clear it,
    /// because they test neither the service account nor the search.
    login_error: Option<String>,
    ping_time: Option<Duration>,
    /// Unused connections, with the time of their last use.
    idle: Vec<(Connection, Instant)>,
}

pub struct Server {
    address: Address,
    settings: Arc<Settings>,
    tls: Option<TlsConnector>,
    /// One permit for each connection of the pool.
    pool: Semaphore,
    state: Mutex<State>,
}

/// Returns whether an error on a reused connection may mean only that the server had closed it.
fn may_be_stale(error: &io::Error) -> bool {
    !matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::Other)
}

/// Formats an error without the separators of `INFO`.
fn for_info(error: &io::Error) -> String {
    error.to_string().replace([',', '=', ':', '\r', '\n'], "")
}

impl Server {
    pub fn new(address: Address, settings: Arc<Settings>, tls: Option<TlsConnector>) -> Server {
        let pool = Semaphore::new(settings.pool_size);
        Server {
            address,
            settings,
            tls,
            pool,
            state: Mutex::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn has_failed(&self) -> bool {
        matches!(self.state().health, Health::Failed { .. })
    }

    /// Returns whether the password is valid, or `None` if this server cannot decide.
    pub async fn verify(&self, name: &str, password: &[u8]) -> Option<bool> {
        let permit = timeout(self.settings.connection_timeout, self.pool.acquire());
        let Ok(Ok(_permit)) = permit.await else {
            tracing::debug!(
                "An LDAP login found no free connection: see ldap.connection_pool_size"
            );
            return None;
        };
        let idle = self.state().idle.pop();
        let idle = idle
            .filter(|(_, since)| since.elapsed() < IDLE_MAX)
            .map(|it| it.0);
        let is_reused = idle.is_some();
        let mut result = self.verify_on(idle, name, password).await;
        if is_reused && result.as_ref().is_err_and(may_be_stale) {
            result = self.verify_on(None, name, password).await;
        }
        match &result {
            Ok(_) => self.on_success(),
            Err(error) => self.on_failure(error, LOGIN_FAILURE_PENALTY),
        }
        match &result {
            Ok(_) => self.state().login_error = None,
            Err(error) if error.kind() == ErrorKind::Other => {
                self.state().login_error = Some(for_info(error));
            }
            // A connection failure says nothing about the cause of an earlier refusal.
            Err(_) => {}
        }
        result.ok()
    }

    async fn verify_on(
        &self,
        idle: Option<Connection>,
        name: &str,
        password: &[u8],
    ) -> io::Result<bool> {
        let mut connection = self.reuse_or_open(idle).await?;
        let verifying = connection.verify(&self.settings.mode, name, password);
        let is_valid = timeout(self.settings.operation_timeout, verifying).await??;
        self.state().idle.push((connection, Instant::now()));
        Ok(is_valid)
    }

    async fn reuse_or_open(&self, idle: Option<Connection>) -> io::Result<Connection> {
        if let Some(connection) = idle {
            return Ok(connection);
        }
        let opening = Connection::open(&self.address, self.tls.as_ref());
        timeout(self.settings.connection_timeout, opening).await?
    }

    /// Checks the server periodically. The checks do not use the service account, because repeating
    /// a wrong password could lock it.
    pub async fn monitor(self: Arc<Self>) {
        let mut idle = None;
        while !self.settings.check_interval.is_zero() {
            let is_reused = idle.is_some();
            match self.ping(idle.take()).await {
                Ok(connection) => {
                    idle = Some(connection);
                    let now = Instant::now();
                    if !matches!(self.state().health, Health::Failed { until, .. } if until > now) {
                        self.on_success();
                    }
                }
                Err(error) if is_reused && may_be_stale(&error) => continue,
                Err(error) => self.on_failure(&error, Duration::ZERO),
            }
            sleep(self.settings.check_interval).await;
        }
    }

    async fn ping(&self, idle: Option<Connection>) -> io::Result<Connection> {
        let is_new = idle.is_none();
        let mut connection = self.reuse_or_open(idle).await?;
        // Only once per connection, because directories audit failed logins.
        if is_new {
            let checking = connection.check_binds(&self.settings.mode);
            timeout(self.settings.operation_timeout, checking).await??;
        }
        let start = Instant::now();
        timeout(self.settings.operation_timeout, connection.ping()).await??;
        self.state().ping_time = Some(start.elapsed());
        Ok(connection)
    }

    fn on_success(&self) {
        if self.has_failed() {
            let Address { host, port, .. } = &self.address;
            tracing::info!("The LDAP server {}:{port} answers again", host.to_str());
        }
        self.state().health = Health::Healthy;
    }

    fn on_failure(&self, error: &io::Error, penalty: Duration) {
        let is_new_refusal = penalty == LOGIN_FAILURE_PENALTY
            && error.kind() == ErrorKind::Other
            && self.state().login_error != Some(for_info(error));
        if !self.has_failed() || is_new_refusal {
            let Address { host, port, .. } = &self.address;
            tracing::warn!(
                "The LDAP server {}:{port} is unhealthy: {error}",
                host.to_str()
            );
        }
        let (error, until) = (for_info(error), Instant::now() + penalty);
        let mut state = self.state();
        state.health = Health::Failed { error, until };
        state.ping_time = None;
        state.idle.clear();
    }

    /// Returns the value of this server's line in `INFO ldap`.
    pub fn describe(&self) -> String {
        let state = self.state();
        let status = match (&state.health, &state.login_error, state.ping_time) {
            (Health::Failed { error, .. }, ..) | (_, Some(error), _) => {
                format!("unhealthy,error={error}")
            }
            (Health::Unknown, ..) => "unknown".into(),
            (Health::Healthy, _, None) => "healthy".into(),
            (Health::Healthy, _, Some(time)) => {
                format!("healthy,ping_time_ms={:.3}", time.as_secs_f64() * 1000.0)
            }
        };
        format!("host={},status={status}", self.address.host.to_str())
    }
}
