//! What the commands of all collections share: limits, ranges, scans, random choices and common arguments.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use resp::Value;

use crate::Kind;
use crate::arguments::{Halt, complaint, integer, integer_argument, is_word, syntax, word};
use crate::execute::{Context, Outcome};
use crate::extended::{Extended, Parsed};
use crate::glob::Matching;
use crate::head::Collection;
pub(crate) use crate::held::Budget;
use crate::held::{ALLOCATION, ELEMENT, ELEMENT_BYTES, VALUE, too_long};
use crate::tree::{Body, Element, HASH_BYTES, Tree, unhashed};
use crate::{hash, set};

/// A page of a scan ends after this many bytes, whatever its COUNT.
pub(crate) const SCAN_BYTES_MAX: usize = 4 << 20;

/// Returns a number of elements as a reply.
pub(crate) fn length(count: u64) -> Value {
    Value::Integer(i64::try_from(count).unwrap_or(i64::MAX))
}

/// Returns the length of the collection under the first argument.
pub(crate) fn length_of(context: &mut Context<'_>, kind: Kind) -> Outcome {
    Ok(length(Collection::open(context, &context.args[1], kind)?.map_or(0, |collection| collection.len())))
}

/// Converts inclusive indexes, of which negative ones count from the end, to ranks. An empty range is `0..0`.
pub(crate) fn ranks(start: i64, stop: i64, len: u64) -> Range<u64> {
    let from_start =
        |index: i64| if index < 0 { len.checked_add_signed(index) } else { Some(index.unsigned_abs()) };
    let ranks = from_start(start).unwrap_or(0)..from_start(stop).map_or(0, |last| len.min(last + 1));
    if ranks.is_empty() { 0..0 } else { ranks }
}

/// Turns the key of an element of the first tree into what the client gave.
pub(crate) fn plain(element: Element, kind: Kind, is_large: bool) -> Element {
    let key = match kind {
        Kind::Hash | Kind::Set if is_large => unhashed(&element.key),
        Kind::Set => set::integer_member(&element.key),
        Kind::SortedSet => element.key.slice(element.key.len().min(size_of::<f64>())..),
        _ => return element,
    };
    Element { key, ..element }
}

/// Returns the elements at these ranks, with the keys that the client gave.
pub(crate) fn some(
    context: &mut Context<'_>,
    collection: &mut Collection,
    ranks: Range<u64>,
    reverse: bool,
) -> Result<Vec<Element>, Halt> {
    let elements = collection.trees[0].range(context, &mut collection.body, ranks, reverse)?;
    Ok(elements.into_iter().map(|element| plain(element, collection.kind, collection.is_large)).collect())
}

pub(crate) fn all(context: &mut Context<'_>, collection: &mut Collection) -> Result<Vec<Element>, Halt> {
    some(context, collection, 0..u64::MAX, false)
}

/// Returns the keys as parts of a reply.
pub(crate) fn keys(
    context: &mut Context<'_>,
    elements: impl IntoIterator<Item = Element, IntoIter: ExactSizeIterator>,
) -> Result<Vec<Value>, Halt> {
    let elements = elements.into_iter();
    context.hold(elements.len() * VALUE)?;
    Ok(elements.map(|element| Value::Bulk(element.key)).collect())
}

/// The options of a scan.
pub(crate) struct Scan<'a> {
    pub(crate) count: usize,
    pub(crate) pattern: Option<&'a Bytes>,
    /// The argument of TYPE.
    pub(crate) kind: Option<&'a Bytes>,
    /// True for NOVALUES.
    pub(crate) omits_values: bool,
}

impl<'a> Scan<'a> {
    /// Parses a cursor as `strtoul` does.
    pub(crate) fn cursor(argument: &[u8]) -> Result<u64, Halt> {
        let parse = |digits: &[u8]| std::str::from_utf8(digits).ok()?.parse::<u64>().ok();
        let cursor = match word(argument) {
            [] => Some(0),
            [b'-', digits @ ..] if !digits.starts_with(b"+") => parse(digits).map(u64::wrapping_neg),
            digits => parse(digits),
        };
        cursor.ok_or(complaint("ERR invalid cursor"))
    }

