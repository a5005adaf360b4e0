//! The control messages on a migration link: `CLUSTER SYNCSLOTS …`.
//!
//! The subcommands are those of Valkey 9. Holdfast's additions, such as a position, are trailing
//! arguments, which Valkey ignores. `ADOPTED` is Holdfast-specific: Valkey learns of the new owner
//! only from the bus.
//!
//! Before the handoff is decided, each side sends the ID of the shard whose log contains the job.
//! The peer checks it against the ID that it learned from the bus, which may be stale. Without this
//! check, a side that lost the link after the decision could query the wrong shard. That shard
//! would not know the job, and keys would be lost.
//!
//! ```text
//! source → target   ESTABLISH SOURCE <node> NAME <job> SLOTSRANGE a b …   reply: +OK … or -ERR
//!                   ACK [<position sent>]
//!                   SELECT / RESTORE … / LOADKEYS … / any effect         the data, no replies
//!                   SNAPSHOT-EOF
//!                   PAUSED [<position> [<source shard>]]                 end of the data
//!                   FAILOVER-GRANTED                                     handed off, committed
//! target → source   ACK [<position committed>]
//!                   REQUEST-PAUSE                                        snapshot executed
//!                   REQUEST-FAILOVER [0 <target shard>]                  staged, committed
//!                   ADOPTED                                              adopted, committed
//!                   ACK 0 FAILED <reason>                                the link is about to close
//! ```

use holdfast_ids::ShardId;

/// A control message, in either direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LinkMessage {
    /// A heartbeat, with the stream position in bytes that the sender has committed (target) or
    /// sent (source).
    Ack(Option<u64>),
    /// All keys of the snapshot have been sent.
    SnapshotEof,
    /// The target has executed the snapshot and is ready for the source to pause writes.
    RequestPause,
    /// The source has paused writes, and the stream ends at this position. Includes the source's
    /// shard ID, except from a node without a log or an earlier release.
    Paused(Option<u64>, Option<ShardId>),
    /// All data is in the target's log, so the source may hand off. Includes the target's shard ID.
    RequestFailover(Option<ShardId>),
    /// The source has committed the handoff.
    FailoverGranted,
    /// The target has committed the adoption.
    Adopted,
}

impl LinkMessage {
    /// Returns the subcommand and arguments that follow `CLUSTER SYNCSLOTS`.
    fn parts(&self) -> (&'static str, Option<u64>, Option<ShardId>) {
        match *self {
            LinkMessage::Ack(position) => ("ACK", position, None),
            LinkMessage::SnapshotEof => ("SNAPSHOT-EOF", None, None),
            LinkMessage::RequestPause => ("REQUEST-PAUSE", None, None),
            LinkMessage::Paused(position, shard) => ("PAUSED", position, shard),
            LinkMessage::RequestFailover(shard) => ("REQUEST-FAILOVER", None, shard),
            LinkMessage::FailoverGranted => ("FAILOVER-GRANTED", None, None),
            LinkMessage::Adopted => ("ADOPTED", None, None),
        }
    }

    /// Appends the message as a RESP command.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let (word, position, shard) = self.parts();
        // Earlier releases expect a number after the subcommand and ignore the rest, so a shard ID
        // needs a position before it.
        let position = position.or(shard.map(|_| 0));
        let mut argv = vec!["CLUSTER".to_string(), "SYNCSLOTS".into(), word.into()];
        argv.extend(position.map(|position| position.to_string()));
        argv.extend(shard.map(|shard| shard.to_string()));
        encode_command(&argv, out);
    }

    /// Parses the arguments after `CLUSTER SYNCSLOTS`. Returns `None` if they are not a valid
    /// message.
    pub fn parse(args: &[&[u8]]) -> Option<LinkMessage> {
        let (word, rest) = args.split_first()?;
        let position = match rest.first() {
            None => None,
            Some(digits) => Some(std::str::from_utf8(digits).ok()?.parse().ok()?),
        };
        let shard = match rest.get(1) {
            None => None,
            Some(text) => Some(ShardId::parse(text)?),
        };
        let word = word.to_ascii_uppercase();
        Some(match word.as_slice() {
            b"ACK" => LinkMessage::Ack(position),
            b"SNAPSHOT-EOF" => LinkMessage::SnapshotEof,
            b"REQUEST-PAUSE" => LinkMessage::RequestPause,
            b"PAUSED" => LinkMessage::Paused(position, shard),
            b"REQUEST-FAILOVER" => LinkMessage::RequestFailover(shard),
            b"FAILOVER-GRANTED" => LinkMessage::FailoverGranted,
            b"ADOPTED" => LinkMessage::Adopted,
            _ => return None,
        })
    }
}

