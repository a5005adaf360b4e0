//! How many keys of a database expire, and when on average.

use super::entry::NEVER;

/// See the module's documentation.
#[derive(Default)]
pub(crate) struct Expiries {
    keys: usize,
    sum_ms: u128,
}

impl Expiries {
    /// Number of keys with an expiry.
    pub fn len(&self) -> usize {
        self.keys
    }

    /// When they expire on average, in Unix milliseconds. `None` if there are none.
    pub fn average_ms(&self) -> Option<u64> {
        let average = self.sum_ms.checked_div(self.keys as u128)?;
        u64::try_from(average).ok()
    }

    /// A key expires then, or [`NEVER`].
    #[inline]
    pub fn add(&mut self, at_ms: u64) {
        if at_ms != NEVER {
            self.keys += 1;
            self.sum_ms += u128::from(at_ms);
        }
    }

    /// One that was added is gone, or expires at another time.
    #[inline]
    pub fn remove(&mut self, at_ms: u64) {
        if at_ms != NEVER {
            self.take(1, u128::from(at_ms));
        }
    }

    /// So many keys with an expiry are gone at once. Nobody has looked at them, so they count as
    /// average ones.
    pub fn remove_many(&mut self, keys: usize) {
        let average_ms = self.average_ms().unwrap_or(0);
        self.take(keys, u128::from(average_ms) * keys as u128);
    }

    fn take(&mut self, keys: usize, sum_ms: u128) {
        self.keys -= keys;
        // After `remove_many` the sum may be a little off.
        self.sum_ms = match self.keys {
            0 => 0,
            _ => self.sum_ms.saturating_sub(sum_ms),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_average_is_that_of_the_keys_that_are_left() {
        let mut expiries = Expiries::default();
        assert_eq!(expiries.average_ms(), None);
        for at in [100, 200, NEVER, 600] {
            expiries.add(at);
        }
        assert_eq!((expiries.len(), expiries.average_ms()), (3, Some(300)));
        expiries.remove(600);
        expiries.remove(NEVER);
        assert_eq!((expiries.len(), expiries.average_ms()), (2, Some(150)));
        expiries.remove_many(1);
        assert_eq!((expiries.len(), expiries.average_ms()), (1, Some(150)));
        // The one that is left was later than that.
        expiries.remove(200);
        expiries.add(NEVER - 1);
        assert_eq!(expiries.average_ms(), Some(NEVER - 1));
    }
}
