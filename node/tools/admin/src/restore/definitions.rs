//! Restores function libraries and search definitions, which do not belong to any slot.

use super::answer::Answer;
use super::batch::Aim;
use super::sender::{Destination, Sender};
use super::tally::show_key;
use crate::common::screen::Screen;
use holdfast_engine::catalog::{Kind, Scoped};
use holdfast_rdb::crc64;
use std::collections::HashMap;

/// Batch size for search definitions. They can be numerous, since each dictionary word is one
/// definition.
const BATCH_BYTES: usize = 256 << 10;

#[derive(Default)]
pub struct Definitions {
    /// For each definition seen so far, maps its kind and the checksum of its name to the checksum
    /// of its text. Used to skip duplicates, since every file of a cluster backup contains the same
    /// definitions.
    seen: HashMap<(usize, u64), u64>,
    /// Search definitions that have not been sent yet, all for the database `db`.
    waiting: Vec<Vec<u8>>,
    waiting_bytes: usize,
    db: u16,
    /// Counts per kind. A dry run counts every definition as loaded.
    pub loaded: [u64; Kind::ALL.len()],
    pub kept: [u64; Kind::ALL.len()],
    pub refused: Vec<String>,
}

impl Definitions {
    /// Sends a definition, or queues it until the next [`flush`](Self::flush).
    pub fn load(&mut self, to: &Destination, kind: Kind, text: Vec<u8>) -> Result<(), String> {
        let name = kind.name_of(&text);
        let id = (kind as usize, crc64(name.as_deref().unwrap_or(&text)));
        if let Some(first) = self.seen.get(&id) {
            if *first != crc64(&text) {
                self.refuse(format!(
                    "a {} that differs between the files: the first version was used",
                    kind.title()
                ));
            }
            return Ok(());
        }
        self.seen.insert(id, crc64(&text));
        if to.aim == Aim::Look {
            self.loaded[kind as usize] += 1;
            return Ok(());
        }
        match kind {
            Kind::Library => self.load_library(to, &text),
            Kind::Search => {
                let db = Scoped::parse(&text).map_or(0, |it| it.db);
                if db != self.db || self.waiting_bytes >= BATCH_BYTES {
                    self.flush(to)?;
                }
                (self.db, self.waiting_bytes) = (db, self.waiting_bytes + text.len());
                self.waiting.push(text);
                Ok(())
            }
        }
    }

    fn load_library(&mut self, to: &Destination, code: &[u8]) -> Result<(), String> {
        match Sender::new(to).load_library(code)? {
            Answer::Kept => self.kept[Kind::Library as usize] += 1,
            Answer::Refused(reason) => {
                let head = code.split(|byte| *byte == b'\n').next().unwrap_or_default();
                let head = String::from_utf8_lossy(head);
                let text = format!("the function library '{head}': {reason}");
                self.refused.push(text);
            }
            _ => self.loaded[Kind::Library as usize] += 1,
        }
        Ok(())
    }

    /// Sends the queued definitions.
    pub fn flush(&mut self, to: &Destination) -> Result<(), String> {
        if self.waiting.is_empty() {
            return Ok(());
        }
        let texts = std::mem::take(&mut self.waiting);
        self.waiting_bytes = 0;
        match Sender::new(to).load_for_search(self.db, &texts)? {
            Ok(kept) => {
                let conflicts = match kept {
                    0 => 0,
                    _ => self.find_conflicts(to, &texts)?,
                };
                self.kept[Kind::Search as usize] += kept.saturating_sub(conflicts);
                self.loaded[Kind::Search as usize] += (texts.len() as u64).saturating_sub(kept);
            }
            Err(reason) => self.refuse(format!("a {}: {reason}", Kind::Search.title())),
        }
        Ok(())
    }

    /// Reports each definition in `texts` that conflicts with a definition of the same name on the
    /// server. Returns the number of conflicts.
    fn find_conflicts(&mut self, to: &Destination, texts: &[Vec<u8>]) -> Result<u64, String> {
        let (mut sender, mut conflicts) = (Sender::new(to), 0);
        for text in texts {
            // Only indexes and aliases have a body that could differ from the server's, so skip
            // other definitions, such as dictionary words. The first byte of `name` is a type tag,
            // which is left out of the message below.
            let Some(it) = Scoped::parse(text).filter(|it| !it.body.is_empty()) else {
                continue;
            };
            let reason = match sender.has_for_search(it.db, text)? {
                Ok(true) => continue,
                Ok(false) => "the server has a different definition with this name".to_owned(),
                Err(reason) => format!("it cannot be compared with the server's ({reason})"),
            };
            let name = show_key(it.db.into(), it.name.get(1..).unwrap_or_default());
            self.refuse(format!(
                "the search index or alias {name}: {reason}. Drop it and run the command again. \
                 --replace overwrites it too, but also the existing keys"
            ));
            conflicts += 1;
        }
        Ok(conflicts)
    }

    fn refuse(&mut self, text: String) {
        if !self.refused.contains(&text) {
            self.refused.push(text);
        }
    }
}

pub fn warn_if_temporary(definition: &Scoped<'_>, screen: &mut Screen) {
    if let Some(name) = holdfast_search::deleting_index_in(definition) {
        screen.line(&format!(
            "Warning: the index {} is TEMPORARY. When it expires, it deletes all its documents, \
             including newer ones. FT.DROPINDEX prevents that, and --match '*' restores no index.",
            show_key(definition.db.into(), name)
        ));
    }
}
