//! The events of keyspace notifications, with the names and classes that Redis gives them.
//!
//! Storing a string or saving a collection reports `Context::event`, which begins as [`Event::of_command`]. A command whose
//! events depend on its arguments changes that, or reports them itself.

macro_rules! events {
    ($($class:literal: $($variant:ident $name:literal),+;)+) => {
        /// What a command has done to a key. Log entries contain the [codes](Event::code), so add new events at the end.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[allow(missing_docs)]
        pub enum Event { $($($variant,)+)+ }

        const ALL: &[(Event, &str, u8)] = &[$($((Event::$variant, $name, $class),)+)+];
    };
}

events! {
    b'$': Set "set";
    b'g': Del "del", Expire "expire";
    b'x': Expired "expired";
    b'g': Persist "persist", RenameFrom "rename_from", RenameTo "rename_to", MoveFrom "move_from",
        MoveTo "move_to", CopyTo "copy_to", Restore "restore";
    b'$': Append "append", Setrange "setrange", Setbit "setbit", Incrby "incrby", Incrbyfloat "incrbyfloat",
        Pfadd "pfadd";
    b'l': Lpush "lpush", Rpush "rpush", Lpop "lpop", Rpop "rpop", Linsert "linsert", Lset "lset", Lrem "lrem",
        Ltrim "ltrim", Sortstore "sortstore";
    b'h': Hset "hset", Hdel "hdel", Hincrby "hincrby", Hincrbyfloat "hincrbyfloat", Hexpire "hexpire",
        Hpersist "hpersist", Hexpired "hexpired";
    b's': Sadd "sadd", Srem "srem", Spop "spop", Sinterstore "sinterstore", Sunionstore "sunionstore",
        Sdiffstore "sdiffstore";
    b'z': Zadd "zadd", Zincr "zincr", Zrem "zrem", Zpopmin "zpopmin", Zpopmax "zpopmax",
        Zremrangebyrank "zremrangebyrank", Zremrangebyscore "zremrangebyscore",
        Zremrangebylex "zremrangebylex", Zrangestore "zrangestore", Zinterstore "zinterstore",
        Zunionstore "zunionstore", Zdiffstore "zdiffstore", Georadiusstore "georadiusstore",
        Geosearchstore "geosearchstore";
    b't': Xadd "xadd", Xdel "xdel", Xtrim "xtrim", Xsetid "xsetid", XgroupCreate "xgroup-create",
        XgroupSetid "xgroup-setid", XgroupDestroy "xgroup-destroy",
        XgroupCreateconsumer "xgroup-createconsumer", XgroupDelconsumer "xgroup-delconsumer";
}

impl Event {
    /// Returns a number that is not 0.
    pub fn code(self) -> u8 {
        self as u8 + 1
    }

    /// Returns the event with this code.
    pub fn of_code(code: u8) -> Option<Event> {
        ALL.get(usize::from(code.checked_sub(1)?)).map(|(event, ..)| *event)
    }

    /// Returns the event of a key that this command stores. Most have the name of their command.
    pub(crate) fn of_command(name: &str) -> Option<Event> {
        Some(match name {
            "setnx" | "setex" | "psetex" | "getset" | "mset" | "msetnx" | "msetex" | "bitop" => Event::Set,
            "incr" | "decr" | "decrby" => Event::Incrby,
            "pfmerge" => Event::Pfadd,
            "lpushx" => Event::Lpush,
            "rpushx" => Event::Rpush,
            "sort" => Event::Sortstore,
            "hmset" | "hsetnx" => Event::Hset,
            "geoadd" => Event::Zadd,
            "georadius" | "georadiusbymember" => Event::Georadiusstore,
            "ringkv.copyin" => Event::CopyTo,
            "ringkv.movein" => Event::MoveTo,
            "ringkv.hrestore" | "ringkv.xrestore" => Event::Restore,
            _ => ALL.iter().find(|(_, known, _)| *known == name.replace('|', "-"))?.0,
        })
    }

    /// Returns the name in notifications.
    pub fn name(self) -> &'static str {
        ALL[self as usize].1
    }

    /// Returns the letter of `notify-keyspace-events` that selects the event.
    pub fn class(self) -> u8 {
        ALL[self as usize].2
    }
}
