//! Lets a large collection change while snapshots still need its old content.
//!
//! The first change *freezes* the collection: a copy that [shares its parts](crate::types::part)
//! takes its place in the [queue of large values](super::large). The copy has the same layout, so a
//! capture that has begun continues at the same position. It lacks the indexes for lookups.
//!
//! One command can make a collection copy all of its parts, so the host must have room for that.
//! Otherwise the collection is not frozen. If the room disappears later, writes to large collections
//! wait, and one that cannot wait [ends the snapshots](super::overflow) that hold frozen copies.
//!
//! A module value does not report the parts that it copies. Instead, what writes to it allocate is
//! exempt from `maxmemory`, up to its size, until the frozen copy has been freed.
//!
//! Once the copies are freed, the collection is *thawed*: its remaining parts lose the indirection and
//! the memory that sharing has added.

use std::collections::VecDeque;

use holdfast_heap::{Mover, Relocate, thread_balance};

use super::Snapshots;
use super::large::{Large, Place, exceeds, is_huge};
use crate::derived::{MemoryGauge, discarded};
use crate::keyspace::entry::Entry;
use crate::keyspace::{self, Db};
use crate::types::packed::PackedBox;
use crate::types::part::{Meter, Reservation, SHARING_BYTES};
use crate::types::{HashValue, ListValue, SetValue, ZsetValue};
use crate::value::{Value, ValueMut, ValueRef};

/// A collection within both limits takes about a millisecond to capture or load. The simulator's
/// collections are small.
const WHOLE_ELEMENTS_MAX: usize = if cfg!(madsim) { 128 } else { 4096 };
const WHOLE_BYTES_MAX: usize = 1 << 20;
/// Limit on the total size of the frozen collections that are not huge. Further ones are captured
/// at once, which subjects their writers to backpressure.
const MEDIUM_BYTES_MAX: usize = 32 << 20;
/// Writes wait if less than this would be free after all shared parts were copied.
const SPARE_BYTES: usize = 16 << 20;
/// Approximate number of allocations that one step of thawing visits.
const THAW_ALLOCATIONS: usize = 1000;

/// Returns whether a value is too large for one step, in an encoding that consists of parts.
pub fn is_divisible(value: ValueRef<'_>) -> bool {
    if let ValueRef::Boxed(it) = value {
        return it.shares_parts() && value.full_bytes() > WHOLE_BYTES_MAX;
    }
    matches!(
        value,
        ValueRef::List(ListValue::Quick(_))
            | ValueRef::Set(SetValue::Table(_))
            | ValueRef::Zset(ZsetValue::Ordered(_))
            | ValueRef::Hash(HashValue::Table(_))
            | ValueRef::Stream(_)
    ) && exceeds(value, WHOLE_ELEMENTS_MAX, WHOLE_BYTES_MAX)
}

fn frozen_copy(value: ValueMut<'_>, meter: &Meter) -> Value {
    match value {
        ValueMut::List(ListValue::Quick(it)) => {
            Value::List(ListValue::Quick(PackedBox::new(it.freeze(meter))))
        }
        ValueMut::Set(SetValue::Table(it)) => {
            Value::Set(SetValue::Table(PackedBox::new(it.freeze(meter))))
        }
        ValueMut::Zset(ZsetValue::Ordered(it)) => {
            Value::Zset(ZsetValue::Ordered(PackedBox::new(it.freeze(meter))))
        }
        ValueMut::Hash(HashValue::Table(it)) => {
            Value::Hash(HashValue::Table(PackedBox::new(it.freeze(meter))))
        }
        ValueMut::Stream(it) => Value::Stream(Box::new(it.freeze(meter))),
        ValueMut::Boxed(it) => Value::Boxed(it.frozen_copy()),
        _ => unreachable!("the value is divisible"),
    }
}

/// An entry as it was before its first change.
#[derive(Debug)]
pub(super) struct Frozen {
    pub value: Value,
    pub expiry: Option<u64>,
    pub access: u32,
    size: Size,
    number: u64,
    reservation: Option<Reservation>,
}

