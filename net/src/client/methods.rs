//! The methods of every transport's client, written once: as `async fn`s, or as blocking ones.
//!
//! A client expands [`typed_methods`] inside its `impl`, and provides a method `run` that sends a
//! [`Call`](super::calls::Call) and reads its answer.

/// Use `typed_methods!([async] [.await])`, or `typed_methods!([] [])` for a blocking client.
macro_rules! typed_methods {
    ([$($async:tt)*] [$($await:tt)*]) => {
        /// Returns the value of a key, linearizable.
        ///
        /// # Errors
        /// [`ClientError`]
        pub $($async)* fn get(&self, key: impl Into<Bytes>) -> Result<Option<Value>, ClientError> {
            self.run(calls::get(key.into(), ReadConsistency::Linearizable))$($await)*
        }

        /// Returns the value of a key, with the given consistency.
        ///
        /// # Errors
        /// [`ClientError`]
        pub $($async)* fn get_with(
            &self,
            key: impl Into<Bytes>,
            consistency: ReadConsistency,
        ) -> Result<Option<Value>, ClientError> {
            self.run(calls::get(key.into(), consistency))$($await)*
        }

        /// Returns the value of a key from any replica, and how fresh it is according to the replica.
        ///
        /// # Errors
        /// [`ClientError`]
        pub $($async)* fn get_stale(
            &self,
            key: impl Into<Bytes>,
        ) -> Result<(Option<Value>, Option<Freshness>), ClientError> {
            self.run(calls::get_stale(key.into()))$($await)*
        }

        /// Returns true if a key exists, linearizable.
        ///
        /// # Errors
        /// [`ClientError`]
        pub $($async)* fn exists(&self, key: impl Into<Bytes>) -> Result<bool, ClientError> {
            self.run(calls::exists(key.into()))$($await)*
        }

        /// Stores a value durably on a majority; returns its version.
        ///
        /// # Errors
        /// [`ClientError`]
        pub $($async)* fn put(
            &self,
            key: impl Into<Bytes>,
            value: impl Into<Bytes>,
        ) -> Result<u64, ClientError> {
            self.run(calls::put(key.into(), value.into(), PutOptions::default()))$($await)*
        }

        /// Stores a value; returns its version.
        ///
        /// # Errors
        /// [`ClientError`]
        pub $($async)* fn put_with(
            &self,
            key: impl Into<Bytes>,
            value: impl Into<Bytes>,
            options: PutOptions,
        ) -> Result<u64, ClientError> {
            self.run(calls::put(key.into(), value.into(), options))$($await)*
        }

        /// Removes a key, durably on a majority; returns whether it existed.
        ///
        /// # Errors
        /// [`ClientError`]
        pub $($async)* fn delete(&self, key: impl Into<Bytes>) -> Result<bool, ClientError> {
            self.run(calls::delete(key.into()))$($await)*
        }

        /// Removes a key; returns whether it existed, if that is known yet (a strong delete always knows).
        ///
        /// # Errors
        /// [`ClientError`]
        pub $($async)* fn delete_with(
            &self,
            key: impl Into<Bytes>,
            consistency: WriteConsistency,
        ) -> Result<Option<bool>, ClientError> {
            self.run(calls::delete_with(key.into(), consistency))$($await)*
        }

        /// Stores `new` (`None`: removes the key) if the key is as `expected`.
        ///
        /// # Errors
        /// [`ClientError`]
        pub $($async)* fn compare_and_swap(
            &self,
            key: impl Into<Bytes>,
            expected: Expected,
            new: Option<Bytes>,
        ) -> Result<Swap, ClientError> {
            self.run(calls::compare_and_swap(key.into(), expected, new))$($await)*
        }

        /// Executes mutations of one shard atomically. Returns one outcome for each.
        ///
        /// # Errors
        /// [`ClientError`]
        pub $($async)* fn batch(
            &self,
            mutations: Vec<Mutation>,
            consistency: WriteConsistency,
        ) -> Result<Vec<MutationOutcome>, ClientError> {
            self.run(calls::batch(mutations, consistency))$($await)*
        }

        /// Returns a page of one shard's keys from `start` (empty: from its beginning) to before `end`.
        ///
        /// # Errors
        /// [`ClientError`]
        pub $($async)* fn scan(
            &self,
            shard: u32,
            start: impl Into<Bytes>,
            end: Option<Bytes>,
            limit: u32,
            consistency: ReadConsistency,
        ) -> Result<ScanPage, ClientError> {
            self.run(calls::scan(shard, start.into(), end, limit, consistency, false))$($await)*
        }

        /// Like [`Client::scan`], but the values are empty.
        ///
        /// # Errors
        /// [`ClientError`]
        pub $($async)* fn scan_keys(
            &self,
            shard: u32,
            start: impl Into<Bytes>,
            end: Option<Bytes>,
            limit: u32,
            consistency: ReadConsistency,
        ) -> Result<ScanPage, ClientError> {
            self.run(calls::scan(shard, start.into(), end, limit, consistency, true))$($await)*
        }

        /// Executes Redis commands over keys of one shard as one step, on the shard's leader (a read: on any
        /// replica that the consistency allows). Returns the commands' replies as RESP3 values, one after the
        /// other; `None` if a watched key has changed and nothing was done.
        ///
        /// A write whose answer is lost is repeated with its session stamp, and takes effect once. Without sessions,
        /// it is sent again only while no attempt can have been executed.
        ///
        /// # Errors
        /// [`ClientError`]
        pub $($async)* fn execute(
            &self,
            program: Program,
            consistency: Access,
        ) -> Result<Option<Bytes>, ClientError> {
            self.run(calls::execute(program, consistency))$($await)*
        }

        /// Returns how many keys the shard holds in this namespace, in these slots. Expired keys that are not removed yet count.
        ///
        /// # Errors
        /// [`ClientError`]
        pub $($async)* fn count(
            &self,
            shard: u32,
            slots: impl Into<$crate::SlotRange>,
            consistency: ReadConsistency,
        ) -> Result<u64, ClientError> {
            self.run(calls::count(shard, slots.into(), consistency))$($await)*
        }

        /// Fetches the cluster map from a node.
        ///
        /// # Errors
        /// [`ClientError`]
        pub $($async)* fn fetch_cluster_map(&self) -> Result<ClusterMap, ClientError> {
            self.run(calls::fetch_cluster_map())$($await)*
        }

        /// Returns the status of the node at `endpoint` as a JSON document.
        ///
        /// # Errors
        /// [`ClientError`]
        pub $($async)* fn status(&self, endpoint: &str) -> Result<Bytes, ClientError> {
            self.run(calls::status(endpoint))$($await)*
        }

        /// Executes an operation on the cluster as a whole: its nodes, and the placement of its shards.
        ///
        /// # Errors
        /// [`ClientError`]. The client does not repeat a change whose outcome is unknown.
        pub $($async)* fn cluster(&self, op: ClusterOp) -> Result<ClusterAccount, ClientError> {
            self.run(calls::cluster(op))$($await)*
        }

        /// Lets all replicas of a shard verify their data. Returns once that has begun.
        #[doc(hidden)] // Internal.
        pub $($async)* fn scrub(&self, shard: u32) -> Result<ClusterAccount, ClientError> {
            self.run(calls::scrub(shard))$($await)*
        }

        /// Transfers the leadership of the shard to `node`, or to the best voter. Returns once that has
        /// begun, with the node.
        ///
        /// # Errors
        /// [`ClientError`]. The client does not repeat a change whose outcome is unknown.
        pub $($async)* fn transfer_leader(
            &self,
            shard: u32,
            node: Option<u64>,
        ) -> Result<AdminAccepted, ClientError> {
            self.run(calls::change(shard, AdminOp::TransferLeader { node }))$($await)*
        }

        /// Makes the leader take a snapshot. Returns once that has begun, with the least index that the
        /// snapshot will contain.
        ///
        /// # Errors
        /// [`ClientError`]. The client does not repeat a request whose outcome is unknown.
        pub $($async)* fn take_snapshot(&self, shard: u32) -> Result<AdminAccepted, ClientError> {
            self.run(calls::change(shard, AdminOp::TakeSnapshot))$($await)*
        }

        /// Lets the replicas drop the parts of their logs that they no longer need. Returns once that has
        /// begun, with the index up to which they may drop entries.
        ///
        /// # Errors
        /// [`ClientError`]. The client does not repeat a request whose outcome is unknown.
        pub $($async)* fn compact(&self, shard: u32) -> Result<AdminAccepted, ClientError> {
            self.run(calls::change(shard, AdminOp::Compact))$($await)*
        }

        /// Returns the leader's view of the shard's group.
        ///
        /// # Errors
        /// [`ClientError`]
        pub $($async)* fn describe_shard(&self, shard: u32) -> Result<ShardDescription, ClientError> {
            self.run(calls::describe_shard(shard))$($await)*
        }

        /// Returns a client of another namespace over the same connections.
        #[must_use]
        pub fn with_namespace(&self, namespace: u8) -> Client {
            Client { namespace, ..self.clone() }
        }

        /// Returns the namespace of this client.
        #[must_use]
        pub fn namespace(&self) -> u8 {
            self.namespace
        }
    };
}
pub(crate) use typed_methods;
