//! The place of a backup: a folder, or a prefix in S3.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::DirBuilder;
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use clap::Args;
use engine_backup::Damage;
use engine_backup::catalog::{Catalog, Listing};
use engine_backup::header::Header;
use engine_backup::names::{BASES, BaseName, DESCRIPTOR, KEEPS, LOGS, LogName, MARKS};
use engine_backup::seal::{Descriptor, FORMAT, Key, START_BYTES, Seal, Table};
use engine_backup::section::MAIN;
use engine_node::host::files;
use engine_node::width::{u64_of, usize_of};
use futures_util::{StreamExt, TryStreamExt, stream};
use net::credentials::read_text;
use object_store::local::LocalFileSystem;
use object_store::path::Path as Name;
use object_store::{GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode};

use super::s3::{Bucket, without_secrets};
use crate::cli::{Usage, executor};

/// Attempts at a read or a listing. The library repeats none that has stalled for longer, or that S3 answers with status 400.
const ATTEMPTS_MAX: u32 = 3;
/// Limit of S3 on the objects that one request deletes.
const DELETIONS_MAX: usize = 1_000;
/// A folder leaves a tenth of its disk free, but at most this much. The disk may be that of a node.
const FREE_BYTES_MAX: u64 = 20 << 30;

#[derive(Debug, Args)]
pub(in crate::cli) struct KeyFile {
    /// The key file of the backup, from `ringkv backup key`.
    #[arg(long, value_name = "FILE", value_parser = crate::cli::path())]
    key: Option<PathBuf>,
}

impl KeyFile {
    pub fn read(&self) -> Result<Option<Key>> {
        let Some(path) = &self.key else { return Ok(None) };
        let text = read_text(path).with_context(|| format!("cannot read {}", path.display()))?;
        let wrong = || {
            format!(
                "{} is no key file: it must have 64 hexadecimal digits; `ringkv backup key` writes one",
                path.display()
            )
        };
        Key::parse(&text).with_context(wrong).map(Some)
    }
}

/// An object that cannot be used, although its store works.
#[derive(Debug, thiserror::Error)]
pub(in crate::cli) enum BadObject {
    #[error("the object {0} is missing from the backup")]
    Missing(String),
    #[error("the object {0} is damaged: {1}")]
    Damaged(String, Damage),
}

/// Returns a bad object as a finding. Any other error says nothing about the backup.
pub(in crate::cli) fn unless_bad<T>(read: Result<T>) -> Result<Result<T, BadObject>> {
    read.map(Ok).or_else(|error| error.downcast().map(Err))
}

/// Returns the conversion of an object's damage to an error.
pub(in crate::cli) fn damaged(name: &impl ToString) -> impl Fn(Damage) -> BadObject {
    move |damage| BadObject::Damaged(name.to_string(), damage)
}

#[derive(Clone)]
pub(in crate::cli) struct Location {
    store: Arc<dyn ObjectStore>,
    shown: String,
    folder: Option<PathBuf>,
    bucket: Option<Arc<Bucket>>,
    /// True once the server has failed to return a part of an object.
    lacks_ranges: Arc<AtomicBool>,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.shown)
    }
}

impl Location {
    /// Contacts nothing yet. If it `creates`, it makes a missing folder.
    pub fn open(url: &Path, cloud_credentials: bool, creates: bool) -> Result<Location> {
        let text = url.to_string_lossy();
        let folder = match text.trim().split_once("://") {
            None if !text.trim().to_ascii_lowercase().starts_with("s3:") => url,
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("file") => Path::new(rest),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("s3") && !rest.contains(['@', '?']) => {
                return Location::in_s3(rest, cloud_credentials);
            }
            // The text may contain a password.
            _ => bail!(Usage(
                "a backup is in a folder or in s3://BUCKET/PREFIX; give the server in AWS_ENDPOINT_URL, and its credentials \
                 in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
                    .to_owned()
            )),
        };
        let shown = folder.display().to_string();
        if creates {
            let created = DirBuilder::new().recursive(true).mode(0o700).create(folder);
            created.with_context(|| format!("cannot create the folder {shown}"))?;
        }
        ensure!(!folder.is_file(), "{shown} is a file, and a backup is a folder; `ringkv load` reads dumps");
        folder.read_dir().with_context(|| format!("cannot read the folder {shown}"))?;
        let store = LocalFileSystem::new_with_prefix(folder)?.with_fsync(true);
        Ok(Location {
            store: Arc::new(store),
            shown,
            folder: Some(folder.to_owned()),
            bucket: None,
            lacks_ranges: Arc::default(),
        })
    }

    fn in_s3(place: &str, cloud_credentials: bool) -> Result<Location> {
        let bucket = Arc::new(Bucket::open(place, cloud_credentials)?);
        Ok(Location {
            store: bucket.store.clone(),
            bucket: Some(bucket),
            shown: format!("s3://{place}"),
            folder: None,
            lacks_ranges: Arc::default(),
        })
    }

