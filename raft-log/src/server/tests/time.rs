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

/// Starts the first of `count` voters, whose clock shows `own_ms`.
async fn start_voter(own_ms: u64, count: usize) -> (RaftServer, Group, Arc<Core>) {
    let server = RaftServer::new(Arc::new(Nowhere));
    let (shard, name, me) = (ShardId([1; 20]), NodeId([1; 20]), MemberId([1; 20]));
    let mut config = GroupConfig::new(shard, name, me, Role::Witness, "/group".into());
    config.wall_clock = Some(WallClock(Arc::new(move || own_ms)));
    let (group, core) = start(config, MemDisk::new(), &server).await;
    assert_eq!(core.clock_readings(), (own_ms, 0));

    let voters = || (1..).map(|n| MemberId([n; 20])).take(count);
    let nodes: BTreeMap<_, _> = voters().map(|id| (id, Member::default())).collect();
    let membership = Membership::new(vec![voters().collect()], nodes).expect("all have nodes");
    core.on_membership(Some(log_id(1, me, 0)), membership);
    (server, group, core)
}

/// Checks that a voter uses and reports the true time, given its own clock and those of the others.
async fn check_true_time(own: u64, others: &[u64]) {
    let own_ms = own * HOUR_MS;
    let (server, group, core) = start_voter(own_ms, others.len() + 1).await;
    for (voter, clock) in (2..).map(|n| MemberId([n; 20])).zip(others) {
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

/// Returns what `action` logs.
fn logged(action: impl FnOnce()) -> String {
    // With only one subscriber, `tracing` disables an event that another thread reaches first.
    let silent = tracing_subscriber::fmt().with_max_level(tracing::metadata::LevelFilter::OFF);
    let _silent = tracing::Dispatch::new(silent.finish());
    let (file, path) = tempfile::NamedTempFile::new().expect("a file").into_parts();
    let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(file));
    tracing::subscriber::with_default(subscriber.finish(), action);
    std::fs::read_to_string(&path).expect("read")
}

#[tokio::test]
async fn a_wrong_clock_and_its_correction_are_each_logged_once() {
    // Each step has a voter, its clock, the resulting error of this node's, and the message.
    let behind_first = [
        (2, NOW + 5, -5, "s behind that of the only other voter"),
        (3, NOW + 4, -4, ""),
        (3, NOW - 3, 0, "agrees with its shard again"),
        (2, NOW - 2, 2, "s ahead of the other voters"),
    ];
    let ahead_first = [
        (2, NOW - 5, 5, "s ahead of that of the only other voter"),
        (3, NOW + 3, 0, "agrees with its shard again"),
        (3, NOW + 4, 0, ""),
        (2, NOW + 2, -2, "s behind the other voters"),
    ];
    let in_hours = |seconds: f64| (seconds / 3600.0).round() as i64;
    for steps in [behind_first, ahead_first] {
        let (server, group, core) = start_voter(NOW * HOUR_MS, 3).await;
        for (n, clock, error, message) in steps {
            let (voter, readings) = (MemberId([n; 20]), (clock * HOUR_MS, 0));
            let log = logged(|| core.on_clock_readings(voter, core.clock.now(), readings));
            let error_ms = group.status().clock_error_ms;
            assert_eq!(in_hours(error_ms as f64 / 1000.0), error, "{log}");
            assert!(log.contains(message), "{message}: {log}");
            assert_eq!(log.is_empty(), message.is_empty(), "{log}");
            if message.starts_with("s ") {
                let seconds = log.split(' ').find_map(|word| word.parse().ok());
                assert_eq!(seconds.map(in_hours), Some(i64::abs(error)), "{log}");
            }
        }
        group.stop().await;
        server.stop().await;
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
