//! Read errors, flipped bits and lost ends in all files of a database.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;

use super::*;
use crate::store::parts::Gatherer;
use crate::store::rocks::logging::Logging;
use crate::width::u64_of;

const KEYS: u32 = 3000;

/// Runs `work` on a thread for which the kernel fails a system call with `code`, and which gets no io_uring.
fn while_failing<T: Send>(call: libc::c_long, code: i32, work: impl FnOnce() -> T + Send) -> T {
    let step = |code: u32, jf, k| libc::sock_filter { code: code.try_into().unwrap(), jt: 0, jf, k };
    let mut filter = vec![step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0)];
    for (call, code) in [(call, code), (libc::SYS_io_uring_setup, libc::ENOSYS)] {
        filter.push(step(libc::BPF_JMP | libc::BPF_JEQ, 1, call.try_into().unwrap()));
        filter.push(step(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | code.cast_unsigned()));
    }
    filter.push(step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW));
    let run = move || {
        let program = libc::sock_fprog { len: filter.len().try_into().unwrap(), filter: filter.as_mut_ptr() };
        // SAFETY: the kernel copies the program, which outlives the call. Both calls affect only this thread.
        unsafe {
            assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_u64, 0_u64, 0_u64, 0_u64), 0);
            let mode = u64::from(libc::SECCOMP_MODE_FILTER);
            assert_eq!(libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program), 0);
        }
        work()
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap())
}

/// Writes short values in one entry, and flushes them.
fn put(engine: &RocksEngine, numbers: impl Iterator<Item = u32>, round: u32) {
    let records = Vec::from_iter(numbers.map(|number| (Logging::key(number), value(number, round))));
    let writes = Vec::from_iter(records.iter().map(|(key, value)| Write::Put { key, value }));
    apply(engine, &writes);
    engine.flush().unwrap();
    engine.applied_durable().unwrap();
}

fn value(number: u32, round: u32) -> Vec<u8> {
    format!("{round}-{:08x}", crc32c::crc32c(&number.to_le_bytes())).into_bytes()
}

fn cut(path: &Path, bytes: u64) {
    File::options().write(true).open(path).and_then(|file| file.set_len(bytes)).unwrap();
}

/// Makes a closed database with all its keys in one table, and returns that.
fn one_table(root: &Path) -> PathBuf {
    let engine = RocksEngine::open(root, &SHARED).unwrap();
    put(&engine, 0..KEYS, 0);
    engine.reclaim().unwrap();
    let tables = engine.live().unwrap().tables().unwrap();
    assert_eq!(tables.len(), 1);
    RocksEngine::first_database(root).join(tables[0].name.trim_start_matches('/'))
}

