//! Tests of connection admission, and of commands restricted to local clients.

use super::Test;
use crate::config;
use crate::connection::{AcceptInfo, ConnId};
use crate::table::Table;
use holdfast_engine::Flags;

/// Client addresses, each with whether it is local. `None` is a Unix socket.
const PEERS: [(Option<&str>, bool); 5] = [
    (None, true),
    (Some("127.0.0.1:5"), true),
    (Some("[::1]:5"), true),
    (Some("10.0.0.1:5"), false),
    (Some("[2001:db8::1]:5"), false),
];

fn accept(t: &mut Test, peer: Option<&str>) -> Result<ConnId, &'static [u8]> {
    let peer = peer.map(|peer| peer.parse().expect("an address"));
    t.ex.on_accept(AcceptInfo {
        peer,
        ..AcceptInfo::default()
    })
}

#[test]
fn without_a_password_only_this_machine_is_let_in() {
    for (directives, takes_all) in [
        (&[][..], false),
        (&[("requirepass", "x")], true),
        (&[("protected-mode", "no")], true),
    ] {
        let mut t = Test::with(false, directives);
        for (peer, is_local) in PEERS {
            let accepted = accept(&mut t, peer);
            let what = format!("{directives:?} {peer:?}");
            assert_eq!(accepted.is_ok(), is_local || takes_all, "{what}");
        }
    }
    // The password can also be set on the default user, and removed again.
    let mut t = Test::new(false);
    let admin = t.connect();
    for (line, is_let_in) in [
        ("ACL SETUSER default >x\n", true),
        ("ACL SETUSER default nopass\n", false),
        ("CONFIG SET protected-mode no\n", true),
        ("CONFIG SET protected-mode yes\n", false),
    ] {
        t.send(admin, line);
        assert_eq!(t.read(admin), "+OK\n");
        assert_eq!(
            accept(&mut t, Some("10.0.0.1:5")).is_ok(),
            is_let_in,
            "{line}"
        );
    }
}

#[test]
fn protected_commands_follow_their_enable_directives() {
    let refusals = ["command not allowed", "can't set protected config"];
    for (directive, command) in [
        ("enable-debug-command", "DEBUG SLEEP 0"),
        ("enable-module-command", "MODULE UNLOAD x"),
        ("enable-protected-configs", "CONFIG SET dbfilename x.rdb"),
    ] {
        for value in ["no", "local", "yes"] {
            let directives = [(directive, value), ("protected-mode", "no")];
            let mut t = Test::with(false, &directives);
            for (peer, is_local) in PEERS {
                let id = accept(&mut t, peer).expect("everybody is let in");
                t.send(id, &format!("{command}\nMULTI\n{command}\nEXEC\n"));
                let told = t.read(id);
                let refused = refusals.map(|text| told.matches(text).count());
                let is_permitted = value == "yes" || value == "local" && is_local;
                let expect = if is_permitted { 0 } else { 2 };
                assert_eq!(
                    refused.iter().sum::<usize>(),
                    expect,
                    "{value} {peer:?}: {told}"
                );
            }
        }
    }
}

/// Checks that an unauthenticated client can only log in. The same holds after `RESET`, which
/// connection pools send between users.
#[test]
fn unauthenticated_clients_can_only_log_in() {
    let mut t = Test::with(false, &[("requirepass", "x")]);
    let id = t.connect();
    t.send(id, "AUTH x\nACL SETUSER u on nopass ~* &* +@all\n");
    assert_eq!(t.read(id), "+OK\n+OK\n");
    for login in [
        "RESET\n",
        "AUTH u any\nRESET\n",
        "HELLO 2 AUTH u any\nRESET\n",
    ] {
        t.send(id, login);
        assert!(t.read(id).ends_with("+RESET\n"));
        let commands = Table::shared().entries().iter();
        for entry in commands.filter(|entry| !entry.spec.flags.has(Flags::NO_AUTH)) {
            let words = entry.full_name.replace('|', " ");
            t.send(id, &format!("{words}\n"));
            let told = t.read(id);
            let refused = told.ends_with("NOAUTH Authentication required.\n");
            assert!(refused && told.starts_with('-'), "{words}: {told}");
        }
        t.send(id, "HELLO 3\nNOSUCH\n");
        let told = t.read(id);
        assert_eq!(told.matches("-NOAUTH ").count(), 2, "{told}");
    }
    // Unauthenticated clients also have lower input limits.
    for (line, refusal) in [
        ("*11\n", "unauthenticated multibulk length"),
        ("*1\n$16385\n", "unauthenticated bulk length"),
    ] {
        for is_known in [false, true] {
            let id = t.connect();
            t.send(id, if is_known { "AUTH x\n" } else { "AUTH y\n" });
            t.read(id);
            t.send(id, line);
            assert_eq!(t.read(id).contains(refusal), !is_known, "{line}");
        }
    }
}

/// A command that `rename-command` has disabled cannot be called, even from a transaction or
/// script. Operators use this to disable dangerous commands for all users.
#[test]
fn removed_command_cannot_be_called() {
    let config = config::from_args(&["--rename-command", "FLUSHALL", ""]);
    let mut t = Test::of(false, config.expect("a command"));
    let id = t.connect();
    t.send(id, "SET k v\n");
    t.read(id);
    for line in [
        "FLUSHALL",
        "MULTI\nFLUSHALL\nEXEC",
        "EVAL \"return redis.call('FLUSHALL')\" 0",
        "EVAL \"return redis.pcall('flushall')\" 0",
    ] {
        t.send(id, &format!("{line}\n"));
        let told = t.read(id).to_lowercase();
        assert!(told.contains("unknown"), "{line}: {told}");
        assert!(t.ex.core.key_exists(0, b"k"), "{line}");
    }
}
