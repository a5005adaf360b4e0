//! Tests of graph searches against brute force.

mod repair;

use holdfast_vector::{Format, Graph, Metric, Options, Query, Scratch};

/// SplitMix64
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    /// Returns a random number with a bell-shaped distribution around 0.
    fn number(&mut self) -> f32 {
        let mut one = || (self.next() >> 40) as f32 / (1 << 24) as f32;
        one() + one() - one() - one()
    }

    /// Returns a random vector from one of 50 clusters.
    fn vector(&mut self, dims: usize) -> Vec<f32> {
        let mut group = Random(self.next() % 50);
        (0..dims)
            .map(|_| group.number() + 0.7 * self.number())
            .collect()
    }
}

struct Index {
    graph: Graph,
    scratch: Scratch,
    random: Random,
    /// The vectors, indexed by node id.
    vectors: Vec<Option<Vec<f32>>>,
}

impl Index {
    fn new(options: Options, vectors: usize) -> Index {
        let mut index = Index {
            graph: Graph::new(options),
            scratch: Scratch::default(),
            random: Random(7),
            vectors: Vec::new(),
        };
        (0..vectors).for_each(|_| index.add());
        index
    }

    fn add(&mut self) {
        let vector = self.random.vector(self.graph.options().dims);
        let place = self
            .graph
            .insert(&mut self.scratch, &vector, self.random.next())
            .unwrap() as usize;
        if place == self.vectors.len() {
            self.vectors.push(None);
        }
        assert!(
            self.vectors[place].replace(vector).is_none(),
            "place {place} was taken"
        );
    }

    fn remove(&mut self, place: usize) {
        self.graph.remove(&mut self.scratch, place as u32);
        assert!(self.vectors[place].take().is_some());
    }

    /// Returns recall@10, after fetching 20 candidates and reranking them by exact distance.
    fn recall(&mut self, accept: impl Fn(u32) -> bool) -> f32 {
        let metric = self.graph.options().metric;
        let (queries, mut hits, mut wanted) = (100, 0, 0);
        for _ in 0..queries {
            let target = self.random.vector(self.graph.options().dims);
            let distance = |place: &u32| {
                let vector = self.vectors[*place as usize].as_ref()?;
                Some((metric.distance(&target, vector), *place))
            };
            let rank = |places: &mut dyn Iterator<Item = u32>| {
                let mut all: Vec<_> = places.filter_map(|place| distance(&place)).collect();
                all.sort_unstable_by(|a, b| a.0.total_cmp(&b.0));
                all.truncate(10);
                all
            };
            let truth = rank(&mut (0..self.vectors.len() as u32).filter(|place| accept(*place)));
            let found = self
                .graph
                .search(&mut self.scratch, &target, Query::new(20), &accept)
                .unwrap();
            let found = rank(&mut found.iter().map(|(place, _)| *place));
            hits += found.iter().filter(|place| truth.contains(place)).count();
            wanted += truth.len();
        }
        hits as f32 / wanted as f32
    }
}

fn check(format: Format, metric: Metric, least: f32) {
    let mut index = Index::new(Options::new(96, metric, format), 4000);
    let recall = index.recall(|_| true);
    assert!(recall >= least, "{format:?}, {metric:?}: recall {recall}");
}

#[test]
fn all_metrics_find_the_nearest() {
    check(Format::Float32, Metric::L2, 0.95);
    check(Format::Float32, Metric::Cosine, 0.95);
    check(Format::Float32, Metric::InnerProduct, 0.9);
}

#[test]
fn quantized_formats_keep_high_recall() {
    check(Format::Float16, Metric::L2, 0.95);
    check(Format::Int8, Metric::L2, 0.95);
    check(Format::Int8, Metric::Cosine, 0.95);
    check(Format::Int4, Metric::Cosine, 0.9);
    check(Format::Int4, Metric::L2, 0.9);
}

#[test]
fn recall_survives_replacing_all_vectors() {
    let mut index = Index::new(Options::new(64, Metric::L2, Format::Int8), 4000);
    let before = index.recall(|_| true);
    for _ in 0..2 {
        for place in 0..index.vectors.len() {
            index.remove(place);
            index.add();
        }
    }
    let after = index.recall(|_| true);
    assert!(after > before - 0.01, "{before} became {after}");
}

