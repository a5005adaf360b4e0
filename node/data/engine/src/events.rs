//! Keyspace events, for subscribers of `__keyspace@…__` and `__keyevent@…__`.
//!
//! A command emits an event with [`Call::notify`](crate::Call::notify) at the point of the change.
//! The server delivers the collected events after each command. Without listeners, emitting an
//! event costs one load and one branch.

use std::fmt;

/// A set of event classes, as configured by `notify-keyspace-events`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventClass(u32);

/// The letter of each class, in the order in which the configuration displays them.
const LETTERS: [(u8, EventClass); 21] = [
    (b'g', EventClass::GENERIC),
    (b'$', EventClass::STRING),
    (b'l', EventClass::LIST),
    (b's', EventClass::SET),
    (b'h', EventClass::HASH),
    (b'z', EventClass::ZSET),
    (b'x', EventClass::EXPIRED),
    (b'e', EventClass::EVICTED),
    (b't', EventClass::STREAM),
    (b'd', EventClass::MODULE),
    (b'a', EventClass::ARRAY),
    (b'n', EventClass::NEW),
    (b'o', EventClass::OVERWRITTEN),
    (b'c', EventClass::TYPE_CHANGED),
    (b'K', EventClass::KEYSPACE),
    (b'E', EventClass::KEYEVENT),
    (b'm', EventClass::KEY_MISS),
    (b'S', EventClass::SUBKEYSPACE),
    (b'T', EventClass::SUBKEYEVENT),
    (b'I', EventClass::SUBKEYSPACE_ITEM),
    (b'V', EventClass::SUBKEYSPACE_EVENT),
];

impl EventClass {
    pub const NONE: EventClass = EventClass(0);
    /// `K`: publish to the per-key channels. This is a destination, not an event class.
    pub const KEYSPACE: EventClass = EventClass(1);
    /// `E`: publish to the per-event channels. This is a destination, not an event class.
    pub const KEYEVENT: EventClass = EventClass(1 << 1);
    /// `g`: commands on keys of any type.
    pub const GENERIC: EventClass = EventClass(1 << 2);
    /// `$`
    pub const STRING: EventClass = EventClass(1 << 3);
    /// `l`
    pub const LIST: EventClass = EventClass(1 << 4);
    /// `s`
    pub const SET: EventClass = EventClass(1 << 5);
    /// `h`
    pub const HASH: EventClass = EventClass(1 << 6);
    /// `z`
    pub const ZSET: EventClass = EventClass(1 << 7);
    /// `x`: a key or hash field expired.
    pub const EXPIRED: EventClass = EventClass(1 << 8);
    /// `e`: a key was evicted.
    pub const EVICTED: EventClass = EventClass(1 << 9);
    /// `t`
    pub const STREAM: EventClass = EventClass(1 << 10);
    /// `m`: a read did not find its key. Not part of `A`.
    pub const KEY_MISS: EventClass = EventClass(1 << 11);
    /// `d`
    pub const MODULE: EventClass = EventClass(1 << 13);
    /// `n`: a key was created. Not part of `A`.
    pub const NEW: EventClass = EventClass(1 << 14);
    /// `a`: Redis's arrays. The letter is accepted, but no event has this class.
    const ARRAY: EventClass = EventClass(1 << 15);
    /// `o`: a value was replaced as a whole. Not part of `A`.
    pub const OVERWRITTEN: EventClass = EventClass(1 << 16);
    /// `c`: a value was replaced by one of another type. Not part of `A`.
    pub const TYPE_CHANGED: EventClass = EventClass(1 << 17);
    /// `S`: publish the affected hash fields to a channel per key.
    pub const SUBKEYSPACE: EventClass = EventClass(1 << 18);
    /// `T`: publish the affected hash fields to a channel per event.
    pub const SUBKEYEVENT: EventClass = EventClass(1 << 19);
    /// `I`: publish to a channel per hash field.
    pub const SUBKEYSPACE_ITEM: EventClass = EventClass(1 << 20);
    /// `V`: publish the affected hash fields to a channel per event and key.
    pub const SUBKEYSPACE_EVENT: EventClass = EventClass(1 << 21);
    /// The destinations that name hash fields.
    pub const FIELD_DESTINATIONS: EventClass = Self::SUBKEYSPACE
        .and(Self::SUBKEYEVENT)
        .and(Self::SUBKEYSPACE_ITEM)
        .and(Self::SUBKEYSPACE_EVENT);
    /// All destinations. Without one, no event is published.
    pub const DESTINATIONS: EventClass = Self::KEYSPACE
        .and(Self::KEYEVENT)
        .and(Self::FIELD_DESTINATIONS);
    /// `A`: all classes except `n`, `m`, `o` and `c`.
    pub const ALL: EventClass = EventClass(
        Self::GENERIC.0
            | Self::STRING.0
            | Self::LIST.0
            | Self::SET.0
            | Self::HASH.0
            | Self::ZSET.0
            | Self::EXPIRED.0
            | Self::EVICTED.0
            | Self::STREAM.0
            | Self::MODULE.0,
    );

