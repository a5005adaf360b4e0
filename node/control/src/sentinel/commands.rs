//! Command handling for clients of `sentinel-port`. Performs no I/O.

use super::failover::Login;
use super::view::{ClientRoute, Node, View};
use holdfast_engine::glob;
use holdfast_executor::COMPATIBLE_VALKEY_VERSION;
use holdfast_resp::{Proto, parse_i64, write};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum total size of a client's subscribed channel names and patterns.
const SUBSCRIBED_MAX: usize = 16 << 10;

const NO_MASTER: &str = "ERR No such master with that name";

#[derive(Debug)]
pub struct Client {
    id: u64,
    way: ClientRoute,
    /// The value of `sentinel-names`.
    names: Arc<[String]>,
    view: Arc<View>,
    proto: Proto,
    name: Vec<u8>,
    channels: BTreeSet<Vec<u8>>,
    patterns: BTreeSet<Vec<u8>>,
    /// Used only for `SENTINEL FAILOVER`.
    login: Login,
}

/// What the connection must do after a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    Continue,
    Close,
    /// Write the replies so far, then execute the remaining input.
    Flush,
    /// Request a failover from the primary, then write the reply.
    FailOver,
}

/// The kind of subscription that a command refers to.
#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Channels,
    Patterns,
}

fn is(word: &[u8], name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

fn error(out: &mut Vec<u8>, text: &str) {
    write::error(out, text.as_bytes());
}

fn arity(out: &mut Vec<u8>, command: &str) {
    let text = format!("ERR wrong number of arguments for '{command}' command");
    error(out, &text);
}

/// Validates and acknowledges a setting that has no effect on this port.
fn switch(out: &mut Vec<u8>, mode: &[u8], modes: [&str; 2]) {
    match modes.iter().any(|name| is(mode, name)) {
        true => write::ok(out),
        false => error(out, "ERR syntax error"),
    }
}

/// Writes a node's fields. Like Sentinel, adds `s-down-time` for a node that is down, because some
/// clients check that field instead of the flags.
fn fields(out: &mut Vec<u8>, proto: Proto, node: &Node, fields: &[(&str, String)]) {
    let down_ms = node.down_since.map(|since| since.elapsed().as_millis());
    let down_time = down_ms.map(|ms| ("s-down-time", ms.to_string()));
    write::map(out, proto, fields.len() + down_time.iter().len());
    for (name, value) in fields.iter().chain(&down_time) {
        write::bulk(out, name.as_bytes());
        write::bulk(out, value.as_bytes());
    }
}

fn flags(node: &Node, role: &str) -> String {
    match node.is_down() {
        true => format!("s_down,{role},disconnected"),
        false => role.to_owned(),
    }
}

impl Client {
    pub fn new(id: u64, way: ClientRoute, names: Arc<[String]>, view: Arc<View>) -> Client {
        Client {
            id,
            way,
            names,
            view,
            proto: Proto::default(),
            name: Vec::new(),
            channels: BTreeSet::new(),
            patterns: BTreeSet::new(),
            login: Login::new(),
        }
    }

    pub fn way(&self) -> &ClientRoute {
        &self.way
    }

    pub fn login(&self) -> &Login {
        &self.login
    }

    /// Estimates the memory of what the client has stored.
    pub fn memory_bytes(&self) -> usize {
        let subscribed = self.channels.iter().chain(&self.patterns);
        let all = subscribed.chain(&self.login).chain([&self.name]);
        all.map(|it| it.capacity() + 3 * size_of_val(it)).sum()
    }

    /// Executes a command and appends its reply to `out`.
    pub fn on_command(&mut self, argv: &[&[u8]], out: &mut Vec<u8>) -> Next {
        let Some((command, args)) = argv.split_first() else {
            return Next::Continue;
        };
        let command = String::from_utf8_lossy(command).to_ascii_lowercase();
        match command.as_str() {
            "sentinel" => match args {
                [what, name] if is(what, "failover") => return self.failover(name, out),
                // All failovers are coordinated, so the option changes nothing.
                [what, name, how] if is(what, "failover") && is(how, "coordinated") => {
                    return self.failover(name, out);
                }
                [what, _, _] if is(what, "failover") => error(out, "ERR syntax error"),
                [what, ..] if is(what, "failover") => arity(out, "sentinel|failover"),
                _ => self.sentinel(args, out),
            },
            "ping" => self.ping(args, out),
            "hello" => self.hello(args, out),
            // Queries need no password, so any is accepted. The primary verifies it if a failover
            // is requested.
            "auth" if matches!(args.len(), 1 | 2) => {
                self.login = args.iter().map(|word| word.to_vec()).collect();
                write::ok(out);
            }
            "auth" => arity(out, "auth"),
            "info" => write::verbatim(out, self.proto, b"txt", self.info(args).as_bytes()),
            "role" => {
                write::array(out, 2);
                write::bulk(out, b"sentinel");
                write::array(out, self.names.len());
                for name in self.names.iter() {
                    write::bulk(out, name.as_bytes());
                }
            }
            "client" => self.client(args, out),
            "command" => match args.first() {
                Some(what) if is(what, "docs") => write::map(out, self.proto, 0),
                Some(what) if is(what, "count") => write::int(out, 0),
                _ => write::array(out, 0),
            },
            "subscribe" => self.subscribe(Kind::Channels, args, out),
            "psubscribe" => self.subscribe(Kind::Patterns, args, out),
            "unsubscribe" => self.unsubscribe(Kind::Channels, args, out),
            "punsubscribe" => self.unsubscribe(Kind::Patterns, args, out),
            "reset" => {
                self.proto = Proto::default();
                self.name.clear();
                self.login.clear();
                self.channels.clear();
                self.patterns.clear();
                write::simple(out, "RESET");
            }
            "quit" => {
                write::ok(out);
                return Next::Close;
            }
            _ => {
                let text = format!(
                    "ERR unknown command '{command}': this is the 'sentinel-port', which only \
                     serves primary discovery"
                );
                error(out, &text);
            }
        }
        Next::Continue
    }

    /// Replaces the view and publishes the resulting events to this client's subscriptions.
    pub fn on_view(&mut self, view: Arc<View>, out: &mut Vec<u8>) {
        let before = std::mem::replace(&mut self.view, view);
        for name in self.names.iter() {
            for (channel, message) in self.view.events(&before, name, &self.way) {
                self.publish(channel.as_bytes(), message.as_bytes(), out);
            }
        }
    }

    fn publish(&self, channel: &[u8], message: &[u8], out: &mut Vec<u8>) {
        if self.channels.contains(channel) {
            write::push(out, self.proto, 3);
            write::bulk(out, b"message");
            write::bulk(out, channel);
            write::bulk(out, message);
        }
        for pattern in &self.patterns {
            if glob::matches(pattern, channel) {
                write::push(out, self.proto, 4);
                write::bulk(out, b"pmessage");
                write::bulk(out, pattern);
                write::bulk(out, channel);
                write::bulk(out, message);
            }
        }
    }

    fn failover(&self, name: &[u8], out: &mut Vec<u8>) -> Next {
        if self.names.iter().any(|known| known.as_bytes() == name) {
            return Next::FailOver;
        }
        error(out, NO_MASTER);
        Next::Continue
    }

    fn sentinel(&self, args: &[&[u8]], out: &mut Vec<u8>) {
        let Some((what, args)) = args.split_first() else {
            return arity(out, "sentinel");
        };
        let what = String::from_utf8_lossy(what).to_ascii_lowercase();
        // Valkey accepts both `primary` and `master` in subcommand names.
        let what = what
            .replace("primaries", "masters")
            .replace("primary", "master");
        let count = match what.as_str() {
            "masters" | "myid" => 0,
            "get-master-addr-by-name"
            | "master"
            | "replicas"
            | "slaves"
            | "sentinels"
            | "ckquorum" => 1,
            "monitor" | "remove" | "set" | "reset" | "config" | "flushconfig" => {
                let what = what.to_ascii_uppercase();
                let text = format!(
                    "ERR SENTINEL {what} is not supported: the nodes of a durable server monitor \
                     each other, as configured by 'durable-nodes'"
                );
                return error(out, &text);
            }
            _ => return error(out, &format!("ERR unknown subcommand '{what}'.")),
        };
        if args.len() != count {
            return arity(out, &format!("sentinel|{what}"));
        }
        let view = &*self.view;
        let name = args.first().map(|name| String::from_utf8_lossy(name));
        let name = name.unwrap_or_default();
        let is_known = self.names.iter().any(|known| **known == *name);
        let primary = view.primary.as_ref();
        match (what.as_str(), primary.filter(|_| is_known)) {
            ("myid", _) => write::bulk(out, view.id.as_bytes()),
            ("masters", _) => {
                let names = primary.iter().flat_map(|_| self.names.iter());
                write::array(out, names.clone().count());
                names.for_each(|name| self.primary(name, out));
            }
            ("get-master-addr-by-name", None) => write::null_array(out, self.proto),
            ("get-master-addr-by-name", Some(primary)) => {
                let (host, port) = primary.place(&self.way);
                write::array(out, 2);
                write::bulk(out, host.as_bytes());
                write::bulk(out, port.to_string().as_bytes());
            }
            (_, None) => error(out, NO_MASTER),
            ("master", Some(_)) => self.primary(&name, out),
            ("sentinels", Some(_)) => {
                write::array(out, view.sentinels.len());
                view.sentinels.iter().for_each(|it| self.other(it, out));
            }
            ("ckquorum", Some(_)) => self.check_quorum(out),
            (_, Some(primary)) => {
                write::array(out, view.replicas.len());
                for replica in &view.replicas {
                    self.replica(replica, primary, out);
                }
            }
        }
    }

    /// Writes the description of the primary. The first three fields are in Valkey's order, because
    /// some clients read them by position.
    fn primary(&self, name: &str, out: &mut Vec<u8>) {
        let view = &*self.view;
        let Some(primary) = &view.primary else { return };
        let (host, port) = primary.place(&self.way);
        let all = [
            ("name", name.to_owned()),
            ("ip", host.to_owned()),
            ("port", port.to_string()),
            ("runid", primary.id.clone()),
            ("flags", flags(primary, "master")),
            ("role-reported", "master".to_owned()),
            ("config-epoch", view.epoch.to_string()),
            ("num-slaves", view.replicas.len().to_string()),
            ("num-other-sentinels", view.sentinels.len().to_string()),
            ("quorum", (view.voters / 2 + 1).to_string()),
        ];
        fields(out, self.proto, primary, &all);
    }

    fn replica(&self, replica: &Node, primary: &Node, out: &mut Vec<u8>) {
        let (host, port) = replica.place(&self.way);
        let (primary_host, primary_port) = primary.place(&self.way);
        let is_linked = replica.is_current && !replica.is_down() && !primary.is_down();
        let link = if is_linked { "ok" } else { "err" };
        let all = [
            ("name", format!("{host}:{port}")),
            ("ip", host.to_owned()),
            ("port", port.to_string()),
            ("runid", replica.id.clone()),
            ("flags", flags(replica, "slave")),
            ("role-reported", "slave".to_owned()),
            ("master-link-status", link.to_owned()),
            ("master-host", primary_host.to_owned()),
            ("master-port", primary_port.to_string()),
        ];
        fields(out, self.proto, replica, &all);
    }

    /// Writes the description of another node that serves a Sentinel port.
    fn other(&self, node: &Node, out: &mut Vec<u8>) {
        let (host, port) = node.place(&self.way);
        let all = [
            ("name", node.id.clone()),
            ("ip", host.to_owned()),
            ("port", port.to_string()),
            ("runid", node.id.clone()),
            ("flags", flags(node, "sentinel")),
        ];
        fields(out, self.proto, node, &all);
    }

    fn check_quorum(&self, out: &mut Vec<u8>) {
        let up = self.view.voters_up;
        match self.view.is_led && !self.view.is_cut_off && up > self.view.voters / 2 {
            true => write::simple(
                out,
                &format!(
                    "OK {up} usable Sentinels. Quorum and failover authorization can be reached"
                ),
            ),
            false if up > self.view.voters / 2 => error(
                out,
                "NOQUORUM This node knows no primary that a majority follows. Check INFO \
                 durability on each node",
            ),
            false => error(
                out,
                &format!(
                    "NOQUORUM {up} usable Sentinels. Not enough available Sentinels to reach the \
                     majority and authorize a failover"
                ),
            ),
        }
    }

    fn ping(&self, args: &[&[u8]], out: &mut Vec<u8>) {
        let is_subscribed = !self.channels.is_empty() || !self.patterns.is_empty();
        match args {
            [] | [_] if is_subscribed && self.proto == Proto::Resp2 => {
                write::array(out, 2);
                write::bulk(out, b"pong");
                write::bulk(out, args.first().copied().unwrap_or_default());
            }
            [] => write::simple(out, "PONG"),
            [text] => write::bulk(out, text),
            _ => arity(out, "ping"),
        }
    }

    fn hello(&mut self, args: &[&[u8]], out: &mut Vec<u8>) {
        let proto = match args.first().map(|version| parse_i64(version)) {
            None => self.proto,
            Some(Some(2)) => Proto::Resp2,
            Some(Some(3)) => Proto::Resp3,
            Some(Some(_)) => return error(out, "NOPROTO unsupported protocol version"),
            Some(None) => {
                let text = "ERR Protocol version is not an integer or out of range";
                return error(out, text);
            }
        };
        let mut rest = args.get(1..).unwrap_or_default();
        let (mut name, mut login) = (None, None);
        while let Some(option) = rest.first() {
            rest = match rest {
                [_, user, password, more @ ..] if is(option, "auth") => {
                    login = Some(vec![user.to_vec(), password.to_vec()]);
                    more
                }
                [_, wanted, more @ ..] if is(option, "setname") => {
                    name = Some(wanted.to_vec());
                    more
                }
                _ => {
                    let option = String::from_utf8_lossy(option);
                    let text = format!("ERR Syntax error in HELLO option '{option}'");
                    return error(out, &text);
                }
            };
        }
        self.name = name.unwrap_or_else(|| std::mem::take(&mut self.name));
        self.login = login.unwrap_or_else(|| std::mem::take(&mut self.login));
        self.proto = proto;
        write::map(out, proto, 6);
        for (field, value) in [
            ("server", "valkey"),
            ("version", COMPATIBLE_VALKEY_VERSION),
            ("mode", "sentinel"),
        ] {
            write::bulk(out, field.as_bytes());
            write::bulk(out, value.as_bytes());
        }
        write::bulk(out, b"proto");
        write::int(out, if proto == Proto::Resp3 { 3 } else { 2 });
        write::bulk(out, b"id");
        write::int(out, self.id as i64);
        write::bulk(out, b"modules");
        write::array(out, 0);
    }

    fn client(&mut self, args: &[&[u8]], out: &mut Vec<u8>) {
        match args {
            [what, name] if is(what, "setname") => {
                self.name = name.to_vec();
                write::ok(out);
            }
            [what, _, _] if is(what, "setinfo") => write::ok(out),
            // Client libraries send these on every new connection, and Sentinel accepts them. They
            // concern keys and eviction, which this port does not have.
            [what, mode, ..] if is(what, "tracking") => switch(out, mode, ["on", "off"]),
            [what, mode] if is(what, "no-evict") || is(what, "no-touch") => {
                switch(out, mode, ["on", "off"]);
            }
            [what, mode] if is(what, "caching") => switch(out, mode, ["yes", "no"]),
            [what, _, ..] if is(what, "capa") => write::ok(out),
            [what, mode] if is(what, "reply") && is(mode, "on") => write::ok(out),
            [what] if is(what, "getname") && self.name.is_empty() => write::null(out, self.proto),
            [what] if is(what, "getname") => write::bulk(out, &self.name),
            [what] if is(what, "id") => write::int(out, self.id as i64),
            [what, ..] => {
                let what = String::from_utf8_lossy(what);
                let text = format!("ERR unknown subcommand '{what}'.");
                error(out, &text);
            }
            [] => arity(out, "client"),
        }
    }

    fn info(&self, args: &[&[u8]]) -> String {
        let wants = |section: &str| {
            let general = ["all", "default", "everything", section];
            let named = |arg: &&[u8]| general.iter().any(|name| is(arg, name));
            args.is_empty() || args.iter().any(named)
        };
        let mut sections = Vec::new();
        if wants("server") {
            sections.push(format!(
                "# Server\r\nredis_version:{}\r\nserver_name:valkey\r\n\
                 valkey_version:{COMPATIBLE_VALKEY_VERSION}\r\nredis_mode:sentinel\r\n\
                 server_mode:sentinel\r\nrun_id:{}\r\n",
                holdfast_executor::COMPATIBLE_REDIS_VERSION,
                self.view.id,
            ));
        }
        if wants("sentinel") {
            let primary = self.view.primary.as_ref();
            let count = primary.map_or(0, |_| self.names.len());
            let mut text = format!("# Sentinel\r\nsentinel_masters:{count}\r\nsentinel_tilt:0\r\n");
            for (n, name) in self.names.iter().enumerate().take(count) {
                let place = primary.map(|primary| primary.place(&self.way));
                let (host, port) = place.unwrap_or_default();
                let (slaves, sentinels) = (self.view.replicas.len(), self.view.sentinels.len() + 1);
                let is_down = primary.is_some_and(Node::is_down);
                let status = if is_down { "sdown" } else { "ok" };
                text += &format!(
                    "master{n}:name={name},status={status},address={host}:{port},slaves={slaves},\
                     sentinels={sentinels}\r\n"
                );
            }
            sections.push(text);
        }
        sections.join("\r\n")
    }

    fn of(&mut self, kind: Kind) -> &mut BTreeSet<Vec<u8>> {
        match kind {
            Kind::Channels => &mut self.channels,
            Kind::Patterns => &mut self.patterns,
        }
    }

    fn subscribe(&mut self, kind: Kind, names: &[&[u8]], out: &mut Vec<u8>) {
        let word = match kind {
            Kind::Channels => "subscribe",
            Kind::Patterns => "psubscribe",
        };
        if names.is_empty() {
            return arity(out, word);
        }
        let all = self.channels.iter().chain(&self.patterns).map(Vec::len);
        let all = all.chain(names.iter().map(|name| name.len()));
        if all.sum::<usize>() > SUBSCRIBED_MAX {
            return error(out, "ERR too many subscriptions");
        }
        for name in names {
            self.of(kind).insert(name.to_vec());
            self.confirm(word, Some(name), out);
        }
    }

    /// Unsubscribes from `names`, or from everything of this kind if `names` is empty.
    fn unsubscribe(&mut self, kind: Kind, names: &[&[u8]], out: &mut Vec<u8>) {
        let word = match kind {
            Kind::Channels => "unsubscribe",
            Kind::Patterns => "punsubscribe",
        };
        let names: Vec<Vec<u8>> = match names.is_empty() {
            true => self.of(kind).iter().cloned().collect(),
            false => names.iter().map(|name| name.to_vec()).collect(),
        };
        if names.is_empty() {
            self.confirm(word, None, out);
        }
        for name in names {
            self.of(kind).remove(&name);
            self.confirm(word, Some(&name), out);
        }
    }

    fn confirm(&self, word: &str, name: Option<&[u8]>, out: &mut Vec<u8>) {
        write::push(out, self.proto, 3);
        write::bulk(out, word.as_bytes());
        match name {
            Some(name) => write::bulk(out, name),
            None => write::null(out, self.proto),
        }
        write::int(out, (self.channels.len() + self.patterns.len()) as i64);
    }
}
