//! Hides the type of a keyspace and of its errors, so that the commands are compiled once and not for each keyspace.

use bytes::Bytes;
use feature_level::Level;

use crate::arguments::Stopped;
use crate::{BodyId, Collections, Entry, KeyPage, Keyspace, Message};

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

impl<K: Keyspace> Keyspace for Erased<'_, K> {
    type Error = Stopped;

    fn get(&mut self, namespace: u8, key: &[u8]) -> Result<Option<Entry>, Stopped> {
        self.keep(|it| it.get(namespace, key))
    }

    fn exists(&mut self, namespace: u8, key: &[u8]) -> Result<bool, Stopped> {
        self.keep(|it| it.exists(namespace, key))
    }

    fn describe(&mut self, namespace: u8, key: &[u8]) -> Result<Option<(usize, Entry)>, Stopped> {
        self.keep(|it| it.describe(namespace, key))
    }

    fn prefetch(&mut self, namespace: u8, keys: &[Bytes]) {
        self.inner.prefetch(namespace, keys);
    }

    fn put(&mut self, namespace: u8, key: &[u8], value: Entry) -> Result<(), Stopped> {
        self.keep(|it| it.put(namespace, key, value))
    }

    fn put_expiry(&mut self, namespace: u8, key: &[u8], value: Entry) -> Result<(), Stopped> {
        self.keep(|it| it.put_expiry(namespace, key, value))
    }

    fn renames_unread(&mut self, namespace: u8, key: &[u8]) -> Result<bool, Stopped> {
        self.keep(|it| it.renames_unread(namespace, key))
    }

    fn put_renamed(
        &mut self,
        from: (u8, &[u8]),
        to: (u8, &[u8]),
        bytes: usize,
        value: Entry,
    ) -> Result<(), Stopped> {
        self.keep(|it| it.put_renamed(from, to, bytes, value))
    }

    fn work(&mut self, bytes: usize) -> Result<(), Stopped> {
        self.keep(|it| it.work(bytes))
    }

    fn memory_bytes_max(&self) -> Option<usize> {
        self.inner.memory_bytes_max()
    }

    fn reserve(&mut self, bytes: usize) -> Result<(), Stopped> {
        self.keep(|it| it.reserve(bytes))
    }

    fn expect_reply(&mut self, bytes: usize) -> Result<(), Stopped> {
        self.keep(|it| it.expect_reply(bytes))
    }

    fn exceeds(&mut self, error: &str) -> Result<(), Stopped> {
        self.keep(|it| it.exceeds(error))
    }

    fn delete(&mut self, namespace: u8, key: &[u8]) -> Result<(), Stopped> {
        self.keep(|it| it.delete(namespace, key))
    }

    fn absence(&mut self, namespace: u8, key: &[u8]) -> Result<u64, Stopped> {
        self.keep(|it| it.absence(namespace, key))
    }

    fn now_ms(&self) -> u64 {
        self.inner.now_ms()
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

    fn new_body(&mut self, namespace: u8, key: &[u8]) -> Result<BodyId, Stopped> {
        self.keep(|it| beyond(it).new_body(namespace, key))
    }

    fn pass_body(&mut self, body: BodyId, namespace: u8, key: &[u8]) -> Result<(), Stopped> {
        self.keep(|it| beyond(it).pass_body(body, namespace, key))
    }

    fn row(&mut self, body: BodyId, row: u64) -> Result<Option<Bytes>, Stopped> {
        self.keep(|it| beyond(it).row(body, row))
    }

    fn prefetch_rows(&mut self, body: BodyId, rows: &mut dyn Iterator<Item = u64>) {
        beyond(self.inner).prefetch_rows(body, rows);
    }

    fn put_row(&mut self, body: BodyId, row: u64, data: Bytes) -> Result<(), Stopped> {
        self.keep(|it| beyond(it).put_row(body, row, data))
    }

    fn delete_row(&mut self, body: BodyId, row: u64) -> Result<(), Stopped> {
        self.keep(|it| beyond(it).delete_row(body, row))
    }

    fn damaged(&mut self, what: &'static str) -> Stopped {
        let error = beyond(self.inner).damaged(what);
        self.error.get_or_insert(error);
        Stopped
    }

    fn publish(&mut self, message: Message) -> Result<(), Stopped> {
        self.keep(|it| beyond(it).publish(message))
    }

    fn scan(&mut self, namespace: u8, cursor: u64, count: usize) -> Result<Option<KeyPage>, Stopped> {
        self.keep(|it| beyond(it).scan(namespace, cursor, count))
    }

    fn is_one_shard(&self) -> bool {
        self.is_one_shard
    }

    fn entropy(&mut self) -> u64 {
        beyond(self.inner).entropy()
    }
}