    pub(crate) fn parse(context: &Context<'_>, mut options: &'a [Bytes]) -> Result<Scan<'a>, Halt> {
        let command = context.spec.name.as_str();
        let mut scan = Scan { count: 10, pattern: None, kind: None, omits_values: false };
        while let Some(name) = options.split_off_first() {
            if command == "hscan" && context.has_newer_options() && is_word(name, b"novalues") {
                scan.omits_values = true;
                continue;
            }
            match options.split_off_first() {
                Some(count) if is_word(name, b"count") => {
                    let count = usize::try_from(integer_argument(count)?).ok();
                    scan.count = count.filter(|&count| count > 0).ok_or(syntax())?;
                }
                Some(pattern) if is_word(name, b"match") => scan.pattern = Some(pattern),
                Some(kind) if command == "scan" && is_word(name, b"type") => scan.kind = Some(kind),
                _ => return Err(syntax()),
            }
        }
        Ok(scan)
    }

    /// True if the pattern matches. A match can take quadratic time, so its steps count as work.
    pub(crate) fn matches(&self, context: &mut Context<'_>, text: &[u8]) -> Result<bool, Halt> {
        const STEPS: usize = 4096;
        let Some(pattern) = self.pattern else {
            return Ok(true);
        };
        let mut matching = Matching::new(pattern, text, false);
        loop {
            let mut steps = STEPS;
            let result = matching.advance(&mut steps);
            context.work(if result.is_some() { STEPS - steps } else { STEPS.max(pattern.len()) })?;
            if let Some(result) = result {
                return Ok(result);
            }
        }
    }
}

/// Returns the next cursor, and about `count` members of a hashed tree, up to `bytes_max`. The cursor is the hash of
/// the next member.
pub(crate) fn hashed_page(
    context: &mut Context<'_>,
    body: &mut Body,
    tree: &Tree,
    cursor: u64,
    (count, bytes_max): (usize, usize),
) -> Result<(u64, Vec<Element>), Halt> {
    if cursor >> (8 * HASH_BYTES) != 0 {
        return Ok((0, Vec::new()));
    }
    let first = tree.rank(context, body, &cursor.to_be_bytes()[size_of::<u64>() - HASH_BYTES..])?;
    let mut rest = tree.iter(first..u64::MAX, false);
    let (mut page, mut budget, mut last) = (Vec::new(), Budget::default(), None);
    while let Some(Element { key, value }) = rest.next_to_keep(context, body)? {
        let hash = key.iter().take(HASH_BYTES).fold(0, |hash, &byte| hash << 8 | u64::from(byte));
        let bytes = key.len() + value.len();
        // A cursor cannot point between members with the same hash.
        if (page.len() >= count || budget.bytes() + bytes > bytes_max)
            && last.is_some_and(|last| last != hash)
        {
            return Ok((hash, page));
        }
        last = Some(hash);
        // The page and the reply grow by doubling, and a score becomes a text.
        budget.take_with(context, bytes, 2 * (ELEMENT + 2 * VALUE + ALLOCATION))?;
        page.push(Element { key: unhashed(&key), value });
    }
    Ok((0, page))
}

pub(crate) fn scan_reply(next: u64, items: Vec<Value>) -> Value {
    Value::Array(vec![Value::bulk(next.to_string()), Value::Array(items)])
}

/// HSCAN and SSCAN. As in Redis, a small collection is returned at once, whatever the cursor.
pub(crate) fn scan(context: &mut Context<'_>, kind: Kind) -> Outcome {
    let cursor = Scan::cursor(&context.args[2])?;
    let Some(mut collection) = Collection::open(context, &context.args[1], kind)? else {
        return Ok(scan_reply(0, Vec::new()));
    };
    let scan = Scan::parse(context, &context.args[3..])?;
    let limits = (scan.count, SCAN_BYTES_MAX);
    let (next, page) = match collection.is_large {
        true => hashed_page(context, &mut collection.body, &collection.trees[0], cursor, limits)?,
        false => (0, all(context, &mut collection)?),
    };
    let mut items = Vec::new();
    for Element { key, value } in hash::times::visible(context, &mut collection, page)? {
        if scan.matches(context, &key)? {
            items.push(Value::Bulk(key));
            items.extend((kind == Kind::Hash && !scan.omits_values).then_some(Value::Bulk(value)));
        }
    }
    Ok(scan_reply(next, items))
}

