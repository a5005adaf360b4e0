//! `holdfast-server rebuild-shard`: recovers a shard that has permanently lost a majority of its
//! voters.

use crate::stopped::{CONFIRMATION, Outcome, Stopped};
use holdfast_args::{ArgMatches, Command, flag};
use holdfast_control::survivor;
use holdfast_ids::JobId;
use holdfast_raft_log::{EntryId, Role, Survivor, find_damage, inspect, salvage};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::process::ExitCode;

const DETAILS: &str = "\
For a shard under 'durability quorum' that has permanently lost a majority of its voters. Makes one \
remaining data node the only voter of its shard, with all the data that it has. The node must be \
stopped. Without --accept-data-loss, the command only reports what it finds.";

/// The definition of the command line.
pub fn command() -> Command {
    holdfast_args::command(
        "rebuild-shard",
        "Make a surviving node the only voter of its shard",
        DETAILS,
    )
    .args(Stopped::args())
    .arg(flag("accept-data-loss", "Rebuild the shard"))
}

/// Runs the command with the arguments that follow `rebuild-shard`.
pub fn run(args: impl Iterator<Item = OsString>) -> ExitCode {
    Stopped::run(command(), args, rebuild)
}

fn rebuild(node: &Stopped, matches: &ArgMatches) -> Outcome {
    let (Stopped { disk, group, .. }, is_confirmed) = (node, matches.get_flag("accept-data-loss"));
    if let Some(damage) = node.wait(find_damage(disk, group))? {
        // The log only continues the snapshot, so no data precedes damage to the snapshot.
        if !is_confirmed && damage.contains(&*group.join("snapshots").to_string_lossy()) {
            Err(format!(
                "Nothing can be rebuilt from this node, because its snapshot is damaged. Found:\n\
                 {damage}\n\
                 Keep the directories of all nodes. Use another data node or a backup: see \
                 docs/recovery.md. Nothing was changed."
            ))?;
        }
        println!(
            "THIS NODE'S FILES ARE DAMAGED: {damage}\n\
             A rebuild loses every write after the damage. If another data node of the shard is \
             left, start\nboth and let this one repair itself, or rebuild from that one.\n"
        );
        if is_confirmed {
            let salvaged = node.wait(salvage(disk, group));
            salvaged.map_err(|e| format!("Nothing can be rebuilt from this node: {e}"))?;
        } else if node.wait(inspect(disk, group)).is_err() {
            println!("Nothing was changed. To keep what precedes the damage, add {CONFIRMATION}.");
            return Ok(false);
        }
    }
    let found = node.wait(inspect(disk, group))?;
    let undecided = node.wait(survivor::undecided(disk, group))?;
    // Only a durable server keeps its `nodes.conf` inside the `raft` directory.
    let is_server = group.with_file_name("nodes.conf").exists();
    print!("{}", describe(&found, &undecided, is_server));
    if found.damaged_attachments > 0 {
        println!(
            "\nMISSING OR TRUNCATED SEGMENTS: {}. Their cold values are lost in a rebuild from this node.",
            found.damaged_attachments
        );
    }
    if !is_confirmed {
        println!(
            "\nNothing was changed. {}",
            match found.role {
                Role::Data => format!("To rebuild the shard from this node, add {CONFIRMATION}."),
                Role::Witness => "A witness holds no data: rebuild from a data node.".to_owned(),
            }
        );
        return Ok(false);
    }
    node.wait(survivor::rebuild(disk, group))?;
    let next = match is_server {
        true => {
            "Start it as before: it serves all the data it has. Then start new nodes with empty \
             directories and the same 'durable-nodes': they join automatically."
        }
        false => {
            "Start it; it leads the shard with all the data it has. Then start new nodes with \
             empty directories and run 'holdfast apply', or add them with 'holdfast node add' and \
             remove the lost ones.\nIf slots were being migrated to or from this shard, run CLUSTER \
             GETHELDSLOTS there once the cluster is healthy: it lists keys that need your \
             decision."
        }
    };
    println!(
        "\nDone: this node is the only voter of shard {}. {next}\n\
         All nodes of the shard need this version or a later one from now on.",
        found.shard
    );
    Ok(true)
}

