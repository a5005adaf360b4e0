//! `tls-auto-reload-interval`: reloads certificates and keys automatically when their files change.
//!
//! The files are checked on a background thread, because the disk may be slow. If they are
//! inconsistent, such as a new certificate whose key has not been written yet, the old
//! configuration stays in effect and the reload is retried shortly.

use super::handle::{Tls, warn_of_expiry};
use holdfast_config::Config;
use std::fs::{self, Metadata};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::PoisonError;

/// Retry delay after a failed reload.
const RETRY_MS: u64 = 1000;

/// Interval between warnings about expiring certificates. Established connections survive the
/// expiry, but a restarted node cannot reconnect.
const WARN_INTERVAL_MS: u64 = 24 * 3600 * 1000;

/// The directives that name files.
const FILES: [&str; 5] = [
    "tls-cert-file",
    "tls-key-file",
    "tls-client-cert-file",
    "tls-client-key-file",
    "tls-ca-cert-file",
];

/// A file fingerprint for change detection: device, inode, modification time (seconds and
/// nanoseconds) and size.
type Stamp = (u64, u64, i64, i64, u64);

fn stamp(meta: &Metadata) -> Stamp {
    let (s, ns) = (meta.mtime(), meta.mtime_nsec());
    (meta.dev(), meta.ino(), s, ns, meta.size())
}

/// The fingerprints of all configured TLS files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Stamps(Vec<(PathBuf, Option<Stamp>)>);

impl Stamps {
    pub fn of(config: &Config) -> Stamps {
        let mut stamps = Stamps::default();
        for name in FILES {
            stamps.add(config, name);
        }
        if let Some(dir) = stamps.add(config, "tls-ca-cert-dir")
            && let Ok(entries) = fs::read_dir(dir)
        {
            let mut paths: Vec<PathBuf> = entries.flatten().map(|e| e.path()).collect();
            paths.sort();
            for path in paths {
                stamps.note(path);
            }
        }
        stamps
    }

    /// Returns whether one of the files is a pipe, whose contents can be read only once.
    pub fn has_pipe(&self) -> bool {
        let mut found = self.0.iter().flat_map(|it| fs::metadata(&it.0));
        found.any(|it| it.file_type().is_fifo())
    }

    fn add(&mut self, config: &Config, name: &str) -> Option<PathBuf> {
        let path = Some(config.get(name)).filter(|p| !p.is_empty())?;
        let path = config.path(path);
        self.note(path.clone());
        Some(path)
    }

    fn note(&mut self, path: PathBuf) {
        let found = fs::metadata::<&Path>(&path).ok();
        self.0.push((path, found.as_ref().map(stamp)));
    }
}

/// Scheduling state of the periodic reload check.
#[derive(Debug, Default)]
pub(super) struct Reload {
    looked_ms: u64,
    failed: bool,
    is_running: bool,
    /// Time of the last check for expiring certificates.
    warned_ms: Option<u64>,
}

impl Reload {
    /// Returns `true` if the expiry warning is due again. The first one is logged at startup.
    fn warns_again(&mut self, now_ms: u64) -> bool {
        let before = *self.warned_ms.get_or_insert(now_ms);
        let is_due = now_ms.saturating_sub(before) >= WARN_INTERVAL_MS;
        if is_due {
            self.warned_ms = Some(now_ms);
        }
        is_due
    }

    /// Returns `true` if a check is due, and marks it as running.
    fn begin(&mut self, now_ms: u64, interval_ms: u64) -> bool {
        let pause_ms = match self.failed {
            true => interval_ms.min(RETRY_MS),
            false => interval_ms,
        };
        if self.is_running || now_ms < self.looked_ms.saturating_add(pause_ms) {
            return false;
        }
        self.looked_ms = now_ms;
        self.is_running = true;
        true
    }
}

