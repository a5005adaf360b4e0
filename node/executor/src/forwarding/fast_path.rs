//! The fast path for forwarding a *plain* command, which reads or writes keys, does not block,
//! and involves no connection state. [`Forwarding::keep_command`] is the general form.

use super::links::Forwarding;
use super::suspects::is_light;
use crate::connection::argv::SHARED_BYTES_MIN;
use crate::connection::forward_queue::lane::{Command, Effect};
use crate::connection::forward_queue::{Awaited, Heading};
use crate::connection::side::Side;
use crate::connection::{Connection, ReplyMode};
use crate::table::{Entry, Run};
use holdfast_engine::{Flags, Group};
use holdfast_resp::write;

/// Returns the effect of a plain command, or `None` for any other.
pub(super) fn plain_effect(entry: &Entry) -> Option<Effect> {
    const SPECIAL: Flags = Flags::BLOCKING.and(Flags::PUBSUB).and(Flags::ASKING);
    let spec = entry.spec;
    let is_plain = matches!(entry.run, Run::Data(_))
        && !spec.keys.is_empty()
        && !matches!(spec.group, Group::Module | Group::Cluster)
        && !spec.flags.has_any(SPECIAL);
    is_plain.then(|| match spec.flags.has(Flags::WRITE) {
        true => Effect::Writes,
        false => Effect::Reads,
    })
}

/// Returns whether nothing but the command decides how it is forwarded for this client.
fn is_plain_client(c: &Connection) -> bool {
    c.reply == ReplyMode::On
        && c.tracking.is_none()
        && c.subs.is_none()
        && !c.transaction.is_open()
        && !c.options.readonly()
        && !c.options.capa_redirect()
}

/// Like [`write::command`], but faster for arguments of the typical length of a key.
fn encode(out: &mut Vec<u8>, argv: &[&[u8]]) {
    write::array(out, argv.len());
    for arg in argv {
        match u8::try_from(arg.len()) {
            Ok(len @ ..10) => out.extend_from_slice(&[b'$', b'0' + len, b'\r', b'\n']),
            Ok(len @ ..100) => {
                out.extend_from_slice(&[b'$', b'0' + len / 10, b'0' + len % 10, b'\r', b'\n']);
            }
            _ => {
                write::bulk(out, arg);
                continue;
            }
        }
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
}

impl Forwarding {
    /// Queues a command if it is plain and the client has forwarded before. Returns whether it did.
    pub(crate) fn keep_plain(
        &mut self,
        c: &mut Connection,
        (entry, argv): (&Entry, &[&[u8]]),
        heading: Option<Heading>,
        now_ms: u64,
    ) -> bool {
        let is_small = || argv.iter().all(|it| it.len() < SHARED_BYTES_MIN);
        let effect = plain_effect(entry).filter(|_| is_plain_client(c) && is_small());
        let (Some(effect), Some(Side::Client(passed))) = (effect, c.forwarding.as_deref_mut())
        else {
            return false;
        };
        c.activity.count_commands(1);
        let lane = passed.lane_for(heading);
        let bytes = &mut passed.lanes[lane].bytes;
        let before = bytes.len();
        encode(bytes, argv);
        let len = bytes.len() - before;
        let command = Command {
            len,
            since_ms: now_ms,
            arrival: self.arrivals.number(),
            effect,
            is_light: is_light(entry, argv),
            slot: heading.and_then(|it| it.slot),
            ..Command::default()
        };
        let awaited = Awaited {
            lane,
            len,
            is_barrier: heading.is_some_and(|it| it.is_barrier),
            ..Awaited::default()
        };
        passed.push(command, awaited, c.db, now_ms);
        if !std::mem::replace(&mut passed.is_listed, true) {
            self.listed.push(c.conn);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::super::placement::leaves_proxy;
    use super::*;
    use crate::table::{Special, Table};
    use holdfast_engine::policy::Repeat;

    #[test]
    fn plain_commands_need_no_special_handling() {
        let table = Table::shared();
        let effect = |name| plain_effect(table.by_name(name).unwrap());
        assert_eq!(effect(b"get"), Some(Effect::Reads));
        assert_eq!(effect(b"set"), Some(Effect::Writes));
        assert_eq!([effect(b"migrate"), effect(b"xread")], [None; 2]);
        for entry in table.entries() {
            let is_special = !matches!(entry.spec.repeat, Repeat::Safe | Repeat::Write)
                || entry.runs_scripts
                || entry.special != Special::None
                || !leaves_proxy(entry);
            let name = &entry.full_name;
            assert!(!is_special || plain_effect(entry).is_none(), "{name}");
        }
    }

    #[test]
    fn arguments_of_any_length_are_encoded() {
        let argv: Vec<&[u8]> = (0..300).map(|len| &[b'x'; 300][..len]).collect();
        let (mut fast, mut general) = (Vec::new(), Vec::new());
        encode(&mut fast, &argv);
        write::command(&mut general, &argv);
        assert!(fast == general);
    }
}
