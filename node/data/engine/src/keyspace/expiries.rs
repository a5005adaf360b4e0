//! Per-database expiry statistics: the number of keys with an expiry and their average expiry time.

use super::entry::NEVER;

/// The count and sum of a database's key expiries.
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

    /// Returns the average expiry time in Unix milliseconds, or `None` if no key has an expiry.
    pub fn average_ms(&self) -> Option<u64> {
        let average = self.sum_ms.checked_div(self.keys as u128)?;
        u64::try_from(average).ok()
    }

    /// Adds a key that expires at `at_ms`. [`NEVER`] is ignored.
    #[inline]
    pub fn add(&mut self, at_ms: u64) {
        if at_ms != NEVER {
            self.keys += 1;
            self.sum_ms += u128::from(at_ms);
        }
    }

    /// Removes a previously added expiry, because the key was deleted or its expiry changed.
    #[inline]
    pub fn remove(&mut self, at_ms: u64) {
        if at_ms != NEVER {
            self.take(1, u128::from(at_ms));
        }
    }

    /// Removes `keys` expiries in bulk. Their times are unknown, so the average is assumed.
    pub fn remove_many(&mut self, keys: usize) {
        let average_ms = self.average_ms().unwrap_or(0);
        self.take(keys, u128::from(average_ms) * keys as u128);
    }

    fn take(&mut self, keys: usize, sum_ms: u128) {
        self.keys -= keys;
        // The sum is only approximate after `remove_many`.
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
    fn average_tracks_remaining_keys() {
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
        // The remaining key's actual expiry is later than the average.
        expiries.remove(200);
        expiries.add(NEVER - 1);
        assert_eq!(expiries.average_ms(), Some(NEVER - 1));
    }
}
