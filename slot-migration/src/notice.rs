//! The notices with which a primary without a log informs its replicas of slot imports.
//!
//! The commands are Valkey's. They appear in the replication stream and in the append-only file.
//!
//! ```text
//! CLUSTER SYNCSLOTS ESTABLISH [SOURCE <node>] NAME <job> SLOTSRANGE a b …     hides the slots' keys
//! CLUSTER SYNCSLOTS FINISH STATE success|failed NAME <job> [MESSAGE <text>]   stops hiding them
//! ```

use holdfast_ids::{JobId, NodeId, SlotRanges};

/// A notice to replicas about the start or end of an import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImportNotice {
    /// An import has started, and its data follows.
    Begun {
        job: JobId,
        /// The source node, if specified.
        source: Option<NodeId>,
        slots: SlotRanges,
    },
    /// The import has finished.
    Ended {
        job: JobId,
        /// Whether the primary now owns the slots. If not, it has already deleted their keys.
        well: bool,
        /// The reason for a failure; may be empty.
        message: String,
    },
}

impl ImportNotice {
    /// Parses the arguments after `CLUSTER SYNCSLOTS`. Returns `None` if they are not a valid
    /// notice.
    pub fn parse(args: &[&[u8]]) -> Option<ImportNotice> {
        let (word, rest) = args.split_first()?;
        if word.eq_ignore_ascii_case(b"establish") {
            begun(rest)
        } else if word.eq_ignore_ascii_case(b"finish") {
            ended(rest)
        } else {
            None
        }
    }

    pub fn words(&self) -> Vec<String> {
        let mut words: Vec<String> = vec!["CLUSTER".into(), "SYNCSLOTS".into()];
        match self {
            ImportNotice::Begun { job, source, slots } => {
                words.push("ESTABLISH".into());
                if let Some(source) = source {
                    words.extend(["SOURCE".into(), source.to_string()]);
                }
                words.extend(["NAME".into(), job.to_string(), "SLOTSRANGE".into()]);
                for (first, last) in slots.ranges() {
                    words.extend([first.to_string(), last.to_string()]);
                }
            }
            ImportNotice::Ended { job, well, message } => {
                let state = if *well { "success" } else { "failed" };
                words.extend(["FINISH", "STATE", state].map(String::from));
                words.extend(["NAME".into(), job.to_string()]);
                if !message.is_empty() {
                    words.extend(["MESSAGE".into(), message.clone()]);
                }
            }
        }
        words
    }
}

fn number(word: &[u8]) -> Option<u16> {
    std::str::from_utf8(word).ok()?.parse().ok()
}

fn begun(args: &[&[u8]]) -> Option<ImportNotice> {
    let (mut job, mut source, mut slots) = (None, None, None);
    let mut at = 0;
    while let Some(word) = args.get(at) {
        let rest = args.get(at + 1..).unwrap_or_default();
        if word.eq_ignore_ascii_case(b"source") {
            source = Some(NodeId::parse(rest.first()?)?);
            at += 2;
        } else if word.eq_ignore_ascii_case(b"name") {
            job = Some(JobId::parse(rest.first()?)?);
            at += 2;
        } else if word.eq_ignore_ascii_case(b"slotsrange") {
            let numbers: Vec<u16> = rest.iter().map_while(|word| number(word)).collect();
            let (pairs, []) = numbers.as_chunks::<2>() else {
                return None;
            };
            let ranges: Vec<(u16, u16)> = pairs.iter().map(|pair| (pair[0], pair[1])).collect();
            slots = Some(SlotRanges::new(&ranges).ok()?);
            at += 1 + numbers.len();
        } else {
            return None;
        }
    }
    Some(ImportNotice::Begun {
        job: job?,
        source,
        slots: slots?,
    })
}

fn ended(args: &[&[u8]]) -> Option<ImportNotice> {
    let (mut job, mut well, mut message) = (None, None, String::new());
    for pair in args.chunks(2) {
        let [word, value] = pair else { return None };
        if word.eq_ignore_ascii_case(b"state") {
            well = Some(match value.to_ascii_lowercase().as_slice() {
                b"success" => true,
                b"failed" => false,
                _ => return None,
            });
        } else if word.eq_ignore_ascii_case(b"name") {
            job = Some(JobId::parse(value)?);
        } else if word.eq_ignore_ascii_case(b"message") {
            message = String::from_utf8_lossy(value).into_owned();
        } else {
            return None;
        }
    }
    Some(ImportNotice::Ended {
        job: job?,
        well: well?,
        message,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Option<ImportNotice> {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        ImportNotice::parse(&args)
    }

    #[test]
    fn notices_are_valkeys_commands() {
        let (job, node) = (JobId([0xab; 20]), NodeId([1; 20]));
        let slots = SlotRanges::new(&[(0, 5), (7, 7)]).unwrap();
        let begun = ImportNotice::Begun {
            job,
            source: Some(node),
            slots,
        };
        let line = format!("ESTABLISH SOURCE {node} NAME {job} SLOTSRANGE 0 5 7 7");
        assert_eq!(begun.words().join(" "), format!("CLUSTER SYNCSLOTS {line}"));
        assert_eq!(parse(&line), Some(begun));

        let ended = ImportNotice::Ended {
            job,
            well: false,
            message: "Data was flushed".into(),
        };
        let words = ended.words();
        assert_eq!(words[3..5], ["STATE", "failed"]);
        let args: Vec<&[u8]> = words[2..].iter().map(|word| word.as_bytes()).collect();
        assert_eq!(ImportNotice::parse(&args), Some(ended));
    }

    #[test]
    fn invalid_notices_are_rejected() {
        let job = JobId([1; 20]);
        for line in [
            "ACK".to_string(),
            "ESTABLISH".into(),
            format!("ESTABLISH NAME {job} SLOTSRANGE 1"),
            format!("ESTABLISH NAME {job} SLOTSRANGE 5 1"),
            format!("ESTABLISH NAME {job} SLOTSRANGE 0 16384"),
            "ESTABLISH SLOTSRANGE 0 1".into(),
            format!("FINISH NAME {job}"),
            format!("FINISH STATE maybe NAME {job}"),
            format!("FINISH STATE success NAME {job} MESSAGE"),
        ] {
            assert_eq!(parse(&line), None, "{line}");
        }
    }
}
