//! Tests for replicated users, in which the test takes the place of the control thread.

mod drafts;
mod followed;
mod rollback;

use super::Test;
use super::durable_server::Server;
use crate::connection::Close;
use crate::core::host::Now;
use crate::settings::{Feed, Outcome, Received, Snapshot, Standing, State, Tree, UNCERTAIN};
use std::sync::Arc;

fn attach(t: &mut Test) -> Arc<Feed> {
    let feed = Arc::new(Feed::default());
    crate::settings::restore_settings(&mut t.ex, feed.clone(), State::default());
    crate::settings::set_settings_standing(
        &mut t.ex,
        Standing {
            is_attached: true,
            has_caught_up: true,
            ..Standing::default()
        },
    );
    feed
}

/// Completes the settings fetch that a parked `EXEC` waits for.
fn fetch(t: &mut Test, feed: &Feed) {
    let changes = feed.take_changes();
    assert!(changes.len() == 1 && changes[0].only_fetches());
    crate::settings::finish_change(&mut t.ex, changes[0].token, &Outcome::default());
    t.pass(0);
}

/// Completes the only waiting change, which must need a quorum.
fn finish(t: &mut Test, feed: &Feed, has_quorum: bool) {
    let changes = feed.take_changes();
    assert_eq!(changes.len(), 1);
    assert!(changes[0].is_executed() && !changes[0].is_local());
    let mut outcome = Outcome::default();
    if !has_quorum {
        outcome.reply = UNCERTAIN.to_vec();
    }
    crate::settings::finish_change(&mut t.ex, changes[0].token, &outcome);
    t.pass(0);
}

/// Vouchers depend on the identifier, so a proxy's logins would be valid only on this node.
#[test]
fn a_deletion_before_joining_leaves_no_local_identifier() {
    let mut t = Test::with(
        true,
        &[("cluster-enabled", "yes"), ("durability", "quorum")],
    );
    let feed = Arc::new(Feed::default());
    crate::settings::restore_settings(&mut t.ex, feed.clone(), State::default());
    for (command, exists) in [("ACL SETUSER shop\n", true), ("ACL DELUSER shop\n", false)] {
        let id = t.connect();
        t.send(id, command);
        let change = feed.take_changes().pop_front().expect("a change");
        crate::settings::execute_change(&mut t.ex, &change);
        assert_eq!(t.ex.access.users.find(b"shop").is_some(), exists);
    }
    assert_eq!(t.ex.access.users.last_deletion(b"shop"), 0);
}

#[test]
fn a_split_transaction_waits_for_the_quorum() {
    let mut server = Server::new();
    let feed = attach(&mut server.nodes[1].t);
    let client = server.connect(1);
    for (has_quorum, expected) in [(true, "*2\n:1\n:0\n+PONG\n"), (false, "-UNCERTAIN")] {
        let queued = server.ask(client, "MULTI\nINCR k\nACL DELUSER ann\nEXEC\nPING\n");
        assert_eq!(queued, "+OK\n+QUEUED\n+QUEUED\n");
        fetch(&mut server.nodes[1].t, &feed);
        assert_eq!(server.ask(client, ""), "");
        finish(&mut server.nodes[1].t, &feed, has_quorum);
        let reply = server.ask(client, "");
        assert!(reply.starts_with(expected), "{reply}");
        assert!(reply.ends_with("\n+PONG\n"), "{reply}");
    }
}

