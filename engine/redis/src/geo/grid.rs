//! Geohashes and distances on a sphere.
//!
//! A score interleaves 26 bits of longitude and of latitude, so the points of a grid cell have consecutive
//! scores. The order of floating-point operations is Redis', because distances are compared and stored.
//! Trigonometry comes from `libm`: the C libraries of two nodes may round differently.

use std::ops::Range;

use libm::{asin, cos, sin};

const LONGITUDE_MAX: f64 = 180.0;
/// The limit of the Web Mercator projection.
const LATITUDE_MAX: f64 = 85.051_128_78;
const EARTH_RADIUS_M: f64 = 6_372_797.560_856;
/// Half of the equator in that projection.
const MERCATOR_M_MAX: f64 = 20_037_726.37;
const RADIANS_PER_DEGREE: f64 = std::f64::consts::PI / 180.0;
/// The bits of each coordinate in a score.
const BITS: u32 = 26;

/// A position in degrees.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Point {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

impl Point {
    pub(super) fn is_valid(self) -> bool {
        self.longitude.abs() <= LONGITUDE_MAX && self.latitude.abs() <= LATITUDE_MAX
    }

    pub(super) fn score(self) -> f64 {
        Cell::around(self, BITS, LATITUDE_MAX).hash() as f64
    }

    /// Returns the centre of the cell with this score. Any score is accepted, because ZADD can store any.
    pub(super) fn of_score(score: f64) -> Point {
        let hash = if score < 0.0 { (score as i64).cast_unsigned() } else { score as u64 };
        let (low, high) = Cell { column: gather(hash >> 1), row: gather(hash), bits: BITS }.corners();
        Point {
            longitude: ((low.longitude + high.longitude) / 2.0).clamp(-LONGITUDE_MAX, LONGITUDE_MAX),
            latitude: ((low.latitude + high.latitude) / 2.0).clamp(-LATITUDE_MAX, LATITUDE_MAX),
        }
    }

    /// Returns the standard geohash, whose latitudes reach the poles. A score has no bits for the last character.
    pub(super) fn geohash(self) -> Vec<u8> {
        const ALPHABET: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let hash = Cell::around(self, BITS, 90.0).hash();
        (1..=10).map(|place| ALPHABET[(hash >> (2 * BITS - 5 * place) & 31) as usize]).chain(*b"0").collect()
    }

    /// Returns the great-circle distance in metres.
    pub(super) fn distance(self, other: Point) -> f64 {
        let across = sin((other.longitude * RADIANS_PER_DEGREE - self.longitude * RADIANS_PER_DEGREE) / 2.0);
        if across == 0.0 {
            return self.distance_along_meridian(other);
        }
        let (from, to) = (self.latitude * RADIANS_PER_DEGREE, other.latitude * RADIANS_PER_DEGREE);
        let along = sin((to - from) / 2.0);
        let haversine = along * along + cos(from) * cos(to) * across * across;
        // Rounding can exceed 1 for opposite points, and a stored distance must be a number.
        2.0 * EARTH_RADIUS_M * asin(haversine.sqrt().min(1.0))
    }

    fn distance_along_meridian(self, other: Point) -> f64 {
        EARTH_RADIUS_M * (other.latitude * RADIANS_PER_DEGREE - self.latitude * RADIANS_PER_DEGREE).abs()
    }
}

/// The area of a search, in the client's unit.
#[derive(Clone, Copy)]
pub(super) enum Shape {
    Circle { radius: f64 },
    Box { width: f64, height: f64 },
}

/// A shape at a position.
pub(super) struct Area {
    pub(super) centre: Point,
    pub(super) shape: Shape,
    /// Metres per unit of the shape.
    pub(super) unit_m: f64,
}

impl Area {
    /// Returns the distance in metres from the centre to a point, if the point is inside.
    pub(super) fn distance_inside(&self, point: Point) -> Option<f64> {
        let centre = self.centre;
        match self.shape {
            Shape::Circle { radius } => {
                Some(centre.distance(point)).filter(|&found| found <= radius * self.unit_m)
            }
            Shape::Box { width, height } => {
                let is_inside = point.distance_along_meridian(centre) <= height * self.unit_m / 2.0
                    && point.distance(Point { longitude: centre.longitude, ..point })
                        <= width * self.unit_m / 2.0;
                is_inside.then(|| centre.distance(point))
            }
        }
    }