#[test]
fn recall_survives_removing_most_vectors() {
    let mut index = Index::new(Options::new(64, Metric::Cosine, Format::Int8), 9000);
    for place in 0..9000 {
        if place % 3 != 0 {
            index.remove(place);
        }
    }
    assert_eq!(index.graph.len(), 3000);
    let recall = index.recall(|_| true);
    assert!(recall > 0.95, "{recall}");
}

#[test]
fn filters_are_applied_during_traversal() {
    let mut index = Index::new(Options::new(64, Metric::Cosine, Format::Int8), 4000);
    for part in [2, 10, 100] {
        let recall = index.recall(|place| place % part == 0);
        assert!(recall > 0.95, "one in {part}: {recall}");
    }
}

#[test]
fn search_respects_the_expansion_limit() {
    let mut index = Index::new(Options::new(16, Metric::L2, Format::Float32), 4000);
    let query = Query {
        most: 20,
        ..Query::new(10)
    };
    let (target, mut asked) = (index.random.vector(16), 0);
    let refuse = |_| {
        asked += 1;
        false
    };
    let found = index
        .graph
        .search(&mut index.scratch, &target, query, refuse)
        .unwrap();
    assert!(found.is_empty());
    assert!((100..1000).contains(&asked), "{asked}");
}

#[test]
fn many_equal_vectors_hide_no_others() {
    let mut index = Index::new(Options::new(32, Metric::Cosine, Format::Int8), 0);
    let equal = index.random.vector(32);
    for _ in 0..3000 {
        let hash = index.random.next();
        index
            .graph
            .insert(&mut index.scratch, &equal, hash)
            .unwrap();
        index.vectors.push(None);
    }
    (0..4000).for_each(|_| index.add());
    let is_other = |place| place >= 3000;
    let found = index
        .graph
        .search(&mut index.scratch, &equal, Query::new(50), |_| true)
        .unwrap();
    assert_eq!(found.len(), 50);
    assert!(
        found.iter().all(|(place, _)| !is_other(*place)),
        "{found:?}"
    );
    let recall = index.recall(is_other);
    assert!(recall > 0.95, "{recall}");
}

#[test]
fn an_empty_graph_fills_again() {
    let mut index = Index::new(Options::new(8, Metric::L2, Format::Float32), 200);
    for _ in 0..3 {
        for place in 0..200 {
            index.remove(place);
        }
        assert!(index.graph.is_empty());
        // The first query searches the graph; the second scans all nodes.
        for most in [10, usize::MAX] {
            let query = Query {
                most,
                ..Query::new(5)
            };
            let found = index
                .graph
                .search(&mut index.scratch, &[0.0; 8], query, |_| true);
            assert_eq!(found, Ok(Vec::new()));
        }
        (0..200).for_each(|_| index.add());
        assert_eq!(index.recall(|_| true), 1.0);
    }
    assert_eq!(index.vectors.len(), 200);
}

#[test]
fn the_same_calls_build_the_same_graph() {
    let links = || {
        let index = Index::new(Options::new(32, Metric::Cosine, Format::Int8), 2000);
        let all = (0..2000).map(|place| index.graph.neighbours(place, 0).collect::<Vec<u32>>());
        all.collect::<Vec<_>>()
    };
    assert_eq!(links(), links());
}

