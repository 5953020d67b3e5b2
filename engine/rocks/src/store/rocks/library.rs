//! Finds out which RocksDB this process runs. The library itself is asked, because a shared one can be replaced after the
//! build.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use rocksdb::{DB, Env, InfoLogger, LogLevel, Options};

use super::tidy::lock;

/// The RocksDB of this process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RocksLibrary {
    /// Its version, such as `11.8.1`.
    pub version: String,
    /// Path of the shared library; `None` if RocksDB is compiled into the program.
    pub path: Option<PathBuf>,
    /// True if it computes CRC32C, the checksum of large values, with the CPU's instruction.
    pub has_hardware_checksums: bool,
}

impl RocksLibrary {
    /// Reads what RocksDB logs when it opens a database, in memory. Returns `None` if that log does not say it.
    pub fn find() -> Option<RocksLibrary> {
        let log = Arc::new(Mutex::new(String::new()));
        let written = Arc::clone(&log);
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_env(&Env::mem_env().ok()?);
        options.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Info, move |_, line| {
            lock(&written).extend([line, "\n"]);
        }));
        // The crate creates the directory on the real file system too, unless it exists.
        drop(DB::open(&options, "/proc").ok()?);
        let maps = std::fs::read_to_string("/proc/self/maps").ok()?;
        RocksLibrary::of(&lock(&log), &maps)
    }

    fn of(log: &str, maps: &str) -> Option<RocksLibrary> {
        let value = |name| Some(log.split_once(name)?.1.lines().next()?.trim());
        let mut mapped = maps.lines().filter_map(|line| Some(PathBuf::from(&line[line.find('/')?..])));
        Some(RocksLibrary {
            version: value("RocksDB version:")?.to_owned(),
            path: mapped.find(|path| {
                path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("librocksdb.so"))
            }),
            has_hardware_checksums: value("Fast CRC32 supported:")?.starts_with("Supported"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compiled_and_shared_libraries_are_told_apart() {
        let log = |crc| format!("RocksDB version: 11.8.1\n\nFast CRC32 supported: {crc} on x86\n");
        let program = "55d0-55d1 r-xp 00000000 fe:00 12 /opt/librocksdb.so.d/ringkv\n7ffd-7ffe rw-p 0 00:00 0 [stack]\n";
        let compiled = RocksLibrary::of(&log("Supported"), program).unwrap();
        assert_eq!(
            (&*compiled.version, compiled.path, compiled.has_hardware_checksums),
            ("11.8.1", None, true)
        );
        let maps = format!("{program}7f00-7f01 r-xp 00000000 fe:00 13    /my libs/librocksdb.so.11.8.1\n");
        let shared = RocksLibrary::of(&log("Not supported"), &maps).unwrap();
        assert_eq!(shared.path, Some("/my libs/librocksdb.so.11.8.1".into()));
        assert!(!shared.has_hardware_checksums);
        assert_eq!(RocksLibrary::of("", program), None);
    }
}
