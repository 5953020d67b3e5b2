//! The client and its calls.

use std::time::Duration;

use bytes::Bytes;
use net::ClientError;
use net::keys::{Database, Range};
use net::protocol::Op;
use net::tokio::lock::Claim;
use net::transport::keys::{execute_op, transact};

use crate::{
    Command, Config, Error, Expected, Freshness, FromReply, IntoBytes, Lock, Mutation, MutationOutcome,
    PutOptions, ReadConsistency, Reply, Result, Scan, Swap, Transaction, Value, WatchOptions,
    WriteConsistency, strings,
};

/// A client of one cluster.
///
/// Clone it into any task: all clones share their connections, and concurrent calls are pipelined. Every call ends
/// within the [time limit](Config::timeout), or fails with an [`Error`]. A write whose future is dropped may
/// still take effect. Only a command such as `BLPOP` waits longer, for its own timeout.
#[derive(Clone, Debug)]
pub struct Client {
    net: net::tokio::Client,
    /// True if the namespace of `net` is the number of a Redis database.
    is_one_shard: bool,
}

impl Client {
    /// Connects to a cluster: `"host:port"`, several of them separated by commas, or a [`Config`].
    ///
    /// # Errors
    /// [`Config`](crate::Error::Config), [`Unreachable`](crate::Error::Unreachable) or
    /// [`Unauthenticated`](crate::Error::Unauthenticated).
    ///
    /// # Panics
    /// Outside of a tokio runtime with I/O and time.
    pub async fn connect(config: impl Into<Config>) -> Result<Client> {
        Ok(Client { net: net::tokio::Client::connect(config.into().checked()?).await?, is_one_shard: false })
    }

    /// Returns a client for another of the 256 key spaces, on the same connections. The default one is 0.
    #[must_use]
    pub fn with_namespace(&self, namespace: u8) -> Client {
        Client { net: self.net.with_namespace(namespace), is_one_shard: false }
    }

    /// Returns a client for one of the 16 databases of the Redis port, on the same connections.
    ///
    /// Its keys need no hash tags, and its writes are always strong. A comparison needs the permission to read its key, and in a
    /// [batch](Client::batch) it must precede the other writes of that key.
    #[must_use]
    pub fn with_redis_database(&self, number: u8) -> Client {
        Client { net: self.net.with_namespace(number), is_one_shard: true }
    }

    /// Returns the underlying client, for the cluster map, single shards and administration. It uses only namespaces.
    #[must_use]
    pub fn as_net(&self) -> &net::tokio::Client {
        &self.net
    }

    /// Returns the value of a key and its version. The read is linearizable.
    pub async fn get(&self, key: impl IntoBytes) -> Result<Option<Value>> {
        self.get_with(key, ReadConsistency::Linearizable).await
    }

    /// Like [`Client::get`], with another consistency.
    pub async fn get_with(&self, key: impl IntoBytes, consistency: ReadConsistency) -> Result<Option<Value>> {
        if self.is_one_shard {
            return Ok(strings::get(self, key.into_bytes(), consistency).await?.0);
        }
        Ok(self.net.get_with(key.into_bytes(), consistency).await?)
    }

    /// Returns the value of a key from any replica, and how old it may be.
    pub async fn get_stale(&self, key: impl IntoBytes) -> Result<(Option<Value>, Option<Freshness>)> {
        if self.is_one_shard {
            return strings::get(self, key.into_bytes(), ReadConsistency::Stale).await;
        }
        Ok(self.net.get_stale(key.into_bytes()).await?)
    }

    /// Returns true if a key exists. The read is linearizable.
    pub async fn exists(&self, key: impl IntoBytes) -> Result<bool> {
        if self.is_one_shard {
            return strings::exists(self, key.into_bytes()).await;
        }
        Ok(self.net.exists(key.into_bytes()).await?)
    }

    /// Stores a value on the disks of a majority of the replicas. Returns its version.
    pub async fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Result<u64> {
        self.put_with(key, value, PutOptions::default()).await
    }

    /// Like [`Client::put`], with a time to live or another consistency.
    pub async fn put_with(
        &self,
        key: impl IntoBytes,
        value: impl IntoBytes,
        options: PutOptions,
    ) -> Result<u64> {
        let (key, value) = (key.into_bytes(), value.into_bytes());
        if !self.is_one_shard {
            return Ok(self.net.put_with(key, value, options).await?);
        }
        let ttl_ms = options.ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
        match strings::apply(self, &[Mutation::Put { key, value, ttl_ms }]).await?[..] {
            [MutationOutcome::Put { version }] => Ok(version),
            _ => Err(ClientError::UnexpectedAnswer.into()),
        }
    }

    /// Deletes a key. Returns true if it existed.
    pub async fn delete(&self, key: impl IntoBytes) -> Result<bool> {
        Ok(self.delete_with(key, WriteConsistency::Strong).await?.ok_or(ClientError::UnexpectedAnswer)?)
    }

    /// Like [`Client::delete`], with another consistency. Returns `None` if the answer came before the key was looked up.
    pub async fn delete_with(
        &self,
        key: impl IntoBytes,
        consistency: WriteConsistency,
    ) -> Result<Option<bool>> {
        if self.is_one_shard {
            let outcomes = strings::apply(self, &[Mutation::Delete { key: key.into_bytes() }]).await?;
            return Ok(Some(outcomes == [MutationOutcome::Deleted { existed: true }]));
        }
        Ok(self.net.delete_with(key.into_bytes(), consistency).await?)
    }

    /// Stores a value if the key is as expected.
    pub async fn compare_and_swap(
        &self,
        key: impl IntoBytes,
        expected: Expected,
        new: impl IntoBytes,
    ) -> Result<Swap> {
        self.swap(key.into_bytes(), expected, Some(new.into_bytes())).await
    }

