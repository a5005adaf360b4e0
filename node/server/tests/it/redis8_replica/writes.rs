//! Generates random commands from the grammar in `writes.txt`.

use std::collections::BTreeMap;
use std::path::Path;

pub struct Writes {
    rules: BTreeMap<String, Vec<String>>,
    state: u64,
}

impl Writes {
    pub fn new(seed: u64) -> Writes {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/redis8_replica/writes.txt");
        let mut rules = BTreeMap::<_, Vec<_>>::new();
        let text = std::fs::read_to_string(path).unwrap();
        for (name, body) in text.lines().filter_map(|line| line.split_once(" = ")) {
            rules
                .entry(name.to_owned())
                .or_default()
                .push(body.to_owned());
        }
        Writes { rules, state: seed }
    }

    /// Returns one command, or those of one transaction.
    pub fn generate(&mut self) -> Vec<String> {
        self.expand("<start>")
            .split("; ")
            .map(str::to_owned)
            .collect()
    }

    /// A linear congruential generator, whose high bits are used.
    fn below(&mut self, limit: usize) -> usize {
        self.state = self
            .state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.state >> 33) as usize % limit
    }

    fn expand(&mut self, text: &str) -> String {
        let Some(at) = text.find(['<', '(', '"']) else {
            return text.to_owned();
        };
        let inner = &text[at + 1..];
        let (expanded, rest) = match text.as_bytes()[at] {
            b'"' => {
                let (literal, rest) = inner.split_once('"').unwrap();
                (format!("\"{literal}\""), rest)
            }
            b'<' => {
                let (name, rest) = inner.split_once('>').unwrap();
                (self.expand_rule(name), rest)
            }
            _ => {
                let (choices, rest) = alternatives(inner);
                let choice = choices[self.below(choices.len())];
                (self.expand(choice), rest)
            }
        };
        format!("{}{expanded}{}", &text[..at], self.expand(rest))
    }

    fn expand_rule(&mut self, name: &str) -> String {
        if let Ok(limit) = name.parse() {
            return self.below(limit).to_string();
        }
        let line = self.below(self.rules[name].len());
        self.expand(&self.rules[name][line].clone())
    }
}

/// Splits the text after an opening parenthesis into its alternatives and the remainder.
fn alternatives(text: &str) -> (Vec<&str>, &str) {
    let (mut choices, mut start, mut depth) = (Vec::new(), 0, 0);
    for (at, c) in text.char_indices() {
        match c {
            '|' | ')' if depth == 0 => {
                choices.push(&text[start..at]);
                start = at + 1;
                if c == ')' {
                    return (choices, &text[start..]);
                }
            }
            '(' => depth += 1,
            ')' => depth -= 1,
            _ => {}
        }
    }
    panic!("unclosed parenthesis: {text}");
}
