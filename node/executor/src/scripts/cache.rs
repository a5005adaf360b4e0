//! The script cache, in which scripts are looked up by their SHA-1.
//!
//! The nodes of a durable server [share their scripts](crate::forwarding::scripts). A script from
//! another node is stored as text, and compiled on its first call here.

use holdfast_config::split_bytes;
use holdfast_resp::quoting::excerpt;
use holdfast_script::{FLAGS, Interpreter, Script};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of cached scripts from `EVAL`. Scripts from `SCRIPT LOAD` are pinned and do not
/// count.
const KEPT_MAX: usize = 500;
/// Maximum size of their text, without the newest one.
const KEPT_BYTES_MAX: usize = 16 << 20;
/// A script that is in use is sent to the other nodes again once this many scripts have been added
/// since it was last sent. Those nodes do not see it being called, and would otherwise evict it
/// from their caches.
const ANNOUNCE_AFTER: u64 = KEPT_MAX as u64 / 2;
/// Approximate memory overhead per script, in addition to its text.
const OVERHEAD_BYTES: usize = 120;

/// A cached script.
#[derive(Debug)]
struct Cached {
    /// `None` until it is compiled.
    script: Option<Script>,
    flags: Option<u8>,
    body: Arc<[u8]>,
    /// The value of the use counter at the script's last use, or `None` if it is pinned.
    used: Option<u64>,
    /// The value of [`Cache::additions`] when the script was last announced to other nodes.
    announced: u64,
    /// The latest [`Epochs::current`] in which the script was loaded or used.
    epoch: u64,
}

/// Orders scripts and flushes across the nodes of a durable server. An epoch is a Raft term in the
/// upper 32 bits, and the number of flushes in that term in the lower ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Epochs {
    /// The epoch that the latest known flush began. It has removed the scripts of earlier ones.
    pub flushed: u64,
    pub current: u64,
}

impl Epochs {
    /// Those of a proxy that has moved to another site, until it learns that site's. Its scripts
    /// count as current there, because the terms of two sites are unrelated.
    pub const MOVED: Epochs = Epochs {
        flushed: 0,
        current: u64::MAX,
    };
}

/// A cache change to replicate to other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// This script is new, is now pinned, or is still in use.
    Script([u8; 20]),
    Flush,
}

/// A compiled script and its flags.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Known {
    pub script: Script,
    /// The flags from the script's shebang line. `None` without a shebang, in which case fewer
    /// restrictions apply.
    pub flags: Option<u8>,
}

/// The script cache, with LRU eviction of unpinned scripts.
#[derive(Debug, Default)]
pub(crate) struct Cache {
    scripts: BTreeMap<[u8; 20], Cached>,
    uses: u64,
    /// Number of evictable (unpinned) scripts.
    evictable: usize,
    body_bytes: usize,
    /// Total number of scripts ever added.
    additions: u64,
    /// Evicted scripts that the interpreter has yet to free.
    retired: Vec<Script>,
    /// Pending changes. Recording starts with the first call to [`Cache::take_changes`].
    changes: Option<Vec<Change>>,
    epochs: Epochs,
    /// Whether this node is a durable primary. Only its flushes apply to other nodes.
    leads: bool,
}

impl Cache {
    /// Returns the number of cached scripts.
    pub fn len(&self) -> usize {
        self.scripts.len()
    }

    /// Returns the memory used by the cache in bytes, excluding the Lua heap.
    pub fn bytes(&self) -> usize {
        self.body_bytes + self.scripts.len() * OVERHEAD_BYTES
    }

    pub fn body(&self, sha: &[u8; 20]) -> Option<&[u8]> {
        self.scripts.get(sha).map(|cached| &*cached.body)
    }

    pub fn shared_body(&self, sha: &[u8; 20]) -> Option<Arc<[u8]>> {
        self.scripts.get(sha).map(|cached| cached.body.clone())
    }

    /// Returns the flags from a script's shebang line, if it has one.
    pub fn flags(&self, sha: &[u8; 20]) -> Option<u8> {
        self.scripts.get(sha)?.flags
    }

