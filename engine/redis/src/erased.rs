//! Hides the type of a keyspace and of its errors, so that the commands are compiled once and not for each keyspace.

use std::convert::identity;

use bytes::Bytes;
use feature_level::Level;

use crate::arguments::Stopped;
use crate::{BodyId, Collections, Entry, Event, KeyPage, Keyspace, Message};

/// A keyspace, and the first error that it returned.
pub(crate) struct Erased<'k, K: Keyspace> {
    inner: &'k mut K,
    is_one_shard: bool,
    error: Option<K::Error>,
}

impl<K: Keyspace> Erased<'_, K> {
    /// Runs `work` on the keyspace, and gives a [`Stopped`] its error back.
    pub(crate) fn run<T>(
        inner: &mut K,
        work: impl FnOnce(&mut dyn Keyspace<Error = Stopped>) -> Result<T, Stopped>,
    ) -> Result<T, K::Error> {
        let is_one_shard = inner.collections().is_some_and(|it| it.is_one_shard());
        let mut erased = Erased { inner, is_one_shard, error: None };
        work(&mut erased)
            .map_err(|Stopped| erased.error.expect("only an error of the keyspace stops a command"))
    }

    fn keep<T>(&mut self, call: impl FnOnce(&mut K) -> Result<T, K::Error>) -> Result<T, Stopped> {
        call(self.inner).map_err(|error| {
            self.error.get_or_insert(error);
            Stopped
        })
    }
}

fn beyond<K: Keyspace>(keyspace: &mut K) -> &mut dyn Collections<Error = K::Error> {
    keyspace.collections().expect("`Erased` offers collections only if its keyspace does")
}

/// Defines methods that can fail. Each calls the method of the same name on `$target(keyspace)`, and keeps its error.
macro_rules! forward {
    (to $target:ident; $(fn $name:ident($($argument:ident: $type:ty),+) -> $output:ty;)+) => {
        $(fn $name(&mut self, $($argument: $type),+) -> Result<$output, Stopped> {
            self.keep(|it| $target(it).$name($($argument),+))
        })+
    };
}

impl<K: Keyspace> Keyspace for Erased<'_, K> {
    type Error = Stopped;

    forward! {
        to identity;
        fn get(namespace: u8, key: &[u8]) -> Option<Entry>;
        fn exists(namespace: u8, key: &[u8]) -> bool;
        fn describe(namespace: u8, key: &[u8]) -> Option<(usize, Entry)>;
        fn put(namespace: u8, key: &[u8], value: Entry) -> ();
        fn put_expiry(namespace: u8, key: &[u8], value: Entry) -> ();
        fn renames_unread(namespace: u8, key: &[u8]) -> bool;
        fn put_renamed(from: (u8, &[u8]), to: (u8, &[u8]), bytes: usize, value: Entry) -> ();
        fn work(bytes: usize) -> ();
        fn reserve(bytes: usize) -> ();
        fn expect_reply(bytes: usize) -> ();
        fn exceeds(error: &str) -> ();
        fn delete(namespace: u8, key: &[u8]) -> ();
        fn absence(namespace: u8, key: &[u8]) -> u64;
        fn has_expired(expiry_ms: u64) -> bool;
    }

    fn notify(&mut self, namespace: u8, key: &[u8], event: Event) {
        self.inner.notify(namespace, key, event);
    }

    fn prefetch(&mut self, namespace: u8, keys: &[Bytes]) {
        self.inner.prefetch(namespace, keys);
    }

    fn memory_bytes_max(&self) -> Option<usize> {
        self.inner.memory_bytes_max()
    }

    fn now_ms(&self) -> u64 {
        self.inner.now_ms()
    }

    fn clock_ms(&self) -> u64 {
        self.inner.clock_ms()
    }

    fn ahead_ms(&self) -> i64 {
        self.inner.ahead_ms()
    }

    fn level(&self) -> Level {
        self.inner.level()
    }

    fn value_bytes_max(&self) -> usize {
        self.inner.value_bytes_max()
    }

    fn collections(&mut self) -> Option<&mut dyn Collections<Error = Stopped>> {
        self.inner.collections()?;
        Some(self)
    }
}

impl<K: Keyspace> Collections for Erased<'_, K> {
    type Error = Stopped;

    forward! {
        to beyond;
        fn new_body(namespace: u8, key: &[u8]) -> BodyId;
        fn pass_body(body: BodyId, namespace: u8, key: &[u8]) -> ();
        fn row(body: BodyId, row: u64) -> Option<Bytes>;
        fn put_row(body: BodyId, row: u64, data: Bytes) -> ();
        fn delete_row(body: BodyId, row: u64) -> ();
        fn publish(message: Message) -> ();
        fn scan(namespace: u8, cursor: u64, count: usize) -> Option<KeyPage>;
    }

    fn prefetch_rows(&mut self, body: BodyId, rows: &mut dyn Iterator<Item = u64>) {
        beyond(self.inner).prefetch_rows(body, rows);
    }

    fn damaged(&mut self, what: &'static str) -> Stopped {
        let error = beyond(self.inner).damaged(what);
        self.error.get_or_insert(error);
        Stopped
    }

    fn is_one_shard(&self) -> bool {
        self.is_one_shard
    }

    fn entropy(&mut self) -> u64 {
        beyond(self.inner).entropy()
    }
}
