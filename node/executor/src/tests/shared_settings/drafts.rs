//! Tests for changes of an ordered map, in which the test also takes the place of the log.

use super::{Server, Test, attach, fetch, finish};
use crate::connection::Close;
use crate::mailbox::Ask;
use crate::requests::{ConcludeDraft, DraftUpkeep, ProposeDraft};
use crate::settings::{self, Feed, Received};
use crate::tests::access::OneFile;
use holdfast_config::Config;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Delivers the map with this revision and these entries.
pub(super) fn receive(t: &mut Test, revision: u64, lines: &str) {
    let text = format!(
        "order {} 0 '' '1 1 {:040} 1'\n{lines}",
        (1 << 50) + revision,
        0
    );
    settings::merge_settings(&mut t.ex, Received::decode(text.lines()).expect("a map"));
}

pub(super) fn commit(server: &mut Server, feed: &Feed, command: &str) {
    let client = server.connect(0);
    server.ask(client, &format!("{command}\n"));
    let ex = &mut server.nodes[0].t.ex;
    assert_ne!(
        settings::execute_change(ex, &feed.take_changes()[0]).reply[0],
        b'-'
    );
    ProposeDraft().execute(ex).expect("a draft");
    ConcludeDraft(true).execute(ex);
}

#[test]
fn a_draft_is_undone_unless_it_becomes_the_next_map() {
    const ANN: &str = "'user ann' 1 0 '' on";
    for result in [Some(true), Some(false), None] {
        let mut server = Server::new();
        let (feed, client) = (attach(&mut server.nodes[0].t), server.connect(0));
        receive(&mut server.nodes[0].t, 2, ANN);
        server.ask(
            client,
            "MULTI\nACL DELUSER ann\nACL SETUSER bob\nCONFIG SET lfu-decay-time 7\nEXEC\n",
        );
        let t = &mut server.nodes[0].t;
        fetch(t, &feed);
        ProposeDraft().execute(&mut t.ex).expect("a draft");
        // An earlier map changes nothing, and a draft is neither saved nor sent.
        receive(t, 1, "");
        assert!(!feed.latest().state_text().contains("bob"));
        match result {
            Some(is_committed) => ConcludeDraft(is_committed).execute(&mut t.ex),
            None => receive(t, 3, ANN),
        }
        finish(t, &feed, true);
        let (users, is_kept) = (&t.ex.access.users, result == Some(true));
        assert_eq!(
            [b"ann", b"bob"].map(|it| users.find(it).is_some()),
            [!is_kept, is_kept]
        );
        assert_eq!(t.ex.core.config.get("lfu-decay-time") == "7", is_kept);
        assert_eq!(server.ask(client, "").starts_with("-UNCERTAIN"), !is_kept);
    }
}

#[test]
fn only_its_transaction_sees_a_draft() {
    for is_committed in [false, true] {
        let mut server = Server::new();
        let t = &mut server.nodes[0].t;
        let (feed, [author, ann, other]) = (attach(t), [(); 3].map(|()| t.connect()));
        receive(t, 1, "'user ann' 1 0 '' 'on nopass +ping'");
        t.send(ann, "AUTH ann any\n");
        t.slice_scripts();
        t.send(
            author,
            "MULTI\nACL DELUSER ann\nACL SETUSER ann on nopass +@all\nACL SETUSER bob on >pw +psync\n\
             EVAL \"for i = 1, 200000 do end\" 0\nACL USERS\nEXEC\n",
        );
        fetch(t, &feed);
        assert!(t.ex.scripts.is_paused() && t.ex.access.users.find(b"bob").is_none());
        t.finish_scripts();
        t.pass(0);
        t.send(ann, "PING\nECHO x\n");
        assert!(t.read(ann).starts_with("+OK\n+PONG\n-NOPERM"));
        let admits_bob = |t: &mut Test| {
            t.send(other, "AUTH bob pw\n");
            [
                t.read(other) == "+OK\n",
                t.ex.access.shared_logins().of(b"bob").is_some(),
            ]
        };
        ProposeDraft().execute(&mut t.ex).expect("a draft");
        assert_eq!(admits_bob(t), [false; 2]);
        ConcludeDraft(is_committed).execute(&mut t.ex);
        assert_eq!(t.ex.core.conns[ann].close == Close::Now, is_committed);
        assert_eq!(admits_bob(t), [is_committed; 2]);
        finish(t, &feed, true);
        assert_eq!(t.read(author).contains("bob"), is_committed);
    }
}

