//! Lookup of keys by the terms of their values
//! ([`BoxedType::terms`](crate::boxed::BoxedType::terms)).

use crate::boxed::BoxedType;
use crate::call::{Call, CmdError};
use crate::engine::{Engine, is_live};
use crate::keyspace::Place;
use crate::keyspace::entry::{Entry, EntryMut};
use crate::keyspace::terms::{KeyFilter, terms_in};
use crate::value::ValueRef;

impl Engine {
    /// Restricts the keys that the next command may find by content. `None` allows all keys. Keys
    /// named in the arguments are not affected.
    pub fn show_only(&mut self, shown: Option<KeyFilter>) {
        self.shown = shown;
    }

    fn places_with(&self, db: u16, term: &[u8]) -> impl Iterator<Item = (Place, &Entry)> {
        let hasher = self.hasher;
        let db = self.dbs.get(usize::from(db)).into_iter();
        db.flat_map(move |db| {
            let places = db.terms().with(hasher.hash(term));
            places.filter_map(move |place| {
                let table = db.table(usize::from(place.slot))?;
                let entry = table.find(place.hash, |it| hasher.hash(it.key()) == place.hash)?;
                Some((place, entry))
            })
        })
    }

    /// Calls `each` with every key in the selected database whose value has `term`. The order is
    /// unspecified and false positives are possible. Does not count as an access.
    pub fn each_with(
        &self,
        call: &Call<'_>,
        term: &[u8],
        each: &mut dyn FnMut(&[u8], ValueRef<'_>),
    ) {
        for (place, entry) in self.places_with(call.db, term) {
            let may_see = |shown: &KeyFilter| shown(entry.key());
            if !self.is_hidden(place.slot)
                && is_live(entry, call)
                && self.shown.as_ref().is_none_or(may_see)
                && let Ok(value) = entry.value()
            {
                each(entry.key(), value);
            }
        }
    }

    /// Returns the approximate number of keys with `term`, up to `max`.
    pub fn count_with(&self, db: u16, term: &[u8], max: usize) -> usize {
        let term = self.hasher.hash(term);
        let db = self.dbs.get(usize::from(db));
        db.map_or(0, |db| db.terms().with(term).take(max).count())
    }

    /// Like [`write`](Self::write), for a change that may alter the value's terms. Returns whether
    /// the key exists.
    ///
    /// # Errors
    ///
    /// Returns `WRONGTYPE` if the key holds another type.
    pub fn write_indexed<T: BoxedType>(
        &mut self,
        call: &mut Call<'_>,
        key: &[u8],
        change: impl FnOnce(&mut T),
    ) -> Result<bool, CmdError> {
        let (place, hasher) = (self.place(call, key), self.hasher);
        let Some(EntryMut { entry, .. }) = self.live_for_change(call, place, key) else {
            return Ok(false);
        };
        let old = terms_in(hasher, entry);
        change(entry.typed_mut()?);
        let new = terms_in(hasher, entry);
        if let Some(db) = self.dbs.get_mut(usize::from(call.db)) {
            db.terms_mut().remove(&old, place);
            db.terms_mut().insert(&new, place);
        }
        Ok(true)
    }
}
