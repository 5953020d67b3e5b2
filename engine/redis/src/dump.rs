//! DUMP and RESTORE. Below the feature level of collections, RESTORE knows only strings.

use std::cell::{Cell, RefCell};
use std::ops::ControlFlow;

use resp::Value;

use crate::arguments::{Halt, complaint, integer_argument, is_word, syntax};
use crate::elements::{Budget, plain};
use crate::execute::{Context, Outcome, commands};
use crate::hash::{self, times};
use crate::head::Collection;
use crate::held::ALLOCATION;
use crate::keyspace::{Entry, Kind};
use crate::list::{self, End};
use crate::rdb::{self, Piece, RdbError, Unsupported, put_length, put_string};
use crate::set;
use crate::stream::Stream;
use crate::tree::{Element, unhashed};
use crate::zset::{SortedSet, score};

commands! {
    "dump" => dump,
    "restore" => restore,
    "ringkv.copyin" | "ringkv.movein" => arrive,
}

fn dump(context: &mut Context<'_>) -> Outcome {
    let Some(entry) = context.get_whole(&context.args[1])? else { return Ok(Value::Null) };
    context.work(entry.data.len())?;
    if entry.kind() == Kind::String {
        context.hold(2 * entry.data.len())?;
        return Ok(Value::Bulk(rdb::encode(&entry.data)));
    }
    let mut collection = Collection::decode(context, &entry)?;
    if collection.has_times() {
        return timed_hash(context, &mut collection);
    }
    let mut out = vec![rdb::plain_type(collection.kind)];
    match collection.kind {
        Kind::Stream => Stream::of(context, collection)?.dump(context, &mut out)?,
        Kind::SortedSet => {
            let (mut set, mut budget) = (SortedSet(collection), Budget::default());
            put_length(&mut out, set.len());
            set.walk(context, 0..set.len(), |context, scored| {
                budget.take(context, scored.member.len())?;
                put_string(&mut out, &scored.member);
                out.extend(scored.score.to_le_bytes());
                Ok(true)
            })?;
        }
        _ => put_elements(context, &mut collection, &mut out)?,
    }
    Ok(Value::Bulk(rdb::with_footer(out)))
}

/// Returns the payload of a hash with expiring fields. Redis and Valkey share no encoding for it; this is Valkey's.
fn timed_hash(context: &mut Context<'_>, hash: &mut Collection) -> Outcome {
    let (mut out, mut budget, tree) = (vec![rdb::HASH_TTL_VALKEY], Budget::default(), hash.trees[0].clone());
    put_length(&mut out, times::visible_len(context, hash)?);
    let mut fields = tree.iter(0..u64::MAX, false);
    while let Some(Element { key, value }) = fields.next(context, &mut hash.body)? {
        let field = unhashed(&key);
        if times::is_expired(context, hash, &field)? {
            continue;
        }
        budget.take(context, field.len() + value.len())?;
        let time_ms = match times::get(context, hash, &field)? {
            0 => -1,
            expiry_ms => context.time_of(expiry_ms.cast_signed()),
        };
        put_string(&mut out, &field);
        put_string(&mut out, &value);
        out.extend(time_ms.to_le_bytes());
        context.expect_range(out.len())?;
    }
    Ok(Value::Bulk(rdb::with_version(out, rdb::VALKEY_VERSION_MIN)))
}

/// Appends a list, a hash or a set. Each element is copied while its page is still in the CPU's cache.
fn put_elements(
    context: &mut Context<'_>,
    collection: &mut Collection,
    out: &mut Vec<u8>,
) -> Result<(), Halt> {
    let Collection { trees, body, kind, is_large, .. } = collection;
    let len = trees[0].len();
    context.hold_each(len, ALLOCATION)?;
    trees[0].expect_long(context, body, 0..len)?;
    put_length(out, len);
    let (mut elements, mut budget) = (trees[0].iter(0..len, false), Budget::default());
    while let Some(element) = elements.next(context, body)? {
        let bytes = element.key.len() + element.value.len();
        budget.take_with(context, bytes, 2 * bytes)?;
        let element = plain(element, *kind, *is_large);
        put_string(out, &element.key);
        if *kind == Kind::Hash {
            put_string(out, &element.value);
        }
        context.expect_range(out.len())?;
    }
    Ok(())
}

#[derive(Default)]
struct Options {
    replace: bool,
    absolute: bool,
}

impl Options {
    /// IDLETIME and FREQ are checked but have no effect, because the last use of a key is not recorded.
    fn parse(mut rest: &[bytes::Bytes]) -> Result<Options, Halt> {
        let mut options = Options::default();
        let (mut idle, mut frequency) = (false, false);
        while let Some(option) = rest.split_off_first() {
            if is_word(option, b"replace") {
                options.replace = true;
            } else if is_word(option, b"absttl") {
                options.absolute = true;
            } else if is_word(option, b"idletime") && !frequency {
                if integer_argument(rest.split_off_first().ok_or_else(syntax)?)? < 0 {
                    return Err(complaint("ERR Invalid IDLETIME value, must be >= 0"));
                }
                idle = true;
            } else if is_word(option, b"freq") && !idle {
                if !(0..=255).contains(&integer_argument(rest.split_off_first().ok_or_else(syntax)?)?) {
                    return Err(complaint("ERR Invalid FREQ value, must be >= 0 and <= 255"));
                }
                frequency = true;
            } else {
                return Err(syntax());
            }
        }
        Ok(options)
    }
}

