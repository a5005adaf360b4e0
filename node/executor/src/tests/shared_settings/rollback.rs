//! What the previous release finds in a node's saved settings, and the reverse.

use crate::core::host::Host;
use crate::executor::Executor;
use crate::settings::{self, Feed, Map, Standing, State};
use crate::tests::Test;
use holdfast_acl::PasswordHash;
use holdfast_rdb::DumpCodec;
use holdfast_shard::finalized::Finalized;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

struct FileHost;

impl Host for FileHost {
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

    fn read_file(&self, path: &Path) -> std::io::Result<Vec<u8>> {
        std::fs::read(path)
    }
}

/// A node whose upgrade is not finalized.
struct Node {
    t: Test,
    feed: Arc<Feed>,
    file: PathBuf,
}

impl Node {
    /// The last of the `options` names a file that holds `text`.
    fn start(options: &str, text: &str, saved: &str) -> Node {
        let (process, thread) = (std::process::id(), std::thread::current().id());
        let file = std::env::temp_dir().join(format!("holdfast-{process}-{thread:?}"));
        std::fs::write(&file, text).unwrap();
        let args = format!("--durability quorum --cluster-enabled yes {options}");
        let args = Vec::from_iter(args.split(' ').chain(file.to_str()));
        let config = crate::config::from_args(&args).unwrap();
        let (mut t, codec) = (Test::new(false), Box::new(DumpCodec::default()));
        t.ex = Executor::new(config, codec, Default::default(), Box::new(FileHost), t.now).unwrap();
        t.ex.core.finalized = Finalized::new(false);
        let feed = Arc::new(Feed::default());
        let state = State::decode(saved.lines()).unwrap_or_default();
        settings::restore_settings(&mut t.ex, feed.clone(), state);
        let standing = Standing {
            is_attached: true,
            has_caught_up: true,
            ..Standing::default()
        };
        settings::set_settings_standing(&mut t.ex, standing);
        Node { t, feed, file }
    }

    fn change(&mut self, command: &str) -> String {
        let id = self.t.connect();
        self.t.send(id, &format!("AUTH default A\n{command}\n"));
        let change = self.feed.take_changes().pop_front();
        let change = change.unwrap_or_else(|| panic!("{}", self.t.read(id)));
        String::from_utf8(settings::execute_change(&mut self.t.ex, &change).reply).unwrap()
    }

    /// Returns the rules with which the previous release compares its reading of the files.
    fn recorded(&self, user: &str) -> String {
        let text = self.feed.latest().state_text();
        let own = State::decode(text.lines()).unwrap().files;
        assert_eq!(own, self.t.ex.shared_settings.state.files);
        let files = Map::decode(text.lines().skip(1).take_while(|it| !it.is_empty())).unwrap();
        let rules = files.value(&settings::user_key(user.as_bytes())).unwrap();
        String::from_utf8_lossy(rules).into_owned()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.file);
    }
}

fn rules(passwords: &[&str]) -> String {
    let hashes = passwords
        .iter()
        .map(|it| PasswordHash::of(it.as_bytes()).to_hex());
    format!("on #{} ~* &* +@all", Vec::from_iter(hashes).join(" #"))
}

#[test]
fn files_are_recorded_as_the_previous_release_reads_them() {
    for (options, text, expected) in [
        ("--requirepass-file", "# prod\nA", rules(&["# prod", "A"])),
        ("--requirepass-file", "\u{feff}A \r\n\n", rules(&["A "])),
        (
            "--requirepass A --aclfile",
            "",
            "on nopass ~* &* +@all".into(),
        ),
        (
            "--requirepass C --aclfile",
            "user default on >A ~* &* +@all",
            rules(&["A"]),
        ),
    ] {
        let mut node = Node::start(options, text, "");
        assert_eq!(node.recorded("default"), expected, "{text}");
        assert_eq!(node.change("ACL SETUSER default resetpass >B"), "+OK\r\n");
        assert_eq!(node.recorded("default"), expected, "{text}");
        let node = Node::start(options, text, &node.feed.latest().state_text());
        assert_eq!(node.recorded("default"), expected, "{text}");
        assert!(node.t.ex.access.enforces(b"default", "B"));
    }
}

#[test]
fn a_superseded_edit_is_recorded_whole() {
    let mut node = Node::start("--aclfile", "user ann on >p ~* +get", "");
    std::fs::write(&node.file, "user ann on >p ~* &* +@all").unwrap();
    assert_eq!(node.change("ACL SETUSER ann -get"), "+OK\r\n");
    assert_eq!(node.recorded("ann"), rules(&["p"]));
}

#[test]
fn a_restart_applies_only_the_parts_of_an_edit_that_no_command_has_superseded() {
    let mut node = Node::start("--aclfile", "user ann on >old ~* +get", "");
    let edited = "user ann on >edited ~* &* +@all";
    std::fs::write(&node.file, edited).unwrap();
    assert_eq!(node.change("ACL SETUSER ann resetpass >new"), "+OK\r\n");
    let node = Node::start("--aclfile", edited, &node.feed.latest().state_text());
    let user = node.t.ex.shared_settings.state.value(b"user ann").unwrap();
    assert_eq!(String::from_utf8(user).unwrap(), rules(&["new"]));
}

#[test]
fn an_upgrade_does_not_publish_a_password_file_with_comments() {
    let (file, map) = (rules(&["# prod", "A"]), rules(&["# prod", "A", "B"]));
    let saved = format!("key\n'user default' 0 0 '' '{file}'\n\n'user default' 5 0 '' '{map}'");
    let node = Node::start("--requirepass-file", "# prod\nA", &saved);
    assert!(node.t.ex.access.enforces(b"default", "B"));
    let entry = node.t.ex.shared_settings.state.map.get(b"user default");
    assert_eq!(entry.map(|it| it.version), Some(5));
}

#[test]
fn an_upgrade_applies_a_password_that_was_added_to_the_acl_file() {
    let open = "on nopass ~* &* +@all";
    let saved =
        format!("key\n'user default' 0 0 '' '{open}'\n\n'user default' 5 0 '' '{open} -flushall'");
    let node = Node::start("--aclfile", "user default on >A ~* &* +@all", &saved);
    assert!(node.t.ex.access.enforces(b"default", "A"));
}

#[test]
fn rules_name_a_new_command_only_after_finalization() {
    for command in [
        "ACL SETUSER ops +@all -holdfast|finalize",
        "ACL SETUSER ops \"(~* +HOLDFAST|Finalize)\"",
        "ACL SETUSER ops +lmovem +config|info",
        "ACL LOAD",
    ] {
        let mut node = Node::start("--aclfile", "", "");
        std::fs::write(&node.file, "user ops +holdfast|finalize").unwrap();
        assert!(node.change(command).starts_with("-ERR ACL rules cannot"));
        assert!(node.t.ex.access.users.find(b"ops").is_none());
        node.t.ex.core.finalized = Finalized::default();
        assert_eq!(node.change(command), "+OK\r\n");
    }
}

#[test]
fn rules_never_name_a_command_that_release_1_0_lacks() {
    let mut node = Node::start("--aclfile", "", "");
    node.t.ex.core.finalized = Finalized::default();
    std::fs::write(&node.file, "user ops +holdfast|resync").unwrap();
    for command in [
        "ACL SETUSER ops +@all -holdfast|resync",
        "ACL SETUSER ops \"(~* +HOLDFAST|Differences)\"",
    ] {
        assert!(node.change(command).contains("rollback"), "{command}");
    }
    assert!(node.change("ACL LOAD").contains("Unknown command"));
}
