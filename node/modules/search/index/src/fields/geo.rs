//! Encodes geographic locations as integer keys, and computes the key ranges that cover a circle.
//!
//! Longitude and latitude have 26 bits each, as in `GEOADD`. The high bits of the latitude come
//! first and divide the globe into rows about five kilometres high. Within a row, keys are ordered
//! by longitude.

use std::ops::RangeInclusive;

use crate::words::number;

const BITS: u32 = 26;
/// Number of low latitude bits, which give the position within a row.
const WITHIN_ROW: u32 = 14;
const LONGITUDES: f64 = 180.0;
const LATITUDES: f64 = 85.051_128_78;
/// Earth radius in metres.
const EARTH_RADIUS: f64 = 6_372_797.560_856;

/// Quantizes an angle in `-limit..=limit` to an integer of [`BITS`] bits.
fn step(angle: f64, limit: f64) -> u64 {
    (((angle + limit) / (2.0 * limit) * f64::from(1 << BITS)) as u64).min((1 << BITS) - 1)
}

/// Returns the angle at the midpoint of a quantization step.
fn angle(step: u64, limit: f64) -> f64 {
    (step as f64 + 0.5) / f64::from(1 << BITS) * 2.0 * limit - limit
}

fn key(longitude: u64, latitude: u64) -> u64 {
    let (row, within) = (latitude >> WITHIN_ROW, latitude % (1 << WITHIN_ROW));
    (row << BITS | longitude) << WITHIN_ROW | within
}

/// Parses `longitude,latitude` into a key.
pub(crate) fn parse(text: &[u8]) -> Result<u64, String> {
    let mut parts = text
        .splitn(2, |byte| b", ".contains(byte))
        .map(|part| number(part.trim_ascii_start()));
    let (Some(Some(longitude)), Some(Some(latitude))) = (parts.next(), parts.next()) else {
        return Err("Invalid geo string".into());
    };
    if longitude.abs() > LONGITUDES || latitude.abs() > LATITUDES {
        return Err(format!(
            "Invalid geo coordinates: {longitude:.6}, {latitude:.6}"
        ));
    }
    Ok(key(step(longitude, LONGITUDES), step(latitude, LATITUDES)))
}

/// The area within a given distance of a centre point.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Circle {
    pub(crate) longitude: f64,
    pub(crate) latitude: f64,
    pub(crate) radius: f64,
    /// The unit of `radius`: its name and its length in metres.
    pub(crate) unit: (&'static str, f64),
}

impl Circle {
    pub(crate) fn unit(name: &[u8]) -> Option<(&'static str, f64)> {
        let units = [("m", 1.0), ("km", 1000.0), ("mi", 1609.34), ("ft", 0.3048)];
        units
            .into_iter()
            .find(|(own, _)| name.eq_ignore_ascii_case(own.as_bytes()))
    }

    /// Returns the radius as a central angle, in radians.
    fn arc(&self) -> f64 {
        self.radius * self.unit.1 / EARTH_RADIUS
    }

    pub(crate) fn contains(&self, key: u64) -> bool {
        let longitude = angle((key >> WITHIN_ROW) % (1 << BITS), LONGITUDES);
        let latitude = angle(
            (key >> (WITHIN_ROW + BITS) << WITHIN_ROW) + key % (1 << WITHIN_ROW),
            LATITUDES,
        );
        let haversine = |degrees: f64| (degrees.to_radians() / 2.0).sin().powi(2);
        let narrowing = latitude.to_radians().cos() * self.latitude.to_radians().cos();
        let sum =
            haversine(latitude - self.latitude) + narrowing * haversine(longitude - self.longitude);
        2.0 * sum.sqrt().min(1.0).asin() <= self.arc()
    }

    /// Returns disjoint key ranges that together include every location in the circle.
    pub(crate) fn cover(&self) -> Vec<RangeInclusive<u64>> {
        let height = self.arc().to_degrees();
        let [south, north] =
            [-height, height].map(|by| step(self.latitude + by, LATITUDES) >> WITHIN_ROW);
        let row = |row: u64, west: f64, east: f64| {
            let [west, east] = [west, east].map(|longitude| step(longitude, LONGITUDES));
            key(west, row << WITHIN_ROW)..=key(east, ((row + 1) << WITHIN_ROW) - 1)
        };
        if self.latitude.abs() + height >= 90.0 {
            let band = *row(south, -LONGITUDES, LONGITUDES).start()
                ..=*row(north, -LONGITUDES, LONGITUDES).end();
            return vec![band];
        }
        let width = (self.arc().sin() / self.latitude.to_radians().cos())
            .min(1.0)
            .asin()
            .to_degrees();
        let (west, east) = (self.longitude - width, self.longitude + width);
        // The circle may cross the antimeridian.
        let spans = [-360.0, 0.0, 360.0].map(|turn| (west + turn, east + turn));
        let spans = spans
            .into_iter()
            .filter(|(west, east)| *west <= LONGITUDES && *east >= -LONGITUDES);
        spans
            .flat_map(|(west, east)| (south..=north).map(move |at| row(at, west, east)))
            .collect()
    }
}
