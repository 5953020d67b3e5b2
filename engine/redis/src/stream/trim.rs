//! Trimming, and the options that XADD and XTRIM share.

use bytes::Bytes;

use super::id::Id;
use super::{ENTRY_TREE, NODE_ENTRIES_MAX, Stream, Wanted};
use crate::arguments::{Halt, complaint, integer_argument, is_word, syntax, word};
use crate::elements::length;
use crate::execute::{Context, Outcome};

/// The entries that one command removes with `~`, unless it has a LIMIT.
const LIMIT_DEFAULT: u64 = 100 * NODE_ENTRIES_MAX as u64;

#[derive(Clone, Copy)]
enum Keep {
    Newest(u64),
    From(Id),
}

pub(super) struct Options {
    pub(super) id: Wanted,
    pub(super) creates: bool,
    keep: Option<Keep>,
    is_approximate: bool,
    /// 0 means no limit.
    limit: Option<u64>,
}

impl Options {
    /// Parses the arguments after the key, and returns those after XADD's id too.
    pub(super) fn parse(mut rest: &[Bytes], adds: bool) -> Result<(Options, &[Bytes]), Halt> {
        let mut options =
            Options { id: Wanted::Next, creates: true, keep: None, is_approximate: false, limit: None };
        while let [option, after @ ..] = rest {
            rest = after;
            if !rest.is_empty() && (is_word(option, b"maxlen") || is_word(option, b"minid")) {
                rest = options.take_threshold(is_word(option, b"maxlen"), rest)?;
            } else if !rest.is_empty() && is_word(option, b"limit") {
                options.limit = Some(not_negative(&rest[0], "ERR The LIMIT argument must be >= 0.")?);
                rest = &rest[1..];
            } else if !adds {
                return Err(syntax());
            } else if is_word(option, b"nomkstream") {
                options.creates = false;
            } else {
                options.id = Wanted::parse(option)?;
                break;
            }
        }
        Err(complaint(match (options.keep, options.limit) {
            (None, Some(1..)) => {
                "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy"
            }
            (None, _) if !adds => "ERR syntax error, XTRIM must be called with a trimming strategy",
            (_, Some(_)) if !options.is_approximate => {
                "ERR syntax error, LIMIT cannot be used without the special ~ option"
            }
            _ => return Ok((options, rest)),
        }))
    }

    fn take_threshold<'a>(&mut self, is_length: bool, mut rest: &'a [Bytes]) -> Result<&'a [Bytes], Halt> {
        if self.keep.is_some() {
            return Err(complaint(
                "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
            ));
        }
        if rest.len() > 1 && matches!(word(&rest[0]), b"~" | b"=") {
            self.is_approximate = word(&rest[0]) == b"~";
            rest = &rest[1..];
        }
        self.keep = Some(match is_length {
            true => Keep::Newest(not_negative(&rest[0], "ERR The MAXLEN argument must be >= 0.")?),
            false => Keep::From(Id::parse(&rest[0])?),
        });
        Ok(&rest[1..])
    }

    /// Removes the oldest entries, and returns their number.
    pub(super) fn trim(&self, context: &mut Context<'_>, stream: &mut Stream) -> Result<u64, Halt> {
        let mut count = match self.keep {
            None => 0,
            Some(Keep::Newest(kept)) => stream.len().saturating_sub(kept),
            Some(Keep::From(id)) => stream.rank(context, id)?,
        };
        if self.is_approximate {
            let limit = self.limit.unwrap_or(LIMIT_DEFAULT);
            count = start_of_node(context, stream, if limit == 0 { count } else { count.min(limit) })?;
        }
        if count > 0 {
            stream.collection.trees[ENTRY_TREE].remove_range(
                context,
                &mut stream.collection.body,
                0..count,
            )?;
        }
        Ok(count)
    }
}

fn not_negative(text: &[u8], error: &'static str) -> Result<u64, Halt> {
    integer_argument(text)?.try_into().map_err(|_| complaint(error))
}

/// Rounds a rank down to the first entry of its node.
fn start_of_node(context: &mut Context<'_>, stream: &mut Stream, rank: u64) -> Result<u64, Halt> {
    if rank == 0 || rank == stream.len() {
        return Ok(rank);
    }
    let node = stream.at(context, rank)?.node;
    let (mut low, mut high) = (rank.saturating_sub(u64::from(NODE_ENTRIES_MAX) - 1), rank);
    // The first probe ends the search for most XADDs to a capped stream.
    let mut probe = low;
    while low < high {
        if stream.at(context, probe)?.node == node {
            high = probe
        } else {
            low = probe + 1
        }
        probe = low.midpoint(high);
    }
    Ok(low)
}

pub(super) fn trim(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    let (options, _) = Options::parse(&context.args[2..], false)?;
    let Some(mut stream) = Stream::open(context, key)? else { return Ok(length(0)) };
    let removed = options.trim(context, &mut stream)?;
    if removed > 0 {
        stream.save(context, key)?;
    }
    Ok(length(removed))
}
