//! What a random test has done last, for whoever looks at its failure.

use std::collections::VecDeque;

/// More than happens between two comparisons.
const LINES: usize = 150;
/// So many words of a line are shown.
const WORDS: usize = 80;

/// What was done last. A failure shows it.
pub struct Diary {
    seed: u64,
    /// The last one first.
    lines: VecDeque<String>,
}

impl Diary {
    pub fn new(seed: u64) -> Diary {
        Diary {
            seed,
            lines: VecDeque::new(),
        }
    }

    pub fn note(&mut self, now_ms: u64, line: String) {
        self.lines.truncate(LINES - 1);
        self.lines.push_front(format!("{now_ms} ms, {line}"));
    }
}

impl Drop for Diary {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seed {}, and what was done last:", self.seed);
            for line in self.lines.iter().rev() {
                eprintln!("    {line}");
            }
        }
    }
}

pub fn shown_line(words: &[Vec<u8>]) -> String {
    let mut line: Vec<String> = words.iter().take(WORDS).map(|word| shown(word)).collect();
    if words.len() > WORDS {
        line.push(format!("... ({} words)", words.len()));
    }
    line.join(" ")
}

pub fn shown(word: &[u8]) -> String {
    match word.len() {
        0 => "\"\"".into(),
        1..40 => word.escape_ascii().to_string(),
        len => format!("{}...({len} bytes)", word[..8].escape_ascii()),
    }
}
