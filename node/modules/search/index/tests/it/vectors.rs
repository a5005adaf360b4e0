//! Tests of nearest-neighbour search against exact distances.

use holdfast_index::{Document, Hashes, Index, Order, Search, Value};

use crate::{Random, index, keys, number, run};

const DIMS: usize = 64;

const BY_DISTANCE: Order = Order::Distance {
    at: 0,
    ascending: true,
};

/// Predicts whether a filter accepts a key.
type Holds = fn(usize) -> bool;

fn bytes(vector: &[f64]) -> Vec<u8> {
    vector
        .iter()
        .flat_map(|number| (*number as f32).to_le_bytes())
        .collect()
}

/// Generates a vector that, like real embeddings, has a lower intrinsic dimension than its length.
fn vector(random: &mut Random) -> Vec<f64> {
    let causes: Vec<f64> = (0..8).map(|_| random.below(201) as f64 - 100.0).collect();
    (0..DIMS)
        .map(|at| causes[at % 8] + causes[at / 8])
        .collect()
}

fn put(index: &mut Index, key: usize, vectors: Vec<Vec<f64>>) {
    let word = Value::from(["even", "odd"][key % 2]);
    let values = [
        Value::Vectors(vectors),
        Value::Numbers(vec![(key % 100) as f64]),
        word,
    ];
    index
        .put(key.to_string().as_bytes(), &Document::new(&values))
        .unwrap();
}

#[test]
fn graphs_find_most_neighbours_and_flat_indexes_all() {
    for (algorithm, least) in [("FLAT 6", 1.0), ("HNSW 8 EF_CONSTRUCTION 60", 0.95)] {
        let args = format!(
            "SCHEMA v VECTOR {algorithm} TYPE FLOAT32 DIM {DIMS} DISTANCE_METRIC L2 n NUMERIC t TEXT"
        );
        let (mut random, mut index, mut model) =
            (Random(4), index(&args, &[]), vec![Vec::new(); 4000]);
        for key in (0..4000).chain((0..4000).step_by(5)) {
            model[key] = (0..random.pick(&[0, 1, 1, 1, 1, 2]))
                .map(|_| vector(&mut random))
                .collect();
            put(&mut index, key, model[key].clone());
        }
        let filters: [(&str, Holds); 4] = [
            ("*", |_| true),
            ("@n:[0 59]", |key| key % 100 < 60),
            ("@n:[7 7]", |key| key % 100 == 7),
            ("odd", |key| key % 2 == 1),
        ];
        for (filter, holds) in filters {
            let (mut nearest, mut within) = (0, 0);
            for _ in 0..20 {
                let target = vector(&mut random);
                let squares = |other: &Vec<f64>| {
                    other
                        .iter()
                        .zip(&target)
                        .map(|(a, b)| (a - b).powi(2))
                        .sum()
                };
                let distance =
                    |key: usize| model[key].iter().map(squares).fold(f64::INFINITY, f64::min);
                let mut all: Vec<_> = (0..4000).filter(|key| holds(*key)).map(distance).collect();
                all.sort_by(f64::total_cmp);
                let search = Search {
                    order: BY_DISTANCE,
                    ..Search::default()
                };
                let found = run(
                    &index,
                    &format!("{filter}=>[KNN 10 @v $p]"),
                    &bytes(&target),
                    &search,
                )
                .unwrap();
                assert_eq!(found.total, 10);
                for (key, hit) in keys(&index, &found).into_iter().zip(&found.hits) {
                    assert!(holds(key));
                    assert_eq!(found.distance(hit.doc, 0), Some(distance(key)));
                    nearest += usize::from(distance(key) <= all[9]);
                }
                let range = format!(
                    "@v:[VECTOR_RANGE {} $p] {}",
                    all[9],
                    filter.trim_matches('*')
                );
                let found = run(&index, &range, &bytes(&target), &Search::default()).unwrap();
                assert!(
                    keys(&index, &found)
                        .into_iter()
                        .all(|key| distance(key) <= all[9])
                );
                within += found.total.min(10);
            }
            assert!(
                nearest.min(within) as f64 >= least * 200.0,
                "{algorithm} {filter}: {nearest} {within}"
            );
        }
    }
}

#[test]
fn each_type_and_metric_gives_exact_distances() {
    let targets: [(&str, &[u8]); 6] = [
        ("FLOAT32", &bytes(&[4.0, 0.0])),
        ("FLOAT64", &[4.0_f64.to_le_bytes(), [0; 8]].concat()),
        ("FLOAT16", &[0, 0x44, 0, 0]),
        ("BFLOAT16", &[0x80, 0x40, 0, 0]),
        ("INT8", &[4, 0]),
        ("UINT8", &[4, 0]),
    ];
    for (element, target) in targets {
        for (metric, expected) in [("L2", 17.0), ("IP", -11.0), ("COSINE", 0.4)] {
            let mut index = index(
                &format!("SCHEMA v VECTOR HNSW 6 TYPE {element} DIM 2 DISTANCE_METRIC {metric}"),
                &[],
            );
            put(&mut index, 0, vec![vec![3.0, 4.0]]);
            let found = run(
                &index,
                "*=>[KNN 99999999999999999999 @v $p]",
                target,
                &Search::default(),
            )
            .unwrap();
            assert!(
                (found.distance(found.hits[0].doc, 0).unwrap() - expected).abs() < 1e-7,
                "{element} {metric}"
            );
            assert!(
                run(&index, "*=>[KNN 1 @v $p]", b"x", &Search::default())
                    .unwrap_err()
                    .0
                    .contains("blob size (1)")
            );
        }
    }
}