fn name_of(found: &Survivor) -> String {
    let name = found.name().map(|name| name.to_string());
    name.unwrap_or_else(|| "that is not a member".into())
}

/// Returns whether the survivor needs a witness, and nothing else, to elect a primary.
fn has_majority_with_witnesses(found: &Survivor) -> bool {
    let voters = || found.members.iter().filter(|(_, _, is_voter)| *is_voter);
    let witnesses = voters()
        .filter(|(_, it, _)| it.role == Role::Witness)
        .count();
    found.role == Role::Data
        && found.ended.is_none()
        && voters().any(|(id, ..)| *id == found.node)
        && witnesses > 0
        && (witnesses + 1) * 2 > voters().count()
}

fn describe(found: &Survivor, undecided: &BTreeMap<u64, JobId>, is_server: bool) -> String {
    let entry = |id: Option<EntryId>| match id {
        Some(id) => format!("entry {} of term {}", id.index, id.term),
        None => "nothing".to_owned(),
    };
    let kind = |role: Role| match role {
        Role::Data => "data",
        Role::Witness => "witness",
    };
    let mut out = format!(
        "Shard {}, node {} ({})\n\nMembers, as this node last knew them:\n",
        found.shard,
        name_of(found),
        kind(found.role)
    );
    for (id, member, voter) in &found.members {
        let votes = if *voter { "votes" } else { "does not vote" };
        let this = if *id == found.node { ", this node" } else { "" };
        out += &format!("  {}  {}, {votes}{this}\n", member.name, kind(member.role));
    }
    if found.name().is_none() {
        out += "This node is none of them: it was still joining, or had been removed. If they are \
             healthy, do not\nrebuild the shard from this node.\n";
    }
    out += &format!(
        "\nIts log ends with {}; known to be committed: {}; its snapshot covers: {}; newest term: {}.\n",
        entry(found.last),
        entry(found.committed),
        entry(found.snapshot),
        found.term
    );
    if let Some(last) = found.last {
        // Also show the leader's id, which the operator needs to compare the logs of two surviving
        // nodes. In openraft, one term can have several leaders, and entries from the leader with
        // the greater id replace those from the others.
        let leader = last.leader;
        out += &format!("The last entry was written by leader {leader} (its Raft ID).\n");
    }
    if let Some(why) = &found.ended {
        out += &format!(
            "\nTHIS NODE DOES NOT TAKE PART ANY MORE. Recorded reason:\n{why}.\nIf other nodes of \
             the shard are healthy, do not rebuild it from this node. They would be\nsuperseded, \
             and all data that this node lacks would be lost.\n"
        );
    }
    if found.lacks_committed() {
        out += "ACKNOWLEDGED WRITES ARE MISSING HERE: this node lacks entries that are known to \
             be committed.\n";
    }
    if has_majority_with_witnesses(found) {
        out += "\nIF THE WITNESS'S DISK SURVIVES, START THIS NODE AND THE WITNESS FIRST. They are a \
             majority, and can\nrecover the writes that a rebuild discards.\n";
    }
    for (index, job) in undecided {
        out += &format!(
            "\nEntry {index} hands slots to another shard (migration {job}), and is not known to \
             be committed.\nIt will be reverted, and this shard keeps the slots with their keys. \
             If the other shard has\ntaken them over, it keeps them, and the keys here are \
             quarantined.\n"
        );
    }
    out += "
What may be lost: every write after the last entry that the other voters acknowledged without this node, even if
a witness has it. This node cannot determine whether there are any.
If another data node of this shard survives, inspect it with this command first,
and rebuild from the node whose last entry has the higher term. If the terms are equal, choose the greater
leader ID (ordered 0 to 9, then a to f). Only if those are also equal, choose the higher entry index.
Unacknowledged writes that this node has will count as committed.
The other data nodes above must never run again with their current disks. This node rejects their messages, but
together they could continue as this shard with a divergent history. Rebuild the shard from one node only.
If this node was joining, or is an old copy, save the .snapshot file under 'raft' in the witness's directory: it may
have newer data. With tiering, save all of 'raft'.";
    if !is_server {
        out += "
Slots that were being migrated to this shard: this node may have only some of their keys, or may not
know that the shard had taken them over. It keeps these keys hidden until the source shard hands them
off, until another shard is known to have them, or until you decide. CLUSTER
GETHELDSLOTS lists them.
A witness may go on running, since other shards need it. Rejoin it to this shard with CLUSTER REPLICATE,
which deletes its data for this shard.";
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_ids::{MemberId, ShardId};

    fn found() -> Survivor {
        Survivor {
            damaged_attachments: 0,
            shard: ShardId([1; 20]),
            node: MemberId([2; 20]),
            role: Role::Data,
            members: Vec::new(),
            term: 5,
            last: None,
            committed: None,
            snapshot: None,
            ended: None,
        }
    }

    /// The rebuild report must warn if the node was excluded from its shard. Its data may then be a
    /// stale copy of a shard that is still healthy.
    #[test]
    fn report_warns_if_the_node_was_expelled() {
        let found = Survivor {
            ended: Some("an old copy".into()),
            ..found()
        };
        let text = describe(&found, &BTreeMap::new(), false);
        assert!(text.contains("\nan old copy.\n"), "{text}");
    }

    /// The rebuild report must name the leader that wrote the last entry. In openraft one term can
    /// have several leaders, so of two logs that end in the same term, the longer one is not
    /// necessarily the newer. Only the leader id shows which one has the acknowledged writes.
    #[test]
    fn report_names_the_leader_of_the_last_entry() {
        let leader = MemberId([0xb7; 20]);
        let last = EntryId {
            term: 5,
            leader,
            index: 50,
        };
        let found = Survivor {
            last: Some(last),
            ..found()
        };
        let text = describe(&found, &BTreeMap::new(), false);
        assert!(text.contains(&format!("leader {leader}")), "{text}");
        assert!(text.contains("the greater\nleader"), "{text}");
    }

    #[test]
    fn report_advises_a_start_if_the_node_and_the_witness_are_a_majority() {
        use Role::{Data, Witness};
        for (roles, is_advised) in [
            (&[Data, Data, Witness][..], true),
            (&[Data, Data, Data, Witness], false),
            (&[Data], false),
            (&[Witness, Data, Data], false),
        ] {
            let member = |(role, id): (&Role, u8)| {
                let member = holdfast_raft_log::Member {
                    name: holdfast_ids::NodeId([id; 20]),
                    role: *role,
                    level: 1,
                };
                (MemberId([id; 20]), member, true)
            };
            let found = Survivor {
                role: roles[0],
                members: roles.iter().zip(2..).map(member).collect(),
                ..found()
            };
            let text = describe(&found, &BTreeMap::new(), false);
            assert_eq!(text.contains("THE WITNESS FIRST"), is_advised, "{text}");
        }
    }

    /// The rebuild report must warn if the node is not a member, because the shard's actual members
    /// would stop serving in favor of the rebuilt node.
    #[test]
    fn report_warns_if_the_node_is_not_a_member() {
        let text = describe(&found(), &BTreeMap::new(), false);
        assert!(text.contains("This node is none of them"), "{text}");
    }

    #[test]
    fn report_for_a_durable_server_names_no_cluster_command() {
        let text = describe(&found(), &BTreeMap::new(), true);
        assert!(!text.contains("CLUSTER"), "{text}");
    }

    /// The rebuild report must advise keeping the witness. Wiping the witness would also remove it
    /// from other shards, one of which may already be missing a data node.
    #[test]
    fn report_advises_keeping_the_witness() {
        let text = describe(&found(), &BTreeMap::new(), false);
        assert!(text.contains("A witness may go on"), "{text}");
    }
}