    /// Returns whether a script is exempt from eviction.
    pub fn is_pinned(&self, sha: &[u8; 20]) -> bool {
        self.scripts.get(sha).is_some_and(|it| it.used.is_none())
    }

    /// Returns all scripts: first the pinned ones, then the rest from least to most recently used.
    pub fn by_last_use(&self) -> impl Iterator<Item = [u8; 20]> + use<> {
        let mut all: Vec<_> = (self.scripts.iter().map(|(sha, it)| (it.used, *sha))).collect();
        all.sort_unstable();
        all.into_iter().map(|(_, sha)| sha)
    }

    /// Returns the changes since the last call.
    pub fn take_changes(&mut self) -> Vec<Change> {
        self.changes.replace(Vec::new()).unwrap_or_default()
    }

    fn note(&mut self, change: Change) {
        if let Some(changes) = &mut self.changes {
            changes.push(change);
        }
    }

    /// Removes all scripts, and returns them to be dropped.
    pub fn flush(&mut self) -> Cache {
        let flushed = std::mem::take(self);
        self.changes = flushed.changes.as_ref().map(|_| vec![Change::Flush]);
        (self.epochs, self.leads) = (flushed.epochs, flushed.leads);
        if self.leads {
            self.epochs.current = self.epochs.current.saturating_add(1);
            self.epochs.flushed = self.epochs.current;
        }
        flushed
    }

    pub fn epochs(&self) -> Epochs {
        self.epochs
    }

    pub fn epoch_of(&self, sha: &[u8; 20]) -> Option<u64> {
        self.scripts.get(sha).map(|it| it.epoch)
    }

    pub fn on_role(&mut self, leads: bool, term: u64) {
        self.leads = leads;
        if leads {
            self.epochs.current = self.epochs.current.max(term << 32);
        }
    }

    /// Replaces the epochs, and makes all scripts current.
    pub fn rebase(&mut self, epochs: Epochs) {
        self.epochs = epochs;
        self.scripts
            .values_mut()
            .for_each(|it| it.epoch = epochs.current);
    }

    /// Adopts another node's epochs. If this node has missed a flush, removes the scripts that
    /// precede it, and returns `true`.
    pub fn catch_up(&mut self, Epochs { flushed, current }: Epochs) -> bool {
        if self.epochs == Epochs::MOVED {
            self.rebase(Epochs { flushed, current });
        }
        self.epochs.current = self.epochs.current.max(current).max(flushed);
        if flushed <= self.epochs.flushed {
            return false;
        }
        self.epochs.flushed = flushed;
        for (_, cached) in self.scripts.extract_if(.., |_, it| it.epoch < flushed) {
            self.evictable -= usize::from(cached.used.is_some());
            self.body_bytes -= cached.body.len();
            self.retired.extend(cached.script);
        }
        true
    }

    /// Like [`Cache::store`], for a script that another node last used in `epoch`.
    pub fn store_from(
        &mut self,
        epoch: u64,
        sha: [u8; 20],
        body: &[u8],
        pinned: bool,
        announces: bool,
    ) {
        let epoch = epoch
            .min(self.epochs.current)
            .max(self.epoch_of(&sha).unwrap_or(0));
        self.store(sha, body, pinned, announces);
        self.scripts.entry(sha).and_modify(|it| it.epoch = epoch);
    }

    /// Looks up a compiled script without marking it as used.
    pub fn peek(&self, sha: &[u8; 20]) -> Option<Known> {
        self.scripts.get(sha)?.known()
    }

    /// Looks up a compiled script and marks it as used.
    pub fn find(&mut self, sha: &[u8; 20]) -> Option<Known> {
        let cached = self.scripts.get_mut(sha)?;
        let known = cached.known();
        cached.epoch = self.epochs.current;
        if let Some(used) = &mut cached.used {
            self.uses += 1;
            *used = self.uses;
            if self.additions - cached.announced >= ANNOUNCE_AFTER {
                cached.announced = self.additions;
                self.note(Change::Script(*sha));
            }
        }
        known
    }