    /// Returns `None` if there is no backup yet.
    pub async fn descriptor(&self) -> Result<Option<Descriptor>> {
        let json = match async { self.store.get(&DESCRIPTOR.into()).await?.bytes().await }.await {
            Err(object_store::Error::NotFound { .. }) if self.list(&[LOGS], 0).await?.logs.is_empty() => {
                return Ok(None);
            }
            json => json.map_err(|error| self.failed(DESCRIPTOR, &error))?,
        };
        let format =
            serde_json::from_slice::<serde_json::Value>(&json).ok().and_then(|it| it["format"].as_u64());
        ensure!(
            format <= Some(FORMAT.into()),
            "a newer version of ringkv has made the backup in {self}; use that version. If there is none, {DESCRIPTOR} is \
             damaged: move it away"
        );
        Ok(Some(serde_json::from_slice(&json).map_err(|_| damaged(&DESCRIPTOR)(Damage::Malformed))?))
    }

    pub async fn existing(&self) -> Result<Descriptor> {
        self.descriptor().await?.with_context(|| format!("there is no backup in {self}"))
    }

    pub async fn catalog(&self) -> Result<Catalog> {
        self.list(&[BASES, KEEPS, LOGS, MARKS], 0).await
    }

    /// Lists only these folders: the root of a disk also has `lost+found`, which only root can read. It leaves out the log
    /// objects and bases before a sequence.
    pub async fn list(&self, folders: &[&str], sequence: u64) -> Result<Catalog> {
        let of_folder = |folder: &&str| {
            let (prefix, first) = (Name::from(*folder), Name::from(format!("{folder}/{sequence:012}")));
            match sequence {
                0 => self.store.list(Some(&prefix)),
                _ => self.store.list_with_offset(Some(&prefix), &first),
            }
        };
        let list = async || {
            let objects = stream::iter(folders.iter().map(of_folder)).flatten();
            let add =
                async |listing: Listing, it: ObjectMeta| Ok(listing.with((it.location.into(), it.size)));
            let listed = objects.try_fold(Listing::default(), add).await;
            listed.map_err(|error| without_secrets(&error).context(format!("cannot list {self}")))
        };
        repeated(list).await.map(Catalog::of_listing)
    }

    /// Stores a descriptor, unless another process has just done so.
    pub async fn describe(&self, descriptor: &Descriptor) -> Result<()> {
        let json = Bytes::from(serde_json::to_vec_pretty(descriptor)?);
        match self.store.put_opts(&DESCRIPTOR.into(), json.clone().into(), PutMode::Create.into()).await {
            Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
            // Not every store has conditional writes.
            Err(_) => self.put(DESCRIPTOR, vec![json]).await,
        }
    }

    /// Stores an object durably, whole or not at all.
    pub async fn put(&self, name: &str, pieces: Vec<Bytes>) -> Result<()> {
        if let Some(files::Space { free, total }) = self.folder.as_ref().and_then(|it| files::space(it).ok())
        {
            let bytes = u64_of(pieces.iter().map(Bytes::len).sum());
            // A pruning first stores its retention, which is an empty object.
            let has_room = total == 0 || bytes == 0 || free >= bytes + (total / 10).min(FREE_BYTES_MAX);
            ensure!(has_room, "the disk of {self} is nearly full; free space, or prune the backup");
        }
        let stored = match &self.bucket {
            Some(bucket) => bucket.put(&name.into(), pieces.into_iter().collect()).await,
            None => self.store.put(&name.into(), pieces.into_iter().collect()).await,
        };
        stored
            .map(drop)
            .map_err(|error| without_secrets(&error).context(format!("cannot store {name} in {self}")))
    }

    /// Reads and verifies the sections of an object that are `wanted`. Damage to one of them leaves the others intact.
    pub async fn read(
        &self,
        seal: &Seal,
        name: &str,
        wanted: impl Fn(u32) -> bool,
    ) -> Result<BTreeMap<u32, Result<Bytes, Damage>>> {
        let (table, sealed) = repeated(async || self.read_sealed(seal, name, &wanted).await).await?;
        let open =
            move || sealed.into_iter().map(|(number, bytes)| (number, table.open(number, bytes))).collect();
        Ok(executor::blocking(open).await)
    }

    /// Returns the seal that opens the header of a log object with this key, without the help of the descriptor.
    pub async fn seal_of(&self, log: LogName, key: Option<Key>) -> Result<Seal> {
        let (name, unknown) = (log.to_string(), Seal { id: 0, key });
        let (table, sealed) =
            repeated(async || self.read_sealed(&unknown, &name, |it| it == MAIN).await).await?;
        let id =
            sealed.first().and_then(|(_, sealed)| Header::decode(&table.peek(MAIN, sealed)?).ok()?.backup());
        let seal = Seal { id: id.ok_or(Damage::Changed).map_err(damaged(&name))?, ..unknown };
        self.header(&seal, log).await.map(|_| seal)
    }

