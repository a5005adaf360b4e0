//! Removals, and what a node reports about other members.

use super::*;

#[tokio::test]
async fn no_member_is_admitted_while_joins_are_suspended() {
    let server = RaftServer::new(Arc::new(Nowhere));
    let [me, new] = [2, 3].map(|n| MemberId([n; 20]));
    let [name, other] = [5, 6].map(|n| NodeId([n; 20]));
    let config = GroupConfig::new(ShardId([1; 20]), name, me, Role::Data, "/group".into());
    let (group, core) = start(config, MemDisk::new(), &server).await;
    group.initialize().await.expect("a new shard");
    let member = Member {
        name: other,
        role: Role::Data,
        level: 1,
    };
    let until_answer = async |expected| {
        let retry = async {
            while core.step_add(new, member.clone(), false).await != expected {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let answered = tokio::time::timeout(Duration::from_secs(10), retry).await;
        answered.expect("the expected answer");
    };
    let suspended = group.suspend_joins().await;
    let busy = crate::ChangeError::Busy("the leader is leaving the shard".into());
    until_answer(Err(busy)).await;
    assert!(!group.has_member(other));
    drop(suspended);
    until_answer(Ok(false)).await;
    group.stop().await;
    server.stop().await;
}

/// A removal request that a network failure has delayed until after the node rejoined must not
/// remove the node.
#[tokio::test]
async fn late_removal_does_not_affect_a_rejoined_node() {
    use wire::member_reply::Outcome;

    let server = RaftServer::new(Arc::new(Nowhere));
    let shard = ShardId([1; 20]);
    let [me, before, now] = [2, 3, 4].map(|n| MemberId([n; 20]));
    let [name, other] = [5, 6].map(|n| NodeId([n; 20]));
    let config = GroupConfig::new(shard, name, me, Role::Data, "/group".into());
    let (group, core) = start(config, MemDisk::new(), &server).await;
    group.initialize().await.expect("a new shard");
    let member = Member {
        name: other,
        role: Role::Data,
        level: 1,
    };
    let has_joined = || {
        let metrics = core.metrics();
        let members = metrics.committed_membership_config.membership();
        members.get_node(&now).is_some()
    };
    let joined = async {
        while !has_joined() {
            // Retry until this node has been elected.
            let _ = core.step_add(now, member.clone(), false).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let joined = tokio::time::timeout(Duration::from_secs(10), joined).await;
    joined.expect("it is taken in");

    let leave = async |meant: MemberId| {
        let mut request = tonic::Request::new(wire::LeaveRequest {
            route: Some(wire::Route {
                group: Bytes::copy_from_slice(&shard.0),
                from: id_bytes(&now),
                to: id_bytes(&me),
                incarnation: 1,
                nonce: 1,
            }),
            name: Bytes::copy_from_slice(&other.0),
            node: id_bytes(&meant),
            committed: None,
        });
        request.extensions_mut().insert(shard);
        let shared = server.shared.clone();
        let reply = Service { shared }.leave(request).await;
        reply.expect("an answer").into_inner().outcome()
    };
    assert_eq!(leave(before).await, Outcome::InProgress);
    assert!(has_joined());
    let left = async {
        while has_joined() {
            leave(now).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let left = tokio::time::timeout(Duration::from_secs(10), left).await;
    left.expect("it is removed");
    group.stop().await;
    server.stop().await;
}

/// A leader that is transferring leadership must never reply `Removed`, because the requester would
/// then delete its log. The answer could be wrong: the others may already have elected a new
/// leader, which may have added the requester without this node knowing.
#[tokio::test]
async fn transferring_leader_never_replies_removed() {
    let server = RaftServer::new(Arc::new(Nowhere));
    let shard = ShardId([1; 20]);
    let [me, other] = [2, 3].map(|n| MemberId([n; 20]));
    let name = NodeId([4; 20]);
    let config = GroupConfig::new(shard, name, me, Role::Data, "/group".into());
    let (group, core) = start(config, MemDisk::new(), &server).await;
    group.initialize().await.expect("a new shard");
    let answer = async || core.step_add(other, Member::default(), true).await;
    let leads = async {
        // Retry until this node has been elected.
        while answer().await != Err(ChangeError::Removed) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let leads = tokio::time::timeout(Duration::from_secs(10), leads).await;
    leads.expect("it leads");
    SharedState::lock(&core.shared).leaving = Some(core.metrics().vote.leader_id);
    let answer = answer().await;
    assert!(matches!(answer, Err(ChangeError::Busy(_))), "{answer:?}");
    group.stop().await;
    server.stop().await;
}

/// A node restored from a backup taken when it was the only voter elects itself leader until
/// another member contacts it. It must never reply `Removed` to a member that joined after the
/// backup, because that member would delete its log.
#[tokio::test]
async fn stale_sole_voter_never_replies_removed() {
    use wire::member_reply::Outcome;

    let server = RaftServer::new(Arc::new(Nowhere));
    let shard = ShardId([1; 20]);
    let [me, other] = [2, 3].map(|n| MemberId([n; 20]));
    let [name, its] = [4, 5].map(|n| NodeId([n; 20]));
    let config = GroupConfig::new(shard, name, me, Role::Data, "/group".into());
    let started = Group::start(config, Arc::new(MemDisk::new()), NoApp, &server).await;
    let group = started.expect("an empty log");
    group.initialize().await.expect("a new shard");
    // The other node sends a join request to check its membership, then a leave request.
    let ask = async |committed: Option<LogId>| {
        let committed = committed.as_ref().map(log_id_to_wire);
        let route = Some(wire::Route {
            group: Bytes::copy_from_slice(&shard.0),
            from: id_bytes(&other),
            to: Bytes::new(),
            incarnation: 1,
            nonce: 1,
        });
        let mut join = tonic::Request::new(wire::JoinRequest {
            route: route.clone(),
            member: Some(member_to_wire(&other, &Member::default())),
            has_log: true,
            committed: committed.clone(),
            ..wire::JoinRequest::default()
        });
        let mut leave = tonic::Request::new(wire::LeaveRequest {
            route,
            name: Bytes::copy_from_slice(&its.0),
            node: id_bytes(&other),
            committed,
        });
        join.extensions_mut().insert(shard);
        leave.extensions_mut().insert(shard);
        let shared = server.shared.clone();
        let service = Service { shared };
        let joined = service.join(join).await.expect("an answer");
        let left = service.leave(leave).await.expect("an answer");
        [joined, left].map(|reply| reply.into_inner().outcome())
    };
    let leads = async {
        // Retry until this node has been elected.
        while ask(None).await != [Outcome::Removed, Outcome::Done] {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let leads = tokio::time::timeout(Duration::from_secs(10), leads).await;
    leads.expect("it leads");
    let newer = log_id(1, other, 9);
    // `NotLeader` makes the requester try the next node.
    assert_eq!(ask(Some(newer)).await, [Outcome::NotLeader; 2]);
    group.stop().await;
    server.stop().await;
}

/// A node must not consider itself removed when its membership check goes unanswered, because the
/// member that it asked may just be offline.
#[tokio::test]
async fn unanswered_membership_check_is_not_a_removal() {
    let server = RaftServer::new(Arc::new(Nowhere));
    let shard = ShardId([1; 20]);
    let [me, other] = [2, 3].map(|n| MemberId([n; 20]));
    let name = NodeId([4; 20]);
    let config = GroupConfig::new(shard, name, me, Role::Data, "/group".into());
    let (group, core) = start(config, MemDisk::new(), &server).await;
    group.initialize().await.expect("a new shard");
    let member = |name: NodeId| Member {
        name,
        role: Role::Data,
        level: 1,
    };
    let nodes = BTreeMap::from([(me, member(name)), (other, member(NEWCOMER))]);
    let members = Membership::new(vec![[me, other].into()], nodes).expect("all have nodes");
    core.on_membership(Some(log_id(9, other, 9)), members);
    let asked = tokio::time::timeout(Duration::from_secs(30), core.is_left_behind()).await;
    assert_eq!(asked, Ok(false));
    group.stop().await;
    server.stop().await;
}

/// Being listed in a newer membership does not prove that this node is not a stale copy.
#[tokio::test]
async fn a_reported_membership_permits_votes_only_after_its_majority_has_accepted_the_node() {
    let [me, gone, first, second] = [2, 3, 4, 5].map(|n| MemberId([n; 20]));
    let nodes =
        |ids: &[MemberId]| BTreeMap::from_iter(ids.iter().map(|id| (*id, Member::default())));
    // A demoted member does not count itself.
    for (voters, needed) in [
        (&[me, first, second][..], &[first][..]),
        (&[first, second], &[first, second]),
    ] {
        let server = RaftServer::new(Arc::new(Nowhere));
        let (shard, name) = (ShardId([1; 20]), NodeId([2; 20]));
        let config = GroupConfig::new(shard, name, me, Role::Witness, "/group".into());
        let (group, core) = start(config, MemDisk::new(), &server).await;
        let begun = core.raft.initialize(nodes(&[me, gone])).await;
        begun.expect("an empty log");
        let has_entry = async {
            while core.membership().get_node(&gone).is_none() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let has_entry = tokio::time::timeout(Duration::from_secs(10), has_entry).await;
        has_entry.expect("it knows the members");

        let voters = voters.iter().copied().collect();
        let newer = Membership::new(vec![voters], nodes(&[me, first, second]));
        core.on_membership(Some(log_id(9, first, 9)), newer.expect("all have nodes"));
        for member in needed {
            assert!(!core.is_introduced() && core.may_vote(true).is_err());
            core.note_met(*member);
        }
        assert!(core.is_introduced());

        // The majority of a membership without this node does not count.
        let without = Membership::new(vec![[first].into()], nodes(&[first]));
        core.on_membership(Some(log_id(9, first, 10)), without.expect("all have nodes"));
        assert!(!core.is_introduced() && core.may_vote(true).is_err());
        group.stop().await;
        server.stop().await;
    }
}
