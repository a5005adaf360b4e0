//! Locates the external programs that tests use, and reports tests that are skipped without them.

use std::io::Write;
use std::path::{Path, PathBuf};

pub fn workspace() -> PathBuf {
    let mut dirs = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let root = dirs.find(|dir| dir.join("Cargo.lock").exists());
    root.expect("the workspace root").to_path_buf()
}

/// Where `.ci/tools` puts the Python environment, the Node modules and `valkey-server`.
pub fn tools_dir() -> PathBuf {
    match std::env::var_os("HOLDFAST_TOOLS") {
        Some(dir) => PathBuf::from(dir),
        None => workspace().join("target/tools"),
    }
}

/// The Valkey to compare with: what `HOLDFAST_VALKEY` names, else what `.ci/tools` has installed,
/// else `valkey-server` from the path.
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

/// Says that a test is skipped, past the test runner's capturing. In continuous integration, where
/// `CI` is set, nothing may be skipped: there the test fails.
pub fn skipped(what: &str, why: &str) {
    let ci = std::env::var_os("CI").is_some_and(|ci| !ci.is_empty());
    assert!(!ci, "{what} cannot be tested, and CI is set: {why}");
    not_possible(what, why);
}

/// As [`skipped`], if nothing that could be installed on this system would help. That is no failure
/// in continuous integration either.
pub fn not_possible(what: &str, why: &str) {
    let _ = writeln!(std::io::stderr(), "SKIPPED {what}: {why}");
}