#[test]
fn a_drafted_deletion_stops_the_changes_that_follow_it() {
    let mut server = Server::new();
    let t = &mut server.nodes[0].t;
    let (feed, admin, ann) = (attach(t), t.connect(), t.connect());
    receive(t, 1, "'user ann' 1 0 '' 'on nopass ~* &* +@all'");
    t.send(admin, "ACL DELUSER ann\n");
    t.send(ann, "AUTH ann any\nACL SETUSER ann on\n");
    let changes = feed.take_changes();
    assert_eq!(
        settings::execute_change(&mut t.ex, &changes[0]).reply,
        b":1\r\n"
    );
    assert!(
        settings::execute_change(&mut t.ex, &changes[1])
            .reply
            .starts_with(b"-NOPERM")
    );
}

#[test]
fn revocations_and_deletions_are_bounded() {
    let mut server = Server::new();
    let feed = attach(&mut server.nodes[0].t);
    receive(&mut server.nodes[0].t, 1, "");
    let len = || feed.latest().state.map.keys().count();
    for round in 0..100 {
        commit(
            &mut server,
            &feed,
            &format!("ACL SETUSER ann resetpass >{round}"),
        );
    }
    assert_eq!(len(), 66);
    for round in 0..30 {
        commit(&mut server, &feed, &format!("ACL DELUSER {round:050000}"));
    }
    assert!(len() < 80 && feed.latest().state.map.value(b"user ann").is_some());
}

#[test]
fn a_file_does_not_restore_a_user_whose_deletion_is_forgotten() {
    let mut server = Server::new();
    let t = &mut server.nodes[0].t;
    let declare = |t: &mut Test| t.ex.access.users.set(t.ex.core.table, b"ann", &[]).unwrap();
    declare(t);
    let feed = attach(t);
    receive(t, 1, "'user ann' 1 0 ''");
    receive(t, 2, "");
    let saved = settings::State::decode(feed.latest().state_text().lines()).unwrap();
    declare(t);
    settings::restore_settings(&mut t.ex, Default::default(), saved);
    assert!(t.ex.access.users.find(b"ann").is_none());
}

#[test]
fn a_node_that_missed_many_deletions_loses_only_the_deleted_users_of_its_files() {
    let latest = |feed: &Feed| Received {
        map: feed.latest().state.map.clone(),
        ..Received::default()
    };
    let (mut server, mut absent) = (Server::new(), Server::new());
    let t = &mut absent.nodes[0].t;
    for name in [b"ann", b"bob"] {
        t.ex.access.users.set(t.ex.core.table, name, &[]).unwrap();
    }
    let (own, feed) = (attach(t), attach(&mut server.nodes[0].t));
    receive(t, 1, "'user eve' 1 0 '' on");
    assert!(own.needs_upkeep.load(Relaxed));
    DraftUpkeep(Vec::new()).execute(&mut t.ex);
    ProposeDraft().execute(&mut t.ex).expect("a draft");
    ConcludeDraft(true).execute(&mut t.ex);
    assert!(!own.needs_upkeep.load(Relaxed));

    settings::merge_settings(&mut server.nodes[0].t.ex, latest(&own));
    commit(&mut server, &feed, "ACL DELUSER ann eve");
    for round in 0..9 {
        commit(&mut server, &feed, &format!("ACL DELUSER {round:050000}"));
    }
    assert!(latest(&feed).map.get(b"user eve").is_none());
    settings::merge_settings(&mut t.ex, latest(&feed));
    let users = &t.ex.access.users;
    assert!(users.find(b"ann").is_none() && users.find(b"bob").is_some());
}

#[test]
fn an_edited_user_applies_to_its_node_before_the_commit() {
    let mut server = Server::new();
    let t = &mut server.nodes[0].t;
    let declare = |t: &mut Test, rules| t.ex.access.users.replace(t.ex.core.table, b"ann", rules);
    declare(t, b"on nopass").unwrap();
    let feed = attach(t);
    receive(t, 1, "'user ann' 1 0 '' 'on nopass +get'");
    declare(t, b"off nopass").unwrap();
    settings::restore_settings(&mut t.ex, Default::default(), feed.latest().state.clone());
    assert!(t.ex.access.users.authenticate(b"ann", b"").is_none());
}

