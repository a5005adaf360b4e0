//! Runs seeds in parallel, each in a child process.

use super::{EXIT_UNDECIDED, name_of};
use crate::plan::Subject;
use std::io::{self, Read as _};
use std::ops::ControlFlow;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// One simulation.
#[derive(Clone, Copy)]
pub struct Run<'a> {
    pub seed: u64,
    pub subject: Subject,
    /// Overrides the plan.
    pub tiering: Option<bool>,
    pub bug: Option<&'a str>,
}

impl Run<'_> {
    fn args(&self) -> Vec<String> {
        let seed = self.seed.to_string();
        let mut args = vec!["--seed", &seed, "--subject", name_of(self.subject)];
        if let Some(is_on) = self.tiering {
            args.extend(["--tiering", if is_on { "on" } else { "off" }]);
        }
        args.extend(self.bug.iter().flat_map(|bug| ["--plant", bug]));
        args.into_iter().map(str::to_owned).collect()
    }

    /// Returns the command line that reproduces this run.
    pub fn replay(&self) -> String {
        format!("cargo sim {}", self.args().join(" "))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Passed,
    /// A checker found a violation, or the process crashed.
    Failed,
    /// The linearizability search gave up, or the process was stuck or did not start. Such a run
    /// neither passes nor catches an injected bug.
    Undecided,
}

impl Outcome {
    fn of(status: ExitStatus) -> Outcome {
        match status.code() {
            Some(0) => Outcome::Passed,
            Some(code) if code == i32::from(EXIT_UNDECIDED) => Outcome::Undecided,
            _ => Outcome::Failed,
        }
    }
}

pub struct Finished<'a> {
    pub run: Run<'a>,
    pub outcome: Outcome,
    /// Standard output and standard error.
    pub output: String,
}

struct Running<'a> {
    run: Run<'a>,
    child: Child,
    /// Drains the child's pipe, so that a long report cannot block the child.
    reader: JoinHandle<Vec<u8>>,
}

impl<'a> Running<'a> {
    fn start(run: Run<'a>) -> io::Result<Self> {
        let (mut pipe, writer) = io::pipe()?;
        let child = Command::new(std::env::current_exe()?)
            .args(run.args())
            .stdin(Stdio::null())
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .spawn()?;
        let reader = thread::spawn(move || {
            let mut output = Vec::new();
            let _ = pipe.read_to_end(&mut output);
            output
        });
        Ok(Running { run, child, reader })
    }

    fn has_exited(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// Collects the result. Kills the process if it is still running.
    fn finish(mut self) -> Finished<'a> {
        let status = self.child.try_wait().ok().flatten();
        if status.is_none() {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
        let output = self.reader.join().unwrap_or_default();
        let output = String::from_utf8_lossy(&output).into_owned();
        Finished {
            run: self.run,
            outcome: status.map_or(Outcome::Undecided, Outcome::of),
            output,
        }
    }
}

/// Executes `runs`, `jobs` at a time, and passes each result to `on_finished`. If the callback
/// returns `Break`, the remaining processes are killed.
pub fn execute<'a, B>(
    mut runs: impl Iterator<Item = Run<'a>>,
    jobs: usize,
    mut on_finished: impl FnMut(Finished<'a>) -> ControlFlow<B>,
) -> Option<B> {
    let mut running: Vec<Running<'a>> = Vec::new();
    loop {
        let finished = if let Some(exited) = running.iter_mut().position(Running::has_exited) {
            running.swap_remove(exited).finish()
        } else if running.len() < jobs
            && let Some(run) = runs.next()
        {
            match Running::start(run) {
                Ok(started) => {
                    running.push(started);
                    continue;
                }
                Err(error) => Finished {
                    run,
                    outcome: Outcome::Undecided,
                    output: format!("cannot start: {error}\n"),
                },
            }
        } else if running.is_empty() {
            return None;
        } else {
            thread::sleep(Duration::from_millis(10));
            continue;
        };
        if let ControlFlow::Break(result) = on_finished(finished) {
            for unfinished in running {
                unfinished.finish();
            }
            return Some(result);
        }
    }
}
