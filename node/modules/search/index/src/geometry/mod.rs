//! `GEOSHAPE` geometry: points and polygons on a plane or on the globe.
//!
//! A spherical shape is projected from the centre of the globe onto the tangent plane at the
//! shape's centre (a gnomonic projection). This maps great circles to straight lines, so the planar
//! algorithms serve both coordinate systems.

mod plane;
mod store;
mod wkt;

pub(crate) use store::Shapes;

use crate::Coordinates;
use plane::{Edge, Place, Point, Ring};

type Vector = [f64; 3];

/// Cosine of the maximum angle between a shape's centre and any of its points, which is just under
/// 90 degrees.
const HEIGHT_MIN: f64 = 0.01;
/// Relative tolerance: points closer than this fraction of their coordinates are considered equal.
const PRECISION: f64 = 1e-13;

/// The spatial predicate of a query. The discriminants are the numbers that `FT.EXPLAIN` prints.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Relation {
    Contains = 1,
    Within,
    Disjoint,
    Intersects,
}

impl Relation {
    pub(crate) fn parse(name: &[u8]) -> Option<Relation> {
        Some(match &name.to_ascii_uppercase()[..] {
            b"CONTAINS" => Relation::Contains,
            b"WITHIN" => Relation::Within,
            b"DISJOINT" => Relation::Disjoint,
            b"INTERSECTS" => Relation::Intersects,
            _ => return None,
        })
    }
}

/// A valid point or polygon.
#[derive(Clone, Debug, Default)]
pub(crate) struct Geometry {
    coordinates: Coordinates,
    /// The outer ring, followed by the holes. A point is stored as one ring that contains the point
    /// twice.
    rings: Box<[Ring]>,
    /// Centre of the bounding sphere with radius `radius`. The second axis points north.
    centre: Vector,
    radius: f64,
}

fn dot(a: Vector, b: Vector) -> f64 {
    a[0] * b[0] + a[1] * b[1] + a[2] * b[2]
}

fn cross(a: Vector, b: Vector) -> Vector {
    [(1, 2), (2, 0), (0, 1)].map(|(i, j)| a[i] * b[j] - a[j] * b[i])
}

/// Returns `a + times * b`.
fn plus(a: Vector, times: f64, b: Vector) -> Vector {
    [0, 1, 2].map(|i| a[i] + times * b[i])
}

fn distance(a: Vector, b: Vector) -> f64 {
    let between = plus(a, -1.0, b);
    dot(between, between).sqrt()
}

fn unit(a: Vector) -> Vector {
    let len = dot(a, a).sqrt();
    a.map(|part| part / len)
}

fn in_space([x, y]: Point, coordinates: Coordinates) -> Vector {
    if coordinates == Coordinates::Flat {
        return [x, y, 0.0];
    }
    let (longitude, latitude) = (x.to_radians(), y.to_radians());
    let width = latitude.cos();
    [
        width * longitude.cos(),
        latitude.sin(),
        width * longitude.sin(),
    ]
}

/// A tangent plane of the globe: the point of tangency and two axes.
struct Tangent(Vector, Vector, Vector);

impl Tangent {
    fn at(centre: Vector) -> Tangent {
        let aside = match centre[1].abs() < 0.5 {
            true => [0.0, 1.0, 0.0],
            false => [1.0, 0.0, 0.0],
        };
        let first = unit(cross(aside, centre));
        Tangent(centre, first, cross(centre, first))
    }

    fn project(&self, point: Vector) -> Point {
        [self.1, self.2].map(|axis| dot(point, axis) / dot(point, self.0))
    }

    fn lift(&self, [x, y]: Point) -> Vector {
        unit(plus(plus(self.0, x, self.1), y, self.2))
    }

    /// Clips an arc to the part at least `height` above the horizon, and projects that part onto
    /// the plane.
    fn project_above(&self, height: f64, [a, b]: [Vector; 2]) -> Option<Edge> {
        let [over_a, over_b] = [a, b].map(|end| dot(end, self.0) - height);
        let cut = || plus(a, over_a / (over_a - over_b), plus(b, -1.0, a));
        let ends = match (over_a >= 0.0, over_b >= 0.0) {
            (true, true) => [a, b],
            (true, false) => [a, cut()],
            (false, true) => [cut(), b],
            (false, false) => return None,
        };
        Some(ends.map(|end| self.project(end)))
    }
}

