//! Encodes the texts that precede the keys one draft at a time, so that a full node can save.

use crate::draft::Draft;
use crate::encode;
use crate::format::{AUX_SEARCH, op};
use crate::writer::DRAFT_BYTES;
use holdfast_engine::catalog::Kind;
use std::sync::Arc;

/// The type of a record that holds one text.
#[derive(Clone, Copy)]
pub(crate) enum Record {
    Library,
    Aux(&'static str),
}

impl Record {
    pub fn of(kind: Kind) -> Record {
        match kind {
            Kind::Library => Record::Library,
            Kind::Search => Record::Aux(AUX_SEARCH),
        }
    }

    /// Writes the part that precedes the text.
    pub fn begin(self, out: &mut Draft) {
        match self {
            Record::Library => out.push(op::FUNCTION2),
            Record::Aux(name) => {
                out.push(op::AUX);
                encode::string(out, name.as_bytes());
            }
        }
    }
}

type Records = Box<dyn Iterator<Item = (Record, Arc<[u8]>)> + Send + Sync>;

pub(crate) struct Preamble {
    records: Records,
    /// A long text, and the length of the part that has been written.
    open: Option<(Arc<[u8]>, usize)>,
}

impl Preamble {
    pub fn new(records: Records) -> Preamble {
        Preamble {
            records,
            open: None,
        }
    }

    /// Writes until `out` is full. Returns `false` if the records ended first.
    pub fn fill(&mut self, out: &mut Draft) -> bool {
        while out.len() <= DRAFT_BYTES {
            if let Some((text, from)) = self.open.take() {
                let end = text.len().min(from + DRAFT_BYTES / 4);
                out.extend_from_slice(&text[from..end]);
                self.open = (end < text.len()).then_some((text, end));
                continue;
            }
            let Some((record, text)) = self.records.next() else {
                return false;
            };
            record.begin(out);
            if text.len() <= DRAFT_BYTES {
                out.string(&text);
            } else {
                out.length(text.len() as u64);
                self.open = Some((text, 0));
            }
        }
        out.shrink_to_fit();
        true
    }
}