impl Tls {
    /// Starts a background check of the configured files if one is due. Does not block.
    pub fn reload_if_due(&self, config: &Config, now_ms: u64) {
        if !Tls::is_wanted(config) {
            return;
        }
        self.check_unloaded_if_due(config, now_ms);
        if self.with_reload(|r| r.warns_again(now_ms)) {
            warn_of_expiry(&self.info());
        }
        let interval_ms = config.size("tls-auto-reload-interval") as u64 * 1000;
        if interval_ms == 0 || !self.with_reload(|r| r.begin(now_ms, interval_ms)) {
            return;
        }
        // Capture the generation now: a `CONFIG SET` may run before the thread starts and make
        // `config` stale.
        let (tls, config, in_force) = (self.clone(), config.clone(), self.stamps());
        let looking = std::thread::Builder::new()
            .name("tls-reload".into())
            .spawn(move || {
                let failed = tls.reload(&config, in_force).is_err();
                tls.with_reload(|r| (r.failed, r.is_running) = (failed, false));
            });
        if let Err(e) = looking {
            tracing::warn!("Background TLS reload failed: {e}");
            self.with_reload(|r| (r.failed, r.is_running) = (true, false));
        }
    }

    fn with_reload<T>(&self, f: impl FnOnce(&mut Reload) -> T) -> T {
        f(&mut self.0.reload.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Reloads the files if they differ from `stamps`. Errors are logged.
    fn reload(&self, config: &Config, (stamps, generation): (Stamps, u64)) -> Result<(), ()> {
        if Stamps::of(config) == stamps {
            tracing::debug!("TLS reload skipped: materials unchanged");
            return Ok(());
        }
        tracing::info!("TLS materials changed, reloading in background");
        let prepared = Tls::prepare(config).map_err(|reason| {
            tracing::warn!("Background TLS reload failed: {reason}");
        })?;
        // If a `CONFIG SET` ran in the meantime, it has already reread all files.
        if self.put_over(generation, prepared) {
            tracing::info!("TLS materials reloaded successfully");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_runs_per_interval_and_sooner_after_failure() {
        let mut r = Reload::default();
        assert!(r.begin(10_000, 5000));
        assert!(!r.begin(99_000, 5000), "one at a time");
        r.is_running = false;
        assert!(!r.begin(14_999, 5000));
        assert!(r.begin(15_000, 5000));
        (r.is_running, r.failed) = (false, true);
        assert!(!r.begin(15_999, 5000));
        assert!(r.begin(16_000, 5000));
    }

    /// The certificate expiry warning must repeat daily, because a node may run for years.
    #[test]
    fn expiry_warning_repeats_daily() {
        let mut r = Reload::default();
        let day_ms = WARN_INTERVAL_MS;
        let days = [7, 7 + day_ms / 2, 7 + day_ms, 8 + day_ms, 9 + 2 * day_ms];
        let warned = days.map(|now_ms| r.warns_again(now_ms));
        assert_eq!(warned, [false, false, true, false, true]);
    }

    /// A certificate reload that finishes late must not undo a `CONFIG SET`, which may have enabled
    /// `tls-cluster` and named different files.
    #[test]
    fn late_reload_does_not_undo_config_set() {
        let tls = Tls::default();
        let in_force = tls.stamps();
        tls.put(Tls::prepare(&Config::default()).expect("no TLS"));
        let (_, newest) = tls.stamps();
        let mut former = Config::default();
        former
            .force("tls-cert-file", "former.crt")
            .expect("a value");
        assert!(tls.reload(&former, in_force).is_ok());
        assert_eq!(tls.stamps().1, newest);
    }

    #[test]
    fn stamps_cover_files_and_ca_directory() {
        let dir = tempfile::tempdir().unwrap();
        let (file, more) = (dir.path().join("crt"), dir.path().join("ca"));
        fs::create_dir(&more).unwrap();
        let mut config = Config::default();
        config
            .force("tls-cert-file", &file.to_string_lossy())
            .unwrap();
        config
            .force("tls-ca-cert-dir", &more.to_string_lossy())
            .unwrap();
        let mut seen = vec![Stamps::of(&config)];
        let mut differs = || {
            let now = Stamps::of(&config);
            let new = !seen.contains(&now);
            seen.push(now);
            new
        };
        assert!(!differs());
        fs::write(&file, "1").unwrap();
        assert!(differs());
        fs::write(&file, "22").unwrap();
        assert!(differs());
        fs::write(more.join("a"), "1").unwrap();
        assert!(differs());
        fs::write(more.join("a"), "22").unwrap();
        assert!(differs());
        assert!(!differs());
    }
}
