//! The `HOLDFAST STANDBY` commands. Structured arguments and replies are [`Wire`] bulk strings.

use crate::{Change, Report, Wire};
use holdfast_feed::Malformed;
use holdfast_ids::ShardId;

#[derive(Clone, PartialEq, Eq)]
pub enum Request {
    /// `STATUS` returns a [`Report`].
    Status,
    /// `CHANGE change` returns `OK` after the commit, or a [`Refusal`](crate::Refusal).
    Change(Box<Change>),
    /// `PROBE address TLS|PLAIN` returns `OK` if the node can connect as a link would.
    Probe { address: String, is_tls: bool },
    /// `LOGIN secret` returns `OK`, and makes the connection a link.
    Login([u8; 32]),
    /// `HELLO report` returns the receiver's [`Report`].
    Hello(Box<Report>),
    /// `LOCATE shard` returns the addresses of the nodes that are listed as that shard's primary.
    Locate(ShardId),
    /// `SETTINGS` returns the users and settings that a standby follows.
    Settings,
}

impl Request {
    /// Returns the whole command.
    pub fn to_args(&self) -> Vec<Vec<u8>> {
        let (name, rest) = match self {
            Request::Status => ("STATUS", vec![]),
            Request::Change(change) => ("CHANGE", vec![change.encode()]),
            Request::Probe { address, is_tls } => {
                let transport = if *is_tls { "TLS" } else { "PLAIN" };
                ("PROBE", vec![address.as_str().into(), transport.into()])
            }
            Request::Login(secret) => ("LOGIN", vec![secret.to_vec()]),
            Request::Hello(report) => ("HELLO", vec![report.encode()]),
            Request::Locate(shard) => ("LOCATE", vec![shard.encode()]),
            Request::Settings => ("SETTINGS", vec![]),
        };
        ["HOLDFAST", "STANDBY", name]
            .into_iter()
            .map(Vec::from)
            .chain(rest)
            .collect()
    }

    /// Parses the arguments after `HOLDFAST STANDBY`.
    pub fn parse(args: &[&[u8]]) -> Result<Request, Malformed> {
        const SYNTAX: Malformed = Malformed("HOLDFAST STANDBY command");
        let (name, rest) = args.split_first().ok_or(SYNTAX)?;
        Ok(match (name.to_ascii_uppercase().as_slice(), rest) {
            (b"STATUS", []) => Request::Status,
            (b"CHANGE", [change]) => Request::Change(Box::new(Change::decode(change)?)),
            (b"PROBE", [address, transport]) => Request::Probe {
                address: String::from_utf8(address.to_vec()).map_err(|_| SYNTAX)?,
                is_tls: match transport.to_ascii_uppercase().as_slice() {
                    b"TLS" => true,
                    b"PLAIN" => false,
                    _ => return Err(SYNTAX),
                },
            },
            (b"LOGIN", [secret]) => Request::Login((*secret).try_into().map_err(|_| SYNTAX)?),
            (b"HELLO", [report]) => Request::Hello(Box::new(Report::decode(report)?)),
            (b"LOCATE", [shard]) => Request::Locate(ShardId::decode(shard)?),
            (b"SETTINGS", []) => Request::Settings,
            _ => return Err(SYNTAX),
        })
    }
}