#[test]
fn graph_can_be_restored_from_its_nodes() {
    let mut index = Index::new(Options::new(32, Metric::L2, Format::Int8), 4000);
    (0..500).for_each(|place| index.remove(place * 3));
    let graph = &index.graph;
    let places: Vec<u32> = (0..4000)
        .filter(|place| index.vectors[*place as usize].is_some())
        .collect();
    let mut copy = Graph::new(*graph.options());
    for (new, old) in places.iter().enumerate() {
        assert_eq!(copy.put(&graph.get(*old)), Ok(new as u32));
    }
    let new = |old: u32| places.binary_search(&old).unwrap() as u32;
    for old in &places {
        for level in 0..=graph.level(*old) {
            let links: Vec<u32> = graph.neighbours(*old, level).map(new).collect();
            copy.connect(new(*old), level, &links).unwrap();
        }
        let above = graph.level(*old) + 1;
        assert!(copy.connect(new(*old), above, &[]).is_err());
    }
    assert!(copy.connect(places.len() as u32, 0, &[]).is_err());
    for _ in 0..50 {
        let target = index.random.vector(32);
        let search = |graph: &Graph| {
            let scratch = &mut Scratch::default();
            graph
                .search(scratch, &target, Query::new(10), |_| true)
                .unwrap()
        };
        let before = search(graph)
            .into_iter()
            .map(|(place, distance)| (new(place), distance));
        assert_eq!(search(&copy), before.collect::<Vec<_>>());
    }
    let other = Graph::new(Options::new(33, Metric::L2, Format::Int8));
    assert!(other.clone().put(&graph.get(1)).is_err());
}

#[test]
fn zero_and_tiny_vectors_are_accepted() {
    for metric in [Metric::L2, Metric::InnerProduct, Metric::Cosine] {
        for format in [
            Format::Float32,
            Format::Float16,
            Format::Int8,
            Format::Int4,
            Format::Bits,
        ] {
            let (mut graph, mut scratch) = (
                Graph::new(Options::new(5, metric, format)),
                Scratch::default(),
            );
            let tiny = [2e-38, 0.0, -2e-38, 0.0, 2e-38];
            for vector in [[0.0; 5], [1e-42; 5], tiny, [1.0, -1.0, 1.0, -1.0, 1.0]] {
                let place = graph.insert(&mut scratch, &vector, 0).unwrap();
                let node = graph.get(place);
                assert!(graph.clone().put(&node).is_ok(), "{node:?}");
            }
            let found = graph
                .search(&mut scratch, &[0.0; 5], Query::new(4), |_| true)
                .unwrap();
            assert_eq!(found.len(), 4);
            assert!(
                found.iter().all(|(_, distance)| distance.is_finite()),
                "{found:?}"
            );
        }
    }
}

#[test]
fn vectors_that_are_not_finite_are_refused() {
    for metric in [Metric::L2, Metric::InnerProduct, Metric::Cosine] {
        let mut scratch = Scratch::default();
        let mut graph = Graph::new(Options::new(2, metric, Format::Float32));
        graph.insert(&mut scratch, &[1e19, 1.0], 0).unwrap();
        for number in [f32::INFINITY, f32::NAN, -f32::NAN, 1e20] {
            let vector = [1.0, number];
            assert!(graph.insert(&mut scratch, &vector, 0).is_err());
            let found = graph.search(&mut scratch, &vector, Query::new(1), |_| true);
            assert!(found.is_err(), "{found:?}");
        }
        let mut node = graph.get(0);
        assert!(graph.clone().put(&node).is_ok());
        node.numbers.to_mut()[1] = f32::NAN.to_bits();
        assert!(graph.clone().put(&node).is_err());
        assert_eq!(graph.len(), 1);
    }
}

#[test]
fn cosines_do_not_depend_on_lengths() {
    for length in [1e-12, 1.0, 1e10] {
        let (a, b) = ([3.0 * length, 4.0 * length], [4.0 * length, -3.0 * length]);
        assert!(Metric::Cosine.distance(&a, &a).abs() < 1e-6, "{length}");
        assert!((Metric::Cosine.distance(&a, &b) - 1.0).abs() < 1e-6);
    }
}

#[test]
fn near_vectors_far_from_the_origin_are_distinguished() {
    let mut scratch = Scratch::default();
    let mut graph = Graph::new(Options::new(2, Metric::L2, Format::Float32));
    let point = |at: u32| [48.8566 + at as f32 * 1e-4, 2.3522];
    for at in (0..50).rev() {
        graph.insert(&mut scratch, &point(at), 0).unwrap();
    }
    let found = graph.search(&mut scratch, &point(0), Query::new(50), |_| true);
    let expected = (0..50).map(|at| (49 - at, Metric::L2.distance(&point(0), &point(at))));
    let expected: Vec<(u32, f32)> = expected.collect();
    let found = found.unwrap();
    for (found, expected) in found.iter().zip(&expected) {
        assert_eq!(found.0, expected.0);
        assert!((found.1 - expected.1).abs() <= expected.1 * 1e-5);
    }
    assert_eq!(found.len(), 50);
}

