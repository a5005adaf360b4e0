//! Describes the machine and the servers.

use std::path::Path;
use std::process::Command;

use super::servers::{etcd, holdfast_server, path_in, redis_server, valkey_server};

/// Prints what a reader needs to repeat the run: the commit, the hardware and the servers.
pub fn print() {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let cpu = proc_field("cpuinfo", "model name").unwrap_or_else(|| "unknown CPU".into());
    let memory = proc_field("meminfo", "MemTotal")
        .and_then(|kib| kib.strip_suffix(" kB")?.parse::<f64>().ok())
        .map(|kib| format!("{:.0} GiB", kib / f64::from(1 << 20)));
    let load = std::fs::read_to_string("/proc/loadavg").ok();
    let commit = ["describe", "--always", "--dirty", "--exclude=*"];
    let rows = [
        ("commit", output("git", &commit)),
        ("CPU", Some(format!("{cores} cores, {cpu}"))),
        ("memory", memory),
        ("kernel", output("uname", &["-sr"])),
        ("congestion control", super::isolation::congestion_control()),
        (
            "file system",
            output("findmnt", &["-no", "FSTYPE", "-T", "."]),
        ),
        (
            "load average before the run",
            load.and_then(|load| Some(load.split_once(' ')?.0.to_owned())),
        ),
    ];
    let programs = [
        ("Holdfast", Some(holdfast_server())),
        ("baseline", path_in("HOLDFAST_BASELINE")),
        ("Valkey", Some(valkey_server())),
        ("Redis", Some(redis_server())),
        ("Kvrocks", path_in("HOLDFAST_KVROCKS")),
        ("etcd", super::is_wanted("durable/links").then(etcd)),
    ];
    println!("| setup | |\n|---|---|");
    for (name, value) in rows {
        println!("| {name} | {} |", value.as_deref().unwrap_or("unknown"));
    }
    for (name, program) in programs {
        if let Some(program) = program {
            println!("| {name} | {} |", version(&program));
        }
    }
    if cfg!(debug_assertions) {
        println!("| build | debug: these figures are not representative |");
    }
}

/// The program's version line without build hashes.
fn version(program: &Path) -> String {
    let Ok(output) = Command::new(program).arg("--version").output() else {
        return format!("`{}` cannot be run", program.display());
    };
    let text = String::from_utf8_lossy(&output.stdout);
    let is_hash = |word: &&str| word.starts_with("sha=") || word.starts_with("build=");
    let words = text.lines().take(1).flat_map(str::split_whitespace);
    Vec::from_iter(words.filter(|word| !is_hash(word))).join(" ")
}

/// The first value of a `name: value` field in a file below `/proc`.
pub fn proc_field(file: &str, name: &str) -> Option<String> {
    let text = std::fs::read_to_string(format!("/proc/{file}")).ok()?;
    let mut fields = text.lines().filter_map(|line| line.split_once(':'));
    let (_, value) = fields.find(|(field, _)| field.trim() == name)?;
    Some(value.trim().to_owned())
}

/// Returns the available space on the disk of the output directory.
pub fn free_disk_bytes() -> f64 {
    let line = output("stat", &["-f", "-c", "%a %S", "."]).expect("`stat` runs");
    line.split(' ')
        .map(|it| it.parse::<f64>().expect("a number"))
        .product()
}

/// The first line that a successful command prints when run in the output directory.
fn output(program: &str, args: &[&str]) -> Option<String> {
    let dir = super::output_dir();
    let output = Command::new(program).args(args).current_dir(dir).output();
    let stdout = output.ok().filter(|it| it.status.success())?.stdout;
    Some(String::from_utf8_lossy(&stdout).lines().next()?.to_owned())
}
