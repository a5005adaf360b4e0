//! Compares two servers in short, alternating rounds, so that changes in the machine's speed cancel.

use holdfast_bench::plan::{Load, Work};
use holdfast_bench::server::Cpu;

use super::node::Node;
use crate::support::report::{CPU, RATE, Report};

/// The cost of one command.
struct Round {
    elapsed_s: f64,
    cpu_us: f64,
}

/// The rounds of each server. The second server may be absent.
#[derive(Default)]
pub struct Pairs([Vec<Round>; 2]);

impl Pairs {
    /// Adds `count` rounds of each node. A round includes the CPU time since the node's previous
    /// one, so that deferred work counts.
    pub fn measure(&mut self, nodes: &[Node], count: u64, load: &Load, work: &Work) {
        // The 10 ms resolution of `cpu_time` is too coarse.
        let cpu = |node: &Node| Cpu::of(node.pid()).expect("the server runs");
        let mut before = Vec::from_iter(nodes.iter().map(cpu));
        for _ in 0..count {
            for (side, node) in nodes.iter().enumerate() {
                let outcome = node.run(load.clone(), work).outcome;
                let after = cpu(node);
                self.0[side].push(Round {
                    elapsed_s: 1.0 / outcome.per_second(),
                    cpu_us: outcome.per_command_us(after.since(&before[side]).total()),
                });
                before[side] = after;
            }
        }
    }

    /// Reports the means, which include rare work, and the median ratio, which has less noise.
    pub fn report(&self, report: &mut Report, case: &str) {
        let means = self.0.each_ref().map(|rounds| {
            let elapsed_s: f64 = rounds.iter().map(|it| it.elapsed_s).sum();
            let cpu_us: f64 = rounds.iter().map(|it| it.cpu_us).sum();
            let count = rounds.len() as f64;
            [count / elapsed_s, cpu_us / count]
        });
        report.rows(case, [RATE, CPU], &means);
        let pairs = self.0[0].iter().zip(&self.0[1]);
        let mut ratios = Vec::from_iter(pairs.map(|(ours, theirs)| ours.cpu_us / theirs.cpu_us));
        ratios.sort_by(f64::total_cmp);
        let count = ratios.len();
        // Fewer samples have no 95 % confidence interval.
        if count >= 6 {
            // The number of samples below the true median has a standard deviation of √count / 2.
            let outside = ((count - 1) as f64 / 2.0 - (count as f64).sqrt()) as usize;
            let [low, median, high] =
                [outside, count / 2, count - 1 - outside].map(|at| ratios[at]);
            let metric = format!("CPU time, median of {count} pairs (95 % interval)");
            println!("| {case} | {metric} | | | {median:.3} ({low:.3} to {high:.3}) |");
        }
    }
}
