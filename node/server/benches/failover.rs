//! Measures write downtime when a shard's primary is killed: the gap between the last acknowledged
//! write and the next one.
//!
//! `cargo bench -p holdfast-server --bench failover`
//!
//! `KILLS` (20) sets the number of failovers. Every acknowledged write is read back and verified.

use std::time::Duration;

use holdfast_benchmarks::chart::{self, Series};
use holdfast_benchmarks::failover::Shard;
use holdfast_benchmarks::{ms, percentile, setting};

fn main() {
    let kills = setting("KILLS", 20);
    let mut shard = Shard::holdfast();
    let mut gaps: Vec<Duration> = Vec::new();
    let mut refused = 0;
    let mut written = 0;
    for kill in 1..=kills {
        let (gap, report) = shard.kill_primary();
        println!("kill {kill:>2}: {}", ms(gap));
        gaps.push(gap);
        refused += report.refused();
        written += report.assert_nothing_lost(&mut shard.cluster.router());
    }
    let in_order: Vec<f64> = gaps.iter().map(|g| g.as_secs_f64() * 1000.0).collect();
    gaps.sort();
    println!(
        "\n{kills} kills: median {}, maximum {}; {written} acknowledged writes, none lost; {refused} refused",
        ms(percentile(&gaps, 50.0)),
        ms(percentile(&gaps, 100.0)),
    );
    let groups: Vec<String> = (1..=kills).map(|kill| kill.to_string()).collect();
    let series = Series {
        name: "holdfast".into(),
        values: in_order,
    };
    let path = chart::bars(
        "failover",
        "Last acknowledged write to the next, kill -9 of the primary",
        "ms",
        &groups,
        &[series],
    );
    println!("chart: {}", path.display());
}
