//! `supervised`: tells the service manager that started this process how it is.

use holdfast_config::Config;
use std::ffi::OsString;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Who started this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Manager {
    /// Nobody who wants to know.
    None,
    /// systemd, with a unit of `Type=notify`.
    Systemd,
    /// upstart, with `expect stop`.
    Upstart,
}

impl Manager {
    /// The one that the configuration and the environment name.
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

    /// As `INFO` shows it.
    pub fn name(self) -> &'static str {
        match self {
            Manager::None => "no",
            Manager::Systemd => "systemd",
            Manager::Upstart => "upstart",
        }
    }

    /// The server takes connections, and has its data.
    pub fn on_ready(self) {
        tracing::info!("Ready to accept connections tcp");
        match self {
            Manager::None => {}
            Manager::Systemd => notify("STATUS=Ready to accept connections\nREADY=1\n"),
            Manager::Upstart => {
                // upstart sees that it has stopped, and lets it go on. SAFETY: no memory is involved.
                unsafe { libc::raise(libc::SIGSTOP) };
            }
        }
    }

    /// The server is about to end.
    pub fn on_stopping(self) {
        if self == Manager::Systemd {
            notify("STOPPING=1\n");
        }
    }
}

/// Sends a text to systemd.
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
