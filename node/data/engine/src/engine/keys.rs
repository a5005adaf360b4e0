//! Looks up, stores and removes keys on behalf of commands.

use std::ptr::NonNull;
use std::sync::Arc;

use super::Engine;
use crate::boxed;
use crate::call::{Call, CmdError, Mode};
use crate::effects::Cause;
use crate::events::EventClass;
use crate::evict;
use crate::keyspace::entry::{Cold, Entry, EntryMut, NEVER};
use crate::keyspace::terms::{terms_in, terms_of};
use crate::keyspace::{Db, Place, field_index, place};
use crate::value::{DataType, StrRef, Type, Value, ValueRef};

/// What happens to a key's expiry when it gets a new value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ttl {
    Clear,
    Keep,
    /// Sets the expiry to this time, in Unix milliseconds.
    At(u64),
}

impl Ttl {
    /// Returns the new expiry as an entry stores it, or `None` if it does not change.
    fn at_ms(self) -> Option<u64> {
        match self {
            Ttl::Keep => None,
            Ttl::Clear => Some(NEVER),
            Ttl::At(at) => Some(at.min(NEVER - 1)),
        }
    }
}

impl Engine {
    /// Returns the slot and hash of `key`.
    #[inline]
    pub(crate) fn place(&self, call: &Call<'_>, key: &[u8]) -> Place {
        place(self.hasher, self.config.cluster, call.slot, key)
    }

    #[inline]
    fn find(&self, db: u16, place: Place, key: &[u8]) -> Option<&Entry> {
        self.dbs.get(usize::from(db))?.find(place, key)
    }

    /// Returns the entry of `key` unless it has expired. An expired key is deleted if the call's
    /// mode allows it.
    ///
    /// Returns a pointer because the borrow checker does not yet accept returning a reference on
    /// one branch while the other branch keeps using `self`. The pointer is valid until the next
    /// use of the keyspace.
    #[inline]
    fn live_at(&mut self, call: &mut Call<'_>, place: Place, key: &[u8]) -> Option<NonNull<Entry>> {
        let entry = self
            .dbs
            .get_mut(usize::from(call.db))?
            .find_mut(place, key)?;
        if is_live(entry, call) {
            self.snapshots
                .secure_read(call.db, place.slot, entry, &self.slabs.segments);
            return Some(NonNull::from(entry));
        }
        if call.mode == Mode::Primary {
            self.expire_now(call.db, place, key, call.fx);
        }
        None
    }

    /// Converts a pointer returned by [`live_at`](Self::live_at) into a reference.
    ///
    /// # Safety
    ///
    /// The keyspace (`self.dbs`) must not have been used since that call.
    #[inline]
    unsafe fn entry_at(&mut self, mut at: NonNull<Entry>) -> &mut Entry {
        // SAFETY: the entry is in `self.dbs`, which the caller guarantees is unchanged and which
        // stays borrowed for the lifetime of the returned reference.
        unsafe { at.as_mut() }
    }

    /// Returns the entry of `key` unless it has expired. An expired key is deleted if the call's
    /// mode allows it.
    #[inline]
    pub(crate) fn live(
        &mut self,
        call: &mut Call<'_>,
        place: Place,
        key: &[u8],
    ) -> Option<&mut Entry> {
        let at = self.live_at(call, place, key)?;
        // SAFETY: the keyspace has not been used since `live_at` returned `at`.
        Some(unsafe { self.entry_at(at) })
    }

