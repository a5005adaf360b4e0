//! What a server's answer means for a key.

use super::batch::Aim;
use holdfast_client::cluster::Redirection;
use holdfast_client::{Address, Reply};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The key is restored, or would be.
    Done,
    /// The key is there already and stays as it is.
    Kept,
    /// This node has the slot.
    Moved(Address),
    /// This node has the key, or is to get it.
    Ask(Address),
    /// Not now. If it `may_be_done`, the command can have had its effect, or still have it.
    Later { may_be_done: bool, reason: String },
    /// Not this key.
    Refused(String),
    /// No key, until somebody has changed something.
    Stop(String),
}

impl Answer {
    /// The meaning of what the node at `from` has answered.
    pub fn of(reply: &Reply, aim: Aim, from: &Address) -> Answer {
        let text = match reply {
            Reply::Error(text) => text,
            Reply::Int(1..) if aim == Aim::Look => return Answer::Kept,
            _ => return Answer::Done,
        };
        match Redirection::parse(text, from) {
            Some(Redirection::Moved(_, node)) => return Answer::Moved(node),
            Some(Redirection::Ask(node)) => return Answer::Ask(node),
            None => {}
        }
        let reason = String::from_utf8_lossy(text).into_owned();
        match reason.split(' ').next().unwrap_or_default() {
            "BUSYKEY" => Answer::Kept,
            "UNCERTAIN" => Answer::Later {
                may_be_done: true,
                reason,
            },
            "TRYAGAIN" | "CLUSTERDOWN" | "LOADING" | "BUSY" | "NOREPLICAS" | "MASTERDOWN" => {
                Answer::Later {
                    may_be_done: false,
                    reason,
                }
            }
            "OOM" | "MISCONF" | "READONLY" | "NOAUTH" | "NOPERM" | "WRONGPASS" | "DENIED" => {
                Answer::Stop(reason)
            }
            _ => Answer::Refused(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers() {
        let from = Address::Tcp("10.0.0.1".into(), 1);
        let of = |text: &str| Answer::of(&Reply::Error(text.into()), Aim::Keep, &from);
        assert_eq!(of("BUSYKEY Target key name already exists."), Answer::Kept);
        assert_eq!(
            of("MOVED 1 :2"),
            Answer::Moved(Address::Tcp("10.0.0.1".into(), 2))
        );
        for (text, may_be_done) in [("UNCERTAIN x", true), ("CLUSTERDOWN x", false)] {
            let reason = text.to_owned();
            let later = Answer::Later {
                may_be_done,
                reason,
            };
            assert_eq!(of(text), later);
        }
        assert!(matches!(of("ERR Bad data format"), Answer::Refused(_)));
        assert!(matches!(of("OOM x"), Answer::Stop(_)));
        let ok = Reply::Simple(b"OK".to_vec());
        assert_eq!(Answer::of(&ok, Aim::Keep, &from), Answer::Done);
        assert_eq!(Answer::of(&Reply::Int(1), Aim::Look, &from), Answer::Kept);
        assert_eq!(Answer::of(&Reply::Int(0), Aim::Look, &from), Answer::Done);
    }
}
