//! Tests that ACL rules are enforced on every path that executes a command.

use super::Test;
use crate::config;
use crate::connection::{AcceptInfo, CertificateNames, Close, ConnId};
use crate::core::host::Host;
use crate::core::logins::Login;
use holdfast_acl::PasswordHash;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

/// Returns an administrator's connection, and one authenticated as `user` with the given rules.
fn clients(t: &mut Test, rules: &str) -> (ConnId, ConnId) {
    let (admin, user) = (t.connect(), t.connect());
    t.send(admin, &format!("ACL SETUSER user on nopass {rules}\n"));
    assert_eq!(t.read(admin), "+OK\n");
    t.send(user, "AUTH user any\n");
    assert_eq!(t.read(user), "+OK\n");
    (admin, user)
}

const KEY: &str = "-NOPERM No permissions to access a key\n";

#[test]
fn commands_are_checked_when_they_come_when_queued_and_when_executed() {
    let mut t = Test::new(false);
    let (admin, user) = clients(&mut t, "+@all -flushall ~a*");
    t.send(user, "SET a 1\nSET b 1\nFLUSHALL\nACL WHOAMI\n");
    let command = "-NOPERM User user has no permissions to run the 'flushall' command\n";
    assert_eq!(t.read(user), format!("+OK\n{KEY}{command}$4\nuser\n"));
    t.send(user, "MULTI\nGET a\nGET b\nEXEC\n");
    let aborted = "-EXECABORT Transaction discarded because of previous errors.\n";
    assert_eq!(t.read(user), format!("+OK\n+QUEUED\n{KEY}{aborted}"));
    t.send(user, "MULTI\nGET a\nPING\n");
    t.read(user);
    t.send(admin, "ACL SETUSER user resetkeys ~b*\n");
    t.send(user, "EXEC\n");
    assert_eq!(
        t.read(user),
        "*2\n-NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This \
         command is no longer allowed for the following reason: no permission to touch the specified keys\n+PONG\n"
    );
}

#[test]
fn blocked_client_is_checked_again() {
    let mut t = Test::new(false);
    let (admin, user) = clients(&mut t, "+@all ~a*");
    t.send(user, "BLPOP a 0\n");
    t.send(admin, "ACL SETUSER user -blpop\nLPUSH a 1\nLLEN a\n");
    let text = "-NOPERM User user has no permissions to run the 'blpop' command\n";
    assert_eq!(t.read(user), text);
    assert_eq!(t.read(admin), "+OK\n+OK\n:1\n:1\n".replacen("+OK\n", "", 1));
}

#[test]
fn a_transaction_is_checked_against_the_databases_that_it_selects() {
    let mut t = Test::new(false);
    let (_, user) = clients(&mut t, "+@all ~* db=0,1");
    t.send(
        user,
        "MULTI\nSELECT 1\nGET a\nSELECT 2\nDISCARD\nSELECT 2\n",
    );
    let text = "-NOPERM No permissions to access database\n";
    let queued = "+OK\n+QUEUED\n+QUEUED\n";
    assert_eq!(t.read(user), format!("{queued}{text}+OK\n{text}"));
}

/// The `CLUSTER ...HELDSLOTS` commands act on keys that a shard hid instead of deleting when it
/// lost their slots. Those keys can be in any database, so the commands require access to all
/// databases.
#[test]
fn held_slot_commands_require_access_to_all_databases() {
    let mut t = Test::new(false);
    let (_, user) = clients(&mut t, "+@all ~* db=0");
    for name in ["ADOPT", "DROP", "EXPORT"] {
        t.send(user, &format!("CLUSTER {name}HELDSLOTS x\n"));
        let text = "-NOPERM No permissions to access database\n";
        assert_eq!(t.read(user), text);
    }
}

#[test]
fn patterns_of_sort_need_all_keys() {
    let mut t = Test::new(false);
    let (admin, user) = clients(&mut t, "+@all ~a*");
    let line = "SORT a BY w_*\nSORT a BY nosort GET x*\nSORT a BY nosort\n";
    t.send(user, line);
    let text = |option| {
        format!("-ERR {option} option of SORT denied due to insufficient ACL permissions.\n")
    };
    assert_eq!(t.read(user), format!("{}{}*0\n", text("BY"), text("GET")));
    t.send(admin, "ACL SETUSER user %R~*\n");
    t.send(user, line);
    assert_eq!(t.read(user), "*0\n*0\n*0\n");
}

