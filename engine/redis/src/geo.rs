//! The GEO commands, on sorted sets whose scores are geohashes.

mod grid;
mod search;

use resp::Value;

use self::grid::Point;
use self::search::search;
use crate::arguments::{Halt, complaint, is_word, syntax};
use crate::execute::{Context, Outcome, commands};
use crate::zset::{AddOptions, SortedSet, add_members, score};

commands! {
    "geoadd" => add,
    "geopos" | "geohash" => describe,
    "geodist" => distance,
    "georadius" | "georadius_ro" | "georadiusbymember" | "georadiusbymember_ro" | "geosearch"
        | "geosearchstore" => search,
}

/// Gives the coordinates in a reply their form in RESP2, which has 17 decimals.
pub(crate) fn reshape(reply: Value) -> Value {
    match reply {
        Value::Array(values) => Value::Array(values.into_iter().map(reshape).collect()),
        Value::Double(degrees) => {
            Value::bulk(format!("{degrees:.17}").trim_end_matches('0').trim_end_matches('.').to_owned())
        }
        other => other,
    }
}

fn parse_point(longitude: &[u8], latitude: &[u8]) -> Result<Point, Halt> {
    let (longitude, latitude) = (score::argument(longitude)?, score::argument(latitude)?);
    let invalid = || complaint(format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}"));
    Some(Point { longitude, latitude }).filter(|point| point.is_valid()).ok_or_else(invalid)
}

/// Returns the metres in a unit.
fn parse_unit(name: &[u8]) -> Result<f64, Halt> {
    let units: [(&[u8], f64); 4] = [(b"m", 1.0), (b"km", 1000.0), (b"ft", 0.3048), (b"mi", 1609.34)];
    let found = units.into_iter().find(|(unit, _)| is_word(name, unit));
    Ok(found.ok_or(complaint("ERR unsupported unit provided. please use M, KM, FT, MI"))?.1)
}

fn position(context: &mut Context<'_>, set: &mut SortedSet, member: &[u8]) -> Result<Option<Point>, Halt> {
    Ok(set.score(context, member)?.map(Point::of_score))
}

fn point_reply(point: Point) -> Value {
    Value::Array(vec![Value::Double(point.longitude), Value::Double(point.latitude)])
}

fn distance_reply(distance: f64) -> Value {
    let scaled = (distance * 10_000.0).round_ties_even() as u64;
    Value::bulk(format!("{}.{:04}", scaled / 10_000, scaled % 10_000))
}

fn add(context: &mut Context<'_>) -> Outcome {
    let mut options = AddOptions::default();
    let taken = context.args[2..].iter().take_while(|argument| options.take(argument, 3)).count();
    let (triples, rest) = context.args[2 + taken..].as_chunks::<3>();
    if triples.is_empty() || !rest.is_empty() || (options.only_new && options.only_existing) {
        return Err(syntax());
    }
    let members = triples
        .iter()
        .map(|[longitude, latitude, member]| Ok((parse_point(longitude, latitude)?.score(), &member[..])));
    add_members(context, options, members.collect::<Result<_, Halt>>()?)
}

fn describe(context: &mut Context<'_>) -> Outcome {
    let mut set = SortedSet::open(context, &context.args[1])?;
    let mut replies = Vec::new();
    for member in &context.args[2..] {
        let point = position(context, &mut set, member)?;
        replies.push(match context.spec.name.as_str() {
            "geopos" => point.map_or(Value::NullArray, point_reply),
            _ => point.map_or(Value::Null, |point| Value::bulk(point.geohash())),
        });
    }
    Ok(Value::Array(replies))
}

fn distance(context: &mut Context<'_>) -> Outcome {
    let args = context.args;
    let unit_m = match &args[4..] {
        [] => 1.0,
        [unit] => parse_unit(unit)?,
        _ => return Err(syntax()),
    };
    let mut set = SortedSet::open(context, &args[1])?;
    let points = position(context, &mut set, &args[2])?.zip(position(context, &mut set, &args[3])?);
    Ok(points.map_or(Value::Null, |(from, to)| distance_reply(from.distance(to) / unit_m)))
}
