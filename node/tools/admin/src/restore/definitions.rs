//! Restores function libraries and search definitions, which do not belong to any slot.

use super::answer::Answer;
use super::batch::Aim;
use super::sender::{Destination, Failure, Sender};
use super::tally::show_key;
use crate::common::screen::Screen;
use holdfast_client::{Address, ClientError, Reply};
use holdfast_engine::catalog::{Kind, Scoped};
use holdfast_rdb::crc64;
use std::collections::HashMap;

/// Batch size for search definitions. They can be numerous, since each dictionary word is one
/// definition.
const BATCH_BYTES: usize = 64 << 10;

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

    /// Loads a function library on all primaries.
    fn load_library(&mut self, to: &Destination, code: &[u8]) -> Result<(), String> {
        // Whether any attempt has or may have loaded the library. A retry that finds the library
        // already present must then report it as loaded, not as kept.
        let mut is_loaded = false;
        let refused = Sender::new(to).retry(|primaries| {
            if primaries.is_empty() {
                let reason = "no node reports the cluster's primaries";
                return Err(Failure::Transient(reason.into()));
            }
            for node in primaries {
                let answer = load_library_at(to, node, code);
                is_loaded |= match answer {
                    Ok(Answer::Later { may_be_done, .. }) => may_be_done,
                    Ok(Answer::Done) | Err(_) => true,
                    Ok(_) => false,
                };
                let answer = answer.map_err(|e| Failure::of_connection(node, &e))?;
                if let Some(reason) = refusal(answer, to, node)? {
                    return Ok(Some(reason));
                }
            }
            Ok(None)
        })?;
        match refused {
            Some(reason) => {
                let head = code.split(|byte| *byte == b'\n').next().unwrap_or_default();
                let head = String::from_utf8_lossy(head);
                let text = format!("the function library '{head}': {reason}");
                self.refused.push(text);
            }
            None if is_loaded => self.loaded[Kind::Library as usize] += 1,
            None => self.kept[Kind::Library as usize] += 1,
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
        let replaces = to.aim == Aim::Replace;
        let mode = if replaces { "REPLACE" } else { "KEEP" };
        match restore_for_search(to, self.db, mode, &texts)? {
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
        let mut conflicts = 0;
        for text in texts {
            // Only indexes and aliases have a body that could differ from the server's, so skip
            // other definitions, such as dictionary words. The first byte of `name` is a type tag,
            // which is left out of the message below.
            let Some(it) = Scoped::parse(text).filter(|it| !it.body.is_empty()) else {
                continue;
            };
            let reason = match restore_for_search(to, it.db, "COMPARE", &[text])? {
                Ok(1) => continue,
                Ok(_) => "the server has a different definition with this name".to_owned(),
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

/// Returns the reason if `node` has refused a definition, and fails unless its answer is final.
fn refusal(answer: Answer, to: &Destination, node: &Address) -> Result<Option<String>, Failure> {
    let reason = match answer {
        Answer::Done | Answer::Kept => return Ok(None),
        Answer::Refused(reason) => return Ok(Some(reason)),
        // In a cluster, `READONLY` means that another node has become the primary.
        Answer::Stop(reason) if to.is_cluster && reason.starts_with("READONLY") => reason,
        Answer::Stop(reason) => return Err(Failure::Fatal(format!("{node}: {reason}"))),
        Answer::Later { reason, .. } => reason,
        Answer::Moved(_) | Answer::Ask(_) => "it does not lead a shard".to_owned(),
    };
    Err(Failure::Transient(format!("{node}: {reason}")))
}

fn load_library_at(to: &Destination, node: &Address, code: &[u8]) -> Result<Answer, ClientError> {
    let mut link = to.target.at(node.clone()).connect()?;
    let [command, load, replace, _] = Kind::Library.load(code);
    let reply = match to.aim {
        Aim::Replace => link.call(&[command, load, replace, code])?,
        Aim::Keep | Aim::Look => link.call(&[command, load, code])?,
    };
    // If a library of this name exists, compare its code with ours. The similar error "Function
    // NAME already exists" is deliberately not matched: it means a conflict with a different
    // library, and is reported as a failure.
    let exists = |it: &[u8]| it.starts_with(b"ERR Library ") && it.ends_with(b"already exists");
    if !matches!(&reply, Reply::Error(text) if exists(text)) {
        return Ok(Answer::of(&reply, to.aim, node));
    }
    let name = Kind::Library.name_of(code).unwrap_or_default();
    let listed = link.call(&[command, b"LIST", b"LIBRARYNAME", &name, b"WITHCODE"])?;
    Ok(match &listed {
        Reply::Error(_) => Answer::of(&listed, to.aim, node),
        _ if contains_text(&listed, code) => Answer::Kept,
        _ => Answer::Refused(format!(
            "{node} has a library of this name with different code. --replace overwrites it"
        )),
    })
}

fn contains_text(reply: &Reply, text: &[u8]) -> bool {
    match reply {
        Reply::Array(items) => items.iter().any(|item| contains_text(item, text)),
        reply => reply.as_bytes() == Some(text),
    }
}

/// Sends search definitions to one node, which distributes them to all shards. Returns how many
/// were kept, or with `COMPARE` are equal to the server's. The inner error is the server's reason
/// for a rejection.
fn restore_for_search(
    to: &Destination,
    db: u16,
    mode: &str,
    texts: &[impl AsRef<[u8]>],
) -> Result<Result<u64, String>, String> {
    let mut args = vec![Kind::Search.flush()[0], b"RESTORE", mode.as_bytes()];
    args.extend(texts.iter().map(AsRef::as_ref));
    Sender::new(to).retry(|primaries| {
        let node = primaries.first().unwrap_or(&to.target.address);
        let reply = to.target.at(node.clone()).connect().and_then(|mut link| {
            let select = (db != 0).then(|| link.call(&["SELECT", &db.to_string()]));
            match select.transpose()? {
                Some(error @ Reply::Error(_)) => Ok(error),
                _ => link.call(&args),
            }
        });
        Ok(match reply.map_err(|e| Failure::of_connection(node, &e))? {
            Reply::Int(count) => Ok(count.unsigned_abs()),
            reply => refusal(Answer::of(&reply, to.aim, node), to, node)?.map_or(Ok(0), Err),
        })
    })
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
