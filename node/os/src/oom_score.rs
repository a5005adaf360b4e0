//! `oom-score-adj`: which processes the kernel ends first when memory is short.

use holdfast_config::Config;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

/// What the kernel adds to this process's score.
const FILE: &str = "/proc/self/oom_score_adj";
/// What it takes there.
const SCORE_MAX: i32 = 1000;

/// This process's score. Clones are the same one.
#[derive(Debug, Clone, Default)]
pub struct OomScore {
    /// What it was, if this server has changed it.
    before: Arc<Mutex<Option<i32>>>,
}

impl OomScore {
    /// Has the kernel go by the configuration. If that wants nothing, the score is what it was.
    ///
    /// # Errors
    /// The kernel refuses it: few processes may lower their score. It stays as it is then.
    pub fn set(&self, config: &Config, is_replica: bool) -> io::Result<()> {
        let mut before = self.before.lock().unwrap_or_else(PoisonError::into_inner);
        let how = config.get("oom-score-adj");
        if how == "no" {
            return before.take().map_or(Ok(()), write);
        }
        let base = match *before {
            Some(score) => score,
            None => read()?,
        };
        // The third value is for processes that save files. There are none.
        let mut values = config.get("oom-score-adj-values").split(' ');
        let value = values.nth(usize::from(is_replica));
        let value: i32 = value.and_then(|value| value.parse().ok()).unwrap_or(0);
        write(match how {
            "absolute" => value,
            _ => base + value,
        })?;
        *before = Some(base);
        Ok(())
    }
}

fn read() -> io::Result<i32> {
    let text = std::fs::read_to_string(FILE)?;
    text.trim().parse().map_err(io::Error::other)
}

fn write(score: i32) -> io::Result<()> {
    let score = score.clamp(-SCORE_MAX, SCORE_MAX);
    std::fs::write(FILE, format!("{score}\n"))
}
