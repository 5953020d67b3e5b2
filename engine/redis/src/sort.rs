//! SORT and SORT_RO. Text is compared by its bytes, as in the C locale.

use std::ops::Range;

use bytes::Bytes;
use resp::Value;

use crate::arguments::{Halt, WRONG_TYPE, complaint, integer_argument, is_word, syntax, word};
use crate::elements::{self, Budget, length};
use crate::execute::{Context, Outcome, commands};
use crate::head::Collection;
use crate::held::{ALLOCATION, VALUE, detached};
use crate::list::{self, End};
use crate::prefetch::loading;
use crate::tree::Element;
use crate::zset::score;
use crate::{Kind, hash};

commands! {
    "sort" | "sort_ro" => sort,
}

#[derive(Default)]
struct Options<'a> {
    descends: bool,
    is_alphabetic: bool,
    /// The offset and the count.
    limit: Option<(i64, i64)>,
    by: Option<&'a Bytes>,
    /// True after a BY without `*`.
    keeps_order: bool,
    get: Vec<&'a Bytes>,
    store: Option<&'a Bytes>,
}

impl<'a> Options<'a> {
    fn parse(context: &mut Context<'a>) -> Result<Options<'a>, Halt> {
        let (mut options, mut rest) = (Options::default(), &context.args[2..]);
        while let Some((option, after)) = rest.split_first() {
            let is = |name: &[u8]| is_word(option, name);
            let used = match after {
                _ if is(b"asc") || is(b"desc") => {
                    options.descends = is(b"desc");
                    0
                }
                _ if is(b"alpha") => {
                    options.is_alphabetic = true;
                    0
                }
                [offset, count, ..] if is(b"limit") => {
                    options.limit = Some((integer_argument(offset)?, integer_argument(count)?));
                    2
                }
                [key, ..] if is(b"store") && context.spec.name == "sort" => {
                    options.store = Some(key);
                    1
                }
                [pattern, ..] if is(b"by") => {
                    check_slot(context, pattern, "ERR BY option of SORT denied in Cluster mode.")?;
                    options.keeps_order |= star(pattern).is_none();
                    options.by = Some(pattern);
                    1
                }
                [pattern, ..] if is(b"get") => {
                    check_slot(context, pattern, "ERR GET option of SORT denied in Cluster mode.")?;
                    options.get.push(pattern);
                    1
                }
                _ => return Err(syntax()),
            };
            rest = &after[used..];
        }
        Ok(options)
    }

    /// Returns the positions in the sorted order that LIMIT selects.
    fn window(&self, len: u64) -> Range<u64> {
        let (offset, count) = self.limit.unwrap_or((0, -1));
        let start = u64::try_from(offset).unwrap_or(0).min(len);
        start..u64::try_from(count).map_or(len, |count| len.min(start + count))
    }
}

fn star(pattern: &[u8]) -> Option<usize> {
    word(pattern).iter().position(|&byte| byte == b'*')
}

fn hash_tag(key: &[u8]) -> Option<&[u8]> {
    let rest = &key[key.iter().position(|&byte| byte == b'{')? + 1..];
    Some(&rest[..rest.iter().position(|&byte| byte == b'}')?]).filter(|tag| !tag.is_empty())
}

/// Returns an error if a pattern can name a key of another shard.
fn check_slot(context: &mut Context<'_>, pattern: &[u8], error: &'static str) -> Result<(), Halt> {
    let key = &context.args[1];
    let stays =
        star(pattern).is_none_or(|star| hash_tag(&pattern[..star]) == Some(hash_tag(key).unwrap_or(key)));
    if stays || context.collections()?.is_one_shard() { Ok(()) } else { Err(complaint(error)) }
}

/// Returns the string or the field of a hash that a pattern names for an element.
fn look_up(context: &mut Context<'_>, pattern: &[u8], element: &Bytes) -> Result<Option<Bytes>, Halt> {
    if word(pattern) == b"#" {
        return Ok(Some(element.clone()));
    }
    context.work(pattern.len() + element.len())?;
    let Some(star) = star(pattern) else {
        return Ok(None);
    };
    let rest = &pattern[star + 1..];
    let arrow = word(rest).windows(3).position(|three| three.starts_with(b"->"));
    let key = [&pattern[..star], element, &rest[..arrow.unwrap_or(rest.len())]].concat();
    let held = context.held();
    let found = match (context.get_whole(&key)?, arrow) {
        (Some(entry), None) if entry.kind() == Kind::String => Some(entry.data),
        (Some(entry), Some(arrow)) if entry.kind() == Kind::Hash => {
            let mut fields = Collection::decode(context, &entry)?;
            let field = &rest[arrow + 2..];
            hash::times::reap(context, &mut fields, [field])?;
            hash::get(context, &mut fields, field)?
        }
        _ => None,
    };
    // Only the result stays in memory.
    context.set_held(held + found.as_ref().map_or(0, |found| found.len() + ALLOCATION))?;
    Ok(found.map(detached))
}

/// Parses a weight. Unlike a score, it may be empty or begin with spaces.
fn weight(text: &[u8]) -> Result<f64, Halt> {
    let number = if word(text).is_empty() { Some(0.0) } else { score::parse(word(text).trim_ascii_start()) };
    number.ok_or(complaint("ERR One or more scores can't be converted into double"))
}

/// Returns the selected elements in their order.
fn sorted(
    context: &mut Context<'_>,
    source: &mut Collection,
    options: &Options<'_>,
) -> Result<Vec<Bytes>, Halt> {
    let (len, window) = (source.len(), options.window(source.len()));
    if options.keeps_order {
        let reverse = options.descends && source.kind != Kind::Set;
        let ranks = if reverse { len - window.end..len - window.start } else { window };
        return Ok(elements::some(context, source, ranks, reverse)?.into_iter().map(|it| it.key).collect());
    }
    // The value of each element becomes the text that decides between equal starts.
    let (mut elements, mut budget) = (elements::all(context, source)?, Budget::default());
    let mut starts = Vec::with_capacity(context.hold_each(len, 2 * VALUE)?);
    for (position, Element { key, value }) in elements.iter_mut().enumerate() {
        let held = context.held();
        let text = look_up(context, options.by.map_or(b"#", |by| by), key)?;
        budget.take_with(context, text.as_ref().map_or(0, Bytes::len), 0)?;
        let start = if options.is_alphabetic {
            let exists = [u8::from(text.is_some())];
            *value = text.unwrap_or_default();
            start_of(&exists, value)
        } else {
            let weight = text.map_or(Ok(0.0), |text| weight(&text))?;
            context.set_held(held)?;
            *value = key.clone();
            start_of(&score::order(weight).to_be_bytes(), value)
        };
        starts.push((start, position));
    }
    starts.sort_unstable_by(|a, b| {
        let order = a.0.cmp(&b.0).then_with(|| elements[a.1].value.cmp(&elements[b.1].value));
        (if options.descends { order.reverse() } else { order }).then(a.1.cmp(&b.1))
    });
    let selected = starts.iter().take(window.end as usize).skip(window.start as usize);
    Ok(selected.map(|&(_, position)| std::mem::take(&mut elements[position].key)).collect())
}

/// Returns the first bytes by which an element is sorted, as numbers. Most comparisons then read no other memory.
fn start_of(first: &[u8], text: &[u8]) -> [u64; 3] {
    let mut bytes = [[0; 8]; 3];
    bytes.as_flattened_mut().iter_mut().zip(first.iter().chain(text)).for_each(|(to, from)| *to = *from);
    bytes.map(u64::from_be_bytes)
}

fn sort(context: &mut Context<'_>) -> Outcome {
    let mut options = Options::parse(context)?;
    let mut source = match context.get_any(&context.args[1])? {
        None => Collection::new(Kind::List),
        Some(entry) if matches!(entry.kind(), Kind::List | Kind::Set | Kind::SortedSet) => {
            Collection::decode(context, &entry)?
        }
        Some(_) => return Err(complaint(WRONG_TYPE)),
    };
    // Redis sorts a set for STORE and for scripts. Otherwise the order of a large one is unspecified, so this one fits too.
    if options.keeps_order && source.kind == Kind::Set && (source.is_large || options.store.is_some()) {
        options = Options { keeps_order: false, is_alphabetic: true, by: None, ..options };
    }
    let itself = Bytes::from_static(b"#");
    let patterns = if options.get.is_empty() { &[&itself][..] } else { &options.get };
    let (mut values, mut budget) = (Vec::new(), Budget::default());
    for element in sorted(context, &mut source, &options)? {
        for pattern in patterns {
            let value = look_up(context, pattern, &element)?;
            budget.take_with(context, value.as_ref().map_or(0, Bytes::len), 3 * VALUE)?;
            values.push(value);
        }
    }
    let Some(key) = options.store else {
        return Ok(Value::Array(
            values.into_iter().map(|value| value.map_or(Value::Null, Value::Bulk)).collect(),
        ));
    };
    let mut result = Collection::new(Kind::List);
    let values: Vec<Bytes> = values.into_iter().map(Option::unwrap_or_default).collect();
    if context.is_economical() {
        values.iter().try_for_each(|value| context.check_length(value.len()))?;
        let elements = loading(&values, |value| &value[..]).map(|value| (value, b""));
        result.trees[0].fill(context, &mut result.body, elements)?;
    } else {
        values.iter().try_for_each(|value| list::push(context, &mut result, End::Right, value))?;
    }
    if !values.is_empty() || context.exists(key)? {
        result.store(context, key)?;
    }
    Ok(length(values.len() as u64))
}
