//! Tests of saved graphs, and of the work that writes leave to background steps.

use std::ops::Range;

use holdfast_engine::Rng;
use holdfast_engine::derived::{Cache, MemoryGauge, Saved};
use holdfast_fixtures::Node;

fn vector(seed: u64) -> String {
    let mut rng = Rng::new(seed);
    (0..128)
        .map(|_| char::from(b'a' + rng.below(26) as u8))
        .collect()
}

fn fill(node: &mut Node, keys: Range<u64>, shift: u64) {
    for key in keys {
        node.run(&format!("HSET d{key} v {}", vector(key + shift)));
    }
}

fn new_node(metric: &str) -> Node {
    let mut node = Node::new(false, 1);
    let field = format!("v VECTOR HNSW 6 TYPE UINT8 DIM 128 DISTANCE_METRIC {metric}");
    node.script(&format!("FT.CREATE i SCHEMA {field} => OK"));
    cache(&mut node, |it| it.enable());
    node
}

fn cache<R>(node: &mut Node, f: impl FnOnce(&mut dyn Cache) -> R) -> R {
    node.engine.with_cache(|it, _| f(it)).expect("a cache")
}

/// Returns the number of vectors that were inserted into or removed from graphs.
fn changes(node: &mut Node) -> u64 {
    let status = node.engine.with_cache(|it, engine| it.status(engine));
    status.flatten().expect("no load").changes
}

fn settle(node: &mut Node) -> usize {
    (1..100_000)
        .find(|_| !node.engine.derive_step(node.now_ms))
        .expect("an end")
}

/// Saves the graphs, and calls `between` after each record.
fn save(node: &mut Node, mut between: impl FnMut(&mut Node)) -> Vec<Vec<u8>> {
    settle(node);
    cache(node, |it| it.begin_save());
    let mut records = Vec::new();
    while let Saved::Record(record) = cache(node, |it| it.save()) {
        records.push(record);
        between(node);
    }
    records
}

/// Rebuilds the index with the help of `records`, and returns the changes to its graph.
fn restart(node: &mut Node, records: &[Vec<u8>]) -> u64 {
    node.engine.succeed(&new_node("L2").engine);
    assert!(node.run("FT.INFO i").contains("indexing 1 "));
    let mut loader = cache(node, |it| it.begin_load()).expect("the index waits");
    assert!(node.run("FT.SEARCH i *").contains("TRYAGAIN"));
    records.iter().for_each(|record| loader.read(record));
    cache(node, |it| it.end_load(Some(&mut *loader)));
    settle(node);
    changes(node)
}

/// Counts the keys that are found by their vectors.
fn found(node: &mut Node, keys: Range<u64>, shift: u64) -> usize {
    let query = "FT.SEARCH i '*=>[KNN 1 @v $p]' NOCONTENT DIALECT 2 PARAMS 2 p";
    let mut nearest = |key| node.run(&format!("{query} {}", vector(key + shift)));
    keys.filter(|key| nearest(*key) == format!("[1 \"d{key}\"]"))
        .count()
}

#[test]
fn only_documents_that_changed_since_the_save_are_linked_again() {
    let mut node = new_node("L2");
    fill(&mut node, 0..800, 0);
    // Equal vectors have a node each.
    node.run("COPY d799 twin");
    let records = save(&mut node, |_| {});
    assert_eq!(restart(&mut node, &records), 0);

    fill(&mut node, 0..50, 5000);
    fill(&mut node, 800..820, 0);
    (50..60).for_each(|key| drop(node.run(&format!("DEL d{key}"))));
    assert_eq!(restart(&mut node, &records), 2 * 50 + 20 + 10);
    assert!(found(&mut node, 0..60, 0) <= 1);
    assert!(found(&mut node, 0..50, 5000) >= 47);
    assert!(found(&mut node, 60..160, 0) >= 95);
}

#[test]
fn a_saved_graph_is_not_loaded_without_room() {
    let mut node = new_node("L2");
    fill(&mut node, 0..300, 0);
    let records = save(&mut node, |_| {});
    let mut before = new_node("L2");
    before.engine.limit_derived(MemoryGauge(Some(|| 1 << 20)));
    node.engine.succeed(&before.engine);
    node.run("FT.INFO i");
    let mut loader = cache(&mut node, |it| it.begin_load()).expect("the index waits");
    records.iter().for_each(|record| loader.read(record));
    assert_eq!(cache(&mut node, |it| it.end_load(Some(&mut *loader))), 0);
    settle(&mut node);
    assert!(node.run("FT.SEARCH i *").contains("OOM"));
}

#[test]
fn vectors_inserted_during_a_save_are_linked_again() {
    let mut node = new_node("L2");
    fill(&mut node, 0..800, 0);
    let records = save(&mut node, |node| {
        fill(node, 800..830, 0);
        settle(node);
    });
    assert!(records.len() > 1);
    assert_eq!(restart(&mut node, &records), 30);
    assert_eq!(
        restart(&mut node, &records[..1]),
        830,
        "an incomplete graph"
    );
}

#[test]
fn graphs_of_other_data_or_definitions_only_cost_a_rebuild() {
    let mut node = new_node("L2");
    fill(&mut node, 0..600, 0);
    let records = save(&mut node, |_| {});
    fill(&mut node, 0..600, 5000);
    restart(&mut node, &records);
    assert!(!node.engine.tidy_derived(), "the old graph was abandoned");
    assert!(found(&mut node, 0..100, 5000) >= 95);

    let mut other = new_node("IP");
    fill(&mut other, 0..600, 0);
    assert_eq!(restart(&mut other, &records), 600);
}

#[test]
fn writes_do_no_graph_work_and_queries_do_not_wait_for_repair() {
    let mut node = new_node("L2");
    fill(&mut node, 0..1000, 0);
    assert_eq!(changes(&mut node), 0);
    settle(&mut node);
    (0..400).for_each(|key| drop(node.run(&format!("DEL d{key}"))));
    assert!(settle(&mut node) < 20);
    assert!(node.engine.tidy_derived());
    assert!(found(&mut node, 400..500, 0) >= 95);
    while node.engine.tidy_derived() {}
    assert!(found(&mut node, 400..500, 0) >= 95);
}
