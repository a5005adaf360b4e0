//! The append-only file is synced when it should be. That a file has what was written to it says nothing: the system shows it
//! to everybody before it is on the disk. But `/dev/null` takes all bytes, and refuses to be synced. Then the process ends.

use super::log_file::create;
use holdfast_executor::persist::SyncPolicy;
use std::path::Path;
use std::process::Command;

/// What the process is to do that ends.
const TASK: &str = "HOLDFAST_TEST_SYNC";
const ALIVE: i32 = 7;

fn policy(name: &str) -> SyncPolicy {
    match name {
        "always" => SyncPolicy::Always,
        "everysec" => SyncPolicy::EverySecond,
        _ => SyncPolicy::Never,
    }
}

/// Executes the task, and ends with [`ALIVE`] if nothing has ended it before.
fn execute(task: &str) -> ! {
    let (name, steps) = task.split_once(' ').expect("a policy");
    let mut log = create(Path::new("/dev/null"), policy(name), None).expect("a log");
    for step in steps.split(' ') {
        match step {
            "append" => log.append(b"bytes"),
            "commit" => log.commit(),
            "tick" => log.tick(),
            "drain" => log.drain(),
            "settle" => log.settle().expect("all is written"),
            "close" => log.close(),
            name => log.set_policy(policy(name)),
        }
    }
    // Whoever syncs has done so by now.
    log.drain();
    std::process::exit(ALIVE);
}

#[test]
fn bytes_are_synced_when_the_policy_says_so() {
    if let Ok(task) = std::env::var(TASK) {
        execute(&task);
    }
    let me = std::env::current_exe().expect("this program");
    let (_, module) = module_path!().split_once("::").expect("a module");
    let name = format!("{module}::bytes_are_synced_when_the_policy_says_so");
    let syncs = |task: &str| {
        let mut child = Command::new(&me);
        child.args(["--exact", &name, "--nocapture"]);
        let output = child.env(TASK, task).output().expect("it runs");
        output.status.code() != Some(ALIVE)
    };
    for (task, expect) in [
        ("always append", true),
        ("always append commit", true),
        ("everysec append commit", false),
        ("everysec append commit tick", true),
        ("no append commit tick", false),
        ("no append always", true),
        ("no append settle", true),
        ("no append close", true),
    ] {
        assert_eq!(syncs(task), expect, "{task}");
    }
}
