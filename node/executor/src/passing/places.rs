//! Which of a client's commands another node executes, and which this one.

use super::{Passed, Side};
use crate::connection::{ConnId, Connection, Multi};
use crate::executor::Executor;
use crate::table::{Entry, Run, Special, Table};
use holdfast_engine::{Flags, Group, Key, key_slot};
use holdfast_raft_log::planted::planted;
use holdfast_resp::write;
use smallvec::SmallVec;
use std::borrow::Cow;

/// What is to be done with a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// It is executed here, if this node may.
    Here,
    /// It becomes part of a transaction, whoever will execute that.
    Queue,
    /// Nothing more: it has been passed on, waits, or was refused.
    Done,
}

/// Who is to execute a command that has come to a node of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    Here,
    /// The primary of this slot, or without one that of this node's shard.
    Primary(Option<u16>),
    /// It is refused, or has to wait.
    Nowhere,
}

/// Whether it needs the data, or what else only the primary has.
fn needs_primary(table: &Table, entry: &Entry) -> bool {
    let spec = entry.spec;
    if spec.group == Group::Cluster {
        return false;
    }
    let is_key = |flags: Key| !flags.has(Key::NOT_KEY);
    let container = entry.parent.map(|parent| table.entry(parent).spec.name);
    matches!(entry.run, Run::Data(_))
        || entry.runs_scripts
        || spec.flags.has(Flags::WRITE)
        || spec.group == Group::Scripting
        || spec.keys.iter().any(|keys| is_key(keys.flags))
        || matches!(
            (container, spec.name),
            (None, "wait" | "waitaof") | (Some("client"), "pause" | "unpause")
        )
}

/// Whether it may change the data. Then it is never sent twice.
pub(super) fn may_write(entry: &Entry, flags: Flags) -> bool {
    flags.has(Flags::WRITE) || entry.runs_scripts && flags.has(Flags::MAY_REPLICATE)
}

impl Executor {
    /// Whether this node hands most commands on.
    pub(crate) fn passes_on(&self) -> bool {
        self.passing.is_on && !self.core.leads()
    }

    /// Before anything else is asked about a command that its client may use. What a client of a cluster's node has sent is passed on
    /// later, by [`Executor::pass_in_cluster`].
    pub(crate) fn pass(&mut self, id: ConnId, entry: &'static Entry, argv: &[&[u8]]) -> Step {
        if planted("passed_read_from_memory") {
            self.core.set_readonly(id, true);
        }
        let leads = self.core.leads();
        let Some(c) = self.core.conns.get(id) else {
            return Step::Done;
        };
        let passed = match c.passing.as_deref() {
            Some(Side::Guest(guest)) => {
                if guest.is_stranger {
                    let text = "NOPERM The primary does not let the user of this connection in";
                    self.reject(id, entry, text);
                    return Step::Done;
                }
                return Step::Here;
            }
            _ if !self.passing.is_on => return Step::Here,
            Some(Side::Client(passed)) => Some(passed),
            None => None,
        };
        if leads && passed.is_none_or(|passed| !passed.is_bound()) {
            let position = self.core.shard.journal.position();
            if passed.is_some()
                && let Some(c) = self.core.conns.get_mut(id)
            {
                c.take_over_writes(position);
            }
            return Step::Here;
        }
        let is_exec = entry.special == Special::Exec;
        let may_go = c.multi.is_none() || is_exec;
        let is_queued = !may_go && is_queued(entry);
        if may_go && self.goes_to_primary(id, entry, argv) {
            match (self.refuses_to_pass(id, entry), self.redirection_of(id)) {
                (Some(text), _) => self.reject(id, entry, &text),
                (None, Some((host, port))) => self.redirect(id, entry, &host, port),
                (None, None) => self.pass_on(id, entry, argv, None),
            }
            return Step::Done;
        }
        if passed.is_some_and(|passed| passed.awaits_answers()) {
            self.wait_for_answers(id, argv);
            return Step::Done;
        }
        if ends_watches(c, entry) {
            self.end_watches(id);
        }
        match is_queued {
            true => Step::Queue,
            false => Step::Here,
        }
    }

    /// Whether this node of a cluster passes on what clients of clusters would be sent elsewhere with: not for a client that has shown
    /// that it is one.
    fn passes_for(&self, c: &Connection) -> bool {
        self.core.settings.passes_on && !c.readonly && !c.asking && !c.knows_slots && !c.is_guest()
    }