#[test]
fn a_node_with_its_own_users_admits_node_keys_only_with_the_same_password() {
    let mut server = Server::new();
    let t = &mut server.nodes[0].t;
    let (_feed, client) = (attach(t), t.connect());
    t.send(
        client,
        "CONFIG SET replicate-settings no\nACL SETUSER default >own\n",
    );
    for (revision, password) in [(1, "other"), (2, "own")] {
        let hash = holdfast_acl::PasswordHash::of(password.as_bytes()).to_hex();
        receive(
            t,
            revision,
            &format!("'node 1' 1 0 '' {hash}\n'user default' 1 0 '' 'on #{hash}'"),
        );
        assert_eq!(
            t.ex.access.shared_logins().of(b"node 1").is_some(),
            password == "own"
        );
    }
}

#[test]
fn a_command_that_switches_replication_follows_its_new_value() {
    let mut server = Server::new();
    let t = &mut server.nodes[0].t;
    let (feed, client) = (attach(t), t.connect());
    receive(t, 1, "");
    for (value, waiting) in [("no", 0), ("yes", 1)] {
        t.send(
            client,
            &format!("CONFIG SET replicate-settings {value} lfu-decay-time 7\n"),
        );
        assert_eq!(feed.take_changes().len(), waiting);
    }
}

#[test]
fn a_transaction_that_switches_replication_on_waits_for_its_turn() {
    let mut server = Server::new();
    let t = &mut server.nodes[0].t;
    let (feed, client) = (attach(t), t.connect());
    receive(t, 1, "");
    t.send(client, "CONFIG SET replicate-settings no\nMULTI\n");
    t.send(
        client,
        "CONFIG SET replicate-settings yes\nACL SETUSER bob\nEXEC\n",
    );
    fetch(t, &feed);
    assert!(
        ProposeDraft()
            .execute(&mut t.ex)
            .expect("a draft")
            .contains("bob")
    );
}

#[test]
fn a_file_gets_only_committed_changes() {
    for is_committed in [false, true] {
        let (mut server, file) = (Server::new(), OneFile::default());
        let t = &mut server.nodes[0].t;
        let (feed, client) = (attach(t), t.connect());
        receive(t, 2, "");
        t.ex.core
            .config
            .force("aclfile", "users.acl")
            .expect("a directive");
        t.ex.core.host = Box::new(file.clone());
        t.send(
            client,
            "MULTI\nACL SETUSER bob\nCONFIG SET requirepass new\nACL SAVE\nEXEC\n",
        );
        fetch(t, &feed);
        ProposeDraft().execute(&mut t.ex).expect("a draft");
        settings::collect_file_results(&mut t.ex);
        assert!(file.lock().is_none());
        ConcludeDraft(is_committed).execute(&mut t.ex);
        finish(t, &feed, true);
        assert_eq!(has(&file, "bob"), is_committed);
        assert_eq!(file.lock().is_some(), is_committed);
        assert_eq!(t.ex.core.config.get("requirepass") == "new", is_committed);
        assert_eq!(t.read(client).contains("-UNCERTAIN"), !is_committed);
        if is_committed {
            let record = feed.take_changes()[0].token;
            settings::finish_change(&mut t.ex, record, &Default::default());
            t.pass(0);
            assert_eq!(t.read(client), "*3\n+OK\n+OK\n+OK\n");
        }
    }
}

fn has(file: &OneFile, word: &str) -> bool {
    String::from_utf8_lossy(file.lock().as_deref().unwrap_or_default()).contains(word)
}

/// Gives a node the user `ann`, and an ACL file that declares only `eve`.
fn attach_with_file(t: &mut Test) -> (Arc<Feed>, OneFile) {
    let (feed, file) = (attach(t), OneFile::default());
    receive(t, 2, "'user ann' 1 0 '' on");
    t.ex.core.config.force("aclfile", "users.acl").unwrap();
    *file.lock() = Some(b"user eve on\n".to_vec());
    t.ex.core.host = Box::new(file.clone());
    (feed, file)
}

fn conclude(t: &mut Test, feed: &Feed, is_committed: bool) {
    ProposeDraft().execute(&mut t.ex).expect("a draft");
    ConcludeDraft(is_committed).execute(&mut t.ex);
    finish(t, feed, true);
}