    /// Parses a string of class letters. Returns `None` if a letter is unknown.
    pub fn parse(letters: &str) -> Option<EventClass> {
        letters.bytes().try_fold(EventClass::NONE, |all, letter| {
            let class = match letter {
                b'A' => EventClass::ALL,
                _ => LETTERS.iter().find(|(l, _)| *l == letter)?.1,
            };
            Some(all.and(class))
        })
    }

    /// Formats the set so that it round-trips through [`parse`](Self::parse). Unlike `Display`,
    /// this never omits `n`.
    pub fn spelled_out(self) -> String {
        let shown = self.to_string();
        let hides = self.meets(Self::NEW) && !shown.contains('n');
        if hides { shown + "n" } else { shown }
    }

    pub const fn and(self, other: EventClass) -> EventClass {
        EventClass(self.0 | other.0)
    }

    /// Returns whether the two sets intersect.
    #[inline]
    pub const fn meets(self, other: EventClass) -> bool {
        self.0 & other.0 != 0
    }
}

/// Formats the set as the configuration displays it: `A` replaces its classes and also suppresses
/// `n`.
impl fmt::Display for EventClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.0 & Self::ALL.0 == Self::ALL.0;
        if all {
            f.write_str("A")?;
        }
        let hidden = Self::ALL.and(Self::NEW).and(Self::ARRAY);
        for (letter, class) in LETTERS {
            if self.meets(class) && !(all && hidden.meets(class)) {
                write!(f, "{}", char::from(letter))?;
            }
        }
        Ok(())
    }
}

/// A list of events in order of occurrence, with their keys stored contiguously.
#[derive(Debug, Default)]
pub struct EventList {
    keys: Vec<u8>,
    list: Vec<(u16, &'static str, usize)>,
    /// The hash fields of the events that have any, by ascending index in `list`.
    fields: Vec<(usize, Vec<Box<[u8]>>)>,
}

impl EventList {
    /// Appends an event for `key`.
    pub fn push(&mut self, db: u16, name: &'static str, key: &[u8]) {
        self.keys.extend_from_slice(key);
        self.list.push((db, name, self.keys.len()));
    }

    /// Returns the size of the events, without their hash fields.
    pub(crate) fn bytes(&self) -> usize {
        self.keys.len() + size_of_val(&self.list[..])
    }

    /// Attaches hash fields to the most recent event.
    pub(crate) fn attach_fields(&mut self, fields: Vec<Box<[u8]>>) {
        self.fields.push((self.list.len() - 1, fields));
    }

    /// Returns the hash fields of the event at `index`, if they were recorded.
    pub fn fields(&self, index: usize) -> Option<&[Box<[u8]>]> {
        let at = self.fields.binary_search_by_key(&index, |it| it.0).ok()?;
        Some(&self.fields[at].1)
    }

    /// Iterates over the events in order, as `(database, event, key)`.
    pub fn iter(&self) -> impl Iterator<Item = (u16, &'static str, &[u8])> {
        let starts = std::iter::once(0).chain(self.list.iter().map(|(_, _, end)| *end));
        self.list
            .iter()
            .zip(starts)
            .map(|((db, name, end), start)| (*db, *name, &self.keys[start..*end]))
    }

    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn class_letters_round_trip() {
        let check = |given: &str, shown: &str| {
            let classes = EventClass::parse(given).map(|c| c.to_string());
            assert_eq!(classes.as_deref(), Some(shown), "{given}");
            let spelled_out = EventClass::parse(given).map(EventClass::spelled_out);
            let again = EventClass::parse(&spelled_out.unwrap_or_default());
            assert_eq!(again, EventClass::parse(given), "{given}");
        };
        check("", "");
        check("KEA", "AKE");
        check("g$lshzxetdKEm", "AKEm");
        check("mnKg", "gnKm");
        check("AnK", "AK");
        check("VITScoA", "AocSTIV");
        check("$lE", "$lE");
        assert_eq!(EventClass::parse("Kq"), None);
    }

    #[test]
    fn events_in_order() {
        let mut events = EventList::default();
        events.push(1, "set", b"ab");
        events.push(0, "del", b"");
        assert_eq!(
            events.iter().collect::<Vec<_>>(),
            [(1, "set", &b"ab"[..]), (0, "del", b"")]
        );
    }
}