    /// Returns the scores of up to nine cells that cover the area, in the order of an unsorted reply.
    pub(super) fn score_ranges(&self) -> Vec<Range<f64>> {
        let (low, high) = self.corners();
        let mut cell = Cell::around(self.centre, self.cell_bits(), LATITUDE_MAX);
        let is_too_small = cell.moved(0, 1).corners().1.latitude < high.latitude
            || cell.moved(0, -1).corners().0.latitude > low.latitude
            || cell.moved(1, 0).corners().1.longitude < high.longitude
            || cell.moved(-1, 0).corners().0.longitude > low.longitude;
        if is_too_small && cell.bits > 1 {
            cell = Cell::around(self.centre, cell.bits - 1, LATITUDE_MAX);
        }
        let (cell_low, cell_high) = cell.corners();
        let mut ranges = Vec::new();
        for (east, north) in [(0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)] {
            let is_outside = (north < 0 && cell_low.latitude < low.latitude)
                || (north > 0 && cell_high.latitude > high.latitude)
                || (east < 0 && cell_low.longitude < low.longitude)
                || (east > 0 && cell_high.longitude > high.longitude);
            let (hash, shift) = (cell.moved(east, north).hash(), 2 * (BITS - cell.bits));
            let range = (hash << shift) as f64..((hash + 1) << shift) as f64;
            // In a coarse grid, two neighbours are the same cell.
            if (cell.bits < 2 || !is_outside) && !ranges.contains(&range) {
                ranges.push(range);
            }
        }
        ranges
    }

    /// Returns the south-west and north-east corners of a box around the area.
    fn corners(&self) -> (Point, Point) {
        let (half_width, half_height) = match self.shape {
            Shape::Circle { radius } => (radius, radius),
            Shape::Box { width, height } => (width / 2.0, height / 2.0),
        };
        let Point { longitude, latitude } = self.centre;
        let north = self.unit_m * half_height / EARTH_RADIUS_M / RADIANS_PER_DEGREE;
        let nearest_to_pole = if latitude < 0.0 { latitude - north } else { latitude + north };
        let east = self.unit_m * half_width
            / EARTH_RADIUS_M
            / cos(nearest_to_pole * RADIANS_PER_DEGREE)
            / RADIANS_PER_DEGREE;
        (
            Point { longitude: longitude - east, latitude: latitude - north },
            Point { longitude: longitude + east, latitude: latitude + north },
        )
    }

    /// Estimates the finest grid in which nine cells cover the area.
    fn cell_bits(&self) -> u32 {
        let mut reach_m = self.unit_m
            * match self.shape {
                Shape::Circle { radius } => radius,
                Shape::Box { width, height } => {
                    (width / 2.0 * (width / 2.0) + height / 2.0 * (height / 2.0)).sqrt()
                }
            };
        let mut doublings = 0_u32;
        while reach_m < MERCATOR_M_MAX && doublings < 2 * BITS {
            reach_m *= 2.0;
            doublings += 1;
        }
        // Cells are narrower near the poles.
        let latitude = self.centre.latitude.abs();
        doublings.saturating_sub(1 + u32::from(latitude > 66.0) + u32::from(latitude > 80.0)).clamp(1, BITS)
    }
}

/// A cell of a grid with `2^bits` columns and rows.
#[derive(Clone, Copy)]
struct Cell {
    column: u32,
    row: u32,
    bits: u32,
}

impl Cell {
    fn around(point: Point, bits: u32, latitude_max: f64) -> Cell {
        let place = |degrees: f64, max: f64| ((degrees + max) / (2.0 * max) * f64::from(1 << bits)) as u32;
        Cell { column: place(point.longitude, LONGITUDE_MAX), row: place(point.latitude, latitude_max), bits }
    }

    fn hash(self) -> u64 {
        spread(self.column) << 1 | spread(self.row)
    }

    /// Returns a neighbour. The grid wraps around at its edges.
    fn moved(self, east: i32, north: i32) -> Cell {
        let step = |place: u32, by: i32| {
            if by == 0 { place } else { place.wrapping_add_signed(by) % (1 << self.bits) }
        };
        Cell { column: step(self.column, east), row: step(self.row, north), bits: self.bits }
    }

    /// Returns the south-west and north-east corners.
    fn corners(self) -> (Point, Point) {
        let degrees =
            |place: u32, max: f64| -max + f64::from(place) / f64::from(1 << self.bits) * (2.0 * max);
        let corner = |step: u32| Point {
            longitude: degrees(self.column.wrapping_add(step), LONGITUDE_MAX),
            latitude: degrees(self.row.wrapping_add(step), LATITUDE_MAX),
        };
        (corner(0), corner(1))
    }
}

/// `MASKS[n]` has alternating groups of `2^n` ones and zeros.
const MASKS: [u64; 6] = [
    u64::MAX / 3,
    u64::MAX / 5,
    u64::MAX / 0x11,
    u64::MAX / 0x101,
    u64::MAX / 0x1_0001,
    u64::MAX / 0x1_0000_0001,
];

/// Moves bit n to bit 2n.
fn spread(bits: u32) -> u64 {
    (0..5).rev().fold(bits.into(), |bits: u64, n| (bits | bits << (1 << n)) & MASKS[n])
}

/// Moves bit 2n to bit n.
fn gather(bits: u64) -> u32 {
    (0..5).fold(bits & MASKS[0], |bits, n| (bits | bits >> (1 << n)) & MASKS[n + 1]) as u32
}
