use super::table::SESSIONS_MAX;
use super::*;
use crate::entry::{Body, Entry, EntryError, Level};
use crate::fields::to_hex;
use crate::state::ShardState;
use proptest::prelude::*;

fn session(index: u64, number: u64) -> SessionId {
    let ticket = TicketId { index, nonce: 300 };
    SessionId { ticket, number }
}

fn run(first: u64, replies: &[&str]) -> Run {
    let mut run = Run::default();
    for (reply, command) in replies.iter().zip(first..) {
        let (reply, published) = (reply.as_bytes(), &[][..]);
        run.push(command, Receipt { reply, published });
    }
    run
}

/// Applies changes, and checks that the result survives a snapshot.
fn change(table: &mut Table, write: impl FnOnce(&mut Changes)) {
    let mut changes = Changes::default();
    write(&mut changes);
    table.apply(&changes.take()).unwrap();
    let state = ShardState {
        receipts: table.clone(),
        ..ShardState::default()
    };
    let mut loaded = ShardState::default();
    for (name, value) in state.snapshot_fields() {
        loaded
            .load_field(name.as_bytes(), value.as_bytes())
            .unwrap();
    }
    assert!(loaded == state);
}

fn replies<'a>(table: &'a Table, id: SessionId, user: &str, answered: u64) -> Option<Vec<&'a str>> {
    let receipts = table.unanswered(id, user.as_bytes(), answered)?;
    let text = |it: Receipt<'a>| std::str::from_utf8(it.reply).unwrap();
    Some(receipts.into_iter().map(text).collect())
}

#[test]
fn receipts_are_kept_until_they_are_acknowledged() {
    let (mut table, a, b) = (Table::default(), session(1, 1), session(1, 2));
    change(&mut table, |it| {
        it.record(a, b"u", &run(0, &["a0", "a1"]));
        it.record(b, b"u", &run(7, &["b7"]));
        it.record(a, b"u", &run(2, &["a2"]));
        it.record(a, b"u", &run(3, &["a3"]));
    });
    assert_eq!(replies(&table, a, "u", 1), Some(vec!["a1", "a2", "a3"]));
    assert_eq!(replies(&table, a, "u", 9), Some(vec![]));
    assert_eq!(replies(&table, b, "u", 6), Some(vec!["", "b7"]));
    change(&mut table, |it| it.acknowledge(a, 3));
    assert_eq!(replies(&table, a, "u", 2), Some(vec!["", "a3"]));
    change(&mut table, |it| {
        it.acknowledge(a, 100);
        it.close(b);
    });
    assert_eq!((table.sessions(), table.size()), (1, 0));
    assert_eq!(replies(&table, a, "u", 4), Some(vec![]));
}

#[test]
fn the_reported_memory_follows_the_receipts_and_returns_to_zero() {
    let (mut table, a) = (Table::default(), session(1, 1));
    let reply = "x".repeat(1000);
    for command in 0..10 {
        change(&mut table, |it| {
            it.acknowledge(a, command);
            it.record(a, b"u", &run(command, &[&reply]));
        });
        let bytes = table.memory_bytes();
        assert!((reply.len()..3 * reply.len()).contains(&bytes), "{bytes}");
    }
    change(&mut table, |it| it.close(a));
    assert_eq!(table.memory_bytes(), 0);
}

#[test]
fn a_user_gets_only_its_own_replies() {
    let (mut table, a) = (Table::default(), session(1, 1));
    change(&mut table, |it| {
        it.record(a, b"default", &run(0, &["secret"]));
        it.record(a, b"bob", &run(1, &["own"]));
    });
    assert_eq!(replies(&table, a, "bob", 0), Some(vec!["", "own"]));
    assert_eq!(replies(&table, a, "default", 0), None);
    assert_eq!(replies(&table, a, "default", 2), Some(vec![]));
}

#[test]
fn idle_and_new_tickets_are_not_mistaken_for_forgotten_ones() {
    let mut table = Table::default();
    let [idle, forgotten, new] = [1, 2, 3].map(|index| session(index, 1));
    change(&mut table, |it| {
        it.enter(idle.ticket);
        it.record(forgotten, b"u", &run(0, &["x"]));
        it.forget(forgotten.ticket);
    });
    assert_eq!(replies(&table, idle, "u", 0), Some(vec![]));
    assert_eq!(replies(&table, forgotten, "u", 0), None);
    assert_eq!(replies(&table, new, "u", 0), Some(vec![]));
    assert_eq!((table.sessions(), table.size()), (0, 0));
}

