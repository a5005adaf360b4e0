//! Who else uses a server: one that is about to be detached, or one that is about to have writes
//! wait.

use crate::common::peer::{Peer, Trouble};
use holdfast_client::{Info, Reply};
use std::thread::sleep;
use std::time::Duration;

/// The types of clients that are meant. Others are the server's primary and its replicas.
const TYPES: [&str; 2] = ["normal", "pubsub"];

/// So many are named.
const NAMED_MAX: usize = 5;

/// A write that takes longer is taken to wait for the end of a pause.
const WRITE_MAX: Duration = Duration::from_secs(1);

/// What a connection is called while its program has clients switch. What follows is its own.
const SWITCHES: &str = "holdfast-migrate-";

/// Clients that are connected, each described in a line. This program is left out.
///
/// # Errors
/// Either [`Trouble`].
pub fn connected(peer: &mut Peer) -> Result<Vec<String>, Trouble> {
    let own = match peer.call(&["CLIENT", "ID"])? {
        Reply::Int(id) => id.to_string(),
        _ => String::new(),
    };
    let mut clients = Vec::new();
    for kind in TYPES {
        let list = peer.text(&["CLIENT", "LIST", "TYPE", kind])?;
        clients.extend(list.lines().filter_map(|line| described(line, &own)));
    }
    Ok(clients)
}

/// Closes the connections of all clients, and waits for so long. Returns how many connections were
/// made meanwhile, and the clients that are connected then. Some clients connect anew for each
/// command.
///
/// # Errors
/// Either [`Trouble`].
pub fn come_back(peer: &mut Peer, patience: Duration) -> Result<(u64, Vec<String>), Trouble> {
    let before = peer.facts()?.connections;
    for kind in TYPES {
        peer.call(&["CLIENT", "KILL", "TYPE", kind, "SKIPME", "yes"])?;
    }
    sleep(patience);
    let made = peer.facts()?.connections.saturating_sub(before);
    Ok((made, connected(peer)?))
}

/// A name for [`claim`], which no other run of this program has.
pub fn own_name() -> String {
    format!("{SWITCHES}{:016x}", rand::random::<u64>())
}

/// Says at a server, by this name, that its clients are about to switch. Returns other runs of this
/// program that say so as well, each described in a line. Of two that begin at the same time at
/// least one hears of the other.
///
/// # Errors
/// Either [`Trouble`].
pub fn claim(peer: &mut Peer, name: &str) -> Result<Vec<String>, Trouble> {
    peer.be_called(name)?;
    let list = peer.text(&["CLIENT", "LIST", "TYPE", "normal"])?;
    let others = list.lines().filter(|line| {
        let known = field(line, "name");
        known.starts_with(SWITCHES) && known != name
    });
    Ok(others.filter_map(|line| described(line, "")).collect())
}

/// Whether writes are executed, so that nobody has them wait. Many versions do not say that. So a
/// command is tried that waits as writes do, and changes nothing: there is no key of this name. It
/// counts as a read otherwise: the user of this program may lack the right to write, and a server
/// may refuse writes for other reasons.
pub fn can_write(peer: &mut Peer, name: &str) -> bool {
    peer.call_within(&["PFCOUNT", name], WRITE_MAX).is_ok()
}

/// Ends a pause of writes at a replica if an earlier run of this program may have left it, and no
/// other one has clients switch. Such a pause lasts for `longest` at most. While it does, the replica
/// takes nothing from its primary. Versions that do not tell how long a pause lasts are left alone.
///
/// # Errors
/// Either [`Trouble`]. The pause ends by itself.
pub fn end_left_pause(peer: &mut Peer, name: &str, longest: Duration) -> Result<(), Trouble> {
    if !may_be_left(&peer.info(&["INFO", "clients"])?, longest) {
        return Ok(());
    }
    let ended = match claim(peer, name) {
        Ok(others) if others.is_empty() => peer.call(&["CLIENT", "UNPAUSE"]).map(drop),
        others => others.map(drop),
    };
    peer.drop_name();
    ended
}

/// Whether `INFO clients` tells of a pause of writes that lasts for no longer than that.
fn may_be_left(info: &Info, longest: Duration) -> bool {
    let left_ms = info.number("paused_timeout_milliseconds");
    info.get("paused_reason") == Some("client_pause")
        && info.get("paused_actions") == Some("write")
        && left_ms.is_some_and(|ms| Duration::from_millis(ms) <= longest)
}

/// The first clients, each in a line of its own, and how many more there are.
pub fn named(clients: &[String]) -> String {
    let mut text = String::new();
    for client in clients.iter().take(NAMED_MAX) {
        text += &format!("\n  {client}");
    }
    if let Some(more @ 1..) = clients.len().checked_sub(NAMED_MAX) {
        text += &format!("\n  and {more} more");
    }
    text
}

/// What a line of `CLIENT LIST` says under this name.
fn field<'a>(line: &'a str, name: &str) -> &'a str {
    let mut fields = line.split(' ').filter_map(|field| field.split_once('='));
    let found = fields.find(|(known, _)| *known == name);
    found.map_or("", |(_, value)| value)
}

/// A line of `CLIENT LIST` for people. `None`: it is that of the client with the number `own`.
fn described(line: &str, own: &str) -> Option<String> {
    let name = match field(line, "name") {
        "" => String::new(),
        name => format!(" ({name})"),
    };
    let [address, command, idle_s] = ["addr", "cmd", "idle"].map(|name| field(line, name));
    (field(line, "id") != own).then(|| format!("{address}{name}: {command} {idle_s} s ago"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Somebody else may count on a longer one, or on one of all commands.
    #[test]
    fn a_pause_of_somebody_else_is_told_apart() {
        let may_be = |reason: &str, actions: &str, ms: u32| {
            let info = format!(
                "# Clients\r\npaused_reason:{reason}\r\npaused_actions:{actions}\r\n\
                 paused_timeout_milliseconds:{ms}\r\n"
            );
            may_be_left(&info.into(), Duration::from_secs(20))
        };
        assert!(may_be("client_pause", "write", 20_000));
        assert!(!may_be("client_pause", "write", 20_001));
        assert!(!may_be("client_pause", "all", 5));
        assert!(!may_be("failover_in_progress", "write", 5));
        assert!(!may_be("none", "none", 0));
        assert!(!may_be_left(&"blocked_clients:1\r\n".into(), Duration::MAX));
    }

    #[test]
    fn clients_are_named_but_for_this_program() {
        let line = |id: u32, name: &str| {
            format!(
                "id={id} addr=10.0.0.9:{id} laddr=10.0.0.1:6379 fd=8 name={name} age=9 idle=3 flags=N db=0 \
                 cmd=incr user=default redir=-1"
            )
        };
        assert_eq!(described(&line(7, ""), "7"), None);
        let clients: Vec<String> = [line(7, ""), line(8, "worker")]
            .iter()
            .filter_map(|line| described(line, "1"))
            .collect();
        assert_eq!(
            named(&clients),
            "\n  10.0.0.9:7: incr 3 s ago\n  10.0.0.9:8 (worker): incr 3 s ago"
        );
        assert!(named(&vec![clients[0].clone(); 7]).ends_with("\n  and 2 more"));
        assert_eq!(named(&[]), "");
    }
}
