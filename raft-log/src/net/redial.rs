//! Spaces out a leader's or candidate's attempts to connect to a member that is down.
//!
//! Any message from the member ends the delay. A restarted member greets the others before it
//! acknowledges anything, so its return is not slowed down.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_ids::MemberId;

use crate::clock::Moment;

/// The delay is the duration of the outage so far, divided by this.
const OUTAGE_PARTS: u32 = 8;
pub const DELAY_MAX: Duration = Duration::from_secs(1);
/// A member that has not been dialled for this long is forgotten.
const RECORD_AGE_MAX: Duration = Duration::from_secs(60);

struct Outage {
    began: Moment,
    dialled: Moment,
}

/// The members that have not responded since an attempt to connect.
#[derive(Default)]
pub struct Redial(BTreeMap<MemberId, Outage>);

impl Redial {
    /// Returns whether an attempt may start now, and records it if so.
    pub fn admit(&mut self, member: MemberId, now: Moment, delay_max: Duration) -> bool {
        self.0
            .retain(|_, it| now.since(it.dialled) < RECORD_AGE_MAX);
        let outage = self.0.entry(member).or_insert(Outage {
            began: now,
            dialled: now,
        });
        let delay = delay_max.min(outage.dialled.since(outage.began) / OUTAGE_PARTS);
        let is_due = now.since(outage.dialled) >= delay;
        if is_due {
            outage.dialled = now;
        }
        is_due
    }

    pub fn on_contact(&mut self, member: &MemberId) {
        self.0.remove(member);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_become_rare_until_the_member_is_heard() {
        let (mut redial, member) = (Redial::default(), MemberId([1; 20]));
        let attempts = |redial: &mut Redial, tenths: std::ops::Range<u64>| {
            let times = tenths.map(|it| Moment::default().after(Duration::from_millis(100 * it)));
            times
                .filter(|now| redial.admit(member, *now, DELAY_MAX))
                .count()
        };
        assert_eq!(attempts(&mut redial, 0..10), 10);
        attempts(&mut redial, 10..100);
        assert_eq!(attempts(&mut redial, 100..200), 10);
        redial.on_contact(&member);
        assert_eq!(attempts(&mut redial, 200..210), 10);
    }
}