    async fn read_sealed(
        &self,
        seal: &Seal,
        name: &str,
        wanted: impl Fn(u32) -> bool,
    ) -> Result<(Table, Vec<(u32, Bytes)>)> {
        let path = Name::from(name);
        let begin = async |bytes: u64| {
            let (size, start) =
                self.start_of(&path, bytes).await.map_err(|error| self.failed(name, &error))?;
            anyhow::Ok(seal.open(name, &start, size).map(|table| (table, start)))
        };
        let (table, start) = match begin(START_BYTES[0]).await? {
            Ok(opened) => opened,
            Err(_) => begin(START_BYTES[1]).await?.map_err(damaged(&name))?,
        };
        let sections = table.sections.iter().filter(|(number, _)| wanted(*number));
        let (near, far): (Vec<_>, Vec<_>) =
            sections.cloned().partition(|(_, at)| at.end <= u64_of(start.len()));
        let mut sealed = Vec::from_iter(
            near.into_iter().map(|(number, at)| (number, start.slice(usize_of(at.start)..usize_of(at.end)))),
        );
        if !far.is_empty() {
            let (numbers, ranges): (Vec<u32>, Vec<_>) = far.into_iter().unzip();
            let read =
                self.store.get_ranges(&path, &ranges).await.map_err(|error| self.failed(name, &error))?;
            sealed.extend(numbers.into_iter().zip(read));
        }
        Ok((table, sealed))
    }

    /// Returns the size of an object, and at least so many of its first bytes.
    async fn start_of(&self, path: &Name, bytes: u64) -> object_store::Result<(u64, Bytes)> {
        let get = |range: Option<Range<u64>>| async {
            let found = self.store.get_opts(path, GetOptions::new().with_range(range)).await?;
            Ok::<_, object_store::Error>((found.meta.size, found.bytes().await?))
        };
        if !self.lacks_ranges.load(Ordering::Relaxed) {
            match get(Some(0..bytes)).await {
                // The library has no other sign of a server that answers with status 200, as rclone does.
                Err(error) if error.to_string().contains("non-partial response") => {
                    self.lacks_ranges.store(true, Ordering::Relaxed);
                }
                // An empty object has no range.
                Err(_) if self.store.head(path).await.is_ok_and(|it| it.size == 0) => {}
                start => return start,
            }
        }
        get(None).await
    }

    pub async fn main_section(&self, seal: &Seal, name: &str) -> Result<Bytes> {
        let mut sections = self.read(seal, name, |number| number == MAIN).await?;
        Ok(sections.remove(&MAIN).unwrap_or(Err(Damage::Changed)).map_err(damaged(&name))?)
    }

    pub async fn header(&self, seal: &Seal, log: LogName) -> Result<Header> {
        Ok(Header::decode(&self.main_section(seal, &log.to_string()).await?).map_err(damaged(&log))?)
    }

    pub async fn delete(&self, names: Vec<String>) -> Result<()> {
        for names in names.chunks(DELETIONS_MAX) {
            self.delete_some(names).await?;
        }
        Ok(())
    }

    async fn delete_some(&self, names: &[String]) -> Result<()> {
        let all = || stream::iter(Vec::from(names)).map(|name| Ok(name.into())).boxed();
        // Here, `NotFound` may mean that the server does not know the request.
        if let Some(bulk) = self.bucket.as_ref().and_then(|it| it.bulk())
            && bulk.delete_stream(all()).all(async |result| result.is_ok()).await
        {
            return Ok(());
        }
        let mut deleted = self.store.delete_stream(all());
        while let Some(result) = deleted.next().await {
            match result {
                // Another process may prune too.
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(without_secrets(&error).context(format!("cannot prune {self}"))),
            }
        }
        Ok(())
    }

    /// Removes the files of uploads that a killed process has left in a folder. The library names them `NAME#NUMBER`.
    pub fn remove_partial_files(&self) {
        let Some(root) = &self.folder else { return };
        let is_object = |name: &str| LogName::parse(name).is_some() || BaseName::of_part(name).is_some();
        for folder in [LOGS, BASES] {
            let names = files::names(&root.join(folder)).unwrap_or_default().into_iter();
            let partial = names
                .map(|name| format!("{folder}/{name}"))
                .filter(|name| name.split_once('#').is_some_and(|(name, _)| is_object(name)));
            // One that stays only takes space.
            partial.for_each(|name| drop(files::remove_file(&root.join(name))));
        }
    }

    fn failed(&self, name: &str, error: &object_store::Error) -> anyhow::Error {
        match error {
            object_store::Error::NotFound { .. } => BadObject::Missing(name.to_owned()).into(),
            _ => without_secrets(error).context(format!("cannot read {name} in {self}")),
        }
    }
}

/// Repeats a request that has failed, unless its object is at fault.
async fn repeated<T>(request: impl AsyncFn() -> Result<T>) -> Result<T> {
    for _ in 1..ATTEMPTS_MAX {
        match request().await {
            Err(error) if !error.is::<BadObject>() => {}
            result => return result,
        }
    }
    request().await
}