    /// Pins a cached script, for `SCRIPT LOAD`. Returns whether the script is in the cache.
    pub fn keep(&mut self, sha: &[u8; 20]) -> bool {
        let Some(cached) = self.scripts.get_mut(sha) else {
            return false;
        };
        cached.epoch = self.epochs.current;
        if cached.used.take().is_some() {
            self.evictable -= 1;
            self.note(Change::Script(*sha));
        }
        true
    }

    /// Adds a script without compiling it, or marks it as used if it is already cached. If
    /// `announces` is set, a new script is recorded as a change.
    pub fn store(&mut self, sha: [u8; 20], body: &[u8], pinned: bool, announces: bool) {
        match self.scripts.get_mut(&sha) {
            Some(Cached { used: None, .. }) => {}
            Some(cached) => {
                self.uses += 1;
                self.evictable -= usize::from(pinned);
                cached.used = (!pinned).then_some(self.uses);
            }
            None => {
                let Ok(head) = Head::of(body) else { return };
                self.insert(sha, body, head.flags, pinned);
                if announces {
                    self.note(Change::Script(sha));
                }
            }
        }
    }

    /// Compiles and adds a script. Also returns the number of scripts evicted for it.
    ///
    /// # Errors
    /// Returns the error text for the client if the script is invalid.
    pub fn add(
        &mut self,
        interpreter: &mut Interpreter,
        sha: [u8; 20],
        body: &[u8],
        pinned: bool,
    ) -> Result<(Known, u64), String> {
        let head = Head::of(body)?;
        if !head.engine.eq_ignore_ascii_case(b"lua") {
            let engine = excerpt(&head.engine);
            return Err(format!("Could not find scripting engine '{engine}'"));
        }
        let script = interpreter
            .compile(&body[head.len..])
            .map_err(|text| format!("Error compiling script (new function): {text}"))?;
        let mut evicted = 0;
        if !self.scripts.contains_key(&sha) {
            evicted = self.insert(sha, body, head.flags, pinned);
            self.note(Change::Script(sha));
        }
        (self.scripts.entry(sha)).and_modify(|cached| cached.script = Some(script));
        (self.retired.drain(..)).for_each(|script| interpreter.forget(script));
        let flags = head.flags;
        Ok((Known { script, flags }, evicted))
    }

    /// Adds the text of a new script. Returns the number of scripts evicted for it.
    fn insert(&mut self, sha: [u8; 20], body: &[u8], flags: Option<u8>, pinned: bool) -> u64 {
        let mut evicted = 0;
        while !pinned && self.is_full() {
            self.forget_oldest();
            evicted += 1;
        }
        self.uses += 1;
        // A large script evicts several others.
        self.additions += 1 + (body.len() / (KEPT_BYTES_MAX / KEPT_MAX)) as u64;
        self.evictable += usize::from(!pinned);
        self.body_bytes += body.len();
        let cached = Cached {
            script: None,
            flags,
            body: body.into(),
            used: (!pinned).then_some(self.uses),
            announced: self.additions,
            epoch: self.epochs.current,
        };
        self.scripts.insert(sha, cached);
        evicted
    }

    fn is_full(&self) -> bool {
        let evictable = self.scripts.values().filter(|it| it.used.is_some());
        self.evictable >= KEPT_MAX
            || self.body_bytes > KEPT_BYTES_MAX
                && evictable.map(|it| it.body.len()).sum::<usize>() > KEPT_BYTES_MAX
    }

    fn forget_oldest(&mut self) {
        let uses = self.scripts.iter();
        let uses = uses.filter_map(|(sha, cached)| Some((cached.used?, *sha)));
        let oldest = uses.min().and_then(|(_, sha)| self.scripts.remove(&sha));
        if let Some(cached) = oldest {
            self.body_bytes -= cached.body.len();
            self.retired.extend(cached.script);
        }
        self.evictable -= 1;
    }
}

impl Cached {
    fn known(&self) -> Option<Known> {
        Some(Known {
            script: self.script?,
            flags: self.flags,
        })
    }
}

