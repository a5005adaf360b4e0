//! Combines repeated `durable-nodes` and `witness-nodes` lines.
//!
//! Lines from the same source, a file or the command line, are concatenated. A later file replaces
//! the list, because `CONFIG REWRITE` cannot edit included files. Only the command line drops a
//! node without a warning.

use crate::{Config, DIRECTIVES, durable_nodes, lookup};
use std::path::{Path, PathBuf};

const DURABLE_NODES: &str = "durable-nodes";
const NAMES: [&str; 2] = [DURABLE_NODES, "witness-nodes"];

struct Line {
    id: usize,
    /// The file, or `None` for the command line.
    file: Option<PathBuf>,
    value: String,
}

/// The lines that have been read so far.
#[derive(Default)]
pub(super) struct NodeLists(Vec<Line>);

impl NodeLists {
    /// Records the line that `config` has just applied, if its directive `name` is a list of nodes.
    pub fn note(&mut self, config: &Config, name: &str, file: Option<&Path>) {
        if let Some(id) = lookup(name).filter(|id| NAMES.contains(&DIRECTIVES[*id].name)) {
            let (file, value) = (file.map(Path::to_owned), config.values[id].clone());
            self.0.push(Line { id, file, value });
        }
    }

    /// Sets the combined values, once all lines are read.
    pub fn apply(&self, config: &mut Config) {
        for name in NAMES {
            let lines = self.0.iter().filter(|it| DIRECTIVES[it.id].name == name);
            let lines: Vec<&Line> = lines.collect();
            let Some(last) = lines.last() else { continue };
            let own = lines.iter().filter(|it| it.file == last.file);
            let mut list = own.fold(Vec::new(), |list, it| add(name, list, &it.value));
            // A configuration that is valid with only its last line must keep starting.
            let is_valid = |value: &str| durable_nodes::read(value).is_ok();
            if name == DURABLE_NODES && !is_valid(&list.join(" ")) && is_valid(&last.value) {
                list = last.value.split_whitespace().collect();
            }
            let expected = lines
                .iter()
                .filter(|it| last.file.is_some() || it.file.is_none());
            let mut dropped: Vec<&str> = expected.flat_map(|it| it.value.split(' ')).collect();
            dropped.retain(|node| !node.is_empty() && !list.contains(node));
            let value = list.join(" ");
            if !dropped.is_empty() {
                config.warnings.push(format!(
                    "'{name}' is \"{value}\", without {}: a later line replaces an earlier one. \
                     List all nodes on one line.",
                    dropped.join(", ")
                ));
            }
            config.values[last.id] = value;
        }
    }
}

/// Returns `list` after one more line. An empty line clears the list. A complete `durable-nodes`
/// list replaces another complete one, because their union would describe a different server.
fn add<'a>(name: &str, mut list: Vec<&'a str>, line: &'a str) -> Vec<&'a str> {
    let mut nodes: Vec<&str> = line.split_whitespace().collect();
    if nodes.is_empty() || name == DURABLE_NODES && list.len().min(nodes.len()) >= 3 {
        return nodes;
    }
    nodes.retain(|node| !list.contains(node));
    list.extend(nodes);
    list
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a file with `text`, in which `@` is a file that contains `durable-nodes i:1 j:1 k:1`.
    fn read(text: &str, args: &[&str]) -> Config {
        let dir = tempfile::tempdir().unwrap();
        let [main, other] = ["main", "other"].map(|it| dir.path().join(it));
        std::fs::write(&other, "durable-nodes i:1 j:1 k:1\n").unwrap();
        let text = text.replace('@', other.to_str().unwrap());
        std::fs::write(&main, format!("durability quorum\n{text}\n")).unwrap();
        Config::from_args(&[&[main.to_str().unwrap()], args].concat()).expect(&text)
    }

    #[test]
    fn lines_add_up_or_are_replaced_with_a_warning() {
        for (lines, args, expected, warns) in [
            ("a:1|b:1|c:1", "", "a:1 b:1 c:1", false),
            ("a:1 b:1|c:1 d:1 e:1", "", "a:1 b:1 c:1 d:1 e:1", false),
            ("a:1 b:1 c:1|a:1 b:1 c:1", "", "a:1 b:1 c:1", false),
            ("a:1 b:1 c:1|a:1 b:1 d:1", "", "a:1 b:1 d:1", true),
            ("a:1|b:1", "", "b:1", true),
            ("wrong|a:1 b:1 c:1", "", "a:1 b:1 c:1", true),
            ("a:1|\"\"|b:1", "", "b:1", true),
            ("a:1\ninclude @", "", "i:1 j:1 k:1", true),
            ("a:1|b:1|c:1", "x:1 y:1 z:1", "x:1 y:1 z:1", false),
        ] {
            let text = format!("durable-nodes {}", lines.replace('|', "\ndurable-nodes "));
            let args = args
                .split_whitespace()
                .flat_map(|it| ["--durable-nodes", it]);
            let config = read(&text, &Vec::from_iter(args));
            assert_eq!(config.get(DURABLE_NODES), expected, "{lines}");
            let has_warned = config.warnings.iter().any(|it| it.contains("a later line"));
            assert_eq!(has_warned, warns, "{lines}");
        }
    }

    #[test]
    fn a_rewritten_file_has_the_running_lists() {
        let old = "durable-nodes a:1\nwitness-nodes b\ndurable-nodes b:1\nwitness-nodes c\n\
                   durable-nodes c:1\n";
        let mut config = read(old, &[]);
        let set = config.set_all(&[(DURABLE_NODES, "d:1 b:1 c:1")], false);
        assert!(set.is_ok());
        let again = read(&config.rewritten(old, false, &[]), &[]);
        assert_eq!(NAMES.map(|it| again.get(it)), ["d:1 b:1 c:1", "b c"]);
    }
}
