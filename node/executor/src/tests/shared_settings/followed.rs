//! Tests for the users and directives that a standby takes from its source.

use super::drafts::{commit, receive};
use super::{Server, attach};
use crate::connection::Close;
use crate::mailbox::Ask;
use crate::requests::{ConcludeDraft, DraftFollowed, ProposeDraft, SetFollowing};
use crate::settings::{Feed, Received, execute_change, followed_digest, followed_text};
use std::sync::Arc;

fn site(node_user: &str, commands: &[&str]) -> (Server, Arc<Feed>) {
    let mut server = Server::new();
    let t = &mut server.nodes[0].t;
    t.ex.core.config.note("primaryuser", node_user.to_owned());
    let feed = attach(t);
    receive(t, 1, "");
    for command in commands {
        commit(&mut server, &feed, command);
    }
    (server, feed)
}

/// Runs one round, after which the digests must be equal exactly if it has succeeded.
fn follow(source: &Server, standby: &mut Server) -> Result<(), String> {
    follow_since(source, standby, None)
}

fn follow_since(
    source: &Server,
    standby: &mut Server,
    equal_ms: Option<u64>,
) -> Result<(), String> {
    let (source, ex) = (&source.nodes[0].t.ex, &mut standby.nodes[0].t.ex);
    assert_ne!(followed_digest(ex), followed_digest(source));
    SetFollowing(true).execute(ex);
    let result = DraftFollowed(followed_text(source).expect("settled"), equal_ms).execute(ex);
    ProposeDraft().execute(ex).expect("a draft");
    assert_eq!(followed_digest(ex), None);
    ConcludeDraft(true).execute(ex);
    assert_eq!(
        followed_digest(ex) == followed_digest(source),
        result.is_ok()
    );
    result
}

#[test]
fn a_standby_takes_all_but_the_settings_of_its_site() {
    let (source, _) = site(
        "nodes",
        &[
            "ACL SETUSER nodes on >there +@all",
            "ACL SETUSER shop on >pw ~shop:* +@read (+set ~x)",
            "CONFIG SET maxmemory 9000000000 lfu-decay-time 7 requirepass new",
        ],
    );
    let (mut standby, _) = site(
        "nodes",
        &[
            "ACL SETUSER nodes on >here +@all",
            "ACL SETUSER old on >pw",
            "CONFIG SET maxmemory 8000000000 lfu-log-factor 3",
        ],
    );
    assert_eq!(follow(&source, &mut standby), Ok(()));
    let ex = &standby.nodes[0].t.ex;
    let logins = [
        ("shop", "pw"),
        ("default", "new"),
        ("nodes", "here"),
        ("old", "pw"),
    ];
    let logins = logins.map(|(user, password)| ex.access.enforces(user.as_bytes(), password));
    assert_eq!(logins, [true, true, true, false]);
    let values = ["maxmemory", "lfu-decay-time", "lfu-log-factor"].map(|it| ex.core.config.get(it));
    assert_eq!(values, ["8000000000", "7", "10"]);
}

#[test]
fn both_sites_tell_a_new_user_from_a_changed_one() {
    let (create, delete) = ("ACL SETUSER shop on >pw", "ACL DELUSER shop");
    let (mut source, feed) = site("", &[create]);
    let (mut standby, _) = site("", &[create, delete]);
    let shop = |site: &Server| {
        let users = &site.nodes[0].t.ex.access.users;
        (
            users.find(b"shop").map(|it| it.0),
            users.last_deletion(b"shop"),
        )
    };
    let rounds = [
        (&[][..], true),
        (&[delete, create], true),
        (&["ACL SETUSER shop +get"], false),
    ];
    for (commands, is_new) in rounds {
        let before = shop(&standby).0;
        for command in commands {
            commit(&mut source, &feed, command);
        }
        assert_eq!(follow(&source, &mut standby), Ok(()));
        assert_eq!(shop(&standby).0 != before, is_new);
        assert_eq!(shop(&standby).1, shop(&source).1);
    }
}

#[test]
fn a_revocation_ends_the_logins_since_the_sites_were_last_equal() {
    let create = "ACL SETUSER shop on >old >new";
    let (source, _) = site("", &[create, "ACL SETUSER shop <old"]);
    for is_known in [true, false] {
        let (mut standby, feed) = site("", &[create]);
        let t = &mut standby.nodes[0].t;
        let [(early, equal_ms), (late, _), (valid, _)] = ["old", "old", "new"].map(|password| {
            let id = t.connect();
            t.send(id, &format!("AUTH shop {password}\n"));
            assert_eq!(t.read(id), "+OK\n");
            t.pass(100);
            (id, t.now.mono_ms() - 50)
        });
        let equal_ms = is_known.then_some(equal_ms);
        assert_eq!(follow_since(&source, &mut standby, equal_ms), Ok(()));
        let conns = &standby.nodes[0].t.ex.core.conns;
        let is_open = |id| conns.get(id).is_some_and(|it| it.close != Close::Now);
        assert_eq!([early, late, valid].map(is_open), [is_known, false, true]);

        // The site's other nodes receive the same time.
        let message = feed.latest().message(std::time::Instant::now());
        let ages = Received::decode(message.lines()).expect("a map").ages;
        assert!(ages.values().all(|it| *it >= 250) && ages.is_empty() != is_known);
    }
}

#[test]
fn the_source_cannot_restrict_the_nodes_of_its_standby() {
    let (source, _) = site("nodes", &["ACL SETUSER shop", "ACL SETUSER default off"]);
    let (mut standby, _) = site("", &[]);
    assert!(follow(&source, &mut standby).is_err_and(|it| it.contains("primaryuser")));
    let users = &standby.nodes[0].t.ex.access.users;
    assert!(users.default_user().is_enabled() && users.find(b"shop").is_some());
}

#[test]
fn a_standby_refuses_changes_of_followed_settings() {
    let (mut standby, feed) = site("nodes", &[]);
    SetFollowing(true).execute(&mut standby.nodes[0].t.ex);
    for (command, expected) in [
        ("ACL SETUSER shop\n", "-READONLY"),
        ("ACL DELUSER shop\n", "-READONLY"),
        ("CONFIG SET maxmemory 0 requirepass x\n", "-READONLY"),
        ("CONFIG SET maxmemory 0\n", "+OK"),
        ("ACL SETUSER nodes >new\n", "+OK"),
    ] {
        let client = standby.connect(0);
        standby.ask(client, command);
        let outcome = execute_change(&mut standby.nodes[0].t.ex, &feed.take_changes()[0]);
        assert!(outcome.reply.starts_with(expected.as_bytes()), "{command}");
    }
}
