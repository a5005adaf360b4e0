//! Locates the external programs that tests use, and reports tests that are skipped without them.

use std::io::Write;
use std::path::{Path, PathBuf};

pub fn workspace() -> PathBuf {
    let mut dirs = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let root = dirs.find(|dir| dir.join("Cargo.lock").exists());
    root.expect("the workspace root").to_path_buf()
}

/// Returns the directory in which `.ci/tools` installs the Python environment, the Node modules and
/// `valkey-server`.
pub fn tools_dir() -> PathBuf {
    match std::env::var_os("HOLDFAST_TOOLS") {
        Some(dir) => PathBuf::from(dir),
        None => workspace().join("target/tools"),
    }
}

/// Returns the Valkey binary to compare against: `HOLDFAST_VALKEY` if set, otherwise the one
/// installed by `.ci/tools`, otherwise `valkey-server` from `PATH`.
pub fn valkey_server() -> PathBuf {
    if let Some(named) = std::env::var_os("HOLDFAST_VALKEY") {
        return PathBuf::from(named);
    }
    let installed = tools_dir().join("valkey-server");
    if installed.is_file() {
        installed
    } else {
        PathBuf::from("valkey-server")
    }
}

/// Returns the Redis 8.8 binary that `.ci/tools` installs. Reports the test as skipped and returns
/// `None` if it is missing.
pub fn redis8_server() -> Option<PathBuf> {
    let installed = tools_dir().join("redis8/bin/redis-server");
    if !installed.is_file() {
        skipped("Redis 8.8", "it is not installed; run .ci/tools");
        return None;
    }
    Some(installed)
}

/// Reports a skipped test, bypassing the test runner's output capture. Fails the test instead if
/// `CI` is set.
pub fn skipped(what: &str, why: &str) {
    let ci = std::env::var_os("CI").is_some_and(|ci| !ci.is_empty());
    assert!(!ci, "{what} cannot be tested, and CI is set: {why}");
    not_possible(what, why);
}

/// Like [`skipped`], for tests that cannot run on this system whatever is installed. Does not fail
/// in CI.
pub fn not_possible(what: &str, why: &str) {
    let _ = writeln!(std::io::stderr(), "SKIPPED {what}: {why}");
}
