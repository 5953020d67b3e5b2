//! A dump holds one consistent state of each shard.