    /// The slot that a client watches keys in. All its commands have to be about that one, since one node has to judge the transaction.
    pub(crate) fn watched_slot(&self, id: ConnId) -> Option<u16> {
        let c = self.core.conns.get(id).filter(|c| self.passes_for(c))?;
        let is_over = c.watch_broken || c.multi.as_ref().is_some_and(|multi| multi.aborted);
        let here = || c.watched.keys().next().map(|(_, key)| key_slot(key));
        let elsewhere = || c.passed().and_then(Passed::watched_slot);
        here().or_else(elsewhere).filter(|_| !is_over)
    }

    /// On a node of a cluster, once it is known who is to execute a command: passes it on, has it wait until all are answered that were
    /// passed on before, or has this node execute or refuse it.
    pub(crate) fn pass_in_cluster(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
        place: Place,
    ) -> Step {
        let is_here = place == Place::Here;
        if entry.spec.group == Group::Cluster
            && ["slots", "shards"].contains(&entry.spec.name)
            && let Some(c) = self.core.conns.get_mut(id)
        {
            c.knows_slots = true;
        }
        let Some(c) = self.core.conns.get(id) else {
            return Step::Here;
        };
        let passes = self.passes_for(c);
        if c.is_guest() || !passes && c.passing.is_none() {
            return Step::Here;
        }
        let is_exec = entry.special == Special::Exec;
        // The transaction ends here, and its client is to hear why.
        let is_over = is_exec && (c.watch_broken || c.multi.as_ref().is_none_or(|it| it.aborted));
        // Messages of a shard reach its own nodes only.
        let may_go = passes
            && !is_over
            && entry.special != Special::Subscriber
            && !entry.spec.flags.has(Flags::ASKING);
        let passed = c.passed();
        let slot = match place {
            Place::Primary(slot) if may_go => Some(slot),
            // It is about the last write.
            Place::Here if ["wait", "waitaof"].contains(&&*entry.full_name) => {
                passed.and_then(Passed::wrote)
            }
            _ => None,
        };
        if c.multi.is_some() && !is_exec && slot.is_some() {
            return Step::Queue;
        }
        let awaits = passed.is_some_and(Passed::awaits_answers);
        let Some(slot) = slot else {
            let ends_watches = ends_watches(c, entry);
            if is_here && awaits {
                self.wait_for_answers(id, argv);
                return Step::Done;
            }
            if passed.is_some() && (is_here || is_exec) {
                self.end_passing(id, entry, argv, ends_watches);
            }
            return Step::Here;
        };
        if is_exec && !c.watched.is_empty() {
            // This node watches the keys, and does not hear what becomes of them where the transaction would be executed.
            let proto = c.proto;
            write::null_array(self.core.out(id), proto);
            self.discard(id);
            return Step::Done;
        }
        let to = self.primary_of(slot);
        let waits = awaits && passed.is_some_and(|passed| self.next_stop(passed) != to);
        let node = to.flatten();
        if node.is_some_and(|node| self.passing.is_refused_by(&node)) {
            return Step::Here;
        }
        if waits {
            self.wait_for_answers(id, argv);
        } else if let Some(text) = self.refuses_to_pass(id, entry) {
            self.reject(id, entry, &text);
        } else {
            if let Some(to) = to.filter(|_| !awaits && !is_exec) {
                self.leave_others(id, to);
            }
            self.pass_on(id, entry, argv, slot);
        }
        Step::Done
    }

    /// This node is about to execute a command of a client that others have executed commands for, or to refuse its transaction.
    fn end_passing(&mut self, id: ConnId, entry: &Entry, argv: &[&[u8]], ends_watches: bool) {
        let writes = may_write(entry, self.flags_of(entry, argv));
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        let Some(Side::Client(passed)) = c.passing.as_deref_mut() else {
            return;
        };
        if writes {
            passed.forget_write();
        }
        // The slot of the watched keys has come here, and nobody can say whether they have changed.
        c.watch_broken |= entry.special == Special::Exec && passed.watches();
        if ends_watches {
            self.end_watches(id);
        }
    }

    /// Where a client finds the primary that can be sent there (`CLIENT CAPA redirect`).
    fn redirection_of(&self, id: ConnId) -> Option<(String, u16)> {
        let c = self.core.conns.get(id)?;
        let may_go = c.capa_redirect && !c.awaits_primary();
        let primary = may_go.then(|| self.primary_of_clients())??;
        let (host, port) = primary.place_for(c.info.reach());
        Some((host.to_owned(), port))
    }