    /// Like [`live`](Self::live), but first preserves the value for running snapshots so that it
    /// may be modified. Counts as an access.
    #[inline]
    pub(crate) fn live_for_change(
        &mut self,
        call: &mut Call<'_>,
        place: Place,
        key: &[u8],
    ) -> Option<EntryMut<'_>> {
        let found = self.live_for_expiry(call, place, key)?;
        found.entry.forget_location(found.slabs);
        Some(found)
    }

    /// Like [`live_for_change`](Self::live_for_change), but only the expiry may be modified, so the
    /// value keeps its location.
    #[inline]
    pub(crate) fn live_for_expiry(
        &mut self,
        call: &mut Call<'_>,
        place: Place,
        key: &[u8],
    ) -> Option<EntryMut<'_>> {
        let (how, note) = (self.config.eviction, !self.no_touch);
        let mut at = self.live_at(call, place, key)?;
        // SAFETY: `live_at` has just returned `at`. `snapshots` and `slabs` are separate fields, so
        // `secure` does not use `self.dbs`, and the returned reference borrows all of `self`.
        let entry = unsafe { at.as_mut() };
        self.snapshots
            .secure(call.db, place.slot, entry, &self.slabs.segments);
        self.retained.keep(call.db, entry);
        self.uncommitted.note(key);
        self.snapshots.begin_write(call.db, entry);
        if note {
            evict::accessed(&how, call, entry);
        }
        Some(EntryMut {
            entry,
            slabs: &mut self.slabs,
        })
    }

    /// Deletes an expired key and propagates the deletion.
    pub(crate) fn expire_now(
        &mut self,
        db: u16,
        place: Place,
        key: &[u8],
        fx: &mut crate::Effects,
    ) {
        self.remove(db, place, key);
        self.feed.expired(db, key);
        self.stats.expired_keys += 1;
        fx.notify(EventClass::EXPIRED, "expired", db, key);
        fx.propagate_deletion(db, &[self.expiry_delete_command(), key], Cause::Expiry);
        fx.touch(db, key);
    }

    /// Returns the command used to propagate the deletion of an expired key.
    pub(crate) fn expiry_delete_command(&self) -> &'static [u8] {
        if self.config.lazyfree_lazy_expire {
            b"UNLINK"
        } else {
            b"DEL"
        }
    }

    /// Re-indexes a hash by its earliest field expiry. Must be called after adding or removing
    /// fields with an expiry.
    pub(crate) fn note_fields(&mut self, call: &Call<'_>, key: &[u8]) {
        let place = self.place(call, key);
        if let Some(db) = self.dbs.get_mut(usize::from(call.db)) {
            db.note_fields(place, key);
        }
    }

    /// Returns the number of hashes in a database that have fields with an expiry, including hidden
    /// keys.
    pub fn expiring_hashes_len(&self, db: u16) -> usize {
        let db = self.dbs.get(usize::from(db));
        db.map_or(0, |db| db.fields().len())
    }

    /// Removes a key, expired or not, after preserving it for running snapshots. A large value is
    /// freed lazily.
    pub(crate) fn remove(&mut self, db: u16, place: Place, key: &[u8]) -> bool {
        let Some(space) = self.dbs.get_mut(usize::from(db)) else {
            return false;
        };
        let Some(mut entry) = space.remove(place, key, &mut self.slabs) else {
            return false;
        };
        self.snapshots
            .secure(db, place.slot, &mut entry, &self.slabs.segments);
        self.retained.keep(db, &entry);
        self.uncommitted.note(key);
        self.snapshots.on_removed(db, &entry);
        self.feed.changed(db, key);
        self.garbage.values.extend(entry.take_if_large());
        entry.free(&mut self.slabs);
        true
    }

    /// Looks up a value for reading. Counts as an access, and deletes the key if it has expired.
    #[inline]
    pub(crate) fn lookup_read(
        &mut self,
        call: &mut Call<'_>,
        key: &[u8],
    ) -> Result<Option<ValueRef<'_>>, Cold> {
        self.lookup_entry(call, key)
            .map(|entry| entry.value())
            .transpose()
    }

    /// Like `lookup_read`, but returns the entry. The caller must not modify the value.
    #[inline]
    fn lookup_entry(&mut self, call: &mut Call<'_>, key: &[u8]) -> Option<&mut Entry> {
        let place = self.place(call, key);
        let Some(at) = self.live_at(call, place, key) else {
            self.count_miss(call, key);
            return None;
        };
        self.stats.keyspace_hits += 1;
        let how = self.config.eviction;
        let note = !self.no_touch;
        // SAFETY: `live_at` has just returned `at`, and updating the statistics does not use the
        // keyspace.
        let entry = unsafe { self.entry_at(at) };
        if note {
            evict::read(&how, call, entry);
        }
        Some(entry)
    }

    /// Replies with the string value of `key`, or null if the key is missing. Long strings are not
    /// copied. Returns whether the key exists.
    ///
    /// # Errors
    ///
    /// Returns `WRONGTYPE`, without writing a reply, if the key holds another type.
    #[inline]
    pub(crate) fn reply_str(&mut self, call: &mut Call<'_>, key: &[u8]) -> Result<bool, CmdError> {
        let bytes_min = match call.blobs {
            Some(_) => self.config.shared_bytes_min,
            None => usize::MAX,
        };
        let Some(entry) = self.lookup_entry(call, key) else {
            call.reply_null();
            return Ok(false);
        };
        match entry.value()? {
            ValueRef::Str(StrRef::Int(value)) => call.reply_bulk_int(value),
            ValueRef::Str(StrRef::Bytes(bytes)) if bytes.len() < bytes_min => {
                call.reply_bulk(bytes);
            }
            // Sharing does not change the bytes, so the value need not be preserved for snapshots.
            ValueRef::Str(StrRef::Bytes(_)) => match entry.share(bytes_min) {
                Some(bytes) => call.reply_shared(bytes),
                None => {
                    let text = entry.as_str()?.map(StrRef::text);
                    call.reply_bulk(text.as_deref().unwrap_or_default());
                }
            },
            _ => return Err(CmdError::WRONG_TYPE),
        }
        Ok(true)
    }

    /// Records a keyspace miss and emits the `keymiss` event.
    fn count_miss(&mut self, call: &mut Call<'_>, key: &[u8]) {
        self.stats.keyspace_misses += 1;
        call.notify(EventClass::KEY_MISS, "keymiss", key);
    }

    /// Looks up an entry for a command that only inspects key metadata. Counts as a hit or miss,
    /// but not as an access.
    pub(crate) fn asked(&mut self, call: &mut Call<'_>, key: &[u8]) -> Option<&Entry> {
        let place = self.place(call, key);
        let Some(at) = self.live_at(call, place, key) else {
            self.count_miss(call, key);
            return None;
        };
        self.stats.keyspace_hits += 1;
        // SAFETY: `live_at` has just returned `at`, and updating the statistics does not use the
        // keyspace.
        Some(unsafe { self.entry_at(at) })
    }

    /// Looks up a value through a shared borrow, for commands that read several keys at once.
    ///
    /// Expired keys are treated as absent. Call [`touch_key`](Self::touch_key) on each key first to
    /// delete it if expired and to count the access.
    ///
    /// # Errors
    ///
    /// Fails if the value is cold.
    pub fn peek_value(
        &self,
        call: &Call<'_>,
        key: &[u8],
    ) -> Result<Option<ValueRef<'_>>, CmdError> {
        Ok(self.peek_entry(call, key).map(Entry::value).transpose()?)
    }

    pub(crate) fn peek_entry(&self, call: &Call<'_>, key: &[u8]) -> Option<&Entry> {
        self.find(call.db, self.place(call, key), key)
            .filter(|entry| is_live(entry, call))
    }

    /// Counts an access to `key`, deleting it if it has expired. Returns whether the key exists.
    pub fn touch_key(&mut self, call: &mut Call<'_>, key: &[u8]) -> bool {
        self.lookup_entry(call, key).is_some()
    }

    /// Returns whether `key` exists, deleting it if it has expired. Does not count as an access.
    pub fn exists(&mut self, call: &mut Call<'_>, key: &[u8]) -> bool {
        let place = self.place(call, key);
        self.live(call, place, key).is_some()
    }

    /// Looks up a value of type `T` for reading.
    ///
    /// # Errors
    ///
    /// Returns `WRONGTYPE` if the key holds another type.
    pub fn read<T: DataType>(
        &mut self,
        call: &mut Call<'_>,
        key: &[u8],
    ) -> Result<Option<&T>, CmdError> {
        self.lookup_entry(call, key)
            .map(|it| it.typed())
            .transpose()
    }

    /// Like [`read`](Self::read), for a write command that inspects the value first. Counts as an
    /// access, but not as a hit or miss.
    ///
    /// # Errors
    ///
    /// Returns `WRONGTYPE` if the key holds another type.
    pub fn look<T: DataType>(
        &mut self,
        call: &mut Call<'_>,
        key: &[u8],
    ) -> Result<Option<&T>, CmdError> {
        self.look_entry(call, key).map(Entry::typed).transpose()
    }

    /// Like [`look`](Self::look), for a value of any type.
    pub(crate) fn look_any(
        &mut self,
        call: &mut Call<'_>,
        key: &[u8],
    ) -> Result<Option<ValueRef<'_>>, Cold> {
        self.look_entry(call, key).map(Entry::value).transpose()
    }

    /// Like [`look`](Self::look), but does not need the value.
    pub(crate) fn look_entry(&mut self, call: &mut Call<'_>, key: &[u8]) -> Option<&Entry> {
        let place = self.place(call, key);
        let at = self.live_at(call, place, key)?;
        let (how, note) = (self.config.eviction, !self.no_touch);
        // SAFETY: the keyspace has not been used since `live_at` returned `at`.
        let entry = unsafe { self.entry_at(at) };
        if note {
            evict::read(&how, call, entry);
        }
        Some(entry)
    }

    /// Like [`read`](Self::read), but through a shared borrow; see
    /// [`peek_value`](Self::peek_value).
    ///
    /// # Errors
    ///
    /// Returns `WRONGTYPE` if the key holds another type.
    pub fn peek<T: DataType>(&self, call: &Call<'_>, key: &[u8]) -> Result<Option<&T>, CmdError> {
        self.peek_entry(call, key).map(Entry::typed).transpose()
    }

    /// Looks up a string value for reading.
    ///
    /// # Errors
    ///
    /// Returns `WRONGTYPE` if the key holds another type.
    #[inline]
    pub fn read_str(
        &mut self,
        call: &mut Call<'_>,
        key: &[u8],
    ) -> Result<Option<StrRef<'_>>, CmdError> {
        match self.lookup_read(call, key)? {
            None => Ok(None),
            Some(ValueRef::Str(s)) => Ok(Some(s)),
            Some(_) => Err(CmdError::WRONG_TYPE),
        }
    }

    /// Looks up a value of type `T` for in-place modification, after preserving it for running
    /// snapshots.
    ///
    /// The caller must report any change with `Call::modified`, and delete the key if the value
    /// becomes empty.
    ///
    /// # Errors
    ///
    /// Returns `WRONGTYPE` if the key holds another type.
    pub fn write<T: DataType>(
        &mut self,
        call: &mut Call<'_>,
        key: &[u8],
    ) -> Result<Option<&mut T>, CmdError> {
        let place = self.place(call, key);
        match self.live_for_change(call, place, key) {
            None => Ok(None),
            Some(EntryMut { entry, .. }) => entry.typed_mut().map(Some),
        }
    }

    /// Like [`write`](Self::write), but creates a missing key with `empty()`. The caller must not
    /// leave the new value empty. A new list or sorted set is signaled as ready.
    ///
    /// # Errors
    ///
    /// Returns `WRONGTYPE` if the key holds another type.
    pub fn write_or_create<T: DataType>(
        &mut self,
        call: &mut Call<'_>,
        key: &[u8],
        empty: impl FnOnce() -> T,
    ) -> Result<&mut T, CmdError> {
        let place = self.place(call, key);
        let found = self.live_for_change(call, place, key);
        let entry = match found.map(|e| NonNull::from(e.entry)) {
            // SAFETY: the keyspace has not been used since `live_for_change` returned the entry.
            Some(at) => unsafe { self.entry_at(at) },
            None => self.insert(call, place, key, empty().into_value()),
        };
        entry.typed_mut()
    }

    /// Inserts a key without an expiry. The key must be absent and the call's database must exist.
    pub(crate) fn insert(
        &mut self,
        call: &mut Call<'_>,
        place: Place,
        key: &[u8],
        value: Value,
    ) -> &mut Entry {
        if value.ty().unblocks() {
            call.fx.signal_ready(call.db, key);
        }
        let mut entry = Entry::new(&mut self.slabs, key, value, self.snapshots.epoch());
        evict::created(&self.config.eviction, call.now_ms, &mut entry);
        call.notify(EventClass::NEW, "new", key);
        self.add(call.db, place, entry)
    }

    /// Inserts an entry whose key is known to be absent.
    #[inline]
    pub(crate) fn add(&mut self, db: u16, place: Place, entry: Entry) -> &mut Entry {
        let at = usize::from(db).min(self.dbs.len() - 1);
        self.uncommitted.note(entry.key());
        self.dbs[at].insert(place, entry, &mut self.slabs)
    }

    /// Stores `value` at `key`, replacing any existing value. Signals blocked clients, but does not
    /// report the key as modified.
    pub fn set_value(&mut self, call: &mut Call<'_>, key: &[u8], value: Value, ttl: Ttl) {
        let place = self.place(call, key);
        if value.ty().unblocks() {
            call.fx.signal_ready(call.db, key);
        }
        let hasher = self.hasher;
        if let Some(db) = self.dbs.get_mut(usize::from(call.db)) {
            db.note_links(value.as_ref());
        }
        let row = match &value {
            Value::Boxed(value) => boxed::types().find(|row| row.name == value.name()),
            _ => None,
        };
        match self.live_for_change(call, place, key) {
            Some(mut entry) => {
                call.notify_overwritten(key, Some(entry.ty()), value.ty());
                let noted = field_index::noted(&entry);
                let terms = terms_in(hasher, &entry);
                let new_terms = terms_of(hasher, value.as_ref());
                let old = entry.take_if_large();
                entry.set_value(value);
                let due = field_index::note(&mut entry);
                self.snapshots.on_overwritten();
                self.garbage.values.extend(old);
                if let Some(db) = self.dbs.get_mut(usize::from(call.db)) {
                    db.fields_mut().remove(noted, place);
                    db.fields_mut().insert(due, place);
                    db.terms_mut().remove(&terms, place);
                    db.terms_mut().insert(&new_terms, place);
                }
            }
            None => {
                self.insert(call, place, key, value);
            }
        }
        self.set_ttl(call, place, key, ttl);
        if let Some(placed) = row.and_then(|row| row.placed) {
            placed(self, call, key);
        }
    }

    /// Returns the type of the value at `key` for [`Call::notify_overwritten`]. Skips the lookup
    /// and returns `None` if those events have no subscribers.
    #[inline]
    pub(crate) fn overwritten_type(&self, call: &Call<'_>, key: &[u8]) -> Option<Type> {
        let classes = EventClass::OVERWRITTEN.and(EventClass::TYPE_CHANGED);
        match call.fx.wanted_events().meets(classes) {
            true => self.peek_entry(call, key).map(Entry::ty),
            false => None,
        }
    }

    /// Returns the offered buffer whose entire contents are `bytes`, compared by address.
    #[cold]
    pub fn offered_at(&self, bytes: &[u8]) -> Option<Arc<Vec<u8>>> {
        let at = (self.offered).partition_point(|text| text.as_ptr() < bytes.as_ptr());
        let found = self.offered.get(at);
        found.filter(|text| std::ptr::eq(&text[..], bytes)).cloned()
    }

    /// Stores a string at `key`, replacing any existing value. Uses the integer encoding where
    /// possible.
    #[inline]
    pub(crate) fn set_string(
        &mut self,
        call: &mut Call<'_>,
        place: Place,
        key: &[u8],
        bytes: &[u8],
        ttl: Ttl,
    ) {
        let int = if bytes.len() <= 20 {
            holdfast_resp::parse_i64(bytes)
        } else {
            None
        };
        let offered = if bytes.len() >= Engine::OFFER_BYTES_MIN {
            self.offered_at(bytes)
        } else {
            None
        };
        let hasher = self.hasher;
        if let Some(mut entry) = self.live_for_change(call, place, key) {
            let (noted, terms) = match entry.value() {
                Ok(ValueRef::Hash(hash)) => (hash.noted(), Default::default()),
                Ok(value) => (NEVER, terms_of(hasher, value)),
                Err(Cold) => (NEVER, Default::default()),
            };
            let old = entry.take_if_large();
            match (int, offered) {
                (Some(value), _) => entry.set_int(value),
                (None, None) => entry.set_str(bytes),
                (None, Some(text)) => entry.set_shared(text),
            }
            let expires = entry.expire_at_ms() != NEVER;
            self.snapshots.on_overwritten();
            if let Some(old) = old {
                self.garbage.values.push(old);
            }
            if expires || matches!(ttl, Ttl::At(_)) {
                self.set_ttl(call, place, key, ttl);
            }
            if let Some(db) = self
                .dbs
                .get_mut(usize::from(call.db))
                .filter(|_| noted != NEVER || !terms.is_empty())
            {
                db.fields_mut().remove(noted, place);
                db.terms_mut().remove(&terms, place);
            }
            return;
        }
        let (slabs, epoch) = (&mut self.slabs, self.snapshots.epoch());
        let until = ttl.at_ms().unwrap_or(NEVER);
        let mut entry = match (int, offered) {
            (Some(value), _) => Entry::new_int_until(slabs, key, value, epoch, until),
            (None, None) => Entry::new_str_until(slabs, key, bytes, epoch, until),
            (None, Some(text)) => Entry::new_shared_until(slabs, key, text, epoch, until),
        };
        evict::created(&self.config.eviction, call.now_ms, &mut entry);
        call.notify(EventClass::NEW, "new", key);
        self.add(call.db, place, entry);
    }

    /// Changes the expiry of an existing key. The entry must already have been preserved for
    /// running snapshots.
    pub(crate) fn set_ttl(&mut self, call: &mut Call<'_>, place: Place, key: &[u8], ttl: Ttl) {
        let Some(at) = ttl.at_ms() else { return };
        let db = usize::from(call.db).min(self.dbs.len() - 1);
        self.dbs[db].set_expiry(place, key, at, &mut self.slabs);
    }

    /// Removes a key, expired or not, and returns its value, which must be resident, and expiry.
    pub(crate) fn take(&mut self, db: u16, place: Place, key: &[u8]) -> Option<(Value, Ttl)> {
        let (entry, ttl) = self.take_entry(db, place, key)?;
        Some((entry.into_value(&mut self.slabs), ttl))
    }

    /// Moves the value and expiry of a key in `db` to `to`, in the selected database. A long string
    /// that replies still reference is not copied.
    pub(crate) fn move_key(
        &mut self,
        call: &mut Call<'_>,
        (db, place, key): (u16, Place, &[u8]),
        to: &[u8],
    ) {
        let Some((mut entry, ttl)) = self.take_entry(db, place, key) else {
            return;
        };
        let text = entry.share(holdfast_resp::UNCHECKED_BYTES);
        if text.is_some() {
            entry.set_str(b"", &mut self.slabs);
        }
        let value = entry.into_value(&mut self.slabs);
        self.set_value(call, to, value, ttl);
        if let Some(text) = text {
            let place = self.place(call, to);
            if let Some(mut entry) = self.live_for_change(call, place, to) {
                entry.set_shared(text);
            }
        }
    }

    fn take_entry(&mut self, db: u16, place: Place, key: &[u8]) -> Option<(Entry, Ttl)> {
        let space = self.dbs.get_mut(usize::from(db))?;
        let mut entry = space.remove(place, key, &mut self.slabs)?;
        self.snapshots
            .secure(db, place.slot, &mut entry, &self.slabs.segments);
        self.retained.keep(db, &entry);
        self.uncommitted.note(key);
        // Writes under another name cannot be traced to the frozen copy.
        self.snapshots.on_removed(db, &entry);
        entry.forget_location(&mut self.slabs);
        let ttl = entry.expiry().map_or(Ttl::Clear, Ttl::At);
        Some((entry, ttl))
    }

    /// Deletes a key without reporting the change. Returns whether it existed; an expired key
    /// counts as absent.
    pub fn delete(&mut self, call: &mut Call<'_>, key: &[u8]) -> bool {
        let place = self.place(call, key);
        self.live(call, place, key).is_some() && self.remove(call.db, place, key)
    }

    /// Reports that elements were removed from a key's value, and deletes the key if the value is
    /// now empty.
    pub(crate) fn removed_from(
        &mut self,
        call: &mut Call<'_>,
        key: &[u8],
        (class, event): (EventClass, &'static str),
        is_empty: bool,
        changes: u64,
    ) {
        call.notify(class, event, key);
        if is_empty {
            self.delete(call, key);
            call.notify_del(key);
        }
        call.modified(key, changes);
    }

    /// Deletes a key, reports the change and emits the `del` event. Returns whether the key
    /// existed.
    pub(crate) fn delete_and_report(&mut self, call: &mut Call<'_>, key: &[u8]) -> bool {
        let there = self.delete(call, key);
        if there {
            call.modified(key, 1);
            call.notify_del(key);
        }
        there
    }

    /// Returns the key's expiry in Unix milliseconds, or `None` if it is missing or has no expiry.
    /// Does not count as an access.
    pub fn expiry(&mut self, call: &mut Call<'_>, key: &[u8]) -> Option<u64> {
        let place = self.place(call, key);
        self.live(call, place, key)?.expiry()
    }

    /// Returns the number of keys in a database that are visible to clients.
    pub fn dbsize(&self, db: u16) -> usize {
        let Some(db) = self.dbs.get(usize::from(db)) else {
            return 0;
        };
        db.len() - self.hidden.as_ref().map_or(0, |hidden| db.count_in(hidden))
    }

    /// Returns the number of keys with an expiry in a database, including hidden keys.
    pub fn expiries_len(&self, db: u16) -> usize {
        self.dbs.get(usize::from(db)).map_or(0, Db::expiries_len)
    }

    pub(crate) fn is_hidden(&self, slot: u16) -> bool {
        self.hidden
            .as_ref()
            .is_some_and(|hidden| hidden.contains(slot))
    }
}

/// Returns whether the entry counts as unexpired for this call.
#[inline]
pub(crate) fn is_live(entry: &Entry, call: &Call<'_>) -> bool {
    entry.expire_at_ms() >= call.now_ms || !call.mode.honors_expiry()
}
