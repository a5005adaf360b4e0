//! Tests what a primary lets a proxy without `+psync` do. The test plays that proxy.

use super::*;
use crate::forwarding::proxy::wire::{self, Type};
use crate::settings::node_login;
use holdfast_acl::PasswordHash;
use holdfast_raft_log::Credentials;

const REFUSED: &str = "-NOPERM The primary does not accept the user of this connection";

fn primary() -> Primary {
    let mut p = Primary::new();
    for rules in [
        "px on >own +holdfast|nodes",
        "other on >own +holdfast|nodes",
        "ann on >a ~* &news +@all",
        "default >admin",
    ] {
        let ex = &mut p.t.ex;
        let words: Vec<&[u8]> = rules.split(' ').map(str::as_bytes).collect();
        (ex.access.users.set(ex.core.table, words[0], &words[1..])).unwrap();
    }
    let keys = [(node_login(name(0)).into(), PasswordHash::of(b"key"))];
    (p.t.ex.access).set_node_keys(&p.t.ex.core, keys.into());
    p
}

impl Primary {
    fn greet(&mut self, user: &str, password: &str) -> LinkId {
        self.accepted += 1;
        let link = LinkId::restricted(self.accepted);
        crate::forwarding::on_forwarding(&mut self.t.ex, FromLinks::Open { link });
        let (user, password) = (user.into(), password.into());
        let greeting = wire::greeting(name(0), &Credentials { user, password });
        self.deliver(link, |out| {
            out.extend(greeting);
            wire::put(out, Type::Attach, &[0]);
        });
        link
    }

    fn message(&mut self, link: LinkId, of: Type) -> Option<Vec<u8>> {
        let mut all = std::iter::from_fn(|| self.take(link, Kind::Proxy));
        let found = all.find(|it| it[0] == of as u8);
        found.map(|it| it[1..].to_vec())
    }

    fn log_in(&mut self, link: LinkId, user: &str, password: &str) -> Option<Vec<u8>> {
        self.deliver(link, |out| {
            wire::put_with(out, Type::Login, |out| {
                out.extend([0; 8]);
                wire::put_credentials(out, user.as_bytes(), password.as_bytes());
            });
        });
        let verdict = self.message(link, Type::Verdict).unwrap();
        wire::verdict(&verdict).unwrap().1.ok().map(|it| it.0)
    }

    /// Forwards commands in a new session, and returns the reply.
    fn run_as(&mut self, id: LinkId, user: &str, lines: &str) -> Option<String> {
        let (shard, index, nonce) = (ShardId::default(), 0, 0);
        let ticket = Ticket {
            shard,
            index,
            nonce,
        };
        self.accepted += 1;
        let (link, session) = (Link { id, ticket }, self.accepted);
        self.open(link, session, |it| it.user = user.as_bytes().into());
        self.send(link, session, lines);
        self.take(id, Kind::Replies).map(|it| text(&it))
    }

    fn is_open(&self, link: LinkId) -> bool {
        self.t.ex.forwarding.has_port(link)
    }
}

#[test]
fn a_proxy_gets_only_the_changed_users_if_it_asks_for_that() {
    let mut p = primary();
    let [old, new] = [(); 2].map(|()| p.greet("px", "own"));
    assert!(p.message(old, Type::Rules).is_some());
    let ex = &mut p.t.ex;
    (ex.access.users.set(ex.core.table, b"bob", &[b">b"])).unwrap();
    ex.access.users.delete(b"other");
    ex.access.publish_logins(&ex.core);
    let wishes = wire::Wishes {
        takes_changed_users: true,
        ..Default::default()
    };
    p.deliver(new, |out| {
        wire::put_with(out, Type::Attach, |out| wishes.encode(out))
    });
    let changed = p.message(new, Type::ChangedUsers).unwrap();
    assert_eq!(
        changed,
        b"user bob off resetchannels -@all\ndeleted other\n"
    );
    let all = text(&p.message(old, Type::Rules).unwrap());
    assert!(all.contains("user ann") && all.contains("user bob"));
}

#[test]
fn a_restricted_proxy_acts_only_as_the_users_that_logged_in() {
    let mut p = primary();
    let link = p.greet("px", "own");
    let rules = text(&p.message(link, Type::Rules).unwrap());
    assert!(rules.contains("user ann on ~*") && !rules.contains('#'));
    assert_eq!(p.log_in(link, "ann", "wrong"), None);
    assert_eq!(p.run_as(link, "ann", "GET k").unwrap(), REFUSED);
    let voucher = p.log_in(link, "ann", "a").unwrap();
    assert_eq!(p.run_as(link, "ann", "GET k").unwrap(), "$-1");
    assert_eq!(p.run_as(link, "default", "GET k").unwrap(), REFUSED);

    let renamed = [b"default", &voucher[3..]].concat();
    for (proxy, voucher, user, expected) in [
        ("px", &voucher, "ann", "$-1"),
        ("px", &renamed, "default", REFUSED),
        ("other", &voucher, "ann", REFUSED),
    ] {
        let link = p.greet(proxy, "own");
        p.deliver(link, |out| wire::put(out, Type::Voucher, voucher));
        assert_eq!(p.run_as(link, user, "GET k").unwrap(), expected);
    }
    assert_eq!(p.run_as(link, "ann", "RESET\nFLUSHALL\nEXEC"), None);
    assert!(!p.is_open(link));
}

