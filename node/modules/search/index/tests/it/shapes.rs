//! Tests of `GEOSHAPE` fields.

use holdfast_index::{Document, Index, Order, Search};

use crate::{Random, index, keys, run};

const RELATIONS: [&str; 4] = ["within", "contains", "intersects", "disjoint"];

fn find(index: &Index, relation: &str, shape: &str) -> Vec<usize> {
    let search = Search {
        order: Order::Written,
        ..Search::default()
    };
    let found = run(
        index,
        &format!("@s:[{relation} $p]"),
        shape.as_bytes(),
        &search,
    );
    let mut keys = keys(index, &found.unwrap());
    keys.sort_unstable();
    keys
}

/// Returns the names of the relations that `shape` has to `other`.
fn relations(coordinates: &str, shape: &str, other: &str) -> String {
    let index = index(&format!("SCHEMA s GEOSHAPE {coordinates}"), &[&[shape]]);
    let holds = |relation: &&str| !find(&index, relation, other).is_empty();
    let holding: Vec<_> = RELATIONS.into_iter().filter(holds).collect();
    holding.join(" ")
}

/// West, east, south and north.
type Rectangle = [usize; 4];

fn rectangle(random: &mut Random) -> Rectangle {
    let (west, south, most) = (random.below(12), random.below(12), random.pick(&[2, 12]));
    let (width, height) = (1 + random.below(most), 1 + random.below(most));
    [west, west + width, south, south + height]
}

/// Formats a rectangle as WKT, sheared and scaled to exercise slanted edges and rounding errors.
fn text([west, east, south, north]: Rectangle) -> String {
    let corners = [(west, south), (east, south), (east, north), (west, north)];
    let corners = corners.map(|(x, y)| format!("{} {}", (3 * x + y) as f64 / 7.0, y as f64 / 10.0));
    format!("POLYGON(({}))", corners.join(", "))
}

#[test]
fn random_rectangle_updates_agree_with_a_model() {
    let (mut random, mut index) = (Random(1), index("SCHEMA s GEOSHAPE FLAT", &[]));
    let (empty, mut all) = (index.memory(), [None; 60]);
    let is_in =
        |a: Rectangle, b: Rectangle| [0, 2].iter().all(|&i| b[i] <= a[i] && a[i + 1] <= b[i + 1]);
    let touch =
        |a: Rectangle, b: Rectangle| [0, 2].iter().all(|&i| a[i] <= b[i + 1] && b[i] <= a[i + 1]);
    for _ in 0..400 {
        let (key, new, asked) = (
            random.below(60),
            rectangle(&mut random),
            rectangle(&mut random),
        );
        all[key] = (random.below(5) > 0).then_some(new);
        let (name, shape) = (key.to_string(), text(new));
        index
            .put(name.as_bytes(), &Document::new(&[shape.as_str().into()]))
            .unwrap();
        if all[key].is_none() {
            index.remove(name.as_bytes());
        }
        for (at, relation) in RELATIONS.into_iter().enumerate() {
            let holds = |own| {
                [
                    is_in(own, asked),
                    is_in(asked, own),
                    touch(own, asked),
                    !touch(own, asked),
                ][at]
            };
            let wanted: Vec<_> = (0..60).filter(|key| all[*key].is_some_and(holds)).collect();
            assert_eq!(
                find(&index, relation, &text(asked)),
                wanted,
                "{relation} {asked:?}"
            );
        }
    }
    assert!(index.memory() > empty);
}

#[test]
fn relations_respect_holes_boundaries_and_concavity() {
    let frame = "POLYGON((0 0, 9 0, 9 9, 0 9, 0 0), (3 3, 6 3, 6 6, 3 6, 3 3))";
    let notched = "POLYGON((0 0, 9 0, 9 9, 5 2, 0 9, 0 0))";
    for coordinates in ["FLAT", "SPHERICAL"] {
        for (shape, other, wanted) in [
            ("POINT(1 1)", frame, "within intersects"),
            ("POINT(4 4)", frame, "disjoint"),
            ("POINT(0 4)", frame, "intersects"),
            ("POINT(1 1)", "point (1 1)", "within contains intersects"),
            (frame, "POINT(1 1)", "contains intersects"),
            (frame, frame, "within contains intersects"),
            ("POLYGON((3 3, 6 3, 6 6, 3 6))", frame, "intersects"),
            ("POLYGON((4 4, 5 4, 5 5))", frame, "disjoint"),
            ("POLYGON((2 2, 7 2, 7 7, 2 7))", frame, "intersects"),
            (
                "POLYGON((0 0, 9 0, 9 9, 0 9))",
                frame,
                "contains intersects",
            ),
            ("POLYGON((1 1, 8 1, 8 5, 1 5))", notched, "intersects"),
            ("POLYGON((0 0, 9 0, 5 2))", notched, "within intersects"),
        ] {
            assert_eq!(
                relations(coordinates, shape, other),
                wanted,
                "{coordinates} {shape} {other}"
            );
        }
    }
}

#[test]
fn edges_on_the_globe_are_great_circles() {
    let band = "POLYGON((-60 50, 60 50, 60 60, -60 60))";
    assert_eq!(relations("FLAT", "POINT(0 55)", band), "within intersects");
    for (shape, other, wanted) in [
        ("POINT(0 55)", band, "disjoint"),
        ("POINT(0 70)", band, "within intersects"),
        ("POINT(180 -70)", band, "disjoint"),
        (
            "POINT(-179 1)",
            "POLYGON((170 0, -170 0, -170 9, 170 9))",
            "within intersects",
        ),
        (
            "POINT(7 90)",
            "POLYGON((0 80, 120 80, -120 80))",
            "within intersects",
        ),
        (
            "POLYGON((-5 0, 150 0, 70 9))",
            "POLYGON((0 -1, 1 -1, 1 9))",
            "intersects",
        ),
    ] {
        assert_eq!(
            relations("SPHERICAL", shape, other),
            wanted,
            "{shape} {other}"
        );
    }
}

#[test]
fn invalid_shapes_are_refused() {
    let mut index = index("SCHEMA s GEOSHAPE", &[]);
    let long = format!("POLYGON((0 0{}))", ", 1 1".repeat(10_000));
    for (shape, wanted) in [
        ("LINESTRING(0 0, 1 1)", "Should start with"),
        ("POINT(1 1) x", "Too many tokens"),
        ("POINT(1 inf)", "no coordinate"),
        ("POINT(1 91)", "latitude"),
        ("POLYGON(0 0, 1 1)", "Expected '(' at '0'"),
        ("POLYGON(())", "too few points"),
        ("POLYGON((0 0, 1 1, 0 0))", "too few points"),
        ("POLYGON((0 0, 0 9, 0 5, 5 0))", "spikes"),
        ("POLYGON((0 0, 5 5, 5 0, 0 5))", "self-intersections"),
        ("POLYGON((0 0, 5 0, 0 5), (7 7, 8 7, 8 8))", "outside"),
        (
            "POLYGON((0 0, 40 0, 0 40), (1 1, 9 1, 1 9), (2 2, 3 2, 2 3))",
            "nested",
        ),
        ("POLYGON((0 0, 120 0, -120 0))", "hemisphere"),
        (&long, "at most 10000 points"),
    ] {
        let refused = index
            .put(b"0", &Document::new(&[shape.into()]))
            .unwrap_err();
        assert!(refused.message.contains(wanted), "{shape}: {refused:?}");
    }
}