fn restore(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    let options = Options::parse(&context.args[4..])?;
    let taken = context.exists(key)?;
    if taken && !options.replace {
        return Err(complaint("BUSYKEY Target key name already exists."));
    }
    let ttl = integer_argument(&context.args[2])?;
    if ttl < 0 {
        return Err(complaint("ERR Invalid TTL value, must be >= 0"));
    }
    let payload = &context.args[3];
    let (mut data, mut collection) = (Default::default(), None);
    let has_types = context.keyspace.level().has_redis_types();
    // Replicas store the reply, so below that level it must be that of earlier releases.
    let refuse = |error: RdbError| match error {
        RdbError::Unsupported(_) if !has_types => refusal(RdbError::Format),
        error => refusal(error),
    };
    match rdb::collection_kind(payload, context.keyspace.level()).filter(|_| has_types) {
        Some(kind) => collection = Some(build(context, kind, payload)?),
        None => data = rdb::decode(payload, context.keyspace.value_bytes_max()).map_err(refuse)?,
    }
    // If the sum overflows, it wraps as in Redis, and the key has already expired.
    let when = match options.absolute {
        _ if ttl == 0 => 0,
        true => context.expiry_at(ttl),
        false => ttl.wrapping_add(context.now_ms()),
    };
    if ttl != 0 && when <= context.keyspace.now_ms().cast_signed() {
        if taken {
            context.remove(key)?;
        }
        return Ok(Value::OK);
    }
    let expiry_ms = u64::try_from(when).expect("it is zero or in the future");
    match collection {
        Some(mut collection) => {
            collection.expiry_ms = expiry_ms;
            collection.save(context, key)?;
        }
        None => context.put(key, Entry { data, expiry_ms, ..Entry::default() })?,
    }
    Ok(Value::OK)
}

/// Like RESTORE, with the event of COPY or MOVE. An error discards the transaction, which would otherwise delete the source.
fn arrive(context: &mut Context<'_>) -> Outcome {
    let outcome = restore(context);
    if let Err(Halt::Complaint(text)) = &outcome {
        context.keyspace.exceeds(text)?;
    }
    outcome
}

fn refusal(error: RdbError) -> Halt {
    complaint(match error {
        RdbError::Checksum => "ERR DUMP payload version or checksum are wrong",
        RdbError::Format => "ERR Bad data format",
        RdbError::Unsupported(Unsupported::TooLong) => {
            "ERR cannot restore the key: a string or an element exceeds limits.value_bytes_max, or a collection 64 MiB"
        }
        RdbError::Unsupported(why) => return complaint(format!("ERR cannot restore the key: {why}")),
    })
}

/// Returns the collection in a payload, which is not saved yet.
fn build(context: &mut Context<'_>, kind: Kind, payload: &[u8]) -> Result<Collection, Halt> {
    let mut collection =
        if kind == Kind::Stream { Stream::new().into_collection() } else { Collection::new(kind) };
    let (level, element_bytes_max) = (context.keyspace.level(), context.keyspace.value_bytes_max());
    let (context, mut budget, halt) = (RefCell::new(context), Budget::default(), Cell::new(None));
    let hold = |bytes| context.borrow_mut().hold(bytes).map_err(|reason| halt.set(Some(reason))).is_ok();
    let decoded = rdb::decode_collection(payload, level, element_bytes_max, &hold, &mut |piece| {
        let context = &mut **context.borrow_mut();
        let counted = piece.args.iter().try_for_each(|arg| budget.take(context, arg.len()));
        let taken = std::mem::replace(&mut collection, Collection::new(kind));
        match counted.and_then(|()| add(context, taken, &piece)) {
            Ok(grown) => collection = grown,
            Err(reason) => {
                halt.set(Some(reason));
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    });
    halt.take().map_or(Ok(()), Err)?;
    decoded.map_err(refusal)?;
    if collection.len() == 0 && kind != Kind::Stream {
        return Err(refusal(RdbError::Format));
    }
    Ok(collection)
}

fn add(context: &mut Context<'_>, mut collection: Collection, piece: &Piece) -> Result<Collection, Halt> {
    let pairs = piece.args.as_chunks::<2>().0;
    let mut are_distinct = true;
    match collection.kind {
        Kind::Stream => {
            let mut stream = Stream::of(context, collection)?;
            stream.restore(context, &piece.args)?;
            collection = stream.into_collection();
        }
        Kind::SortedSet => {
            let mut set = SortedSet(collection);
            for [score, member] in pairs {
                let former = set.score(context, member)?;
                set.set(context, member, score::argument(score)?, former)?;
                are_distinct &= former.is_none();
            }
            collection = set.0;
        }
        Kind::Hash if piece.name == rdb::HRESTORE => {
            are_distinct = hash::expiring::insert_timed(context, &mut collection, &piece.args)?;
        }
        Kind::Hash => {
            for [field, value] in pairs {
                are_distinct &= hash::insert(context, &mut collection, field, value)?;
            }
        }
        Kind::Set => {
            for member in &piece.args {
                are_distinct &= set::insert(context, &mut collection, member)?;
            }
        }
        _ => piece
            .args
            .iter()
            .try_for_each(|element| list::push(context, &mut collection, End::Right, element))?,
    }
    if are_distinct { Ok(collection) } else { Err(refusal(RdbError::Format)) }
}
