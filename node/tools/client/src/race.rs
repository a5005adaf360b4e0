//! Tries the addresses of a name concurrently, so that a dead one does not hide the others.

use crate::ClientError;
use std::net::SocketAddr;
use std::sync::mpsc::channel;
use std::time::Duration;

/// How long an address may be silent before the next one is tried as well.
const STAGGER: Duration = Duration::from_millis(100);
/// How long the other addresses are awaited after a server has refused the login.
const REFUSAL_GRACE: Duration = Duration::from_secs(1);
/// Bounds the number of threads.
const ADDRESSES_MAX: usize = 64;

pub(crate) struct Failure {
    pub error: ClientError,
    /// Whether something listens at the address.
    pub has_connected: bool,
}

/// Returns the first success, or else the error of the attempt that got furthest. Attempts
/// that are still running are left to their own timeout.
pub(crate) fn first_success<T: Send + 'static>(
    addresses: &[SocketAddr],
    attempt: impl Fn(SocketAddr) -> Result<T, Failure> + Clone + Send + 'static,
) -> Result<T, ClientError> {
    if let [only] = addresses {
        return attempt(*only).map_err(|it| it.error);
    }
    let (sender, results) = channel();
    let mut errors = Vec::new();
    for &address in addresses.iter().take(ADDRESSES_MAX) {
        let (attempt, sender) = (attempt.clone(), sender.clone());
        std::thread::Builder::new().spawn(move || drop(sender.send(attempt(address))))?;
        match results.recv_timeout(STAGGER) {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(error)) => errors.push(error),
            Err(_) => {}
        }
    }
    drop(sender);
    let is_refusal = |it: &Failure| matches!(it.error, ClientError::Refused(_));
    loop {
        // A dead address must not turn a wrong password into a timeout.
        let result = match errors.iter().any(is_refusal) {
            true => results.recv_timeout(REFUSAL_GRACE).ok(),
            false => results.recv().ok(),
        };
        match result {
            Some(Ok(found)) => return Ok(found),
            Some(Err(error)) => errors.push(error),
            None => break,
        }
    }
    let error = errors
        .into_iter()
        .max_by_key(|it| (is_refusal(it), it.has_connected));
    Err(error.map_or_else(
        || ClientError::Io("the host name does not resolve".into()),
        |it| it.error,
    ))
}