/// A script's optional shebang line, such as `#!lua flags=no-writes,allow-oom`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Head {
    engine: Vec<u8>,
    /// `None` if the script has no shebang.
    pub flags: Option<u8>,
    /// Length of the shebang line. The newline is excluded, so that errors report the right line
    /// numbers.
    len: usize,
}

impl Head {
    /// Parses the shebang line of `body`.
    ///
    /// # Errors
    /// Returns the error text if the line is malformed.
    pub fn of(body: &[u8]) -> Result<Head, String> {
        let text = |bytes: &[u8]| excerpt(bytes).into_owned();
        if !body.starts_with(b"#!") {
            return Ok(Head {
                engine: b"lua".to_vec(),
                flags: None,
                len: 0,
            });
        }
        let len = super::shebang_len(body).ok_or("Invalid script shebang")?;
        let words = split_bytes(&body[..len]).unwrap_or_default();
        let Some((first, options)) = words.split_first() else {
            return Err("Invalid engine in script shebang".into());
        };
        let mut flags = 0;
        for option in options {
            let Some(names) = option.strip_prefix(b"flags=") else {
                return Err(format!("Unknown lua shebang option: {}", text(option)));
            };
            for name in names.split(|c| *c == b',').filter(|_| !names.is_empty()) {
                let at = FLAGS.iter().position(|known| known.as_bytes() == name);
                let at =
                    at.ok_or_else(|| format!("Unexpected flag in script shebang: {}", text(name)))?;
                flags |= 1 << at;
            }
        }
        Ok(Head {
            engine: first.get(2..).unwrap_or_default().to_vec(),
            flags: Some(flags),
            len,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripts::{ALLOW_OOM, Kind, NO_WRITES, Scripts};
    use holdfast_engine::Rng;

    #[test]
    fn shebang_lines_are_parsed() {
        let flags = |text: &str| Head::of(text.as_bytes()).map(|head| head.flags);
        assert_eq!(flags("return 1"), Ok(None));
        assert_eq!(flags("#!lua\nreturn 1"), Ok(Some(0)));
        let both = Some(NO_WRITES | ALLOW_OOM);
        assert_eq!(flags("#!lua flags=no-writes,allow-oom\n"), Ok(both));
        assert_eq!(flags("#!lua flags=\n"), Ok(Some(0)));
        assert_eq!(flags("#!lua"), Err("Invalid script shebang".into()));
        let unknown = "Unexpected flag in script shebang: x";
        assert_eq!(flags("#!lua flags=no-writes,x\n"), Err(unknown.into()));
        let unknown = "Unknown lua shebang option: name=x";
        assert_eq!(flags("#!lua name=x\n"), Err(unknown.into()));
    }

    #[test]
    fn least_recently_used_script_is_evicted() {
        let mut lua = Scripts::default().take(Kind::Script, &mut Rng::new(0));
        let mut cache = Cache::default();
        let sha = |i: usize| holdfast_script::sha1(&i.to_ne_bytes());
        let mut add = |cache: &mut Cache, i: usize, pinned| {
            let body = format!("return {i}");
            let added = cache.add(&mut lua, sha(i), body.as_bytes(), pinned);
            added.map(|(_, evicted)| evicted)
        };
        for i in 0..KEPT_MAX {
            assert_eq!(add(&mut cache, i, false), Ok(0));
        }
        assert!(cache.keep(&sha(1)) && !cache.keep(&sha(KEPT_MAX)));
        assert!(cache.find(&sha(0)).is_some());
        assert_eq!(add(&mut cache, KEPT_MAX, false), Ok(0));
        assert_eq!(add(&mut cache, KEPT_MAX + 1, false), Ok(1));
        let is_there = |i| cache.peek(&sha(i)).is_some();
        assert!(is_there(0) && is_there(1) && !is_there(2) && is_there(3));
        assert_eq!(add(&mut cache, KEPT_MAX + 2, true), Ok(0));
        assert_eq!(cache.len(), KEPT_MAX + 2);
    }
}