/// ACL checks must find a command's keys even if keys, groups or consumers have the same names as
/// options.
#[test]
fn option_like_names_do_not_hide_keys() {
    let mut t = Test::new(false);
    let (admin, user) = clients(&mut t, "+@all ~a* ~BY ~STREAMS");
    t.send(admin, "SET b 1\n");
    t.send(
        user,
        "SORT a STORE BY STORE b\nXREADGROUP NOACK GROUP g streams STREAMS b >\n",
    );
    assert_eq!(t.read(user), format!("{KEY}{KEY}"));
    t.send(admin, "GET b\n");
    assert_eq!(t.read(admin), "+OK\n$1\n1\n");
}

#[test]
fn clients_are_closed_when_their_user_is_deleted_or_restricted() {
    let mut t = Test::new(false);
    let (admin, user) = clients(&mut t, "+@all ~* &a*");
    t.send(user, "SUBSCRIBE a1\n");
    t.send(admin, "ACL SETUSER user &b*\n");
    assert_eq!(
        t.ex.core.conns[user].close,
        crate::connection::Close::Open,
        "it may do more"
    );
    t.send(admin, "ACL SETUSER user resetchannels &b*\n");
    assert_eq!(t.ex.core.conns[user].close, crate::connection::Close::Now);
    let other = t.connect();
    t.send(other, "AUTH user x\nACL DELUSER user nobody\nPING\n");
    assert_eq!(t.read(other), "+OK\n:1\n", "its reply, and no more");
    assert_eq!(
        t.ex.core.conns[other].close,
        crate::connection::Close::AfterReplies
    );
}

#[test]
fn refusals_are_logged() {
    let mut t = Test::new(false);
    let (admin, user) = clients(&mut t, "+@all ~a*");
    t.send(user, "GET b\nGET b\nAUTH user2 x\n");
    t.send(admin, "ACL LOG\n");
    let log = t.read(admin);
    let shown: Vec<&str> = log
        .lines()
        .filter(|l| !l.starts_with(['$', '*', ':']))
        .collect();
    let of = |n: usize| {
        (
            shown[n * 16 + 2],
            shown[n * 16 + 4],
            shown[n * 16 + 6],
            shown[n * 16 + 8],
        )
    };
    assert!(log.starts_with("*2\n"), "{log}");
    assert_eq!(of(0), ("auth", "toplevel", "AUTH", "user2"), "{shown:?}");
    assert_eq!(of(1), ("key", "toplevel", "b", "user"), "{shown:?}");
}

#[test]
fn the_log_shows_the_seconds_since_the_latest_refusal() {
    let mut t = Test::new(false);
    let (admin, user) = clients(&mut t, "+@all ~a*");
    for (ms, age) in [(2500, "2.5"), (250, "0.25")] {
        t.send(user, "GET b\n");
        t.pass(ms);
        t.send(admin, "ACL LOG\n");
        let log = t.read(admin);
        let mut field = log.lines().skip_while(|it| *it != "age-seconds");
        assert_eq!(field.nth(2), Some(age), "{log}");
    }
}

/// Tools compare these digests to find users that differ between nodes.
#[test]
fn the_first_report_has_a_digest_of_each_user() {
    let digests = |rules| {
        let mut t = Test::new(false);
        clients(&mut t, rules);
        let report = t.ex.partial_report();
        assert!(report.permissions.keys().eq(["user default", "user user"]));
        [report.settings, report.permissions].map(|it| it["user user"].clone())
    };
    let [first, same, other] = ["+get", "+get", "+set"].map(digests);
    assert_eq!(first, same);
    assert!(first[0] != other[0] && first[1] != other[1]);
}

#[test]
fn user_directives_are_validated() {
    let of = |args: &[&str]| config::from_args(args).map_err(|e| e.reason);
    assert!(of(&["--user", "a", "on", "+eval", "-module", "~*"]).is_ok());
    let wrong = of(&["--user", "a", "on", "+nothing"]).expect_err("no command");
    let text = "Error in user declaration '+nothing': Unknown command or category name in ACL";
    assert_eq!(wrong, text);
    let twice = of(&["--user", "a", "on", "--user", "a", "off"]).expect_err("two of a name");
    assert!(twice.contains("Duplicate user found"), "{twice}");
    let both = of(&["--user", "a", "on", "--aclfile", "x"]).expect_err("a file as well");
    assert!(both.contains("not both"), "{both}");
}

