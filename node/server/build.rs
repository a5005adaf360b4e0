//! Sets `HOLDFAST_COMMIT` to the hash and date of the commit being built, or to an empty string if
//! it is unknown.

use std::fs;
use std::path::Path;
use std::process::Command;

/// The file into which `git archive` substitutes the commit.
const ARCHIVED: &str = "commit.txt";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-changed={ARCHIVED}");
    let archived = fs::read_to_string(ARCHIVED).unwrap_or_default();
    let commit = match archived.trim() {
        name if !name.starts_with('$') => name.to_owned(),
        // Only release builds query git, since otherwise every commit would trigger a rebuild.
        _ if std::env::var("PROFILE").as_deref() == Ok("release") => of_clone(),
        _ => String::new(),
    };
    println!("cargo::rustc-env=HOLDFAST_COMMIT={commit}");
}

/// Returns the checked-out commit, or an empty string if git is unavailable or the project root is
/// not a git checkout.
fn of_clone() -> String {
    let root = Path::new("../..");
    if !root.join(".git").exists() {
        return String::new();
    }
    let git = |args: &[&str]| {
        let output = Command::new("git").current_dir(root).args(args).output();
        let text = output.ok().filter(|it| it.status.success())?.stdout;
        Some(String::from_utf8(text).ok()?.trim().to_owned())
    };
    // Every commit and checkout appends to the reflog, so watch it for changes.
    if let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"]) {
        let log = root.join(log);
        if log.exists() {
            println!("cargo::rerun-if-changed={}", log.display());
        }
    }
    git(&["log", "-1", "--format=%h %cs"]).unwrap_or_default()
}
