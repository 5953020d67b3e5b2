//! GEOSEARCH, GEORADIUS and their variants.

use bytes::Bytes;
use resp::Value;

use super::grid::{Area, Point, Shape};
use super::{distance_reply, parse_point, parse_unit, point_reply, position};
use crate::arguments::{Halt, complaint, integer_argument, syntax, word};
use crate::elements::Budget;
use crate::execute::{Context, Outcome};
use crate::held::{ALLOCATION, VALUE, detached};
use crate::zset::{Scored, SortedSet, score, store};

/// The work of testing one point, in bytes.
const POINT_WORK: usize = 128;
/// The memory of a found point in a vector. While the vector grows and is sorted, it takes three times as much.
const FOUND_BYTES: usize = 48;

#[derive(Default)]
struct Query<'a> {
    /// With true if it is a member's position.
    centre: Option<(Point, bool)>,
    /// With the metres in its unit.
    shape: Option<(Shape, f64)>,
    with_distance: bool,
    with_hash: bool,
    with_point: bool,
    is_descending: Option<bool>,
    count: Option<usize>,
    /// True if any `count` points will do.
    takes_any: bool,
    destination: Option<&'a Bytes>,
    stores_distance: bool,
}

fn parse_circle(radius: &[u8], unit: &[u8]) -> Result<(Shape, f64), Halt> {
    let radius = score::parse(radius).ok_or(complaint("ERR need numeric radius"))?;
    if radius < 0.0 {
        return Err(complaint("ERR radius cannot be negative"));
    }
    Ok((Shape::Circle { radius }, parse_unit(unit)?))
}

fn parse_box(width: &[u8], height: &[u8], unit: &[u8]) -> Result<(Shape, f64), Halt> {
    let width = score::parse(width).ok_or(complaint("ERR need numeric width"))?;
    let height = score::parse(height).ok_or(complaint("ERR need numeric height"))?;
    if width < 0.0 || height < 0.0 {
        return Err(complaint("ERR height or width cannot be negative"));
    }
    Ok((Shape::Box { width, height }, parse_unit(unit)?))
}

/// Returns the position of a member. A search of an absent key finds nothing, wherever it starts.
fn centre_at(context: &mut Context<'_>, set: &mut SortedSet, member: &[u8]) -> Result<(Point, bool), Halt> {
    let found = position(context, set, member)?.or((set.len() == 0).then(Point::default));
    Ok((found.ok_or(complaint("ERR could not decode requested zset member"))?, true))
}

