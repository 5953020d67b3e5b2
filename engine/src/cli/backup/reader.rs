//! A backup that is open for reading: the instant that an operator means, and the ways to it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use engine_backup::audit::Stop;
use engine_backup::catalog::Catalog;
use engine_backup::header::Chain;
use engine_backup::names::{DESCRIPTOR, Mark};
use engine_backup::plan::Source;
use engine_backup::rebuild::RebuildError;
use engine_backup::seal::{Key, KeyError, Seal};

use super::location::{BadObject, Location, unless_bad};
use super::survey::{Journal, Survey};
use super::time::{self, instant};
use crate::cli::Usage;

/// The usual limit on the time between two cuts.
const EARLY_MS_MAX: u64 = 5000;
/// Number of log objects that are tried in the place of a bad descriptor.
const SAMPLES: usize = 16;
/// Number of bad objects that a refusal names.
const NAMED_MAX: usize = 3;

pub(in crate::cli) struct Opened {
    pub location: Location,
    pub seal: Seal,
    pub catalog: Catalog,
    /// True if the descriptor is missing or damaged.
    pub lacks_descriptor: bool,
    /// The entries that have turned out to need a value which a base lacks.
    pub stops: RefCell<BTreeSet<Stop>>,
}

/// By shard: the chains that replace those of a header, because these have bad objects.
pub(in crate::cli) type Detours = BTreeMap<u32, Chain>;

impl Opened {
    pub async fn open(location: Location, key: Option<Key>) -> Result<Opened> {
        let described = match location.existing().await.and_then(|it| Ok(it.seal(key.clone())?)) {
            Err(error) if !error.is::<BadObject>() && !error.is::<KeyError>() => return Err(error),
            described => described,
        };
        let catalog = location.catalog().await?;
        let (mut found, stops) = (None, RefCell::default());
        for log in catalog.logs.iter().rev().take(SAMPLES) {
            let Ok(seal) = unless_bad(location.seal_of(log.name, key.clone()).await)? else { continue };
            if described.as_ref().is_ok_and(|it| it.id == seal.id) {
                return Ok(Opened { location, seal, catalog, lacks_descriptor: false, stops });
            }
            found.get_or_insert(seal);
        }
        let lacks_descriptor = found.is_some();
        if lacks_descriptor {
            eprintln!(
                "ringkv: warning: {DESCRIPTOR} is missing or damaged; the other objects can do without it"
            );
        }
        let advice = "this key opens no other object; check --key";
        let described =
            described.map_err(|error| if error.is::<BadObject>() { error.context(advice) } else { error });
        Ok(Opened { location, seal: found.map_or(described, Ok)?, catalog, lacks_descriptor, stops })
    }

    /// Lets later surveys avoid the way on which a rebuild has failed.
    pub fn note(&self, error: &anyhow::Error) {
        if let Some(RebuildError::NeedsLostValue { base, shard, index }) = error.downcast_ref() {
            self.stops.borrow_mut().insert(Stop { base: *base, shard: *shard, index: *index });
        }
    }

    /// Returns the last cut at or before a mark or a time, or else the newest one.
    pub async fn source(&self, until: Option<&str>) -> Result<Source> {
        let Opened { location, seal, catalog, .. } = self;
        let mark = catalog.marks.iter().find(|mark| Some(&*mark.name) == until.map(str::trim));
        let until_ms = mark.map(|mark| Ok(mark.wall_ms)).or_else(|| until.map(parse)).transpose()?;
        let log = catalog.find(until_ms).with_context(|| time::unrestorable(catalog, until_ms))?.name;
        let header = match unless_bad(location.header(seal, log).await)? {
            Ok(header) => header,
            Err(bad) => {
                let survey = Survey::of(self, &Journal::default(), None).await?;
                bail!(
                    "{bad}, so its instants are lost; intact with --until: {}",
                    time::intervals(&survey.intact)
                )
            }
        };
        let cut = header.cuts.iter().rfind(|cut| until_ms.is_none_or(|ms| cut.wall_ms <= ms));
        let cut = cut.with_context(|| format!("{log} lacks its cut"))?.clone();
        let early_ms = until_ms.map_or(0, |ms| ms - cut.wall_ms);
        // A process that was replaced at that moment may have stored the cut of a mark.
        ensure!(
            mark.is_none() || early_ms == 0,
            "the instant of this mark is lost; the last one before it is {}",
            instant(cut.wall_ms)
        );
        if early_ms > EARLY_MS_MAX {
            eprintln!("ringkv: warning: the last instant before that time is {} s earlier", early_ms / 1000);
        } else if until.is_none() && catalog.without_overtakers().len() < catalog.logs.len() {
            eprintln!(
                "ringkv: warning: one of the last uploads is missing, so this is the last instant before it"
            );
        }
        Ok(Source { backup: seal.id, log, cut, lost: Vec::new() })
    }

    /// Reads the whole backup to find intact ways to a cut. If one of `shards` has none, the error ends with `advice`.
    pub async fn detours(&self, source: &Source, shards: &[u32], advice: &str) -> Result<Detours> {
        let survey = Survey::of(self, &Journal::default(), Some(source)).await?;
        let lost =
            Vec::from_iter(shards.iter().filter(|it| !survey.chains.contains_key(it)).map(u32::to_string));
        let mut bad =
            Vec::from_iter(survey.problems.iter().take(NAMED_MAX).map(|(_, text)| format!("{text}; ")));
        if !self.stops.borrow().is_empty() {
            bad.push(
                "an entry needs a value that no replica could read when its shard was copied; ".to_owned(),
            );
        }
        ensure!(
            lost.is_empty(),
            "{}the backup cannot restore {} of shard {}; intact with --until: {}{advice}",
            bad.concat(),
            instant(source.cut.wall_ms),
            lost.join(", "),
            time::intervals(&survey.intact)
        );
        eprintln!("ringkv: warning: {}using other objects", bad.concat());
        Ok(survey.chains)
    }
}

/// True if a restore has failed at a missing or damaged object.
pub(in crate::cli) fn is_damage(error: &anyhow::Error) -> bool {
    error.is::<BadObject>()
        || matches!(
            error.downcast_ref(),
            Some(RebuildError::Lacks { .. } | RebuildError::NeedsLostValue { .. })
        )
}

/// True if it has failed at a [`Stop`]. The next search avoids that, so searches for this reason come to an end.
pub(in crate::cli) fn needs_lost_value(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(RebuildError::NeedsLostValue { .. }))
}

fn parse(until: &str) -> Result<u64> {
    time::parse(until).map_err(|why| match Mark::checked(until) {
        Ok(_) => {
            Usage(format!("the backup has no mark `{until}` (see `ringkv backup list`), and {why}")).into()
        }
        Err(_) => Usage(why).into(),
    })
}