#[test]
fn a_transaction_with_suspended_scripts_waits_for_the_quorum() {
    let script = "EVAL \"for i = 1, 200000 do end return redis.call('incr', 'k')\" 0\n";
    let delete = "ACL DELUSER ann\n";
    for (queue, expected) in [
        ([delete, script, script], "*3\n:1\n:1\n:2\n"),
        ([script, delete, script], "*3\n:1\n:1\n:2\n"),
        ([script, script, delete], "*3\n:1\n:2\n:1\n"),
    ] {
        let mut server = Server::new();
        let t = &mut server.nodes[0].t;
        let (feed, client) = (attach(t), t.connect());
        t.send(client, "MULTI\nACL SETUSER ann on >pw ~* +@all\nEXEC\n");
        fetch(t, &feed);
        finish(t, &feed, true);
        t.slice_scripts();
        t.send(client, &format!("AUTH ann pw\nMULTI\n{}", queue.concat()));
        t.read(client);
        t.send(client, "EXEC\n");
        fetch(t, &feed);
        assert!(t.ex.scripts.is_paused() && !t.ex.is_over(client));
        t.finish_scripts();
        t.pass(0);
        t.commit_all();
        t.pass(0);
        assert_eq!(t.read(client), "");
        finish(t, &feed, true);
        assert_eq!(t.read(client), expected);
        assert_eq!(t.ex.core.conns[client].close, Close::AfterReplies);
    }
}

#[test]
fn a_password_is_revoked_although_the_rules_name_an_unknown_command() {
    let mut server = Server::new();
    let t = &mut server.nodes[0].t;
    let (feed, client) = (attach(t), t.connect());
    t.send(client, "MULTI\nACL SETUSER ann on >old >kept +ping\nEXEC\n");
    fetch(t, &feed);
    finish(t, &feed, true);
    t.read(client);
    let [kept, new] =
        ["kept", "new"].map(|it| holdfast_acl::PasswordHash::of(it.as_bytes()).to_hex());
    let line = format!("'user ann' {} 0 '' 'on #{kept} #{new} +future'", 1u64 << 60);
    crate::settings::merge_settings(&mut t.ex, Received::decode(line.lines()).expect("a map"));
    for password in ["old", "new"] {
        t.send(client, &format!("AUTH ann {password}\n"));
        assert!(t.read(client).starts_with("-WRONGPASS"));
    }
    t.send(client, "AUTH ann kept\nPING\n");
    assert_eq!(t.read(client), "+OK\n+PONG\n");
}

#[test]
fn messages_wait_for_the_commit_and_follow_a_reply_that_waits_for_the_quorum() {
    let mut server = Server::new();
    let t = &mut server.nodes[0].t;
    let (feed, client, subscriber) = (attach(t), t.connect(), t.connect());
    t.send(subscriber, "SUBSCRIBE ch\n");
    t.send(client, "HELLO 3\nCLIENT TRACKING ON\nSUBSCRIBE ch\n");
    t.send(
        client,
        "MULTI\nSET a 1\nGET k\nPUBLISH ch x\nACL DELUSER ann\n",
    );
    t.read(client);
    t.read(subscriber);
    t.send(client, "EXEC\n");
    fetch(t, &feed);
    assert_eq!(t.read(subscriber), "");

    let writer = t.connect();
    t.send(writer, "SET k new\n");
    t.commit_all();
    t.pass(0);
    assert!(t.read(subscriber).contains("message"));
    assert_eq!(t.read(client), "");

    finish(t, &feed, true);
    let reply = t.read(client);
    let places = ["*4\n+OK", "message", "invalidate"].map(|it| reply.find(it));
    assert!(places[0] == Some(0) && places.is_sorted(), "{reply}");
}

/// The saved times of revocations are Unix times, which a step of the wall clock makes wrong.
#[test]
fn saved_settings_are_replaced_only_after_the_wall_clock_has_been_set() {
    let at = |unix_s: u64, mono_s: u64| {
        let now = Now {
            unix_us: unix_s * 1_000_000,
            mono_us: mono_s * 1_000_000,
        };
        Snapshot::default().next(State::default(), Tree::default(), now)
    };
    let saved = at(1000, 10);
    for (unix_s, can_append) in [(1060, true), (1061, false), (940, false)] {
        let lines = at(unix_s, 70).state_text_since(&saved);
        assert_eq!(lines.is_some(), can_append, "{unix_s}");
    }
}
