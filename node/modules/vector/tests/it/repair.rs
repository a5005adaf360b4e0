//! Tests of deferred removal, and of saved graphs.

use holdfast_vector::{Format, Graph, Metric, Options, Query, Restorer};

use crate::{Index, Random};

fn index(vectors: usize) -> Index {
    Index::new(Options::new(64, Metric::L2, Format::Int8), vectors)
}

impl Index {
    fn retire(&mut self, place: usize) {
        self.graph.retire(place as u32);
        assert!(self.vectors[place].take().is_some());
    }

    fn repair(&mut self, mut budget_us: usize) {
        self.graph.repair(&mut self.scratch, &mut budget_us);
    }

    fn places(&self) -> Vec<usize> {
        let all = 0..self.vectors.len();
        all.filter(|it| self.vectors[*it].is_some()).collect()
    }

    /// Returns recall@10 of a narrow search, which is sensitive to the quality of the links.
    fn narrow_recall(&mut self) -> f32 {
        let (mut random, mut hits, places) = (Random(11), 0, self.places());
        let query = Query {
            count: 10,
            width: 20,
            // Rules out a scan.
            most: self.vectors.len() - 1,
        };
        for _ in 0..400 {
            let (target, all) = (random.vector(64), places.iter().map(|it| *it as u32));
            let (graph, scratch) = (&self.graph, &mut self.scratch);
            let truth = graph.search_among(scratch, &target, 10, all).unwrap();
            for found in graph.search(scratch, &target, query, |_| true).unwrap() {
                assert!(self.vectors[found.0 as usize].is_some());
                hits += usize::from(truth.contains(&found));
            }
        }
        hits as f32 / 4000.0
    }

    fn assert_as_good_as_rebuilt(&mut self, what: &str) {
        let mut new = index(0);
        for vector in self.vectors.iter().flatten() {
            let hash = new.random.next();
            new.graph.insert(&mut new.scratch, vector, hash).unwrap();
            new.vectors.push(Some(vector.clone()));
        }
        let (own, rebuilt) = (self.narrow_recall(), new.narrow_recall());
        println!("{what}: recall {own}, rebuilt {rebuilt}");
        assert!(own > rebuilt - 0.02, "{what}");
    }
}

#[test]
fn churn_keeps_recall_and_bounds_memory() {
    let mut index = index(4000);
    for _ in 0..3 {
        for place in index.places() {
            index.retire(place);
            index.add();
            index.repair(300);
        }
    }
    assert!(index.graph.end() < 4800, "{}", index.graph.end());
    index.assert_as_good_as_rebuilt("after churn");
}

#[test]
fn mass_removal_keeps_recall_before_during_and_after_repair() {
    let full = index(6000);
    for (kept_percent, step_us) in [(60, 0), (10, 0), (2, 0), (10, 300)] {
        let mut index = index(0);
        (index.graph, index.vectors) = (full.graph.clone(), full.vectors.clone());
        for place in (0..6000).filter(|it| it % 100 >= kept_percent) {
            index.retire(place);
            index.repair(step_us);
        }
        for budget_us in [0, 20_000, usize::MAX] {
            index.repair(budget_us);
            index.assert_as_good_as_rebuilt(&format!("{kept_percent}% {step_us} {budget_us}"));
        }
        assert!(index.graph.retired() * 64 <= index.graph.len());
    }
}

#[test]
fn vectors_inserted_among_retired_nodes_are_found() {
    for kept in [0, 3] {
        let mut index = index(4000);
        (kept..4000).for_each(|place| index.retire(place));
        (0..1000).for_each(|_| index.add());
        index.repair(usize::MAX);
        index.assert_as_good_as_rebuilt("refilled");
    }
}

#[test]
fn graph_that_changes_while_it_is_saved_is_restored() {
    let (mut index, mut bytes, mut place) = (index(3000), Vec::new(), 0);
    let before = index.vectors.clone();
    while place < index.graph.end() {
        let at = place as usize;
        let is_new = before.get(at) != index.vectors.get(at);
        index.graph.save_node(place, is_new, &mut bytes);
        if at.is_multiple_of(10) && at < 3000 {
            index.retire(at * 7 % 3000);
            index.add();
            index.repair(300);
        }
        place += 1;
    }
    let restorer = Restorer::new(*index.graph.options()).read(&bytes);
    let (mut graph, mut unclaimed) = restorer.unwrap().finish();
    let (mut vectors, mut inserted) = (vec![None; 4000], 0);
    for vector in index.vectors.iter().flatten() {
        let place = unclaimed.claim(&graph, vector).unwrap_or_else(|| {
            inserted += 1;
            let hash = index.random.next();
            graph.insert(&mut index.scratch, vector, hash).unwrap()
        });
        assert!(vectors[place as usize].replace(vector.clone()).is_none());
    }
    std::iter::from_fn(|| unclaimed.pop()).for_each(|place| graph.retire(place));
    assert!((300..400).contains(&inserted), "{inserted}");
    assert_eq!(graph.len(), 3000);
    vectors.truncate(graph.end() as usize);
    (index.graph, index.vectors) = (graph, vectors);
    index.repair(usize::MAX);
    index.assert_as_good_as_rebuilt("restored");
}

#[test]
fn saved_nodes_have_the_documented_layout() {
    let mut graph = Graph::new(Options::new(1, Metric::L2, Format::Float32));
    let (mut scratch, mut bytes) = Default::default();
    for number in [2.0, 3.0] {
        graph.insert(&mut scratch, &[number], u64::MAX).unwrap();
    }
    graph.save_node(0, false, &mut bytes);
    let words = [1, 0, 0x3f80_0000, 0, 0x4000_0000, 1, 1];
    assert_eq!(bytes, words.map(u32::to_le_bytes).concat());
}

#[test]
fn malformed_nodes_are_rejected_or_harmless() {
    let (mut index, mut bytes) = (index(40), Vec::new());
    (0..40).for_each(|place| index.graph.save_node(place, place < 5, &mut bytes));
    for at in (0..bytes.len()).step_by(4) {
        let mut bytes = bytes.clone();
        bytes[at] ^= 1 << (index.random.next() % 8);
        if let Some(restorer) = Restorer::new(*index.graph.options()).read(&bytes) {
            let (mut graph, _) = restorer.finish();
            graph.insert(&mut index.scratch, &[1.0; 64], 0).unwrap();
            graph.repair(&mut index.scratch, &mut { usize::MAX });
        }
    }
}