/// Returns random ranks for a command that only reads: distinct ones for a positive count, otherwise any.
pub(crate) fn random_ranks(context: &mut Context<'_>, len: u64, count: i64) -> Result<Vec<u64>, Halt> {
    let seed = context.collections()?.entropy();
    seeded_ranks(context, seed, len, count)
}

/// Like [`random_ranks`], with a given seed. Distinct ranks ascend.
pub(crate) fn seeded_ranks(
    context: &mut Context<'_>,
    seed: u64,
    len: u64,
    count: i64,
) -> Result<Vec<u64>, Halt> {
    /// A rank in the result, and in the set of the chosen ones.
    const RANK_BYTES: usize = 32;
    let wanted = if count < 0 && len > 0 { count.unsigned_abs() } else { count.unsigned_abs().min(len) };
    if context.hold_each(wanted, RANK_BYTES)? as u64 != wanted {
        return Err(too_long());
    }
    context.work((wanted as usize).saturating_mul(ELEMENT_BYTES))?;
    let mut random = SplitMix64::seed_from_u64(seed);
    let mut below = |bound: u64| random.next_u64() % bound;
    if count < 0 {
        return Ok((0..wanted).map(|_| below(len)).collect());
    }
    // Floyd's algorithm: every subset is equally likely.
    let mut choose = |insert: &mut dyn FnMut(u64) -> bool| {
        for highest in len - wanted..len {
            if !insert(below(highest + 1)) {
                insert(highest);
            }
        }
    };
    if wanted < len / 16 {
        let mut chosen = BTreeSet::new();
        choose(&mut |rank| chosen.insert(rank));
        return Ok(chosen.into_iter().collect());
    }
    let mut is_chosen = vec![false; len as usize];
    choose(&mut |rank| !std::mem::replace(&mut is_chosen[rank as usize], true));
    let mut ranks = Vec::with_capacity(wanted as usize);
    ranks.extend((0..len).filter(|&rank| is_chosen[rank as usize]));
    Ok(ranks)
}

/// Returns the elements at some ranks, in the order of `ranks`. The keys of a sorted set keep their scores. The values
/// may be empty unless they are wanted.
pub(crate) fn pick(
    context: &mut Context<'_>,
    collection: &mut Collection,
    ranks: &[u64],
    wants_values: bool,
) -> Result<impl ExactSizeIterator<Item = Element> + use<>, Halt> {
    /// A rank in `order`, its two bounds in a growing vector, and its place.
    const RANK_BYTES: usize = size_of::<(u64, usize)>() + 4 * size_of::<usize>() + size_of::<Place>();
    let Collection { trees, body, kind, is_large, .. } = collection;
    context.hold(ranks.len() * RANK_BYTES)?;
    // In ascending order, each leaf is read once.
    let mut order: Vec<(u64, usize)> = ranks.iter().copied().zip(0..).collect();
    order.sort_unstable_by_key(|&(rank, _)| rank);
    let by_rank = order.chunk_by(|one, other| one.0 == other.0);
    // All copies share one allocation. With one each, cloning and freeing them in random order would miss the CPU's cache.
    let (mut copies, mut bounds, mut budget) = (Vec::new(), vec![0], Budget::default());
    let (mut cursor, is_economical) = (trees[0].iter(0..u64::MAX, false), context.is_economical());
    for same in by_rank.clone() {
        let (rank, _) = same[0];
        cursor.seek(rank);
        let element = match (is_economical, wants_values) {
            (false, _) => trees[0].at(context, body, rank)?,
            (true, true) => cursor.next(context, body)?.unwrap_or_default(),
            (true, false) => {
                Element { key: cursor.next_key(context, body)?.unwrap_or_default(), value: Bytes::new() }
            }
        };
        let Element { key, value } =
            if *kind == Kind::SortedSet { element } else { plain(element, *kind, *is_large) };
        context.hold(2 * (key.len() + value.len()))?;
        same.iter().try_for_each(|_| budget.take_with(context, key.len() + value.len(), 0))?;
        for part in [key, value] {
            copies.extend_from_slice(&part);
            bounds.push(copies.len());
        }
    }
    // The random accesses have short loops of their own, in which the misses overlap.
    let mut places: Vec<Place> = vec![[0; 3]; ranks.len()];
    for (same, bounds) in by_rank.zip(bounds.windows(3).step_by(2)) {
        same.iter().for_each(|&(_, index)| places[index] = [bounds[0], bounds[1], bounds[2]]);
    }
    let copies =
        Bytes::from(if ranks.is_sorted() { copies } else { gathered(context, copies, &mut places)? });
    Ok(places.into_iter().map(move |[start, middle, end]| Element {
        key: copies.slice(start..middle),
        value: copies.slice(middle..end),
    }))
}