/// The memory that collections had when they were frozen.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Size {
    bytes: usize,
    /// The share of those that are not huge.
    medium_bytes: usize,
}

/// The memory of all frozen copies.
#[derive(Default)]
pub(crate) struct FrozenMemory {
    pub gauge: MemoryGauge,
    pub meter: Meter,
    /// Copies that are no longer needed, and wait to be freed.
    pub released: Vec<Value>,
    total: Size,
    /// The number of the latest copy.
    latest: u64,
    /// The number of the copy whose module value is being changed, and the thread's balance before.
    pub(super) write: Option<(u64, isize)>,
    /// The keys to thaw, each after its stable database number and its slot.
    thawing: VecDeque<(u16, u16, Box<[u8]>)>,
    /// The position in the first of them.
    mover: Mover,
}

impl FrozenMemory {
    /// Returns the size of `value` if it may be frozen while `room` bytes are free.
    pub(super) fn admit(&self, value: ValueRef<'_>, room: usize) -> Option<Size> {
        let bytes = is_divisible(value).then(|| value.memory())?;
        let medium_bytes = if is_huge(value) { 0 } else { bytes };
        let sharing_bytes = match value {
            // Its copied parts take up room, but still count as shared.
            ValueRef::Boxed(_) => bytes,
            // Only a list can consist of tiny parts.
            ValueRef::List(ListValue::Quick(list)) => list.nodes().len() * SHARING_BYTES,
            _ => 0,
        };
        // The snapshots' buffers take up to a quarter of the room.
        let fits = self.shared_bytes() + bytes + sharing_bytes + 2 * SPARE_BYTES <= room / 4 * 3
            && self.total.medium_bytes + medium_bytes <= MEDIUM_BYTES_MAX;
        fits.then_some(Size {
            bytes,
            medium_bytes,
        })
    }

    /// Estimates what writes may still have to copy.
    fn shared_bytes(&self) -> usize {
        self.total.bytes.saturating_sub(self.meter.old_bytes())
    }

    #[inline]
    pub(super) fn is_in_use(&self) -> bool {
        self.total.bytes > 0
    }

    /// Returns whether a write to `value` should wait until the frozen copies are released.
    pub(super) fn delays(&self, value: ValueRef<'_>, room: usize) -> bool {
        self.is_in_use() && room < self.shared_bytes() + SPARE_BYTES && is_divisible(value)
    }

    /// Returns whether a write to `value` could exhaust the host's memory.
    pub(super) fn is_too_short_for(&self, value: ValueRef<'_>) -> bool {
        self.gauge.room() < self.shared_bytes() && is_divisible(value)
    }

    /// Must be called with each item that leaves the queue.
    pub(super) fn release(&mut self, item: Large) {
        if let Some(Frozen {
            value,
            size,
            reservation,
            ..
        }) = item.frozen
        {
            self.total.bytes -= size.bytes;
            self.total.medium_bytes -= size.medium_bytes;
            self.released.push(match reservation {
                Some(reservation) => discarded((value, reservation)),
                None => value,
            });
            self.thawing.push_back((item.db, item.slot, item.key));
        }
    }
}

impl Snapshots {
    /// Measures what the command allocates from now on, if `entry` is a frozen module value.
    #[inline]
    pub fn begin_write(&mut self, db: u16, entry: &Entry) {
        if self.frozen.is_in_use() {
            self.end_write();
            self.frozen.write = self.module_copy(db, entry).map(|it| (it, thread_balance()));
        }
    }

    /// Must be called at the end of each command.
    #[inline]
    pub fn end_write(&mut self) {
        if let Some((number, before)) = self.frozen.write {
            self.frozen.write = None;
            let bytes = thread_balance().wrapping_sub(before);
            self.charge(number, |it| it.grow(bytes));
        }
    }

    /// Records that only its frozen copy, if any, keeps the parts of a module value alive.
    #[inline]
    pub fn on_removed(&mut self, db: u16, entry: &Entry) {
        if self.frozen.is_in_use()
            && let Some(number) = self.module_copy(db, entry)
        {
            self.charge(number, Reservation::seal);
        }
    }

