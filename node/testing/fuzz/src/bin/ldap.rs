//! The replies of an LDAP server during a login, and the `ldap.*` directives.
#![no_main]

mod harness;

#[allow(dead_code, reason = "no socket is opened")]
#[path = "../../../../ldap/src/connection.rs"]
mod connection;
#[path = "../../../../ldap/src/message.rs"]
mod message;
#[allow(dead_code, reason = "there is no connection pool")]
#[path = "../../../../ldap/src/settings.rs"]
mod settings;

use connection::Connection;
use harness::{Parser, Seeds, finish, texts};
use holdfast_config::Config;
use message::{BIND_DONE, SEARCH_DONE, SEQUENCE};
use settings::{Mode, Settings};
use std::io::Cursor;
use std::sync::LazyLock;
use tokio::io::{AsyncReadExt, join, sink};

const PARSERS: &[Parser] = &[(login, login_seeds), (directives, directive_seeds)];

static MODES: LazyLock<[Mode; 3]> = LazyLock::new(|| {
    [("bind", ""), ("search+bind", ""), ("search+bind", "dn")].map(|(mode, attribute)| {
        let mut config = Config::default();
        config.note("ldap.auth_mode", mode.into());
        config.note("ldap.search_dn_attribute", attribute.into());
        Settings::of(&config).unwrap().mode
    })
});

fn verify(mode: &Mode, replies: &[u8], split_at: usize) -> Option<bool> {
    let (first, second) = replies.split_at(split_at);
    let input = Cursor::new(first.to_vec()).chain(Cursor::new(second.to_vec()));
    let mut connection = Connection::new(Box::new(join(input, sink())));
    finish(connection.verify(mode, "name", b"password")).ok()
}

fn login(data: &[u8]) {
    for mode in &*MODES {
        assert_eq!(verify(mode, data, 0), verify(mode, data, data.len() / 2));
    }
}

fn login_seeds() -> Seeds {
    let ber = |tag, body: &[u8]| [&[tag, body.len() as u8], body].concat();
    let reply = |id, tag, body: &[u8]| ber(SEQUENCE, &[ber(2, &[id]), ber(tag, body)].concat());
    let done = |id, tag, code| reply(id, tag, &[10, 1, code, 4, 0, 4, 0]);
    let attribute = [ber(4, b"dn"), ber(0x31, &ber(4, b"cn=b"))].concat();
    let entry = [ber(4, b"cn=a"), ber(SEQUENCE, &ber(SEQUENCE, &attribute))];
    let accepted = [
        done(1, BIND_DONE, 0),
        reply(2, 0x73, b""),
        reply(2, 0x64, &entry.concat()),
        done(2, SEARCH_DONE, 0),
        done(3, BIND_DONE, 0),
    ]
    .concat();
    assert!(
        MODES
            .iter()
            .all(|it| verify(it, &accepted, 0) == Some(true))
    );
    vec![
        accepted,
        [done(1, BIND_DONE, 53), done(2, BIND_DONE, 49)].concat(),
    ]
}

fn directives(data: &[u8]) {
    let mut config = Config::default();
    for name in ["ldap.servers", "ldap.search_filter"] {
        config.note(name, String::from_utf8_lossy(data).into());
    }
    let _ = (settings::addresses(&config), Settings::of(&config));
}

fn directive_seeds() -> Seeds {
    texts(&[
        "ldap://a.invalid:1/,ldaps://[::1]",
        "(&(a=b*c)(|(!(d>=\\2a))(e:dn:1.2:=f)))",
    ])
}
