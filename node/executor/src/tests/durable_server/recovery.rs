//! Tests the primary's side of exactly-once forwarding. The test plays the forwarding node and the
//! Raft group, so it decides which frames arrive and which entries commit.

mod readers;
mod restricted;

use super::{endpoints, name};
use crate::connection::forwarded_client::{LinkId, Session};
use crate::core::recorder::{KEPT_BYTES_MAX, TICKET_LIFETIME_MS};
use crate::core::routing::Routing;
use crate::forwarding::frames::{self, Choices, Kind, Offer, Recover, Recovered, Ticket};
use crate::forwarding::messages::{FromLinks, ToLinks};
use crate::journal::mock_group::Group;
use crate::journal::quorum::QuorumJournal;
use crate::mailbox::ToExecutor;
use crate::tests::Test;
use holdfast_ids::{MemberId, SLOTS, ShardId, SlotRanges};
use holdfast_raft_log::{Committed, Leadership, LeadershipId};
use holdfast_resp::write;
use holdfast_shard::entry::{Entry, Level};
use holdfast_shard::replica::Replica;
use holdfast_slot_migration::{ShardSlots, SlotRecord};
use std::sync::Arc;
use tokio::sync::mpsc;

struct Primary {
    t: Test,
    group: Group,
    me: MemberId,
    term: u64,
    log: Vec<Committed>,
    links: mpsc::UnboundedReceiver<ToLinks>,
    accepted: u64,
    /// The frames that the primary has sent and the test has not taken.
    sent: Vec<(LinkId, Kind, Vec<u8>)>,
}

#[derive(Clone, Copy)]
struct Link {
    id: LinkId,
    ticket: Ticket,
}

fn text(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    text.trim_end().replace("\r\n", " ")
}

impl Primary {
    fn new() -> Primary {
        Primary::elected(Vec::new(), 1, Level::NEWEST)
    }

    /// Returns another node, which has been elected with the committed entries.
    fn successor(&self) -> Primary {
        Primary::elected(self.log.clone(), self.term + 1, Level::NEWEST)
    }

    fn elected(log: Vec<Committed>, term: u64, level: Level) -> Primary {
        let directives = [
            ("durability", "quorum"),
            ("durable-nodes", "a:1 b:1 c:1"),
            ("durability-timeout", "1000"),
        ];
        let mut t = Test::with(false, &directives);
        let (tx, links) = mpsc::unbounded_channel();
        t.ex.set_links(tx);
        let (group, me) = (Group::default(), MemberId([term as u8; 20]));
        let (mut shard, slots) = (ShardSlots::new(group.shard()), SlotRanges::all());
        shard
            .apply(&SlotRecord::Assign { slots, taken: 1 })
            .unwrap();
        let replica = Replica::new(me, shard).at_level(level).knowing(level);
        let journal = QuorumJournal::new(replica, Arc::new(group.clone().into()));
        t.ex.set_journal(journal.into());
        crate::durability::exec::own_slots(&mut t.ex.core);
        let mut routing = Routing::new(name(0), endpoints(), (0..SLOTS).map(|slot| (slot, 0)));
        routing.state_ok = true;
        t.ex.on_message(ToExecutor::Routing(Arc::new(routing)));
        assert!(crate::durability::apply_committed(&mut t.ex, log.clone().into()).is_plain());
        let mut primary = Primary {
            t,
            group,
            me,
            term,
            log,
            links,
            accepted: 0,
            sent: Vec::new(),
        };
        primary.lead();
        primary
    }

    fn lead(&mut self) {
        self.append(None);
        let (term, first_index) = (self.term, self.log.len() as u64);
        let leadership = Leadership::Leader(LeadershipId { term, first_index });
        self.group.play().leadership = leadership;
        self.group.play().lease = Some(term);
        crate::durability::take_leadership(&mut self.t.ex, leadership);
    }

    fn step_down(&mut self) {
        self.group.play().follow(None, self.term);
        let leadership = self.group.play().leadership;
        crate::durability::take_leadership(&mut self.t.ex, leadership);
    }

    fn append(&mut self, payload: Option<bytes::Bytes>) {
        let index = self.log.len() as u64 + 1;
        let entry = Committed {
            index,
            term: self.term,
            leader: self.me,
            payload,
        };
        self.log.push(entry.clone());
        assert!(crate::durability::apply_committed(&mut self.t.ex, [entry].into()).is_plain());
    }