/// A node may join the shard only as a user who may replicate, because it receives all the shard's
/// data.
#[test]
fn nodes_join_as_users_who_may_replicate() {
    let mut t = Test::with(false, &[("requirepass", "x")]);
    let logins = t.ex.access.shared_logins();
    let with = |passwords: &[&str]| {
        let hashes = passwords
            .iter()
            .map(|text| *PasswordHash::of(text.as_bytes()).as_bytes());
        Some(Login::Passwords(hashes.collect()))
    };
    assert_eq!(logins.of(b"default"), with(&["x"]));
    let admin = t.connect();
    t.send(admin, "AUTH x\nCONFIG SET requirepass y\n");
    assert_eq!(logins.of(b"default"), with(&["y"]));
    for (rules, login) in [
        ("on >a +psync +cluster|syncslots", with(&["a"])),
        // Outside durable shards, a user with only `+psync` is the login of a read-only replica.
        // That permission alone must therefore not allow a node to join the shard as a member.
        ("on >a +psync", None),
        ("on >a >b +@all ~* &*", with(&["a", "b"])),
        ("on nopass +@all ~* &*", Some(Login::Free)),
        ("on >a +@all -psync ~* &*", None),
        ("on >a +@read +@write ~* &*", None),
        ("off >a +@all ~* &*", None),
    ] {
        t.send(admin, &format!("ACL SETUSER u reset {rules}\n"));
        assert_eq!(logins.of(b"u"), login, "{rules}");
    }
    t.send(admin, "ACL SETUSER u on >a +psync\nACL DELUSER u\n");
    assert_eq!(logins.of(b"u"), None);
}

/// With `tls-auth-clients-user`, a certificate authenticates the enabled user that it names,
/// without a password.
#[test]
fn certificate_authenticates_its_user_if_enabled() {
    let directives = [("requirepass", "x"), ("tls-auth-clients-user", "CN")];
    let mut t = Test::with(false, &directives);
    let admin = t.connect();
    t.send(admin, "AUTH x\n");
    for (rules, name, is_let_in) in [("on", "u", true), ("on", "v", false), ("off", "u", false)] {
        t.send(admin, &format!("ACL SETUSER u reset {rules} +acl|whoami\n"));
        let names = CertificateNames {
            common: Some(name.into()),
            ..CertificateNames::default()
        };
        let info = AcceptInfo {
            names: Some(Arc::new(OnceLock::from(names))),
            ..AcceptInfo::default()
        };
        let id = t.ex.on_accept(info).expect("it is local");
        t.send(id, "ACL WHOAMI\n");
        let told = t.read(id);
        assert_eq!(told == "$1\nu\n", is_let_in, "{rules} {name}: {told}");
        assert_eq!(told.starts_with("-NOAUTH "), !is_let_in, "{told}");
    }
}

/// A rewritten configuration must describe the default user completely. Otherwise the next startup
/// could allow anyone in.
#[test]
fn rewritten_configuration_preserves_the_default_user() {
    for rules in [
        "off",
        ">y",
        "resetpass",
        "-@dangerous",
        "resetkeys ~a*",
        "db=0",
    ] {
        let mut t = Test::new(false);
        let admin = t.connect();
        t.send(admin, &format!("ACL SETUSER default {rules}\n"));
        assert_eq!(t.read(admin), "+OK\n");
        let lines = t.ex.access.user_lines(&t.ex.core, &t.ex.core.config);
        assert_eq!(lines.len(), 1, "{rules}: {lines:?}");
        let words = lines[0].strip_prefix("user ").expect("a user");
        let args: Vec<&str> = ["--user"].into_iter().chain(words.split(' ')).collect();
        let config = config::from_args(&args).expect("its own line");
        let next = Test::of(false, config);
        let [now, then] = [&t, &next].map(|t| t.ex.access.users.default_user());
        assert_eq!(now, then, "{rules}");
    }
    // `requirepass` alone fully describes the default user.
    let mut t = Test::new(false);
    let admin = t.connect();
    t.send(admin, "CONFIG SET requirepass x\n");
    assert!(
        t.ex.access
            .user_lines(&t.ex.core, &t.ex.core.config)
            .is_empty()
    );
}

/// No command may reach a database that its user may not access, whatever the position of its
/// database arguments.
#[test]
fn no_command_reaches_a_database_that_its_user_may_not_access() {
    let mut t = Test::new(false);
    let (_, user) = clients(&mut t, "+@all ~* db=0,1");
    for line in [
        "SELECT %",
        "MOVE a %",
        "SWAPDB 0 %",
        "SWAPDB % 0",
        "COPY a b DB %",
        "COPY a b REPLACE DB %",
        "COPY a b DB 1 DB %",
    ] {
        for (db, is_refused) in [("1", false), ("2", true)] {
            t.send(user, &format!("{}\nSELECT 0\n", line.replace('%', db)));
            let told = t.read(user);
            let refused = told.starts_with("-NOPERM No permissions to access database\n");
            assert_eq!(refused, is_refused, "{line} {db}: {told}");
        }
    }
}

