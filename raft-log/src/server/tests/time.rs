//! Tests of the times in messages between members: clock readings and response timeouts.

use super::*;
use crate::acks::InFlight;
use crate::log::READ_BYTES;
use crate::{Clock, WallClock};

const HOUR_MS: u64 = 3_600_000;
/// The true time, in hours. Whole hours make the duration of a test irrelevant.
const NOW: u64 = 500_000;

fn hours(ms: u64) -> u64 {
    (ms + HOUR_MS / 2) / HOUR_MS
}

/// Checks that a voter uses and reports the true time, given its own clock and those of the others.
async fn check_true_time(own: u64, others: &[u64]) {
    let server = RaftServer::new(Arc::new(Nowhere));
    let (shard, name, me) = (ShardId([1; 20]), NodeId([1; 20]), MemberId([1; 20]));
    let mut config = GroupConfig::new(shard, name, me, Role::Witness, "/group".into());
    let own_ms = own * HOUR_MS;
    config.wall_clock = Some(WallClock(Arc::new(move || own_ms)));
    let (group, core) = start(config, MemDisk::new(), &server).await;
    assert_eq!(core.clock_readings(), (own_ms, 0));

    let voters = || (1..).map(|n| MemberId([n; 20])).take(others.len() + 1);
    let nodes: BTreeMap<_, _> = voters().map(|id| (id, Member::default())).collect();
    let membership = Membership::new(vec![voters().collect()], nodes).expect("all have nodes");
    core.on_membership(Some(log_id(1, me, 0)), membership);
    for (voter, clock) in voters().skip(1).zip(others) {
        core.on_clock_readings(voter, core.clock.now(), (clock * HOUR_MS, 0));
    }
    let (time, (clock, agreed)) = (group.time(own_ms), core.clock_readings());
    assert_eq!((hours(time.now_ms), time.doubt_ms), (NOW, 0), "{others:?}");
    assert_eq!((clock, hours(agreed)), (own_ms, NOW), "{others:?}");
    let corrected = own_ms.saturating_add_signed(-group.status().clock_error_ms);
    assert_eq!(hours(corrected), NOW, "{others:?}");
    group.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn a_minority_of_wrong_clocks_is_outvoted() {
    for wrong in [NOW - 5, NOW + 5] {
        check_true_time(wrong, &[NOW, NOW]).await;
        check_true_time(NOW, &[wrong, NOW]).await;
        check_true_time(NOW, &[NOW, wrong, NOW]).await;
        check_true_time(wrong, &[NOW, wrong, NOW, NOW]).await;
        check_true_time(NOW, &[wrong, NOW, NOW, wrong]).await;
    }
}

#[tokio::test]
async fn response_timeout_grows_with_the_request() {
    let (clock, usual) = (Clock::here(), Duration::from_millis(2));
    let leader = log_id(1, MemberId([1; 20]), 0).leader_id;
    for (bytes, times) in [(0, 1), (READ_BYTES, 1), (READ_BYTES * 3 + 1, 4)] {
        let flight = InFlight::default();
        flight.sent(leader, clock.now(), bytes);
        assert_eq!(flight.silence(clock, usual).await, usual * times);
    }
}