    /// Commits the oldest proposal. Returns whether there was one.
    fn commit_one(&mut self) -> bool {
        self.turn();
        let is_pending = !self.group.play().proposed.is_empty();
        if is_pending {
            let payload = self.group.play().proposed.remove(0);
            self.append(Some(payload));
        }
        is_pending
    }

    fn commit(&mut self) {
        while self.commit_one() {}
    }

    fn turn(&mut self) {
        self.t.pass(0);
        self.t.ex.flush_effects();
        self.t.ex.take_dirty(&mut Vec::new());
        while let Ok(message) = self.links.try_recv() {
            let mut at = 0;
            while let ToLinks::Send { link, bytes, .. } = &message
                && let Some(frame) = frames::next(bytes, at).unwrap()
            {
                at = frame.rest.end;
                let rest = bytes[frame.rest].to_vec();
                self.sent.push((*link, frame.kind.unwrap(), rest));
            }
        }
    }

    fn deliver(&mut self, link: LinkId, write: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = Vec::new();
        write(&mut bytes);
        crate::forwarding::on_forwarding(&mut self.t.ex, FromLinks::Bytes { link, bytes });
        self.turn();
    }

    fn take(&mut self, link: LinkId, kind: Kind) -> Option<Vec<u8>> {
        let at = self
            .sent
            .iter()
            .position(|it| (it.0, it.1) == (link, kind))?;
        Some(self.sent.remove(at).2)
    }

    fn offer(&mut self) -> (LinkId, Offer) {
        self.accepted += 1;
        let link = LinkId::Accepted(self.accepted);
        crate::forwarding::on_forwarding(&mut self.t.ex, FromLinks::Open { link });
        self.deliver(link, Offer::request);
        assert_eq!(self.take(link, Kind::Replies), None, "the probe is ignored");
        let offer = self.take(link, Kind::Offer).unwrap();
        (link, Offer::decode(&offer).unwrap())
    }

    /// Returns a new link with an open session 1.
    fn link(&mut self) -> Link {
        let (id, Offer::Ticket(ticket)) = self.offer() else {
            panic!("no ticket");
        };
        let link = Link { id, ticket };
        self.open(link, 1, |_| {});
        link
    }

    fn open(&mut self, link: Link, session: u64, adjust: impl FnOnce(&mut Choices)) {
        let mut choices = Choices {
            is_new: true,
            user: b"default"[..].into(),
            ticket: link.ticket.nonce,
            ..Choices::default()
        };
        adjust(&mut choices);
        self.deliver(link.id, |out| {
            frames::put(out, Kind::Open, Session(session), |out| choices.encode(out));
        });
    }

    /// Forwards one command per line. An underscore stands for a space within an argument.
    fn send(&mut self, link: Link, session: u64, lines: &str) {
        let mut bytes = Vec::new();
        for line in lines.lines() {
            let words: Vec<_> = line.split(' ').map(|it| it.replace('_', " ")).collect();
            let argv: Vec<_> = words.iter().map(String::as_bytes).collect();
            write::command(&mut bytes, &argv);
        }
        let kind = match lines.ends_with("EXEC") {
            true => Kind::Transaction,
            false => Kind::Commands,
        };
        self.deliver(link.id, |out| {
            frames::put_stream(out, kind, Session(session), &bytes)
        });
    }

    fn tell(&mut self, link: Link, kind: Kind, number: u64) {
        self.deliver(link.id, |out| {
            frames::put_number(out, kind, Session(1), number)
        });
    }

    /// Executes and commits the commands of a direct client.
    fn direct(&mut self, lines: &str) -> String {
        let id = self.t.connect();
        self.t.send(id, &format!("{lines}\n"));
        self.t.finish_scripts();
        self.commit();
        self.t.read(id).trim_end().replace('\n', " ")
    }

    /// Asks for session 1 of a ticket.
    fn ask(&mut self, over: LinkId, ticket: Ticket, answered: u64, user: &str) {
        let request = Recover {
            ticket,
            answered,
            user: user.as_bytes().into(),
        };
        self.deliver(over, |out| request.put(out, Session(1)));
    }

    fn answer(&mut self, link: LinkId) -> Option<String> {
        Some(
            match Recovered::decode(&self.take(link, Kind::Recovered)?).unwrap() {
                Recovered::Executed(replies) => {
                    let replies = replies.iter().map(|it| format!("[{}]", text(it)));
                    replies.collect::<Vec<_>>().concat()
                }
                other => format!("{other:?}"),
            },
        )
    }

