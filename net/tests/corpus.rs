//! Passes the inputs that the fuzzer has found worth keeping, and those that once broke something, to every
//! decoder again.

use std::fs;
use std::path::Path;

#[path = "../fuzz/targets.rs"]
mod targets;

use targets::TARGETS;

#[test]
fn the_fuzzing_corpus_passes() {
    let corpora = Path::new("fuzz/corpus");
    for (name, target) in TARGETS {
        let folder = corpora.join(name);
        let entries = fs::read_dir(&folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
        let mut count = 0;
        for entry in entries {
            let path = entry.expect("a readable folder").path();
            let input = fs::read(&path).expect("a readable file");
            // If the input causes a panic, its name is worth more than its bytes.
            eprintln!("{}", path.display());
            target(&input);
            // Other decoders must survive it, too.
            TARGETS.iter().for_each(|(_, other)| other(&input));
            count += 1;
        }
        assert!(count > 5, "{} is nearly empty", folder.display());
    }
}

#[test]
fn every_target_can_be_fuzzed() {
    let binaries = Path::new("fuzz/fuzz_targets");
    let mut found: Vec<String> = fs::read_dir(binaries)
        .expect("the folder of the fuzzer's binaries")
        .map(|entry| entry.expect("a readable folder").path())
        .map(|path| path.file_stem().expect("a file has a name").to_string_lossy().into_owned())
        .collect();
    found.sort_unstable();
    // The parsers of backups, of credentials, of the HTTP adapter and of snapshots have their tests next to them.
    let mut named: Vec<&str> = TARGETS
        .iter()
        .map(|(name, _)| *name)
        .chain(["backup_objects", "credentials", "http_requests", "rdb_snapshots", "replication_stream"])
        .collect();
    named.sort_unstable();
    assert_eq!(found, named);
}