/// The start of a key in a buffer, the start of its value, and the end of that.
type Place = [usize; 3];

/// Puts the bytes into the order of their places, so that a reply reads them in sequence. Leaves them as they are if
/// repetitions would make them much longer.
fn gathered(context: &mut Context<'_>, copies: Vec<u8>, places: &mut [Place]) -> Result<Vec<u8>, Halt> {
    let bytes = places.iter().map(|[start, _, end]| end - start).sum();
    if bytes > 2 * copies.len() {
        return Ok(copies);
    }
    context.hold(bytes)?;
    let mut ordered = Vec::with_capacity(bytes);
    for place in places {
        let (start, [old, _, end]) = (ordered.len(), *place);
        ordered.extend_from_slice(&copies[old..end]);
        *place = place.map(|bound| bound - old + start);
    }
    context.release(2 * copies.len()).map(|()| ordered)
}

/// Parses the count of a random choice, and the optional word `with` after it.
pub(crate) fn random_count(args: &[Bytes], with: &[u8]) -> Result<(i64, bool), Halt> {
    let count = integer_argument(args.first().ok_or(syntax())?)?;
    if count == i64::MIN {
        let text =
            "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807";
        return Err(complaint(text));
    }
    match &args[1..] {
        [] => Ok((count, false)),
        [option] if is_word(option, with) && count.abs() <= i64::MAX / 2 => Ok((count, true)),
        [option] if is_word(option, with) => Err(complaint("ERR value is out of range")),
        _ => Err(syntax()),
    }
}

/// Checks the timeout of a blocking command, in seconds.
pub(crate) fn timeout(argument: &[u8]) -> Result<(), Halt> {
    let parsed = Extended::parse(argument).ok_or(complaint("ERR timeout is not a float or out of range"))?;
    let seconds = std::str::from_utf8(argument).ok().and_then(|text| text.parse::<f64>().ok());
    let is_negative = match (parsed, seconds) {
        // Redis rounds up to milliseconds, and an overflow gives a negative number.
        (Parsed::Finite(_), Some(seconds)) => !(0.0..i64::MAX as f64).contains(&(seconds * 1000.0).ceil()),
        (Parsed::Finite(_), None) => argument.starts_with(b"-"),
        _ => true,
    };
    if is_negative { Err(complaint("ERR timeout is negative")) } else { Ok(()) }
}

/// Parses a number that is not negative. `error` takes the place of the usual text.
pub(crate) fn positive(argument: &[u8], error: Option<&'static str>) -> Result<u64, Halt> {
    let error = complaint(error.unwrap_or("ERR value is out of range, must be positive"));
    integer(argument).and_then(|number| u64::try_from(number).ok()).ok_or(error)
}

/// Parses a number above 0.
pub(crate) fn above_zero(argument: &[u8], error: &'static str) -> Result<u64, Halt> {
    match positive(argument, Some(error))? {
        0 => Err(complaint(error)),
        number => Ok(number),
    }
}

/// Parses `numkeys key... end [COUNT count]`. Returns the keys, true for the second of the `ends`, and the count.
pub(crate) fn multi_pop<'a>(args: &'a [Bytes], ends: [&[u8]; 2]) -> Result<(&'a [Bytes], bool, u64), Halt> {
    let (number, rest) = args.split_first().ok_or(syntax())?;
    let number = above_zero(number, "ERR numkeys should be greater than 0")?;
    let Some((keys, [end, options @ ..])) = rest.split_at_checked(number as usize) else {
        return Err(syntax());
    };
    let end = ends.iter().position(|name| is_word(end, name)).ok_or(syntax())?;
    let mut count = None;
    for option in options.chunks(2) {
        match option {
            [name, number] if count.is_none() && is_word(name, b"count") => {
                count = Some(above_zero(number, "ERR count should be greater than 0")?);
            }
            _ => return Err(syntax()),
        }
    }
    Ok((keys, end == 1, count.unwrap_or(1)))
}