    fn recover(&mut self, lost: Link, answered: u64) -> String {
        let (link, _) = self.offer();
        self.ask(link, lost.ticket, answered, "default");
        self.answer(link).unwrap()
    }

    /// Returns the number of sessions in the table, and the size of their receipts.
    fn usage(&self) -> (usize, usize) {
        let table = &self.t.ex.core.shard.journal.shard_state().unwrap().receipts;
        (table.sessions(), table.size())
    }
}

#[test]
fn the_successor_has_the_replies_up_to_the_last_committed_write() {
    let mut old = Primary::new();
    let link = old.link();
    old.send(link, 1, "GET n");
    assert!(old.take(link.id, Kind::Replies).is_some());
    old.send(
        link,
        1,
        "DEL n\nINCR n\nEVAL return_redis.call('incr','n')*10 0",
    );
    old.send(link, 1, "GET n\nINCR n\nEXEC");
    old.send(link, 1, "GET n");
    old.commit();
    old.send(link, 1, "INCR n");
    let mut new = old.successor();
    assert_eq!(new.recover(link, 0), "[$-1][:0][:1][:20][*2 $1 2 :3]");
    assert_eq!(new.successor().recover(link, 4), "[*2 $1 2 :3]");
    assert_eq!(new.recover(link, 6), "");
    assert_eq!(new.direct("GET n"), "$1 3");
}

#[test]
fn a_transaction_with_a_command_that_only_the_forwarder_has_is_aborted() {
    for command in ["NOSUCH", "CONFIG NOSUCH", "GET n NOSUCH"] {
        let mut p = Primary::new();
        let link = p.link();
        p.send(link, 1, &format!("{command}\nINCR n\nEXEC"));
        let replies = p.take(link.id, Kind::Replies).unwrap();
        assert!(replies.starts_with(b"-EXECABORT"), "{command}");
        assert_eq!(p.direct("GET n"), "$-1");
    }
}

#[test]
fn blocked_commands_are_recorded_when_they_are_served() {
    let mut old = Primary::new();
    old.direct("XGROUP CREATE s g $ MKSTREAM");
    let (pop, read) = (old.link(), old.link());
    old.send(pop, 1, "BLPOP none 0.01\nBRPOP q 0");
    old.send(read, 1, "XREADGROUP GROUP g new BLOCK 0 STREAMS s >");
    old.t.pass(20);
    old.commit();
    assert_eq!(old.successor().recover(read, 0), "");
    old.direct("LPUSH q job\nXADD s 1 f v");
    let mut new = old.successor();
    assert_eq!(new.recover(pop, 0), "[*-1][*2 $1 q $3 job]");
    assert!(new.recover(read, 0).ends_with("1-0 *2 $1 f $1 v]"));
}

#[test]
fn a_write_in_parts_is_recorded_in_its_final_entry() {
    let mut old = Primary::new();
    let (link, other) = (old.link(), old.link());
    old.send(link, 1, &format!("APPEND k {}", "v".repeat(KEPT_BYTES_MAX)));
    let mut entries = 0;
    while old.commit_one() {
        entries += 1;
        let is_committed = old.t.ex.core.shard.journal.durable().0 > 0;
        assert_eq!(old.usage().0, usize::from(is_committed));
    }
    assert!(entries > 2);
    // This reply is too large to be kept, but the command must not be repeated.
    old.send(other, 1, "GETDEL k");
    old.commit();
    let mut new = old.successor();
    assert_eq!(new.recover(link, 0), format!("[:{KEPT_BYTES_MAX}]"));
    assert_eq!(new.recover(other, 0), "[]");
}

#[test]
fn replies_that_share_a_long_value_are_kept_whole() {
    let (mut old, value) = (Primary::new(), "v".repeat(300_000));
    let link = old.link();
    old.send(link, 1, &format!("SET k {value}\nGET k\nGET k\nDEL k"));
    old.commit();
    let expected = format!("[+OK][$300000 {value}][$300000 {value}][:1]");
    assert!(old.successor().recover(link, 0) == expected);
}

#[test]
fn recovery_fences_a_link_that_the_primary_still_has() {
    let mut p = Primary::new();
    let (lost, new) = (p.link(), p.link());
    p.send(lost, 1, "INCR n\nBLPOP q 0");
    p.ask(new.id, lost.ticket, 0, "default");
    assert_eq!(p.answer(new.id), None, "the write may still commit");
    p.commit();
    assert_eq!(p.answer(new.id).unwrap(), "[:1]");
    p.send(lost, 1, "INCR n");
    p.open(lost, 2, |_| {});
    p.send(lost, 2, "INCR n");
    assert_eq!(p.direct("LPUSH q job\nLLEN q\nGET n"), ":1 :1 $1 1");
}