    /// Why a command that the primary would execute is not passed on.
    fn refuses_to_pass(&mut self, id: ConnId, entry: &Entry) -> Option<Cow<'static, str>> {
        if let Some(text) = self.refuses_subscriber(id, entry) {
            return Some(text.into());
        }
        if entry.parent.is_some() && entry.spec.name == "debug" {
            // What a debugger says is no command, and all clients wait for it.
            return Some("ERR Scripts can only be debugged at the primary".into());
        }
        if entry.special != Special::Exec {
            return None;
        }
        let multi = self.core.conns.get_mut(id)?.multi.take()?;
        let refusal = multi.queue.iter().find_map(|argv| {
            let argv: SmallVec<[&[u8]; 16]> = argv.iter().map(|a| &a[..]).collect();
            let entry = self.core.table.find(&argv)?;
            match may_go_along(self.core.table, entry) {
                true => self.forbids_queued(id, entry, &argv),
                false => Some(format!(
                    "ERR '{}' is about the node that is asked, and this transaction is the primary's",
                    entry.full_name
                )),
            }
        });
        self.core.conns.get_mut(id)?.multi = Some(multi);
        refusal.map(Cow::from)
    }

    fn goes_to_primary(&self, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
        let Some(c) = self.core.conns.get(id) else {
            return false;
        };
        if entry.special != Special::Exec {
            return self.must_go(id, entry, argv);
        }
        let Some(multi) = c.multi.as_deref() else {
            return false;
        };
        let watches = matches!(c.passing.as_deref(), Some(Side::Client(it)) if it.watches());
        !multi.aborted && !c.watch_broken && (watches || self.any_must_go(id, multi))
    }

    fn any_must_go(&self, id: ConnId, multi: &Multi) -> bool {
        multi.queue.iter().any(|argv| {
            let argv: SmallVec<[&[u8]; 16]> = argv.iter().map(|a| &a[..]).collect();
            let entry = self.core.table.find(&argv);
            entry.is_some_and(|entry| self.must_go(id, entry, &argv))
        })
    }

    /// Whether the primary alone can execute a command for this client. Who has said `READONLY` reads here, if there are data.
    fn must_go(&self, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
        let reads_here = || {
            let has_data = self.core.shard.journal.slots().is_some();
            let reads = matches!(entry.run, Run::Data(_)) || entry.runs_scripts;
            has_data && reads && !may_write(entry, self.flags_of(entry, argv))
        };
        let is_reader = self.core.conns.get(id).is_some_and(|c| c.readonly);
        needs_primary(self.core.table, entry) && !(is_reader && reads_here())
    }
}

/// Whether the primary can execute a command as part of a transaction for another node's client. What that node answers, or tells its
/// client later, it cannot.
fn may_go_along(table: &Table, entry: &Entry) -> bool {
    let plain = [
        "select", "ping", "echo", "time", "publish", "spublish", "unwatch",
    ];
    needs_primary(table, entry) || entry.parent.is_none() && plain.contains(&entry.spec.name)
}

/// Whether a client watches nothing any more once this is executed.
fn ends_watches(c: &Connection, entry: &Entry) -> bool {
    match entry.spec.name {
        "unwatch" | "reset" => true,
        "exec" | "discard" => c.multi.is_some(),
        _ => false,
    }
}

/// Whether a command becomes part of an open transaction.
fn is_queued(entry: &Entry) -> bool {
    matches!(entry.special, Special::None | Special::Subscriber)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_primary_executes_what_is_about_data() {
        let table = Table::shared();
        let goes = |words: &str| {
            let argv: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
            needs_primary(table, table.find(&argv).expect(words))
        };
        for words in [
            "get",
            "set",
            "blpop",
            "eval",
            "fcall_ro",
            "script load",
            "function list",
            "watch",
            "wait",
            "keys",
            "scan",
            "dbsize",
            "flushall",
            "swapdb",
            "object encoding",
            "memory usage",
            "migrate",
            "sort_ro",
            "client pause",
        ] {
            assert!(goes(words), "{words}");
        }
        for words in [
            "ping",
            "echo",
            "hello",
            "auth",
            "select",
            "reset",
            "quit",
            "multi",
            "discard",
            "client id",
            "client tracking",
            "info",
            "role",
            "config get",
            "acl list",
            "command",
            "slowlog get",
            "latency reset",
            "monitor",
            "debug",
            "shutdown",
            "time",
            "bgsave",
            "replicaof",
            "psync",
            "subscribe",
            "publish",
            "ssubscribe",
            "spublish",
            "cluster forget",
            "memory stats",
            "unwatch",
        ] {
            assert!(!goes(words), "{words}");
        }
    }
}