#[test]
fn vectors_rejected_by_the_graph_are_still_found() {
    let args = format!(
        "SCHEMA v VECTOR HNSW 8 EF_CONSTRUCTION 16 TYPE FLOAT32 DIM {DIMS} DISTANCE_METRIC IP"
    );
    let (mut random, mut index) = (Random(5), index(&args, &[]));
    (2..1500).for_each(|key| put(&mut index, key, vec![vector(&mut random)]));
    put(&mut index, 0, vec![vec![1e30; DIMS]]);
    put(&mut index, 1, vec![vec![f64::NAN; DIMS]]);
    for target in [1.0, 1e30] {
        let found = run(
            &index,
            "*=>[KNN 1 @v $p]",
            &bytes(&[target; DIMS]),
            &Search::default(),
        )
        .unwrap();
        assert_eq!(keys(&index, &found), [0]);
    }
}

/// Mock hash keys with numeric names and a single field `v`.
struct Stored(Vec<Vec<u8>>);

impl Hashes for Stored {
    fn measure(&self, key: &[u8], name: &[u8], distance: &dyn Fn(&[u8]) -> f64) -> Option<f64> {
        (name == b"v").then(|| distance(&self.0[number(key)]))
    }
}

#[test]
fn vectors_of_hashes_are_not_copied_and_have_exact_distances() {
    let args =
        format!("SCHEMA v AS w VECTOR HNSW 6 TYPE FLOAT32 DIM {DIMS} DISTANCE_METRIC L2 n NUMERIC");
    let (mut random, mut index) = (Random(9), index(&args, &[]));
    let mut stored = Stored(vec![Vec::new(); 2500]);
    let mut model = vec![Vec::new(); 2500];
    // Overwriting a key must move its vector in the graph.
    for key in (0..2500).chain(0..100) {
        model[key] = vector(&mut random);
        stored.0[key] = bytes(&model[key]);
        let values = [
            Value::Bytes(stored.0[key][..].into()),
            Value::Numbers(vec![key as f64]),
        ];
        index
            .put(key.to_string().as_bytes(), &Document::new(&values))
            .unwrap();
    }
    assert!(index.stats().vector_size < 2500 * (DIMS * 4 + 64));
    let search = Search {
        order: BY_DISTANCE,
        hashes: Some(&stored),
        ..Search::default()
    };
    // The filters select, in turn, a graph search, a scan of quantized vectors, and a scan of full
    // vectors.
    for filter in ["*", "@n:[0 1100]", "@n:[0 100]"] {
        for (key, own) in model.iter().enumerate().take(20) {
            let mut target = own.clone();
            target[0] += 0.5;
            let query = format!("{filter}=>[KNN 3 @w $p EF_RUNTIME 50]");
            let found = run(&index, &query, &bytes(&target), &search).unwrap();
            assert_eq!((found.total, keys(&index, &found)[0]), (3, key), "{filter}");
            assert_eq!(found.distance(found.hits[0].doc, 0), Some(0.25));
        }
    }
}

#[test]
fn vectors_too_close_for_quantization_are_distinguished() {
    let shifts: [fn(usize, f64) -> f64; 2] = [
        |_, number| 100.0 + number / 1000.0,
        |at, number| if at == 0 { 2000.0 } else { number / 100.0 },
    ];
    for shift in shifts {
        let args = format!(
            "SCHEMA v VECTOR HNSW 6 TYPE FLOAT32 DIM {DIMS} DISTANCE_METRIC L2 n NUMERIC w TAG"
        );
        let (mut random, mut index) = (Random(3), index(&args, &[]));
        let mut model = vec![Vec::new(); 1500];
        // Overwrite some keys so that graph node ids are reused before the format is decided.
        for key in (0..20).chain(0..1500) {
            let numbers = vector(&mut random).into_iter().enumerate();
            model[key] = numbers.map(|(at, it)| shift(at, it)).collect();
            put(&mut index, key, vec![model[key].clone()]);
        }
        let finds_itself = |key: &usize| {
            let (query, search) = ("*=>[KNN 1 @v $p]", Search::default());
            let found = run(&index, query, &bytes(&model[*key]), &search).unwrap();
            keys(&index, &found) == [*key]
        };
        let found = (0..100).filter(finds_itself).count();
        assert!(found >= 95, "{found}");
    }
}