#[test]
fn recovery_on_the_same_link_ends_only_that_session() {
    let mut p = Primary::new();
    let link = p.link();
    p.open(link, 2, |_| {});
    p.ask(link.id, link.ticket, 0, "default");
    assert_eq!(p.answer(link.id).unwrap(), "");
    p.send(link, 1, "INCRBY n 1");
    p.send(link, 2, "INCRBY n 2");
    assert_eq!(p.direct("GET n"), "$1 2");
}

#[test]
fn a_script_that_outlives_its_link_is_awaited_and_recorded() {
    let mut p = Primary::new();
    let (lost, new) = (p.link(), p.link());
    p.t.slice_scripts();
    p.send(
        lost,
        1,
        "EVAL for_i=1,3000000_do_end_return_redis.call('incr','n') 0",
    );
    crate::forwarding::on_forwarding(&mut p.t.ex, FromLinks::Lost { link: lost.id });
    p.ask(new.id, lost.ticket, 0, "default");
    assert!(p.t.ex.scripts.is_paused());
    p.t.finish_scripts();
    p.commit();
    assert_eq!(p.answer(new.id).unwrap(), "[:1]");
    assert_eq!(p.t.ex.core.conns.len(), 1);
}

#[test]
fn only_the_issuer_or_a_later_primary_of_the_shard_decides() {
    let mut old = Primary::new();
    let (earlier, later) = (old.link(), old.successor().link());
    assert_eq!(old.recover(later, 0), "Retry");
    let mut foreign = later;
    (foreign.ticket.shard, foreign.ticket.index) = (ShardId([1; 20]), 0);
    assert_eq!(old.recover(foreign, 0), "Retry");
    old.step_down();
    old.lead();
    old.open(earlier, 2, |_| {});
    old.send(earlier, 2, "INCR n");
    assert_eq!(old.direct("EXISTS n"), ":0");
    old.step_down();
    assert_eq!(old.offer().1, Offer::Wait);
    assert_eq!(old.recover(earlier, 0), "Retry");
}

#[test]
fn replies_are_returned_only_to_their_user() {
    let mut p = Primary::new();
    p.direct("ACL SETUSER bob on nopass +@all ~n\nSET secret 1");
    let link = p.link();
    p.send(link, 1, "GET secret");
    p.open(link, 1, |it| it.user = b"bob"[..].into());
    p.send(link, 1, "INCR n");
    p.commit();
    assert_eq!(p.recover(link, 0), "Unknown");
    p.ask(link.id, link.ticket, 0, "bob");
    assert_eq!(p.answer(link.id).unwrap(), "[][:1]");
}

#[test]
fn acknowledged_replies_leave_the_table_and_reads_never_enter_it() {
    let mut p = Primary::new();
    let link = p.link();
    p.send(link, 1, "GET n");
    p.tell(link, Kind::Answered, 1);
    p.send(link, 1, "INCR n");
    p.commit();
    assert_eq!(p.usage(), (1, ":1\r\n".len() + 2));
    p.tell(link, Kind::Answered, 2);
    p.direct("INCR n");
    assert_eq!(p.usage(), (1, 0));
    p.send(link, 1, "GET n");
    p.tell(link, Kind::Answered, 3);
    p.direct("INCR n");
    let last = p.log.last().unwrap().payload.clone().unwrap();
    assert!(Entry::decode(last, Level::FIRST).is_ok(), "no receipts");
    p.tell(link, Kind::Close, 0);
    p.direct("INCR n");
    assert_eq!(p.usage(), (0, 0));
}

#[test]
fn a_lost_link_is_forgotten_and_an_idle_one_is_not() {
    let mut p = Primary::new();
    let (idle, lost) = (p.link(), p.link());
    p.send(idle, 1, "BLPOP q 0");
    p.send(lost, 1, "INCR n");
    p.commit();
    crate::forwarding::on_forwarding(&mut p.t.ex, FromLinks::Lost { link: lost.id });
    for ms in [1000, TICKET_LIFETIME_MS, 1000] {
        assert_eq!(p.successor().recover(lost, 0), "[:1]");
        p.t.pass(ms);
        p.direct("INCR other");
    }
    let (fresh, mut new) = (p.link(), p.successor());
    assert_eq!(new.recover(lost, 0), "Unknown");
    assert_eq!(new.recover(idle, 0), "");
    assert_eq!(new.recover(fresh, 0), "");
    assert_eq!(new.usage(), (0, 0));
}