impl Geometry {
    /// Parses well-known text (WKT), such as `POINT(1 2)`.
    pub(crate) fn parse(text: &[u8], coordinates: Coordinates) -> Result<Geometry, String> {
        let mut rings = wkt::parse(text)?;
        let is_spherical = coordinates == Coordinates::Spherical;
        if is_spherical && rings.iter().flatten().any(|point| point[1].abs() > 90.0) {
            return Err("invalid geometry: Geometry has a latitude beyond 90 degrees".into());
        }
        let points = || rings.iter().flatten().map(|it| in_space(*it, coordinates));
        let mut centre = [0, 1, 2].map(|axis| {
            let least = points().map(|it| it[axis]).fold(f64::MAX, f64::min);
            least.midpoint(points().map(|it| it[axis]).fold(f64::MIN, f64::max))
        });
        if is_spherical {
            centre = unit(centre);
            if !points().all(|point| dot(point, centre) >= HEIGHT_MIN) {
                return Err("invalid geometry: Geometry does not fit in a hemisphere".into());
            }
        }
        let radius = points().map(|it| distance(it, centre)).fold(0.0, f64::max);
        if is_spherical {
            let tangent = Tangent::at(centre);
            for point in rings.iter_mut().flatten() {
                *point = tangent.project(in_space(*point, coordinates));
            }
        }
        let geometry = Geometry {
            coordinates,
            rings: rings.into(),
            centre,
            radius,
        };
        if !geometry.is_point() {
            let checked = plane::check(&geometry.rings, geometry.tolerance());
            checked.map_err(|flaw| format!("invalid geometry: Geometry has {flaw}"))?;
        }
        Ok(geometry)
    }

    fn is_point(&self) -> bool {
        self.rings[0].len() == 2
    }

    pub(crate) fn points(&self) -> usize {
        self.rings.iter().map(|ring| ring.len()).sum()
    }

    /// Returns the heap usage in bytes.
    fn memory(&self) -> usize {
        size_of_val(&*self.rings) + self.points() * size_of::<Point>()
    }

    /// For a spherical shape, returns the height of its lowest point above the horizon of its
    /// centre, i.e. the cosine of its angular radius.
    fn height(&self) -> f64 {
        1.0 - self.radius * self.radius / 2.0
    }

    /// Returns the distance in the shape's plane below which points are considered equal.
    fn tolerance(&self) -> f64 {
        match self.coordinates {
            Coordinates::Flat => PRECISION * (distance(self.centre, [0.0; 3]) + self.radius),
            Coordinates::Spherical => PRECISION / self.height().powi(2),
        }
    }

    /// Returns the bounding radius plus a margin for rounding errors.
    fn reach(&self) -> f64 {
        self.radius + 4.0 * self.tolerance()
    }

    /// Returns whether any point on this shape's rings has a location relative to `other` that
    /// `wanted` accepts. Only the first `rings` rings of each shape are considered.
    fn has_part(&self, other: &Geometry, rings: usize, wanted: fn(Place) -> bool) -> bool {
        let [own, others] = [self, other].map(|it| &it.rings[..rings.min(it.rings.len())]);
        let passes = |edge| plane::passes(edge, others, other.tolerance(), wanted);
        if self.coordinates == Coordinates::Flat {
            return plane::edges(own).any(passes);
        }
        let [from, to] = [self.centre, other.centre].map(Tangent::at);
        plane::edges(own).any(|edge| {
            let seen = to.project_above(other.height() / 2.0, edge.map(|end| from.lift(end)));
            seen.map_or(wanted(Place::Outside), passes)
        })
    }

    fn is_near(&self, other: &Geometry) -> bool {
        distance(self.centre, other.centre) <= self.reach() + other.reach()
    }

    fn intersects(&self, other: &Geometry) -> bool {
        let touches = |a: &Geometry, b| a.has_part(b, usize::MAX, |it| it != Place::Outside);
        touches(self, other) || touches(other, self)
    }

    /// Returns whether no part of this shape is outside `other`, and the shape does not merely lie
    /// on `other`'s boundary.
    fn is_within(&self, other: &Geometry) -> bool {
        let enters = |a: &Geometry, b| a.has_part(b, usize::MAX, |it| it == Place::Inside);
        match (self.is_point(), other.is_point()) {
            (true, true) => self.intersects(other),
            (false, true) => false,
            (true, false) => enters(self, other),
            (false, false) => {
                // A polygon whose rings all lie on `other`'s boundary is either `other` itself or
                // one of its holes.
                let has_same_outline = || !self.has_part(other, 1, |it| it != Place::Border);
                !self.has_part(other, usize::MAX, |it| it == Place::Outside)
                    && !enters(other, self)
                    && (enters(self, other) || has_same_outline())
            }
        }
    }

    /// Returns whether this (document) shape has the given relation to the query shape `other`.
    pub(crate) fn has(&self, relation: Relation, other: &Geometry) -> bool {
        match relation {
            _ if !self.is_near(other) => relation == Relation::Disjoint,
            Relation::Contains => other.is_within(self),
            Relation::Within => self.is_within(other),
            Relation::Disjoint => !self.intersects(other),
            Relation::Intersects => self.intersects(other),
        }
    }
}

holdfast_heap::relocate!(Geometry { rings });