/// Valkey reads this as a heartbeat. Release 1.0 closes the link, as the target is about to.
const FAILURE: [&[u8]; 5] = [b"CLUSTER", b"SYNCSLOTS", b"ACK", b"0", b"FAILED"];
const REASON_BYTES_MAX: usize = 512;

/// Appends a target's notice of why it has refused the data.
pub fn encode_failure(reason: &str, out: &mut Vec<u8>) {
    let reason = &reason.as_bytes()[..reason.len().min(REASON_BYTES_MAX)];
    encode_command(&[&FAILURE[..], &[reason]].concat(), out);
}

/// Returns the reason if the command is such a notice.
pub fn parse_failure(argv: &[&[u8]]) -> Option<String> {
    let reason = argv.strip_prefix(&FAILURE)?.first()?;
    Some(String::from_utf8_lossy(reason).into_owned())
}

/// Appends `argv` as a RESP array of bulk strings.
pub fn encode_command<A: AsRef<[u8]>>(argv: &[A], out: &mut Vec<u8>) {
    out.extend_from_slice(format!("*{}\r\n", argv.len()).as_bytes());
    for arg in argv {
        let arg = arg.as_ref();
        out.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_valkeys_commands() {
        let mut out = Vec::new();
        LinkMessage::Paused(Some(77), None).encode(&mut out);
        assert_eq!(
            String::from_utf8_lossy(&out),
            "*4\r\n$7\r\nCLUSTER\r\n$9\r\nSYNCSLOTS\r\n$6\r\nPAUSED\r\n$2\r\n77\r\n"
        );
        let check = |args: &[&str], expect: Option<LinkMessage>| {
            let args: Vec<&[u8]> = args.iter().map(|a| a.as_bytes()).collect();
            assert_eq!(LinkMessage::parse(&args), expect, "{args:?}");
        };
        check(&["paused", "77"], Some(LinkMessage::Paused(Some(77), None)));
        check(&["ACK"], Some(LinkMessage::Ack(None)));
        check(&["ACK", "x"], None);
        check(&["PAUSED", "77", "x"], None);
        check(&["establish"], None);
        check(&[], None);
    }

    /// A link message must carry the shard ID after a number. An earlier release cannot parse a
    /// shard ID in place of the number, and would close the link.
    #[test]
    fn shard_id_follows_a_number() {
        let shard = Some(ShardId([0xab; 20]));
        for (message, expect) in [
            (LinkMessage::Paused(Some(77), shard), ["PAUSED", "77"]),
            (
                LinkMessage::RequestFailover(shard),
                ["REQUEST-FAILOVER", "0"],
            ),
        ] {
            let mut out = Vec::new();
            message.encode(&mut out);
            let text = String::from_utf8(out).unwrap();
            let words: Vec<&str> = text.split("\r\n").skip(6).step_by(2).collect();
            assert_eq!(words[..2], expect);
            assert_eq!(words[2], "ab".repeat(20));
            let args: Vec<&[u8]> = words[..3].iter().map(|word| word.as_bytes()).collect();
            assert_eq!(LinkMessage::parse(&args), Some(message));
        }
    }
}
