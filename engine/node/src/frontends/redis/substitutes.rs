//! The commands of Redis and Valkey that RingKV does not offer, and what to use instead.

use bytes::Bytes;

/// The names of commands and subcommands, and the advice for them.
const ADVICE: &[(&str, &str)] = &[
    (
        "save bgsave bgrewriteaof sync psync replconf",
        "RingKV has every write on disk, and writes no RDB file; for a backup, run `ringkv backup create`",
    ),
    (
        "replicaof slaveof",
        "to copy a Redis server and follow its writes, run `ringkv load redis://HOST --follow`",
    ),
    ("migrate", "to copy keys, use DUMP and RESTORE, or `ringkv dump` and `ringkv load`"),
    ("shutdown", "to stop a node, send it SIGTERM"),
    (
        "failover cluster|failover sentinel|failover client|pause client|unpause",
        "RingKV changes leaders by itself and loses no write; before maintenance, stop the node with SIGTERM",
    ),
    (
        "cluster|addslots cluster|addslotsrange cluster|bumpepoch cluster|delslots cluster|delslotsrange \
         cluster|flushslots cluster|forget cluster|meet cluster|replicate cluster|reset cluster|saveconfig \
         cluster|set-config-epoch cluster|setslot cluster|syncslots sentinel|monitor sentinel|remove sentinel|reset \
         sentinel|set",
        "to change nodes and shards, use `ringkv admin`",
    ),
    ("sentinel|ckquorum", "use `ringkv status`, or /can-stop on the HTTP port"),
    ("cluster|slot-stats", "use CLUSTER COUNTKEYSINSLOT, or /v1/hot-keys on the HTTP port"),
    ("acl|load", "the cluster stores the users; change them with ACL SETUSER or `ringkv user`"),
    ("config|rewrite", "edit the configuration file of the node, and send it SIGHUP"),
    ("memory|malloc-stats memory|purge", "use MEMORY STATS, or /metrics on the HTTP port"),
    ("module|load module|loadex module|unload", "RingKV has no modules; use scripts or functions"),
    ("script|debug", "RingKV has no debugger for scripts; use redis.log"),
];

/// Returns the error for such a command. It begins like that of any unknown one, because clients look for those words.
pub(super) fn error(args: &[Bytes]) -> Option<String> {
    let is_at =
        |(at, word): (usize, &str)| args.get(at).is_some_and(|arg| arg.eq_ignore_ascii_case(word.as_bytes()));
    ADVICE.iter().find_map(|(names, advice)| {
        let name = names.split(' ').find(|name| name.split('|').enumerate().all(is_at))?;
        let (kind, word) = if name.contains('|') { ("subcommand", &args[1]) } else { ("command", &args[0]) };
        Some(format!("ERR unknown {kind} '{}': {advice}", String::from_utf8_lossy(word)))
    })
}