#[test]
fn the_saves_of_all_clients_share_the_result_of_a_draft() {
    for is_committed in [false, true] {
        let mut server = Server::new();
        let t = &mut server.nodes[0].t;
        let ((feed, file), author, other) = (attach_with_file(t), t.connect(), t.connect());
        t.send(author, "MULTI\nACL LOAD\nACL SAVE\nEXEC\n");
        fetch(t, &feed);
        t.send(other, "ACL SAVE\n");
        let refusal = settings::config_command::rewrite_file(&mut t.ex, false).unwrap_err();
        assert!(refusal.to_string().contains("not committed"));
        conclude(t, &feed, is_committed);
        settings::collect_file_results(&mut t.ex);
        t.pass(0);
        assert!(has(&file, "user eve"));
        assert_eq!(has(&file, "user default"), is_committed);
        assert_eq!(t.read(other).starts_with("-TRYAGAIN"), !is_committed);
    }
}

#[test]
fn a_postponed_save_omits_later_changes() {
    let mut server = Server::new();
    let t = &mut server.nodes[0].t;
    let ((feed, file), client) = (attach_with_file(t), t.connect());
    t.send(
        client,
        "MULTI\nACL SETUSER bob\nACL SAVE\nACL SETUSER joe\nEXEC\n",
    );
    fetch(t, &feed);
    conclude(t, &feed, true);
    assert!(has(&file, "user bob") && !has(&file, "user joe"));
}

#[test]
fn an_unrecorded_file_is_not_reported_as_an_unsaved_change() {
    let mut server = Server::new();
    let client = server.connect(0);
    let (feed, _file) = attach_with_file(&mut server.nodes[0].t);
    server.ask(client, "MULTI\nINCR k\nACL SAVE\nEXEC\n");
    let (reply, t) = (settings::UNRECORDED.to_vec(), &mut server.nodes[0].t);
    let outcome = settings::Outcome {
        reply,
        ..Default::default()
    };
    settings::finish_change(&mut t.ex, feed.take_changes()[0].token, &outcome);
    t.pass(0);
    assert!(server.ask(client, "").contains("Repeat only ACL SAVE"));
}

#[test]
fn a_change_before_replication_is_switched_on_takes_no_turn() {
    let mut server = Server::new();
    let t = &mut server.nodes[0].t;
    let (feed, client) = (attach(t), t.connect());
    receive(t, 1, "");
    t.send(client, "CONFIG SET replicate-settings no\nMULTI\n");
    t.send(
        client,
        "ACL SETUSER bob\nCONFIG SET replicate-settings yes\nEXEC\n",
    );
    assert!(feed.take_changes().is_empty());
    assert!(t.ex.core.config.yes("replicate-settings"));
}

/// Returns the configuration from a file with this text. Each test needs its own `name`.
fn config_from_file(name: &str, text: &str) -> Config {
    let dir = std::env::temp_dir().join(format!("holdfast-{name}-{}", std::process::id()));
    // `OneFile` accepts only this name.
    let path = dir.join("users.acl");
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::write(&path, text).unwrap();
    let config = crate::config::from_args(&[path.to_str().unwrap()]).unwrap();
    std::fs::remove_dir_all(&dir).unwrap();
    config
}

#[test]
fn a_rewrite_for_debug_keeps_an_edit_since_the_last_rewrite() {
    let config = config_from_file("debug", "enable-debug-command yes\n");
    let (mut t, file) = (Test::of(false, config), OneFile::default());
    t.ex.core.host = Box::new(file.clone());
    let client = t.connect();
    t.send(client, "CONFIG REWRITE\n");
    *file.lock() = Some(b"# edited\n".to_vec());
    t.send(client, "DEBUG CONFIG-REWRITE-FORCE-ALL\n");
    assert_eq!(t.read(client), "+OK\n+OK\n");
    assert!(has(&file, "# edited") && has(&file, "maxmemory"));
}

#[test]
fn a_postponed_rewrite_keeps_an_edit() {
    let config = config_from_file("postponed", "durability quorum\ncluster-enabled yes\n");
    for is_edited in [false, true] {
        let mut server = Server::new();
        let t = &mut server.nodes[0].t;
        let ((feed, file), client) = (attach_with_file(t), t.connect());
        t.ex.core.config = config.clone();
        t.send(client, "MULTI\nACL SETUSER bob\nCONFIG REWRITE\nEXEC\n");
        fetch(t, &feed);
        if is_edited {
            *file.lock() = Some(b"# edited\n".to_vec());
        }
        conclude(t, &feed, true);
        assert_eq!(has(&file, "user bob"), !is_edited);
        assert_eq!(t.read(client).contains("changed meanwhile"), is_edited);
    }
}