#[test]
fn the_use_of_watch_is_remembered_as_long_as_the_ticket() {
    let (mut table, ticket) = (Table::default(), session(1, 1).ticket);
    change(&mut table, |it| {
        (0..2).for_each(|_| it.mark_watching(ticket))
    });
    assert!(table.is_watching(ticket) && table.is_any_watching());
    change(&mut table, |it| it.forget(ticket));
    assert!(!table.is_any_watching());
}

#[test]
fn a_full_table_never_reports_a_write_as_not_executed() {
    let mut table = Table::default();
    let last = SESSIONS_MAX as u64;
    change(&mut table, |it| {
        it.record(session(1, 0), b"", &run(0, &[&"x".repeat(TABLE_BYTES_MAX)]));
        let short = run(0, &["x"]);
        (1..=last).for_each(|number| it.record(session(1, number), b"", &short));
    });
    assert_eq!(table.sessions(), SESSIONS_MAX);
    assert_eq!(replies(&table, session(1, 0), "", 0), Some(vec![""]));
    assert_eq!(replies(&table, session(1, 1), "", 0), Some(vec!["x"]));
    assert_eq!(replies(&table, session(1, last), "", 0), None);
}

#[test]
fn the_encoding_is_stable_and_requires_its_format_level() {
    let (mut changes, a) = (Changes::default(), session(5, 7));
    changes.acknowledge(a, 2);
    changes.record(a, b"default", &run(2, &["a"]));
    changes.record(a, b"default", &run(3, &["b"]));
    changes.close(a);
    changes.forget(a.ticket);
    let mut entry = Entry::new(0, Body::Effects("e".into()));
    entry.metadata.receipts = changes.take();
    let bytes = entry.encode(Level::RECEIPTS).unwrap();
    let expected = "120165 2009 521f 0105ac02 030702 02070200 02000000 06000000 016100 016200 \
                    0407 0605ac02";
    assert_eq!(to_hex(&bytes), expected.replace(' ', ""));
    assert_eq!(Entry::decode(bytes, Level::RECEIPTS).as_ref(), Ok(&entry));
    let refused = entry.encode(Level::REDIS_8);
    assert!(matches!(refused, Err(EntryError::NotInForce { .. })));
    let shown = "Receipts of forwarded commands, 31 bytes:
  ticket from entry 5
    session 7: 2 answered
    session 7: 4 executed, reply 2 \"a\", reply 3 \"b\"
    session 7: closed
  ticket from entry 5: forgotten
";
    assert_eq!(entry.metadata.to_string(), shown);
}

proptest! {
    #[test]
    fn damaged_changes_do_not_panic(at in 0..26_usize, byte: u8, answered in 0..4_u64) {
        let (mut changes, a) = (Changes::default(), session(5, 7));
        changes.record(a, b"u", &run(0, &["a", "b"]));
        changes.acknowledge(a, 1);
        let mut bytes = changes.take().to_vec();
        bytes[at] = byte;
        let mut table = Table::default();
        let _ = table.apply(&bytes);
        table.unanswered(a, b"u", answered);
    }
}

#[test]
fn more_receipts_than_their_bytes_can_hold_are_malformed() {
    let changes = |count| [1, 1, 1, 2, 0, 0, 0, count, 0, 0, 0, 2, 0, 0, 0, 0, 0];
    assert!(Table::default().apply(&changes(1)).is_ok());
    assert!(Table::default().apply(&changes(2)).is_err());
}

#[test]
fn an_implausible_number_of_unanswered_commands_is_unknown() {
    let (mut table, a, last) = (Table::default(), session(1, 1), 1 << 21);
    change(&mut table, |it| it.record(a, b"u", &run(last, &["x"])));
    assert!(table.unanswered(a, b"u", 0).is_none());
    assert_eq!(replies(&table, a, "u", last), Some(vec!["x"]));
}

#[test]
fn receipts_must_match_their_count() {
    let accepts = |receipts: &[u8]| {
        let two_receipts = [1, 1, 2, 2, 3, 0, 0, 2, 0, 0, 0];
        let length = (receipts.len() as u32).to_le_bytes();
        let change = [&two_receipts[..], &length[..], receipts].concat();
        Table::default().apply(&change).is_ok()
    };
    assert!(accepts(&[0; 4]));
    assert!(!accepts(&[0; 6]));
    assert!(!accepts(&[2, b'a', b'b', 0]));
    assert!(!accepts(&[0, 0xfb, 0, 0]));
}