    /// Deletes a key if it is as expected.
    pub async fn compare_and_delete(&self, key: impl IntoBytes, expected: Expected) -> Result<Swap> {
        self.swap(key.into_bytes(), expected, None).await
    }

    async fn swap(&self, key: Bytes, expected: Expected, new: Option<Bytes>) -> Result<Swap> {
        match self
            .batch(vec![Mutation::CompareAndSwap { key, expected, new }], WriteConsistency::Strong)
            .await?[..]
        {
            [MutationOutcome::Swapped { version }] => Ok(Swap::Done { version }),
            [MutationOutcome::NotSwapped { current }] => Ok(Swap::Mismatch { current }),
            _ => Err(ClientError::UnexpectedAnswer.into()),
        }
    }

    /// Applies mutations of keys in one shard, all or none. Returns one outcome for each.
    pub async fn batch(
        &self,
        mutations: Vec<Mutation>,
        consistency: WriteConsistency,
    ) -> Result<Vec<MutationOutcome>> {
        if self.is_one_shard {
            return strings::apply(self, &mutations).await;
        }
        Ok(self.net.batch(mutations, consistency).await?)
    }

    /// Scans the keys with a prefix in all shards, ordered by slot and then by key.
    ///
    /// Each key that exists during the whole scan is returned exactly once, even if shards are split. The keys are not read
    /// at one moment. The nodes seek to the prefix in each of the 16,384 slots, or in one if it contains a whole `{hash tag}`.
    pub fn scan_prefix(&self, prefix: impl IntoBytes) -> Scan {
        Scan::new(self.net.clone(), self.database(), Range::of_prefix(prefix.into_bytes()))
    }

    /// Deletes the keys with a prefix, page by page, and returns their number. An empty prefix is refused. After an
    /// error, some keys may be deleted.
    pub async fn delete_prefix(&self, prefix: impl IntoBytes) -> Result<u64> {
        let (range, mut deleted) = (Range::of_prefix(prefix.into_bytes()), 0);
        if range == Range::default() {
            return Err(Error::Refused(
                "the prefix is empty; to delete all keys, use `ringkv del '' --prefix --all`".to_owned(),
            ));
        }
        net::transport::keys::check_deletion(&self.net, self.database(), range.clone()).await?;
        match net::transport::keys::delete(self.net.clone(), self.database(), range, &mut deleted).await {
            Err(error) if deleted > 0 => {
                Err(Error::Indeterminate(format!("deleted {deleted} keys, then: {error}")))
            }
            done => Ok(done.map(|()| deleted)?),
        }
    }

    /// Prepares a watch of one key. [`WatchOptions::start`] begins it.
    pub fn watch(&self, key: impl IntoBytes) -> WatchOptions {
        WatchOptions::new(self.clone(), key.into_bytes(), false)
    }

    /// Prepares a watch of all keys with a prefix.
    pub fn watch_prefix(&self, prefix: impl IntoBytes) -> WatchOptions {
        WatchOptions::new(self.clone(), prefix.into_bytes(), true)
    }

    /// Waits for the lock with this key. If this client cannot renew it, it is free after `ttl`, which must be at least 2 s.
    /// Waiting clients form no queue. They keep waiting while the cluster is away; `tokio::time::timeout` sets a limit.
    pub async fn lock(&self, key: impl IntoBytes, ttl: Duration) -> Result<Lock> {
        Ok(Lock(Claim::new(self.net.clone(), self.database(), key.into_bytes(), ttl)?.acquire().await?))
    }

    /// Like [`Client::lock`], but returns `None` if the lock is taken. After an error, the lock may stay taken for `ttl`.
    pub async fn try_lock(&self, key: impl IntoBytes, ttl: Duration) -> Result<Option<Lock>> {
        Ok(Claim::new(self.net.clone(), self.database(), key.into_bytes(), ttl)?
            .try_acquire()
            .await?
            .map(Lock))
    }

    pub(crate) fn database(&self) -> Database {
        Database { namespace: self.net.namespace(), is_one_shard: self.is_one_shard }
    }

    /// Runs a Redis command, and converts its reply into `T`. A command such as `BLPOP` waits for its own timeout.
    ///
    /// Like other writes, a command that writes is repeated if its answer is lost, and takes effect once.
    pub async fn execute<T: FromReply>(&self, command: Command) -> Result<T> {
        T::from_reply(crate::blocking::execute(self, command).await?)
    }

    /// Runs Redis commands as one atomic step, and converts their replies into a tuple, a `Vec` or `()`. Returns `None` if a
    /// condition is false or a watched key has changed; then no command was executed.
    ///
    /// Conditions and keys of several shards exclude scripts. A lost answer is handled as in [`Client::execute`].
    pub async fn transaction<T: FromReply>(&self, transaction: Transaction) -> Result<Option<T>> {
        if transaction.has_scripts() {
            return self.in_one_shard(transaction).await;
        }
        converted(transact(&self.net, transaction.prepare(self.database())).await?)
    }

    /// Like [`Client::transaction`], but keys of several shards are an error.
    pub(crate) async fn in_one_shard<T: FromReply>(&self, transaction: Transaction) -> Result<Option<T>> {
        let transaction = transaction.prepare(self.database());
        if transaction.has_conditions() {
            let why =
                "a transaction with a script cannot have conditions; use `watch`, or compare in the script";
            return Err(Error::Refused(why.to_owned()));
        }
        let op = Op::Execute { program: transaction.program, consistency: transaction.access };
        converted(execute_op(&self.net, op).await?)
    }
}

fn converted<T: FromReply>(replies: Option<Vec<Reply>>) -> Result<Option<T>> {
    replies.map(|replies| T::from_reply(Reply::Array(replies))).transpose()
}