#[test]
fn each_code_of_lost_data_is_damage_on_each_path() {
    let lost = [libc::EIO, libc::ENODATA, libc::EILSEQ, libc::EBADMSG, libc::EUCLEAN];
    let mut wrong = Vec::new();
    for code in lost.into_iter().chain([libc::ENOMEM]) {
        let mut check = |path: &str, is_damage: bool| {
            wrong.extend((is_damage != lost.contains(&code)).then(|| format!("{path}: error {code}")));
        };
        let replica = Logging::new();
        replica.engine.expect_reads(false);
        replica.put(0..3, 1);
        let (copy, parts) = (replica.folder.path().join("copy"), replica.folder.path().join("parts"));
        replica.engine.create_checkpoint(&copy).unwrap();
        let packed = replica.engine.pack_checkpoint(&copy, &parts, &|_| ()).unwrap();
        let gather = || Gatherer::open(&parts, &packed[0].name, 0).unwrap().read(&mut [0]);
        check("a snapshot", files::is_damage(&while_failing(libc::SYS_pread64, code, gather).unwrap_err()));

        let get = |engine: &RocksEngine, number| {
            let get = || engine.get(&Logging::key(number), ReadTier::All);
            matches!(while_failing(libc::SYS_pread64, code, get).unwrap_err(), StoreError::Corrupt { .. })
        };
        // The table is in the cache afterwards.
        replica.engine.get(&Logging::key(0), ReadTier::All).unwrap();
        check("a value file", get(&replica.engine, 1) && replica.engine.soundness().damaged_values > 0);

        let root = replica.folder.path().join("other");
        one_table(&root);
        for call in [libc::SYS_pread64, libc::SYS_read] {
            let error = while_failing(call, code, || RocksEngine::open(&root, &replica.shared).map(drop));
            check("a start", matches!(error.unwrap_err(), OpenError::Corrupt { .. }));
        }
        let engine = RocksEngine::open(&root, &replica.shared).unwrap();
        check("a table", get(&engine, KEYS / 2) && engine.soundness().needs_copy);
        let scrubbed = while_failing(libc::SYS_pread64, code, || engine.live().unwrap().scrub_tables());
        check("a scrub", matches!(scrubbed.unwrap_err(), StoreError::Corrupt { .. }));
        let salvaged = while_failing(libc::SYS_pread64, code, || engine.salvage(None));
        check("a recovery", matches!(salvaged, Ok(1..) | Err(StoreError::Corrupt { .. })));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn wrong_type_of_a_record_in_the_manifest_is_damage() {
    const HEADER_BYTES: u64 = 7;
    let folder = tempfile::tempdir().unwrap();
    let table = one_table(folder.path());
    let manifest = &files_with(table.parent().unwrap(), &["MANIFEST"])[0];
    let first = std::fs::read(manifest).unwrap();
    let second_type = 2 * HEADER_BYTES + u64::from(u16::from_le_bytes([first[4], first[5]])) - 1;
    for bits in 1..=u8::MAX {
        flip(manifest, second_type, bits);
        let error = open_error(folder.path());
        assert!(matches!(error, OpenError::Corrupt { .. }), "{bits}: {error}");
        flip(manifest, second_type, bits);
    }
}

#[test]
fn flipped_bit_in_a_footer_is_damage_and_no_other_version() {
    let folder = tempfile::tempdir().unwrap();
    let table = one_table(folder.path());
    for at in length(&table) - 53..length(&table) {
        for bits in [1, 2, 4, 0x40] {
            flip(&table, at, bits);
            let error = open_error(folder.path());
            assert!(matches!(error, OpenError::Corrupt { .. }), "{at}, {bits}: {error}");
            flip(&table, at, bits);
        }
    }
    // A later RocksDB may write a format that this one does not know.
    flip(&table, length(&table) - 12, 0x40);
    for path in files_with(table.parent().unwrap(), &["OPTIONS"]) {
        fs::write(&path, fs::read_to_string(&path).unwrap().replace("rocksdb_version=", "rocksdb_version=9"))
            .unwrap();
    }
    assert!(matches!(open_error(folder.path()), OpenError::Unreadable { .. }));
}

#[test]
fn copy_gets_no_damaged_file_of_options() {
    let (replica, copies) = (Logging::new(), tempfile::tempdir().unwrap());
    put(&replica.engine, 0..10, 0);
    let unreadable = |path: &Path| fs::remove_file(path).and_then(|()| fs::create_dir(path));
    let faults: [fn(&Path) -> std::io::Result<()>; 3] =
        [|path| fs::write(path, "cut"), |path| fs::remove_file(path), unreadable];
    for (number, damage) in faults.into_iter().enumerate() {
        damage(files_with(&replica.database(), &["OPTIONS"]).iter().max().unwrap()).unwrap();
        let copy = copies.path().join(number.to_string());
        replica.engine.create_checkpoint(&copy).unwrap();
        let options = fs::read_to_string(&files_with(&copy, &["OPTIONS"])[0]).unwrap();
        assert!(options.contains("rocksdb_version="), "{number}: {options}");
    }
}

#[test]
fn scrub_finds_damage_in_all_that_a_start_reads() {
    let replica = Logging::new();
    replica.put_unlogged(KEYS..KEYS + 2, 1);
    put(&replica.engine, 0..KEYS, 0);
    // All blocks are in the cache now.
    (0..KEYS).for_each(|number| drop(replica.engine.get(&Logging::key(number), ReadTier::All).unwrap()));
    let (live, mut missed) = (replica.engine.live().unwrap(), Vec::new());
    // The scrubber's thread would replace the manifest while it is damaged.
    replica.shared.leave(&live);
    for path in files_with(&replica.database(), &[".sst", ".blob", "MANIFEST", "CURRENT"]) {
        let bytes = fs::read(&path).unwrap();
        let end = u64_of(bytes.len());
        let mut check = |what: String| {
            let is_found = matches!(live.scrub_tables(), Err(StoreError::Corrupt { .. }));
            missed.extend((!is_found).then(|| format!("{:?}: {what}", path.file_name().unwrap())));
        };
        // The end of a table has its filter and its index.
        for at in (0..end).step_by(4999).chain((end.saturating_sub(6000)..end).rev().step_by(53)) {
            flip(&path, at, 4);
            check(format!("a bit at {at} of {end}"));
            flip(&path, at, 4);
        }
        for left in [end - 1, end / 2, 0] {
            cut(&path, left);
            check(format!("only {left} bytes of {end}"));
        }
        File::options().write(true).open(&path).unwrap().write_all_at(&bytes, 0).unwrap();
        let away = replica.folder.path().join("away");
        fs::rename(&path, &away).unwrap();
        check("missing".to_owned());
        fs::rename(&away, &path).unwrap();
        live.scrub_tables().unwrap();
    }
    assert!(missed.is_empty(), "{} were missed: {missed:#?}", missed.len());

    let note = replica.database().join("FLUSHED");
    flip(&note, 3, 4);
    let damaged = fs::read(&note).unwrap();
    live.scrub_tables().unwrap();
    assert!(fs::read(&note).unwrap() != damaged, "the note is written again");
}

#[test]
fn start_deletes_no_file_that_a_truncated_manifest_has_lost() {
    let folder = tempfile::tempdir().unwrap();
    // With a limit, RocksDB opens only a few tables at first.
    let shared =
        RocksShared::new(RocksConfig { open_tables_max: Some(20), ..RocksConfig::default() }).unwrap();
    let (root, copy) = (folder.path().join("store"), folder.path().join("copy"));
    let engine = RocksEngine::open(&root, &shared).unwrap();
    let (live, middle) = (engine.live().unwrap(), Logging::key(KEYS / 2));
    let steps: [(&str, &dyn Fn()); 4] = [
        ("the first flush", &|| put(&engine, 0..KEYS, 0)),
        ("a compaction", &|| {
            live.database().set_options(&[("target_file_size_base", "4096")]).unwrap();
            live.compact_range(&[0], &[9]).unwrap();
        }),
        ("the compaction of one table", &|| live.compact_range(&middle, &middle).unwrap()),
        ("a flush", &|| put(&engine, 0..10, 1)),
    ];
    let (copied, mut wrong) = (RocksEngine::first_database(&copy), Vec::new());
    for (step, change) in steps {
        let before = length(&files_with(&RocksEngine::first_database(&root), &["MANIFEST"])[0]);
        change();
        for (has_note, left) in [(true, before), (true, before + 9), (false, before), (false, 0)] {
            // The obsolete tables are deleted in the background.
            let listed = Vec::from_iter(live.tables().unwrap().into_iter().map(|it| it.name[1..].to_owned()));
            files::remove(&copy).and_then(|()| files::ensure_dir(&copied)).unwrap();
            for name in files::names(live.database().path()).unwrap() {
                if listed.contains(&name) || !(name.ends_with(".sst") || (name == "FLUSHED" && !has_note)) {
                    let _ = fs::copy(live.database().path().join(&name), copied.join(&name));
                }
            }
            cut(&files_with(&copied, &["MANIFEST"])[0], left);
            let opened = RocksEngine::open(&copy, &shared).map(drop);
            let is_kept = listed.iter().all(|name| copied.join(name).exists());
            if !is_kept || !matches!(opened, Err(OpenError::Corrupt { .. })) {
                wrong.push(format!("without {step}; note: {has_note}, kept: {is_kept}, {opened:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn former_generation_stays_until_its_successor_has_opened() {
    let folder = tempfile::tempdir().unwrap();
    let table = one_table(folder.path());
    let successor = folder.path().join("db-00000002");
    files::copy_all(table.parent().unwrap(), &successor, |_| false).unwrap();
    cut(&files_with(&successor, &["MANIFEST"])[0], 0);
    assert!(matches!(open_error(folder.path()), OpenError::Corrupt { .. }) && table.exists());
}

#[test]
fn database_with_a_damaged_table_keeps_flushing() {
    const ROUNDS: u32 = 24;
    let folder = tempfile::tempdir().unwrap();
    let table = one_table(folder.path());
    flip(&table, length(&table) / 2, 4);
    let rewritten = || (0..KEYS).step_by(100);
    for rounds in [1..ROUNDS - 1, ROUNDS - 1..ROUNDS + 1] {
        let engine = RocksEngine::open(folder.path(), &SHARED).unwrap();
        let live = engine.live().unwrap();
        for round in rounds.clone() {
            put(&engine, rewritten(), round);
            if round == rounds.start {
                assert!(matches!(live.compact_range(&[0], &[9]), Err(StoreError::Corrupt { .. })));
            }
        }
        wait_until("the new tables are merged", 60, || live.tables().unwrap().len() <= 12);
        let is_lost = |number: &u32| {
            let expected = value(*number, if number.is_multiple_of(100) { rounds.end - 1 } else { 0 });
            match engine.get(&Logging::key(*number), ReadTier::All) {
                Err(StoreError::Corrupt { .. }) if !number.is_multiple_of(100) => return true,
                found => assert_eq!(found.unwrap(), Lookup::Found(expected.into())),
            }
            false
        };
        assert!((1..300).contains(&(0..KEYS).filter(is_lost).count()) && engine.soundness().needs_copy);
        drop(live);
    }
    // The disk can read the block again.
    flip(&table, length(&table) / 2, 4);
    let engine = RocksEngine::open(folder.path(), &SHARED).unwrap();
    engine.reclaim().unwrap();
    assert_eq!(contents(&engine).len(), 3000);
}

#[test]
fn repair_loses_only_the_block_with_the_records_of_the_engine() {
    let folder = tempfile::tempdir().unwrap();
    flip(&one_table(folder.path()), 10, 4);
    // The cache of the others has the block.
    let shared = shared(64 << 10);
    assert!(matches!(RocksEngine::open(folder.path(), &shared).map(drop), Err(OpenError::Corrupt { .. })));
    assert!(RocksEngine::repair(folder.path(), &shared).unwrap().parts > 0);
    let engine = RocksEngine::open(folder.path(), &shared).unwrap();
    let left = contents(&engine);
    assert!((2700..3000).contains(&left.len()), "{} keys are left", left.len());
    assert_eq!((&left[&Logging::key(KEYS - 1)], engine.applied().unwrap().index), (&value(KEYS - 1, 0), 1));
}

#[test]
fn salvage_counts_damage_that_no_key_needs() {
    let folder = tempfile::tempdir().unwrap();
    let table = one_table(folder.path());
    let engine = RocksEngine::open(folder.path(), &SHARED).unwrap();
    // The filter lies between the keys and the index.
    flip(&table, length(&table) - 3000, 4);
    assert_eq!((contents(&engine).len(), engine.salvage(None).unwrap()), (3000, 1));
}
