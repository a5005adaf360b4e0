//! Tests for the users and directives that a standby takes from its source.

use super::drafts::{commit, receive};
use super::{Server, attach};
use crate::mailbox::Ask;
use crate::requests::{ConcludeDraft, DraftFollowed, ProposeDraft, SetFollowing};
use crate::settings::{Feed, execute_change, followed_digest, followed_text};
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
    let (source, ex) = (&source.nodes[0].t.ex, &mut standby.nodes[0].t.ex);
    assert_ne!(followed_digest(ex), followed_digest(source));
    SetFollowing(true).execute(ex);
    let result = DraftFollowed(followed_text(source).expect("settled")).execute(ex);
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