#[test]
fn int8_distinguishes_small_angles() {
    for metric in [Metric::Cosine, Metric::InnerProduct] {
        let mut graph = Graph::new(Options::new(384, metric, Format::Int8));
        let (mut random, mut scratch) = (Random(1), Scratch::default());
        let centre = random.vector(384);
        let mut similar = || -> Vec<f32> {
            let near: Vec<f32> = centre
                .iter()
                .map(|it| it + 0.02 * random.number())
                .collect();
            let length = near.iter().map(|it| it * it).sum::<f32>().sqrt();
            near.iter().map(|it| it / length).collect()
        };
        let vectors: Vec<_> = (0..300).map(|_| similar()).collect();
        for vector in &vectors {
            graph.insert(&mut scratch, vector, u64::MAX).unwrap();
        }
        for (place, vector) in (0..).zip(&vectors) {
            let found = graph.search(&mut scratch, vector, Query::new(1), |_| true);
            assert_eq!(found.unwrap()[0].0, place, "{metric:?}");
        }
    }
}

#[test]
fn distances_match_the_quantized_vectors() {
    for format in [Format::Float16, Format::Int8, Format::Int4, Format::Bits] {
        let (mut random, mut scratch) = (Random(3), Scratch::default());
        let mut graph = Graph::new(Options::new(64, Metric::L2, format));
        for _ in 0..20 {
            let vector: Vec<f32> = (0..64).map(|_| 30.0 + random.number()).collect();
            graph.insert(&mut scratch, &vector, 0).unwrap();
        }
        for place in 0..20 {
            let expected = Metric::L2.distance(&graph.vector(0), &graph.vector(place));
            let distance = graph.between(0, place);
            assert!(
                (distance - expected).abs() < 0.1,
                "{format:?}: {distance}, {expected}"
            );
        }
    }
}

#[test]
fn insertions_without_effort_link_all_nodes() {
    let mut scratch = Scratch::default();
    let mut graph = Graph::new(Options {
        effort: 0,
        ..Options::new(1, Metric::L2, Format::Float32)
    });
    for at in 0..20 {
        graph.set_effort(0);
        let place = graph.insert(&mut scratch, &[at as f32], 0).unwrap();
        assert_eq!(graph.neighbours(place, 0).count(), at.min(1));
    }
}

#[test]
fn graphs_have_limits() {
    let largest = Options {
        links: 512,
        ..Options::new(65_536, Metric::L2, Format::Int8)
    };
    let (mut graph, mut scratch) = (Graph::new(largest), Scratch::default());
    let vector = vec![1.0; largest.dims];
    graph.insert(&mut scratch, &vector, 0).unwrap();
    let found = graph.search(&mut scratch, &vector, Query::new(1), |_| true);
    assert!(found.unwrap()[0].1.abs() < 1.0);
    for (dims, links) in [(0, 1), (65_537, 1), (1, 0), (1, 513)] {
        let options = Options {
            dims,
            links,
            ..largest
        };
        assert!(std::panic::catch_unwind(|| Graph::new(options)).is_err());
    }
}

#[test]
fn encoded_vectors_are_preserved_and_found() {
    for format in [Format::Float32, Format::Int8, Format::Int4, Format::Bits] {
        let options = Options::new(96, Metric::Cosine, format);
        let (from, mut scratch) = (Index::new(options, 300).graph, Scratch::default());
        let mut graph = Graph::new(options);
        for place in 0..300 {
            assert_eq!(
                graph.insert_coded(&mut scratch, &from.get(place)),
                Ok(place)
            );
        }
        // Use a width small enough to search the graph instead of scanning it.
        let query = Query {
            width: 8,
            ..Query::new(1)
        };
        let is_found = |place: &u32| {
            assert_eq!(graph.get(*place), from.get(*place));
            let found = graph.search_coded(&mut scratch, &from.get(*place), query, |_| true);
            found.unwrap()[0].0 == *place
        };
        let found = (0..300).filter(is_found).count();
        assert!(found > 280, "{format:?}: {found}");
    }
}
