//! The `supervised` directive: reports the server's state to the service manager.

use holdfast_config::Config;
use std::ffi::OsString;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// The service manager that started this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Manager {
    /// The process is not supervised.
    None,
    /// systemd, with a unit of `Type=notify`.
    Systemd,
    /// upstart, with `expect stop`.
    Upstart,
}

impl Manager {
    /// Determines the manager from the configuration and the environment.
    pub fn of(config: &Config) -> Manager {
        let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        match config.get("supervised") {
            "systemd" => Manager::Systemd,
            "upstart" => Manager::Upstart,
            "auto" if is_set("UPSTART_JOB") => Manager::Upstart,
            "auto" if is_set("NOTIFY_SOCKET") => Manager::Systemd,
            _ => Manager::None,
        }
    }

    /// Returns the name shown by `INFO`.
    pub fn name(self) -> &'static str {
        match self {
            Manager::None => "no",
            Manager::Systemd => "systemd",
            Manager::Upstart => "upstart",
        }
    }

    /// Reports that the data is loaded and the server accepts connections.
    pub fn on_ready(self) {
        tracing::info!("Ready to accept connections tcp");
        match self {
            Manager::None => {}
            Manager::Systemd => notify("STATUS=Ready to accept connections\nREADY=1\n"),
            Manager::Upstart => {
                // upstart waits for the process to stop and then resumes it.
                //
                // SAFETY: `raise` does not access memory.
                unsafe { libc::raise(libc::SIGSTOP) };
            }
        }
    }

    /// Reports that the server is shutting down.
    pub fn on_stopping(self) {
        if self == Manager::Systemd {
            notify("STOPPING=1\n");
        }
    }
}

/// Sends a state notification to systemd.
fn notify(text: &str) {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else {
        return tracing::warn!("systemd supervision requested, but NOTIFY_SOCKET not found");
    };
    if let Err(e) = send(&path, text) {
        tracing::warn!("Can't send notification to systemd: {e}");
    }
}

fn send(path: &OsString, text: &str) -> io::Result<()> {
    let address = match path.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(path)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.send_to_addr(text.as_bytes(), &address)?;
    Ok(())
}