impl<'a> Query<'a> {
    fn parse(context: &mut Context<'a>, set: &mut SortedSet) -> Result<Query<'a>, Halt> {
        let (args, name) = (context.args, context.spec.name.as_str());
        let mut query = Query::default();
        let mut rest = match name {
            "geosearch" => &args[2..],
            "geosearchstore" => {
                query.destination = Some(&args[1]);
                &args[3..]
            }
            "georadius" | "georadius_ro" => {
                query.centre = Some((parse_point(&args[2], &args[3])?, false));
                query.shape = Some(parse_circle(&args[4], &args[5])?);
                &args[6..]
            }
            _ => {
                query.centre = Some(centre_at(context, set, &args[2])?);
                let is_absent = set.len() == 0;
                query.shape = Some(if is_absent {
                    parse_circle(b"0", b"m")
                } else {
                    parse_circle(&args[3], &args[4])
                }?);
                &args[5..]
            }
        };
        while let [option, after @ ..] = rest {
            rest = &after[query.take(context, set, &word(option).to_ascii_lowercase(), after)?..];
        }
        let called = String::from_utf8_lossy(&args[0]);
        let mistake = if query.destination.is_some() && query.has_details() {
            let subject =
                if name == "geosearchstore" { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            format!("ERR {subject} is not compatible with WITHDIST, WITHHASH and WITHCOORD options")
        } else if query.centre.is_none() {
            format!("ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for {called}")
        } else if query.shape.is_none() {
            format!("ERR exactly one of BYRADIUS and BYBOX can be specified for {called}")
        } else if query.takes_any && query.count.is_none() {
            "ERR the ANY argument requires COUNT argument".to_owned()
        } else {
            return Ok(query);
        };
        Err(complaint(mistake))
    }

    /// Takes one option, and returns the number of its arguments.
    fn take(
        &mut self,
        context: &mut Context<'_>,
        set: &mut SortedSet,
        option: &[u8],
        after: &'a [Bytes],
    ) -> Result<usize, Halt> {
        let name = context.spec.name.as_str();
        let is_search = name.starts_with("geosearch");
        match (option, after) {
            (b"withdist", _) => self.with_distance = true,
            (b"withhash", _) => self.with_hash = true,
            (b"withcoord", _) => self.with_point = true,
            (b"any", _) => self.takes_any = true,
            (b"asc" | b"desc", _) => self.is_descending = Some(option == b"desc"),
            (b"storedist", _) if name == "geosearchstore" => self.stores_distance = true,
            (b"count", [count, ..]) => {
                let count = usize::try_from(integer_argument(count)?).ok().filter(|&count| count > 0);
                self.count = Some(count.ok_or(complaint("ERR COUNT must be > 0"))?);
                return Ok(1);
            }
            (b"store" | b"storedist", [key, ..]) if !is_search && !name.ends_with("_ro") => {
                (self.destination, self.stores_distance) = (Some(key), option == b"storedist");
                return Ok(1);
            }
            (b"frommember", [member, ..]) if is_search && !matches!(self.centre, Some((_, false))) => {
                self.centre = Some(centre_at(context, set, member)?);
                return Ok(1);
            }
            (b"fromlonlat", [longitude, latitude, ..])
                if is_search && !matches!(self.centre, Some((_, true))) =>
            {
                self.centre = Some((parse_point(longitude, latitude)?, false));
                return Ok(2);
            }
            (b"byradius", [radius, unit, ..])
                if is_search && !matches!(self.shape, Some((Shape::Box { .. }, _))) =>
            {
                self.shape = Some(parse_circle(radius, unit)?);
                return Ok(2);
            }
            (b"bybox", [width, height, unit, ..])
                if is_search && !matches!(self.shape, Some((Shape::Circle { .. }, _))) =>
            {
                self.shape = Some(parse_box(width, height, unit)?);
                return Ok(3);
            }
            _ => return Err(syntax()),
        }
        Ok(0)
    }

    fn has_details(&self) -> bool {
        self.with_distance || self.with_hash || self.with_point
    }

    /// Returns the number of values in the array for a point.
    fn parts(&self) -> usize {
        1 + [self.with_distance, self.with_hash, self.with_point].into_iter().filter(|with| *with).count()
    }

    /// Returns the memory of one result of [`Self::reply`], besides its member.
    fn reply_bytes(&self) -> usize {
        let details =
            usize::from(self.with_distance) * 2 * ALLOCATION + usize::from(self.with_point) * 2 * VALUE;
        VALUE + if self.has_details() { self.parts() * VALUE + details } else { 0 }
    }

    fn reply(&self, Scored { member, score }: Scored, distance: f64) -> Value {
        if !self.has_details() {
            return Value::Bulk(member);
        }
        let mut parts = Vec::with_capacity(self.parts());
        parts.push(Value::Bulk(member));
        parts.extend(self.with_distance.then(|| distance_reply(distance)));
        parts.extend(self.with_hash.then_some(Value::Integer(score as i64)));
        parts.extend(self.with_point.then(|| point_reply(Point::of_score(score))));
        Value::Array(parts)
    }
}

pub(super) fn search(context: &mut Context<'_>) -> Outcome {
    let source = &context.args[if context.spec.name == "geosearchstore" { 2 } else { 1 }];
    let mut set = SortedSet::open(context, source)?;
    let query = Query::parse(context, &mut set)?;
    let ((centre, _), (shape, unit_m)) = query.centre.zip(query.shape).ok_or_else(syntax)?;
    let area = Area { centre, shape, unit_m };
    let count = query.count.unwrap_or(usize::MAX);
    let enough = if query.takes_any { count } else { usize::MAX };
    let (mut found, mut budget) = (Vec::new(), Budget::default());
    for scores in area.score_ranges() {
        if found.len() >= enough {
            break;
        }
        let ranks = set.rank_of_score(context, scores.start, false)?
            ..set.rank_of_score(context, scores.end, false)?;
        set.walk(context, ranks, |context, scored| {
            context.work(POINT_WORK)?;
            if let Some(distance_m) = area.distance_inside(Point::of_score(scored.score)) {
                let (bytes, details) = (scored.member.len(), usize::from(query.has_details()) * POINT_WORK);
                budget.take_with(context, bytes + details, bytes + ALLOCATION + 3 * FOUND_BYTES)?;
                found.push((Scored { member: detached(scored.member), ..scored }, distance_m));
            }
            Ok(found.len() < enough)
        })?;
    }
    // COUNT without ANY means the nearest.
    match query.is_descending.or((count < enough).then_some(false)) {
        Some(false) => found.sort_by(|a, b| a.1.total_cmp(&b.1)),
        Some(true) => found.sort_by(|a, b| b.1.total_cmp(&a.1)),
        None => {}
    }
    found.shrink_to_fit();
    context.release(found.len() * 2 * FOUND_BYTES)?;
    context.hold(found.len().min(count) * query.reply_bytes())?;
    let found = found.into_iter().take(count).map(|(scored, distance_m)| (scored, distance_m / unit_m));
    let Some(destination) = query.destination else {
        return Ok(Value::Array(found.map(|(scored, distance)| query.reply(scored, distance)).collect()));
    };
    let members =
        found.map(|(scored, score)| if query.stores_distance { Scored { score, ..scored } } else { scored });
    store(context, destination, members.collect())
}