#[test]
fn only_a_successor_publishes_recovered_messages() {
    let mut old = Primary::new();
    let link = old.link();
    old.send(
        link,
        1,
        "SET k v\nEVAL return_redis.call('publish','c','m') 0\nEXEC",
    );
    old.commit();
    for (mut p, count) in [(old.successor(), 1), (old, 0)] {
        let subscriber = p.t.connect();
        p.t.send(subscriber, "SUBSCRIBE c\n");
        assert_eq!(p.recover(link, 0), "[*2 +OK :0]");
        let received = p.t.read(subscriber);
        assert_eq!(received.matches("message\n$1\nc\n$1\nm\n").count(), count);
    }
}

#[test]
fn the_end_of_a_stream_is_reported_once_it_is_committed() {
    let mut p = Primary::new();
    let link = p.link();
    p.send(link, 1, "XADD s 5 f v\nXREAD BLOCK 0 STREAMS s $");
    assert_eq!(p.take(link.id, Kind::Rewritten), None);
    p.commit();
    let frame = p.take(link.id, Kind::Rewritten).unwrap();
    assert_eq!(frames::number(&frame), 1);
    assert!(text(&frame).ends_with("$1 s $3 5-0"));
}

#[test]
fn a_forwarder_with_a_longer_timeout_recovers_instead_of_getting_an_error() {
    let mut p = Primary::new();
    let (node, writer, blocked) = (p.link(), p.link(), p.link());
    for link in [writer, blocked] {
        p.open(link, 1, |it| it.timeout_ms = 30_000);
    }
    p.send(node, 1, "INCR n");
    p.send(writer, 1, "INCR n");
    p.send(blocked, 1, "BLPOP q 0");
    p.group.play().lease = None;
    (0..3).for_each(|_| p.t.pass(1000));
    p.turn();
    assert!(
        p.take(node.id, Kind::Replies)
            .unwrap()
            .starts_with(b"-UNCERTAIN")
    );
    for link in [writer, blocked] {
        assert_eq!(p.take(link.id, Kind::Replies), None);
        assert!(p.take(link.id, Kind::Ended).is_some());
    }
    p.commit();
    assert_eq!(p.recover(writer, 0), "[:2]");
}

#[test]
fn a_watch_survives_only_if_its_keys_are_certainly_unchanged() {
    let many = "EVAL \"for i=1,66000 do redis.call('incr','other') end\" 0";
    let changed_long_ago = format!("SET k v KEEPTTL\n{many}");
    // The commands before the failover, after it, and after `Rewatch`; then the time that passes.
    let cases = [
        (
            ["SET other 1", "SELECT 1\nSET k 1", "DEL other"],
            0,
            "*1 :1",
        ),
        (["SET none 1\nDEL none", "", ""], 0, "*-1"),
        (["", "SET k v KEEPTTL", ""], 0, "*-1"),
        (["", "", "SET none 1"], 0, "*-1"),
        (["SWAPDB 0 1\nSWAPDB 0 1", "", ""], 0, "*-1"),
        (["", &changed_long_ago, ""], 0, "*-1"),
        (["", "", ""], 600, "*-1"),
    ];
    for (commands @ [before, after, last], ms, expected) in cases {
        let mut old = Primary::new();
        let (first, link) = (old.link(), old.link());
        old.send(first, 1, "WATCH unrelated");
        old.direct("SET k v PX 500");
        old.send(link, 1, "WATCH k none");
        let marks = old.take(link.id, Kind::Watched).unwrap().split_off(8);
        old.direct(before);
        let mut new = old.successor();
        new.direct(after);
        let link = new.link();
        new.t.now.unix_us += ms * 1000;
        new.t.ex.begin_turn(new.t.now);
        new.deliver(link.id, |out| {
            frames::put_stream(out, Kind::Rewatch, Session(1), &marks)
        });
        new.direct(last);
        new.send(link, 1, "INCR n\nEXEC");
        new.commit();
        let reply = new.take(link.id, Kind::Replies).unwrap();
        assert_eq!(text(&reply), expected, "{commands:?}");
    }
}

