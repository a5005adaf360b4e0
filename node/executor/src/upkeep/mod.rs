//! How far the work is that the clock asks for: when it is due, and where it goes on.

pub(crate) mod defrag;
pub(crate) mod deriving;
pub(crate) mod gathering;
pub(crate) mod huge_values;
pub(crate) mod memory;
pub(crate) mod shutdown;

use crate::core::control::ControlOut;
use crate::core::host::Now;

/// See the module's description.
#[derive(Debug)]
pub(crate) struct Upkeep {
    /// When it is due, by the monotonic clock in milliseconds.
    next_ms: u64,
    /// The last turn has done it.
    is_done: bool,
    /// Where the next look at some of the clients begins.
    next_client: usize,
    /// There is more to expire or to free, which does not wait for the clock.
    expires_more: bool,
    /// When hash fields are due, by the monotonic clock in milliseconds.
    fields_due_ms: Option<u64>,
    /// Commands executed until the last look at expiry and freeing.
    commands_seen: u64,
    /// The queue to the control thread has been full, and clients have yet to go on.
    was_congested: bool,
    /// The disk is so far behind that clients wait.
    is_disk_behind: bool,
}

impl Upkeep {
    pub fn new(now_ms: u64) -> Upkeep {
        Upkeep {
            next_ms: now_ms,
            is_done: false,
            next_client: 0,
            expires_more: false,
            fields_due_ms: None,
            commands_seen: 0,
            was_congested: false,
            is_disk_behind: false,
        }
    }

    pub fn next_ms(&self) -> u64 {
        self.next_ms
    }

    pub fn is_due(&self, now_ms: u64) -> bool {
        now_ms >= self.next_ms
    }

    /// It is due `hz` times a second.
    pub fn plan_next(&mut self, now_ms: u64, hz: u64) {
        self.next_ms = now_ms + 1000 / hz;
    }

    /// Whether the turn has done it.
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    pub fn set_done(&mut self, is_done: bool) {
        self.is_done = is_done;
    }

    /// Where the next look at some of the clients begins.
    pub fn next_client(&self) -> usize {
        self.next_client
    }

    pub fn set_next_client(&mut self, next: usize) {
        self.next_client = next;
    }

    /// A look at expiry and freeing begins, after so many commands. Returns whether there were any since the last one.
    pub fn begin_expiry(&mut self, commands: u64) -> bool {
        self.expires_more = false;
        self.fields_due_ms = None;
        std::mem::replace(&mut self.commands_seen, commands) != commands
    }

    /// It has more to do than one turn may take.
    pub fn go_on_expiring(&mut self) {
        self.expires_more = true;
    }

    /// Schedules an expiry cycle for hash fields that are due at `due_unix_ms`.
    ///
    /// A hash exists until its last field is deleted. Fields become due up to 64 ms after they
    /// expire, and the wait for the next regular cycle must not add to that.
    pub fn plan_field_expiry(&mut self, due_unix_ms: Option<u64>, now: Now) {
        // Fields that are overdue after a cycle exceed its budget, or are in hidden slots.
        let left_ms = due_unix_ms.and_then(|due_ms| due_ms.checked_sub(now.unix_ms()));
        let left_ms = left_ms.filter(|left_ms| *left_ms > 0);
        self.fields_due_ms = left_ms.map(|left_ms| now.mono_ms() + left_ms);
    }

    /// When hash fields are due, by the monotonic clock in milliseconds.
    pub fn fields_due_ms(&self) -> u64 {
        self.fields_due_ms.unwrap_or(u64::MAX)
    }

    pub fn expires_more(&self) -> bool {
        self.expires_more
    }

    /// Whether the disk is so far behind that clients wait.
    pub fn is_disk_behind(&self) -> bool {
        self.is_disk_behind
    }

    pub fn set_disk_behind(&mut self, is_behind: bool) {
        self.is_disk_behind = is_behind;
    }

    /// Sends the control thread what waits for room, while no client may go on.
    pub fn relieve(&mut self, control: &mut ControlOut) {
        if control.is_congested() {
            self.was_congested = true;
            control.retry();
        }
    }

    /// The same where they may. Returns whether clients have waited for that, and may go on now.
    pub fn is_relieved(&mut self, control: &mut ControlOut) -> bool {
        // It may have been emptied while a script ran, when nobody could go on.
        self.was_congested |= control.is_congested();
        let is_relieved = self.was_congested && control.retry();
        self.was_congested &= !is_relieved;
        is_relieved
    }
}