#[test]
fn a_restricted_proxy_gets_only_the_messages_of_its_users() {
    let mut p = primary();
    let link = p.greet("px", "own");
    for channel in ["news", "private"] {
        let count = [&[0, 1, 0, 0, 0, 0, 0, 0, 0], channel.as_bytes()].concat();
        p.deliver(link, |out| wire::put(out, Type::Subscribers, &count));
    }
    let publish = "AUTH admin\nPUBLISH news m\nPUBLISH private m";
    assert_eq!(p.direct(publish), "+OK :0 :0");
    p.log_in(link, "ann", "a").unwrap();
    assert_eq!(p.direct(publish), "+OK :1 :0");
}

#[test]
fn a_restricted_proxy_monitors_only_for_a_user_that_may() {
    let mut p = primary();
    let link = p.greet("px", "own");
    p.deliver(link, |out| wire::put(out, Type::Attach, &[0, 1]));
    p.direct("AUTH admin\nGET secret");
    p.turn();
    assert_eq!(p.message(link, Type::Monitored), None);
    p.log_in(link, "ann", "a").unwrap();
    p.direct("AUTH admin\nGET secret");
    p.turn();
    assert!(p.message(link, Type::Monitored).is_some());
}

#[test]
fn a_full_link_drops_large_messages_first_and_reports_them() {
    let mut p = primary();
    let link = p.greet("px", "own");
    p.log_in(link, "ann", "a").unwrap();
    let count = [&[0, 1, 0, 0, 0, 0, 0, 0, 0], &b"news"[..]].concat();
    p.deliver(link, |out| wire::put(out, Type::Subscribers, &count));
    let large = vec![0; 65 << 20];
    for message in [&large[..], &large, b"small"] {
        let published = crate::pubsub::remote::Published {
            channel: b"news",
            message,
            sharded: false,
        };
        p.t.ex.forwarding.publish_to_proxies(&published, false);
    }
    p.turn();
    let types = std::iter::from_fn(|| p.take(link, Kind::Proxy)).map(|it| it[0]);
    let expected = [Type::Published, Type::Dropped, Type::Published];
    assert_eq!(types.collect::<Vec<_>>(), expected.map(|it| it as u8));
}

#[test]
fn a_restricted_link_needs_a_valid_login_and_honest_scripts() {
    let mut p = primary();
    for (user, password) in [("px", "wrong"), ("ann", "a"), ("nobody", "")] {
        let link = p.greet(user, password);
        assert!(!p.is_open(link), "{user}");
    }
    let link = p.greet("px", "own");
    assert!(p.is_open(link));
    let script = [&[0; 21][..], b"return 1"].concat();
    p.deliver(link, |out| {
        frames::put_stream(out, Kind::Script, Session(0), &script)
    });
    assert!(!p.is_open(link));

    p.t.ex.core.finalized = holdfast_shard::finalized::Finalized::new(false);
    let link = p.greet("px", "own");
    assert!(!p.is_open(link));
    let reply = p.direct("AUTH px own\nHOLDFAST NODES");
    assert!(reply.contains("upgrade is finalized"), "{reply}");
}

#[test]
fn a_link_that_names_no_user_is_closed_when_its_login_may_be_revoked() {
    let mut p = primary();
    for (change, stays_open) in [
        ("ACL SETUSER full on >one >two +holdfast|nodes +psync", true),
        ("ACL DELUSER other", true),
        ("ACL SETUSER full <two", false),
        ("ACL SETUSER full -psync", false),
        ("ACL DELUSER ann", false),
    ] {
        p.accepted += 1;
        let link = LinkId::Accepted(p.accepted);
        crate::forwarding::on_forwarding(&mut p.t.ex, FromLinks::Open { link });
        p.deliver(link, |out| wire::put(out, Type::Greeting, &name(0).0));
        assert!(p.is_open(link));
        p.direct(&format!("AUTH admin\n{change}"));
        assert_eq!(p.is_open(link), stays_open, "{change}");
    }
}

#[test]
fn a_suspended_transaction_does_not_gain_the_rights_of_an_unproven_user() {
    let mut p = primary();
    let link = Link {
        id: p.greet("px", "own"),
        ticket: Ticket {
            shard: ShardId::default(),
            index: 0,
            nonce: 0,
        },
    };
    p.log_in(link.id, "ann", "a").unwrap();
    p.direct("AUTH admin\nSET secret hidden\nACL SETUSER ann resetkeys");
    p.open(link, 1, |it| it.user = b"ann"[..].into());
    p.t.slice_scripts();
    p.send(
        link,
        1,
        "EVAL for_i=1,3000000_do_end 0\nEVAL return_redis.call('get','secret') 0\nEXEC",
    );
    p.open(link, 1, |it| it.is_new = false);
    assert!(p.t.ex.scripts.is_paused());
    p.t.finish_scripts();
    p.commit();
    let replies = std::iter::from_fn(|| p.take(link.id, Kind::Replies));
    let reply = text(&replies.flatten().collect::<Vec<_>>());
    assert!(
        reply.contains("permissions") && !reply.contains("hidden"),
        "{reply}"
    );
}