#[test]
fn the_first_watch_survives_a_failover() {
    for (write, expected) in [("", "*1 :1"), ("SET other 1", "*1 :1"), ("SET k 1", "*-1")] {
        let mut old = Primary::new();
        let link = old.link();
        old.send(link, 1, "WATCH k");
        let marks = old.take(link.id, Kind::Watched).unwrap().split_off(8);
        assert_eq!(old.take(link.id, Kind::Replies), None, "uncommitted");
        old.commit();
        assert_eq!(text(&old.take(link.id, Kind::Replies).unwrap()), "+OK");
        old.direct(write);
        let mut new = old.successor();
        let link = new.link();
        new.deliver(link.id, |out| {
            frames::put_stream(out, Kind::Rewatch, Session(1), &marks)
        });
        new.send(link, 1, "INCR n\nEXEC");
        new.commit();
        let reply = new.take(link.id, Kind::Replies).unwrap();
        assert_eq!(text(&reply), expected, "{write}");
    }
}

#[test]
fn a_watch_is_restored_while_a_script_is_suspended() {
    for (first, last, expected) in [("a", "b", "*1 :1"), ("k", "b", "*-1"), ("a", "k", "*-1")] {
        let mut old = Primary::new();
        let (other, link) = (old.link(), old.link());
        old.send(other, 1, "WATCH unrelated");
        old.direct("SET k 1");
        old.send(link, 1, "WATCH k");
        let marks = old.take(link.id, Kind::Watched).unwrap().split_off(8);
        let mut new = old.successor();
        let (other, link) = (new.link(), new.link());
        new.t.slice_scripts();
        let [first, last] = [first, last].map(|key| format!("redis.call('incr','{key}')"));
        new.send(
            other,
            1,
            &format!("EVAL {first}_for_i=1,3000000_do_end_{last} 0"),
        );
        new.deliver(link.id, |out| {
            frames::put_stream(out, Kind::Rewatch, Session(1), &marks)
        });
        assert!(new.t.ex.scripts.is_paused());
        new.t.finish_scripts();
        new.send(link, 1, "INCR n\nEXEC");
        new.commit();
        let reply = new.take(link.id, Kind::Replies).unwrap();
        assert_eq!(text(&reply), expected, "{first} {last}");
    }
}

#[test]
fn an_earlier_format_level_records_nothing() {
    let mut p = Primary::elected(Vec::new(), 1, Level::REDIS_8);
    assert_eq!(p.offer().1, Offer::Unrecorded);
}

#[test]
fn a_command_that_ends_its_entry_keeps_all_receipts() {
    for command in ["BGSAVE", "SAVE", "FLUSHALL"] {
        let mut old = Primary::new();
        old.t.ex.persist.enable();
        old.direct("CONFIG SET save \"3600 1\" stop-writes-on-bgsave-error no");
        let link = old.link();
        old.send(link, 1, &format!("INCR a\n{command}\nINCRBY b 7"));
        assert!(old.commit_one());
        let first = if command == "FLUSHALL" {
            "[:1][+OK]"
        } else {
            "[:1]"
        };
        assert_eq!(old.successor().recover(link, 0), first, "{command}");
        old.commit();
        let all = old.successor().recover(link, 0);
        assert!(
            all.starts_with(first) && all.ends_with("[:7]") && !all.contains("[]"),
            "{all}"
        );
    }
}

#[test]
fn the_first_watch_writes_nothing_during_a_pause() {
    let mut p = Primary::new();
    let link = p.link();
    assert_eq!(p.direct("CLIENT PAUSE 10000 WRITE"), "+OK");
    let before = p.t.ex.core.executed_position();
    p.send(link, 1, "WATCH k");
    assert_eq!(p.t.ex.core.executed_position(), before);
    assert_eq!(text(&p.take(link.id, Kind::Replies).unwrap()), "+OK");
}

#[test]
fn a_watch_is_not_restored_in_a_database_that_the_successor_lacks() {
    for (databases, expected) in [(2, "*1 :1"), (1, "*-1")] {
        let mut old = Primary::new();
        let link = old.link();
        old.open(link, 2, |it| it.db = 1);
        old.send(link, 2, "WATCH k");
        let marks = old.take(link.id, Kind::Watched).unwrap().split_off(8);
        old.commit();
        let mut new = old.successor();
        new.t.ex.core.settings.databases = databases;
        let link = new.link();
        new.deliver(link.id, |out| {
            frames::put_stream(out, Kind::Rewatch, Session(1), &marks)
        });
        new.send(link, 1, "INCR n\nEXEC");
        new.commit();
        assert_eq!(text(&new.take(link.id, Kind::Replies).unwrap()), expected);
    }
}
