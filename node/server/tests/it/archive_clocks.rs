//! Tests for archives whose times are disordered. Servers keep their times in order, so the tests
//! write these archives themselves.

use crate::harness::{Client, Cluster};
use crate::tools;
use holdfast_archive::{ChainState, Location, Mark, ReadTime, Snapshot, Writer, format_time};
use holdfast_feed::{Batch, Body, Position, Record, ShardSlots, Tag};
use holdfast_ids::{ShardId, SlotRanges};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

const DAY: i64 = 86_400;

struct Fixture {
    cluster: Cluster,
    client: Client,
    port: u16,
    /// The start of each archive.
    start_ms: u64,
}

impl Fixture {
    fn new() -> Fixture {
        let mut cluster = Cluster::new();
        let node = cluster.add_node(&["cluster-enabled no", "save \"\""]);
        cluster.start(node);
        let mut client = cluster.client(node);
        client.ok("SAVE");
        std::fs::rename(
            cluster.node_dir(node).join("dump.rdb"),
            cluster.dir().join("empty.rdb"),
        )
        .unwrap();
        let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
        Fixture {
            port: cluster.port(node),
            cluster,
            client,
            start_ms: now_ms - 3_600_000,
        }
    }

    fn ms(&self, seconds: i64) -> u64 {
        self.start_ms.saturating_add_signed(seconds * 1000)
    }

    /// Writes an archive in which the keys `a`, `b` and so on are set. `times` has the times of the
    /// snapshot, of the writes and of the end, in seconds after the start.
    fn archive(&self, times: &[i64]) -> PathBuf {
        let path = self.cluster.dir().join(format!("{times:?}"));
        let writer = Writer::open(&Location::Directory(path.clone()), || {}).unwrap();
        let shard = ShardId([1; 20]);
        let mark = Mark {
            position: Position::after(shard, 0, Tag(1)),
            time_ms: self.ms(times[0]),
            slots: Arc::new(ShardSlots::new(shard)),
        };
        let chain = writer.start_chain(ChainState::Following, mark.clone());
        let mut upload = writer.upload(chain, mark.position, 0);
        upload
            .write(&std::fs::read(self.cluster.dir().join("empty.rdb")).unwrap())
            .unwrap();
        let snapshot = Snapshot {
            object: upload.finish().unwrap(),
            mark: mark.clone(),
            emptied: SlotRanges::default(),
            segment: 0,
            log_bytes: 0,
        };
        writer.add_snapshot(chain, snapshot);
        writer.commit().unwrap();
        let (end, writes) = times[1..].split_last().unwrap();
        let records = (1..)
            .zip('a'..)
            .zip(writes)
            .map(|((index, key), time)| Record {
                index,
                tag: Tag(1),
                time_ms: Some(self.ms(*time)),
                body: Body::Effects(format!("*2\r\n$4\r\nINCR\r\n$1\r\n{key}\r\n").into()),
                causes: Default::default(),
            });
        let batch = Batch {
            slots: mark.slots,
            records: records.collect(),
            next: Position::after(shard, writes.len() as u64, Tag(1)),
            has_more: false,
            complete_ms: Some(self.ms(*end)),
            clocks: Vec::new(),
        };
        let time = ReadTime {
            monotonic_ms: 0..0,
            unix_ms: self.ms(*end),
        };
        writer.append(chain, &batch, time).unwrap();
        writer.close().unwrap();
        path
    }

    /// Returns whether the restore succeeds, whether it mentions a clock, and the restored keys.
    fn restore(
        &mut self,
        archive: &Path,
        until: Option<i64>,
        options: &str,
    ) -> (bool, bool, String) {
        let until = until.map(|it| format!("--until {}", format_time(self.ms(it))));
        let line = format!(
            "restore --to {} {options} {}",
            self.port,
            until.unwrap_or_default()
        );
        self.client.ok("FLUSHALL");
        let (success, output) = holdfast(&line, archive);
        println!("{line}: {output}");
        let keys = ('a'..='d').filter(|key| self.client.ask(&format!("EXISTS {key}")) == "1");
        (success, output.contains(" clock"), keys.collect())
    }
}

fn holdfast(line: &str, archive: &Path) -> (bool, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    tools::run(
        command.args(line.split_whitespace()).arg(archive),
        Duration::from_secs(120),
    )
}

#[test]
fn a_restore_is_right_or_says_that_a_clock_makes_it_uncertain() {
    let mut fixture = Fixture::new();
    let (ahead, behind) = (
        &[0, 10, DAY, 20, 30, 40][..],
        &[0, 10, 20, -DAY, 30, 40][..],
    );
    let (started_ahead, set_back) = (
        &[DAY, DAY + 1, 10, 20, 30][..],
        &[0, 10, 50, 40, 70, 80][..],
    );
    let still_ahead = &[0, 10, DAY, DAY + 1][..];
    for (times, cases) in [
        (
            ahead,
            [
                (Some(5), true, ""),
                (Some(25), false, ""),
                (None, true, "abcd"),
            ],
        ),
        (
            behind,
            [
                (Some(15), false, ""),
                (Some(25), false, ""),
                (Some(35), true, "abcd"),
            ],
        ),
        (
            started_ahead,
            [
                (None, true, "abc"),
                (Some(15), false, ""),
                (Some(5), false, ""),
            ],
        ),
        (
            set_back,
            [
                (Some(5), true, ""),
                (Some(45), false, ""),
                (Some(75), true, "abcd"),
            ],
        ),
        (
            still_ahead,
            [
                (Some(5), true, ""),
                (Some(20), false, ""),
                (None, true, "ab"),
            ],
        ),
    ] {
        let archive = fixture.archive(times);
        for (until, success, keys) in cases {
            let found = fixture.restore(&archive, until, "");
            assert_eq!((found.0, &*found.2), (success, keys), "{times:?} {until:?}");
            assert!(success || found.1, "{times:?} {until:?}");
        }
        if times == set_back {
            let found = fixture.restore(&archive, Some(45), "--damaged");
            assert_eq!(found, (false, true, "a".into()));
            let (success, output) = holdfast("backup verify", &archive);
            assert!(
                success && output.contains("was set back") && !output.contains("OK"),
                "{output}"
            );
            let until = format_time(fixture.ms(45));
            let (_, output) = holdfast(&format!("log find INCR --until {until}"), &archive);
            assert!(
                output.contains("INCR c") && output.contains("was set back"),
                "{output}"
            );
        }
    }
}
