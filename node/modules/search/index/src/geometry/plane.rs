//! Planar polygon algorithms: locating points and edges, and validating polygons.

pub(super) type Point = [f64; 2];
pub(super) type Edge = [Point; 2];
/// A closed ring: the last point equals the first.
pub(super) type Ring = Vec<Point>;

#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Place {
    Inside,
    Border,
    Outside,
}

pub(super) fn edges(rings: &[Ring]) -> impl Iterator<Item = Edge> {
    let pairs = rings.iter().flat_map(|ring| ring.windows(2));
    pairs.map(|pair| [pair[0], pair[1]])
}

/// Returns a positive value if the point is left of the edge, and a negative value if it is right
/// of it.
fn side([a, b]: Edge, point: Point) -> f64 {
    (b[0] - a[0]) * (point[1] - a[1]) - (b[1] - a[1]) * (point[0] - a[0])
}

/// Returns the point at `fraction` of the way along an edge.
fn along([a, b]: Edge, fraction: f64) -> Point {
    [0, 1].map(|axis| a[axis] + fraction * (b[axis] - a[axis]))
}

/// Returns whether the bounding boxes of two edges are more than `tolerance` apart.
fn are_apart([a, b]: Edge, [c, d]: Edge, tolerance: f64) -> bool {
    (0..2).any(|i| {
        a[i].max(b[i]) + tolerance < c[i].min(d[i]) || c[i].max(d[i]) + tolerance < a[i].min(b[i])
    })
}

/// If `point` lies on the edge, returns its position as a fraction of the edge's length.
fn contact(edge @ [a, b]: Edge, point: Point, tolerance: f64) -> Option<f64> {
    if are_apart(edge, [point; 2], tolerance) {
        return None;
    }
    let [x, y] = [b[0] - a[0], b[1] - a[1]];
    let forward = x * (point[0] - a[0]) + y * (point[1] - a[1]);
    let fraction = (forward / (x * x + y * y).max(f64::MIN_POSITIVE)).clamp(0.0, 1.0);
    let nearest = along(edge, fraction);
    ((nearest[0] - point[0]).hypot(nearest[1] - point[1]) <= tolerance).then_some(fraction)
}

/// If `other` crosses `edge`, returns the position of the crossing as a fraction of `edge`'s
/// length.
fn crossing(edge: Edge, other: Edge) -> Option<f64> {
    let differ = |[a, b]: [f64; 2]| a < 0.0 && b > 0.0 || a > 0.0 && b < 0.0;
    let sides = edge.map(|end| side(other, end));
    let crosses = differ(sides) && differ(other.map(|end| side(edge, end)));
    crosses.then(|| sides[0] / (sides[0] - sides[1]))
}

fn locate(point: Point, rings: &[Ring], tolerance: f64) -> Place {
    let mut is_inside = false;
    for edge @ [a, b] in edges(rings) {
        if contact(edge, point, tolerance).is_some() {
            return Place::Border;
        }
        let spans = (a[1] > point[1]) != (b[1] > point[1]);
        is_inside ^= spans && (side(edge, point) > 0.0) == (b[1] > a[1]);
    }
    if is_inside {
        Place::Inside
    } else {
        Place::Outside
    }
}

/// Returns whether any part of an edge has a location relative to the polygon that `wanted`
/// accepts. The polygon's boundary splits the edge into segments, each of which is entirely inside,
/// outside or on the boundary.
pub(super) fn passes(
    edge: Edge,
    rings: &[Ring],
    tolerance: f64,
    wanted: fn(Place) -> bool,
) -> bool {
    let mut cuts = Vec::new();
    for other in edges(rings).filter(|other| !are_apart(edge, *other, tolerance)) {
        cuts.extend(contact(edge, other[0], tolerance));
        cuts.extend(crossing(edge, other));
    }
    cuts.sort_unstable_by(f64::total_cmp);
    let is_wanted = |fraction| wanted(locate(along(edge, fraction), rings, tolerance));
    let mut last = 0.0_f64;
    is_wanted(0.0)
        || edge[0] != edge[1]
            && cuts.into_iter().chain([1.0]).any(|cut| {
                let middle = std::mem::replace(&mut last, cut).midpoint(cut);
                is_wanted(middle) || is_wanted(cut)
            })
}

/// Validates a polygon. The error names the defect.
pub(super) fn check(rings: &[Ring], tolerance: f64) -> Result<(), &'static str> {
    for ring in rings {
        let corners = ring.windows(3).map(|it| [it[0], it[1], it[2]]);
        for [a, b, c] in corners.chain([[ring[ring.len() - 2], ring[0], ring[1]]]) {
            if contact([a, b], c, tolerance).is_some() || contact([b, c], a, tolerance).is_some() {
                return Err("spikes");
            }
        }
    }
    if crosses_itself(rings, tolerance) {
        return Err("invalid self-intersections");
    }
    // The rings do not cross, so any vertex that is not on the other ring decides containment.
    let place = |ring: usize, other: usize| {
        let locate = |point: &Point| locate(*point, &rings[other..=other], tolerance);
        rings[ring]
            .iter()
            .map(locate)
            .find(|it| *it != Place::Border)
    };
    for hole in 1..rings.len() {
        if place(hole, 0) != Some(Place::Inside) {
            return Err("interior rings defined outside the outer boundary");
        }
        if (1..rings.len()).any(|other| other != hole && place(hole, other) == Some(Place::Inside))
        {
            return Err("nested interior rings");
        }
    }
    Ok(())
}

/// Returns whether the polygon self-intersects. Different rings may touch. A west-to-east sweep
/// compares only edges whose x ranges overlap.
fn crosses_itself(rings: &[Ring], tolerance: f64) -> bool {
    let mut all = Vec::new();
    for ring in 0..rings.len() {
        let numbered = edges(&rings[ring..=ring]).enumerate();
        all.extend(numbered.map(|(at, edge)| (edge[0][0].min(edge[1][0]), edge, ring, at)));
    }
    all.sort_unstable_by(|a, b| a.0.total_cmp(&b.0));
    let ends_on = |a: Edge, b: Edge| a.iter().any(|end| contact(b, *end, tolerance).is_some());
    all.iter().enumerate().any(|(first, &(_, edge, ring, at))| {
        let east = edge[0][0].max(edge[1][0]) + tolerance;
        let beside = all[first + 1..].iter().take_while(|other| other.0 <= east);
        let mut near = beside.filter(|other| !are_apart(edge, other.1, tolerance));
        near.any(|&(_, other, other_ring, other_at)| {
            let touches = ends_on(edge, other) || ends_on(other, edge);
            let is_next = [1, rings[ring].len() - 2].contains(&at.abs_diff(other_at));
            match touches {
                true => ring == other_ring && !is_next,
                false => crossing(edge, other).is_some(),
            }
        })
    })
}
