//! A node of a cluster under `durability async`: the cluster says whom it follows, and when writes wait for a takeover.

use super::Following;
use crate::core::control::ToControl;
use crate::core::{Core, Pause};
use bytes::Bytes;
use holdfast_config::NodeMode;
use holdfast_ids::{NodeId, SLOTS, SlotSet};
use holdfast_resp::parse_i64;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// What the control thread reads of this node's data and their stream.
#[derive(Debug, Default)]
pub struct StreamFacts {
    offset: AtomicU64,
    heard: AtomicU64,
    has_data: AtomicBool,
    can_take_over: AtomicBool,
    is_loading: AtomicBool,
}

impl StreamFacts {
    /// Bytes of the stream that this node has, or has written itself. 0: its data are of no stream,
    /// or not yet.
    pub fn offset(&self) -> u64 {
        self.offset.load(Ordering::Acquire)
    }

    /// Grows whenever something comes from the primary. 0: nothing ever did.
    pub fn heard(&self) -> u64 {
        self.heard.load(Ordering::Acquire)
    }

    /// A replica's data are those of a stream. It is at 0 until the primary sends something.
    pub fn has_data(&self) -> bool {
        self.has_data.load(Ordering::Acquire)
    }

    /// The primary's stream comes, and clients could write here at once if this node took the
    /// primary's place.
    pub fn can_take_over(&self) -> bool {
        self.can_take_over.load(Ordering::Acquire)
    }

    /// The primary's file has come as a whole, and is being loaded. It is given up if this node
    /// becomes a primary.
    pub fn is_loading(&self) -> bool {
        self.is_loading.load(Ordering::Acquire)
    }

    pub(crate) fn show(&self, offset: u64, has_data: bool, can_take_over: bool, is_loading: bool) {
        self.offset.store(offset, Ordering::Release);
        self.has_data.store(has_data, Ordering::Release);
        self.can_take_over.store(can_take_over, Ordering::Release);

        self.is_loading.store(is_loading, Ordering::Release);
    }
}

/// Writes wait, since a replica wants to take over (`CLUSTER FAILOVER`).
#[derive(Debug)]
pub(crate) struct Takeover {
    /// What `CLIENT PAUSE` has asked for.
    pub pause: Option<Pause>,
    until_ms: u64,
    /// Slots that went to other nodes meanwhile. Their keys go when it is over.
    lost: SlotSet,
}

impl Takeover {
    /// The stream must not go on, and the replica deletes these keys itself if it takes over.
    pub(crate) fn loses_later(&mut self, slots: &SlotSet) {
        self.lost.extend(slots);
    }
}

/// A command that is kept.
pub(crate) fn owned(argv: &[&[u8]]) -> Vec<Bytes> {
    let words = argv.iter().map(|word| Bytes::copy_from_slice(word));
    words.collect()
}

impl Following {
    pub(crate) fn set_facts(&mut self, facts: Arc<StreamFacts>) {
        self.stream_facts = Some(facts);
    }

    /// The primary's stream is there.
    pub(super) fn note_heard(&self) {
        if let Some(facts) = &self.stream_facts {
            facts.heard.fetch_add(1, Ordering::Release);
        }
    }

    /// Writes wait until then. `pause`: what `CLIENT PAUSE` has asked for.
    pub(crate) fn begin_takeover(&mut self, pause: Option<Pause>, until_ms: u64, lost: SlotSet) {
        self.takeover = Some(Box::new(Takeover {
            pause,
            until_ms,
            lost,
        }));
    }

    /// Ends a takeover. Returns what `CLIENT PAUSE` has asked for, and the slots that were lost.
    pub(crate) fn take_takeover(&mut self) -> Option<(Option<Pause>, SlotSet)> {
        let takeover = self.takeover.take()?;
        Some((takeover.pause, takeover.lost))
    }

    pub(crate) fn is_takeover_late(&self, core: &Core) -> bool {
        let takeover = self.takeover.as_ref();
        takeover.is_some_and(|t| t.until_ms <= core.now.mono_ms())
    }
}

/// What followers are told with the file of which slots are open.
pub(crate) fn open_slots_text(core: &Core) -> Option<String> {
    let routing = core
        .shard
        .routing
        .as_deref()
        .filter(|_| !core.settings.mode.is_durable())?;
    let mut text = String::new();
    for (slot, from) in &routing.importing {
        text += &format!("{slot}<{from},");
    }
    for (slot, to) in &routing.migrating {
        text += &format!("{slot}>{},", to.node);
    }
    Some(text).filter(|text| !text.is_empty())
}

/// The same, read. What the file does not name is not open at the primary, whatever this node
/// has heard before. A Valkey keeps such slots open.
pub(crate) fn take_open_slots(core: &mut Core, text: &[u8]) {
    if core.settings.mode != NodeMode::Cluster {
        return;
    }
    let (mut migrating, mut importing) = (Vec::new(), Vec::new());
    for part in text.split(|byte| *byte == b',') {
        let Some(at) = part.iter().position(|byte| matches!(byte, b'<' | b'>')) else {
            continue;
        };
        let slot = parse_i64(&part[..at]).and_then(|slot| u16::try_from(slot).ok());
        let slot = slot.filter(|slot| *slot < SLOTS);
        let node = NodeId::parse(&part[at + 1..]);
        let open = match part[at] {
            b'<' => &mut importing,
            _ => &mut migrating,
        };
        open.extend(slot.zip(node));
    }
    core.control.send(ToControl::OpenSlots {
        migrating,
        importing,
    });
}

/// The primary has executed a command that concerns the cluster.
pub(crate) fn hand_to_cluster(core: &mut Core, argv: &[&[u8]]) {
    core.control.send(ToControl::OfPrimary(owned(argv)));
}