    /// Like [`Self::on_removed`], for the value last passed to [`Self::begin_write`].
    #[inline]
    pub fn on_overwritten(&mut self) {
        if let Some((number, _)) = self.frozen.write {
            self.frozen.write = None;
            self.charge(number, Reservation::seal);
        }
    }

    /// Returns the number of the latest frozen copy of a module value.
    #[cold]
    fn module_copy(&self, db: u16, entry: &Entry) -> Option<u64> {
        let Ok(ValueRef::Boxed(_)) = entry.value() else {
            return None;
        };
        let db = self.databases.lasting(db);
        let items = self
            .large
            .iter()
            .filter(|it| it.db == db && *it.key == *entry.key());
        items
            .filter_map(|it| Some(it.frozen.as_ref()?.number))
            .max()
    }

    #[cold]
    fn charge(&mut self, number: u64, change: impl FnOnce(&mut Reservation)) {
        let mut copies = self.large.iter_mut().filter_map(|it| it.frozen.as_mut());
        if let Some(copy) = copies.find(|it| it.number == number)
            && let Some(reservation) = &mut copy.reservation
        {
            change(reservation);
        }
    }

    /// Thaws some parts, and returns whether it has done any work. A part that this misses, as in a
    /// renamed key, is thawed by its next change or by defragmentation.
    pub fn thaw_step(&mut self, dbs: &mut [Db]) -> bool {
        let FrozenMemory {
            meter,
            thawing,
            mover,
            ..
        } = &mut self.frozen;
        let (Some((db, slot, key)), 0) = (thawing.front(), meter.frozen_parts()) else {
            return false;
        };
        let db = &mut dbs[usize::from(self.databases.current(*db))];
        let (slot, hash) = (*slot, db.hasher().hash(key));
        let entry = db.find_mut(keyspace::Place { slot, hash }, key);
        mover.begin_step(THAW_ALLOCATIONS);
        match entry.and_then(|it| it.value_mut().ok()) {
            Some(ValueMut::List(it)) => it.relocate(mover),
            Some(ValueMut::Set(it)) => it.relocate(mover),
            Some(ValueMut::Zset(it)) => it.relocate(mover),
            Some(ValueMut::Hash(it)) => it.relocate(mover),
            Some(ValueMut::Stream(it)) => it.relocate(mover),
            Some(ValueMut::Boxed(it)) => it.thaw_parts(mover),
            Some(ValueMut::Str) | None => {}
        }
        if !mover.has_stopped() {
            thawing.pop_front();
        }
        true
    }

    /// Queues a frozen copy of an entry for the snapshots that need it. Returns `false` if there are
    /// none, or if the entry must be captured at once. `db` is a stable number.
    pub(super) fn freeze(&mut self, db: u16, slot: u16, entry: &mut Entry) -> bool {
        let (true, Ok(value)) = (self.lacks(slot, entry), entry.value()) else {
            return false;
        };
        let memory = &mut self.frozen;
        let Some(size) = memory.admit(value, memory.gauge.room()) else {
            return false;
        };
        memory.total.bytes += size.bytes;
        memory.total.medium_bytes += size.medium_bytes;
        let is_boxed = matches!(value, ValueRef::Boxed(_));
        memory.latest += 1;
        let before = thread_balance();
        let mut frozen = Frozen {
            number: memory.latest,
            value: frozen_copy(entry.value_mut().expect("it is resident"), &memory.meter),
            expiry: entry.expiry(),
            access: entry.access(),
            size,
            reservation: is_boxed.then(|| memory.meter.reserve(size.bytes)),
        };
        if let Some(reservation) = &mut frozen.reservation {
            reservation.grow(thread_balance().wrapping_sub(before));
        }
        let (key, queue) = (entry.key(), &mut self.large);
        let at = match queue.front() {
            Some(first) if first.is_of(db, slot, key) => 0,
            _ => {
                queue.push_back(Large::new(Place::Live, db, slot, 0, key, u32::MAX));
                queue.len() - 1
            }
        };
        queue[at].detach(frozen, &mut self.running, self.epoch, entry);
        true
    }
}