/// Checks that subscribers are disconnected when they lose access to a channel. Otherwise the
/// subscribers would keep receiving messages that they may no longer read.
#[test]
fn subscribers_are_closed_when_they_lose_channel_access() {
    for (subscribe, stays) in [
        ("SUBSCRIBE a1", false),
        ("PSUBSCRIBE a*", false),
        ("SSUBSCRIBE a1", false),
        ("SUBSCRIBE b1", true),
        ("PSUBSCRIBE b*", true),
    ] {
        let mut t = Test::new(false);
        let (admin, user) = clients(&mut t, "+@all ~* &a* &b*");
        t.send(user, &format!("{subscribe}\n"));
        t.send(admin, "ACL SETUSER user resetchannels &b*\n");
        let is_open = t.ex.core.conns[user].close == crate::connection::Close::Open;
        assert_eq!(is_open, stays, "{subscribe}");
    }
}

#[test]
fn a_user_of_one_database_may_use_that_one() {
    let mut t = Test::new(false);
    let (_, user) = clients(&mut t, "+@all ~* db=1");
    let refused = "-NOPERM No permissions to access database\n";
    t.send(user, "GET a\nSELECT 1\nGET a\nMULTI\nGET a\nEXEC\n");
    let told = format!("{refused}+OK\n$-1\n+OK\n+QUEUED\n*1\n$-1\n");
    assert_eq!(t.read(user), told);
}

/// A host with a single file.
#[derive(Clone, Default)]
pub(super) struct OneFile(Arc<Mutex<Option<Vec<u8>>>>);

impl OneFile {
    pub(super) fn lock(&self) -> MutexGuard<'_, Option<Vec<u8>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Host for OneFile {
    fn sleep(&self, _: Duration) {}

    fn memory(&self) -> (u64, u64) {
        (0, 0)
    }

    fn cpu_seconds(&self) -> (f64, f64) {
        (0.0, 0.0)
    }

    fn seed(&self) -> u64 {
        7
    }

    fn read_file(&self, path: &Path) -> io::Result<Vec<u8>> {
        assert!(path.ends_with("users.acl"), "{path:?}");
        self.lock().clone().ok_or(io::ErrorKind::NotFound.into())
    }

    fn replace_file(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        assert!(path.ends_with("users.acl"), "{path:?}");
        *self.lock() = Some(content.into());
        Ok(())
    }
}

/// Checks that `ACL LOAD` restores the saved users. Otherwise a restart could readmit a locked-out
/// user, or lock out a valid one.
#[test]
fn acl_load_restores_the_saved_users() {
    let mut t = Test::new(false);
    let (file, admin) = (OneFile::default(), t.connect());
    t.send(admin, "ACL SAVE\nACL LOAD\n");
    let told = t.read(admin);
    assert_eq!(told.matches("-ERR ").count(), 2, "there is no file: {told}");
    let set = t.ex.core.config.force("aclfile", "users.acl");
    set.expect("a directive");
    t.ex.core.host = Box::new(file.clone());
    t.send(admin, "ACL LOAD\n");
    assert!(t.read(admin).starts_with("-ERR "), "the file is missing");

    let [stays, changes, new] = [(); 3].map(|()| t.connect());
    t.send(admin, "ACL SETUSER a on >pa +get ~a*\n");
    t.send(admin, "ACL SETUSER b on >pb +get ~b*\nACL SAVE\n");
    t.send(
        admin,
        "ACL SETUSER b +set\nACL SETUSER c on nopass +get ~*\n",
    );
    t.send(stays, "AUTH a pa\n");
    t.send(changes, "AUTH b pb\n");
    t.send(new, "AUTH c any\n");
    for id in [stays, changes, new] {
        assert_eq!(t.read(id), "+OK\n");
    }
    t.send(admin, "ACL LOAD\nACL USERS\n");
    let loaded = "+OK\n".repeat(6) + "*3\n$1\na\n$1\nb\n$7\ndefault\n";
    assert_eq!(t.read(admin), loaded);
    let is_open = |id: ConnId| {
        t.ex.core
            .conns
            .get(id)
            .is_some_and(|c| c.close == Close::Open)
    };
    assert_eq!([stays, changes, new].map(is_open), [true, true, false]);
    for (id, lines) in [
        (stays, "GET a\nGET b\nSET a 1\n"),
        (changes, "GET b\nGET a\nSET b 1\n"),
    ] {
        t.send(id, lines);
        let told = t.read(id);
        assert!(told.starts_with("$-1\n-NOPERM "), "{told}");
        assert_eq!(told.matches("-NOPERM ").count(), 2, "{told}");
    }

    // A partially valid file must not be applied, since users would get only some of their rules.
    let saved = file.lock().clone();
    *file.lock() = Some(b"user a on nopass +@all ~*\nuser b nonsense\n".to_vec());
    t.send(admin, "ACL LOAD\nACL SAVE\n");
    let told = t.read(admin);
    assert!(
        told.starts_with("-ERR ") && told.ends_with("+OK\n"),
        "{told}"
    );
    assert_eq!(*file.lock(), saved, "the users are those of before");
}
