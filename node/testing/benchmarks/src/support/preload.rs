//! Builds the libraries that change a server's disk through `LD_PRELOAD`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Compiles the C `source` in `dir`, with a macro `NAME_NS` for each of `times`.
pub fn compile(dir: &Path, source: &str, times: &[(&str, Duration)]) -> PathBuf {
    std::fs::write(dir.join("disk.c"), source).expect("write the library's source");
    let status = Command::new("cc")
        .args("-O2 -Wall -shared -fPIC -pthread -o disk.so disk.c -ldl".split(' '))
        .args(
            times
                .iter()
                .map(|(name, time)| format!("-D{name}_NS={}", time.as_nanos())),
        )
        .current_dir(dir)
        .status();
    assert!(
        status.is_ok_and(|it| it.success()),
        "`cc` cannot compile the preloaded library"
    );
    dir.join("disk.so")
}
