use std::path::Path;

use super::*;
use crate::config::ClusterNode;

fn config(dir: &Path) -> Config {
    let text = format!(
        "[node]\nid = 1\ndata_dir = {dir:?}\n\
         [listen]\nbinary = \"127.0.0.1:1\"\npeer = \"127.0.0.1:2\"\n\
         [cluster]\nid = \"c\"\nshards = 2\n\
         [[cluster.nodes]]\nid = 1\nbinary = \"127.0.0.1:1\"\npeer = \"127.0.0.1:2\"\n\
         [[cluster.nodes]]\nid = 2\nbinary = \"127.0.0.1:3\"\npeer = \"127.0.0.1:4\"\n"
    );
    Config::parse(&text, Path::new("test.toml")).unwrap()
}

#[test]
fn a_directory_keeps_its_identity_and_its_stage() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let first = DataDir::claim(&config).unwrap();
    assert_eq!(first.stage(), Stage::New);
    assert!(matches!(DataDir::claim(&config), Err(DataDirError::InUse(_))));
    let dir_status = first.dir_status();
    assert!(!dir_status.settled && dir_status.founders.is_empty());
    drop(first);

    let second = DataDir::claim(&config).unwrap();
    assert_eq!(second.dir_status(), dir_status, "drawn once");
    let founders: BTreeMap<u64, StoreId> = [(1, dir_status.store), (2, StoreId(u64::MAX))].into();
    second.enter_timeline(Timeline(9)).unwrap();
    drop(second);

    let second = DataDir::claim(&config).unwrap();
    second.settle(Stage::Founding, &founders, Level(0)).unwrap();
    drop(second);

    let third = DataDir::claim(&config).unwrap();
    assert_eq!(third.stage(), Stage::Founding);
    assert_eq!(
        third.dir_status(),
        DirStatus { store: dir_status.store, settled: true, founders, timeline: Timeline(9) }
    );
    third.begun().unwrap();
    drop(third);
    assert_eq!(DataDir::claim(&config).unwrap().stage(), Stage::Running);
}

#[test]
fn two_directories_are_never_the_same() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let stores = dirs.each_ref().map(|dir| DataDir::claim(&config(dir.path())).unwrap().dir_status().store);
    assert_ne!(stores[0], stores[1]);
}

#[test]
fn a_directory_of_the_first_format_has_founded_its_cluster_if_it_was_used() {
    let old = "format = 1\ncluster = \"c\"\nnode = 1\ncores = 1\nshards = 2\nnodes = [1, 2]\n";
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("IDENTITY"), old).unwrap();
    assert_eq!(DataDir::claim(&config(dir.path())).unwrap().stage(), Stage::New);

    fs::write(dir.path().join("IDENTITY"), old).unwrap();
    fs::create_dir_all(dir.path().join("core-0/wal")).unwrap();
    let used = DataDir::claim(&config(dir.path())).unwrap();
    assert_eq!(used.stage(), Stage::Founding);
    assert!(used.dir_status().settled && used.dir_status().founders.is_empty());
}

#[test]
fn an_unreadable_identity_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    drop(DataDir::claim(&config(dir.path())).unwrap());
    let path = dir.path().join("IDENTITY");
    let whole = fs::read_to_string(&path).unwrap();
    for damaged in
        ["", "format = 2", &whole.replace("store = \"", "store = \"x"), &whole.replace("stage", "stag")]
    {
        fs::write(&path, damaged).unwrap();
        let claimed = DataDir::claim(&config(dir.path()));
        assert!(matches!(claimed, Err(DataDirError::Damaged { .. })), "{damaged:?}: {claimed:?}");
    }
    fs::write(&path, whole.replace("format = 3", "format = 6")).unwrap();
    assert!(matches!(DataDir::claim(&config(dir.path())), Err(DataDirError::Foreign { key: "format", .. })));
}

#[test]
fn a_directory_that_was_opened_is_none_for_earlier_releases() {
    let dir = tempfile::tempdir().unwrap();
    drop(DataDir::claim(&config(dir.path())).unwrap());
    let path = dir.path().join("IDENTITY");
    let whole = fs::read_to_string(&path).unwrap();
    fs::write(&path, whole.replace("format = 3", "format = 2")).unwrap();
    drop(DataDir::claim(&config(dir.path())).unwrap());
    assert_eq!(fs::read_to_string(&path).unwrap(), whole);
}

#[test]
fn the_format_rises_with_the_first_link_and_stays() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let format =
        || fs::read_to_string(dir.path().join("IDENTITY")).unwrap().lines().next().unwrap().to_owned();
    let first = DataDir::claim(&config).unwrap();
    first.settle(Stage::Founding, &BTreeMap::new(), Level(0)).unwrap();
    assert_eq!(format(), "format = 3", "the earlier release may still return");
    first.note_links().unwrap();
    assert_eq!(format(), "format = 4");
    drop(first);
    DataDir::claim(&config).unwrap().begun().unwrap();
    assert_eq!(format(), "format = 4");
    DataDir::claim(&config).unwrap().note_floor().unwrap();
    DataDir::claim(&config).unwrap().note_links().unwrap();
    assert_eq!(format(), "format = 5");
}

#[test]
fn a_saved_map_takes_the_place_of_the_list_of_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    let first = DataDir::claim(&config).unwrap();
    // The list may be corrected as long as nothing was decided by it.
    config.cluster.nodes.truncate(1);
    drop(first);
    let second = DataDir::claim(&config).unwrap();
    second.settle(Stage::Founding, &BTreeMap::new(), Level(0)).unwrap();
    assert!(second.map().unwrap().is_none());
    drop(second);
    let mut longer = config.clone();
    longer.cluster.nodes.push(ClusterNode { id: 7, ..config.cluster.nodes[0].clone() });
    let refused = DataDir::claim(&longer);
    assert!(matches!(refused, Err(DataDirError::Foreign { key: "cluster.nodes.id", .. })), "{refused:?}");

    let third = DataDir::claim(&config).unwrap();
    let map = ClusterMap { epoch: 5, ..ClusterMap::default() };
    third.save_map(&map).unwrap();
    third.begun().unwrap();
    drop(third);
    let fourth = DataDir::claim(&longer).unwrap();
    assert_eq!((fourth.map().unwrap(), fourth.stage()), (Some(map), Stage::Running));
    // The configuration does not replace a missing map: it describes only the initial cluster.
    fs::remove_file(dir.path().join("cluster.map")).unwrap();
    assert!(matches!(fourth.map(), Err(MapFileError::Damaged { .. })));
    drop(fourth);
    longer.cluster.shards += 1;
    let refused = DataDir::claim(&longer);
    assert!(matches!(refused, Err(DataDirError::Foreign { key: "cluster.shards", .. })), "{refused:?}");
}

#[test]
fn a_node_that_has_joined_uses_the_map_alone() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    let first = DataDir::claim(&config).unwrap();
    first.save_map(&ClusterMap::default()).unwrap();
    assert_eq!((first.stage(), first.has_joined()), (Stage::New, false));
    first.settle_joined(false).unwrap();
    drop(first);
    config.cluster.shards += 1;
    config.cluster.nodes.truncate(1);
    let second = DataDir::claim(&config).unwrap();
    assert_eq!((second.stage(), second.has_joined()), (Stage::Running, true));
    assert!(second.dir_status().settled);
    drop(second);
    config.node.cores = 2;
    assert_eq!(DataDir::claim(&config).unwrap().cores(), 1, "only a regrouping changes the number");
    DataDir::claim(&config).unwrap().note_log(0).unwrap();
    assert!(check(&config).is_ok());
    let text = fs::read_to_string(dir.path().join(NAME)).unwrap();
    let flipped =
        compare(dir.path(), dir.path(), &text.replace("cores = 1", "cores = 0"), &Identity::of(&config));
    assert!(matches!(flipped, Err(DataDirError::Damaged { .. })), "{flipped:?}");
}

#[test]
fn another_engine_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let data = DataDir::claim(&config).unwrap();
    data.settle(Stage::Founding, &BTreeMap::new(), Level(0)).unwrap();
    drop(data);
    let mut other = config.clone();
    other.storage.engine = EngineKind::Memory;
    let error = DataDir::claim(&other).expect_err("it has databases").to_string();
    for word in ["storage.engine = rocksdb", "storage.engine = memory", "[storage]"] {
        assert!(error.contains(word), "{error}");
    }
    // In a directory that does not record the engine, the replicas show it.
    let path = dir.path().join("IDENTITY");
    let text = fs::read_to_string(&path).unwrap();
    fs::write(&path, text.replace("engine = \"rocksdb\"\n", "")).unwrap();
    fs::create_dir_all(dir.path().join("core-0/shard-1/store/db-00000001")).unwrap();
    assert!(matches!(DataDir::claim(&other), Err(DataDirError::Foreign { key: "storage.engine", .. })));
    DataDir::claim(&config).unwrap();
}

#[test]
fn a_directory_remembers_which_cores_have_logs() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let data = DataDir::claim(&config).unwrap();
    data.settle(Stage::Founding, &BTreeMap::new(), Level(0)).unwrap();
    assert_eq!(data.has_log(0), Some(false));
    data.note_log(0).unwrap();
    drop(data);
    assert_eq!(DataDir::claim(&config).unwrap().has_log(0), Some(true));
    // In a directory that does not record logs, all are recorded once all cores serve.
    let path = dir.path().join("IDENTITY");
    let text = fs::read_to_string(&path).unwrap();
    fs::write(&path, text.replace("logs = [0]\n", "")).unwrap();
    let old = DataDir::claim(&config).unwrap();
    assert_eq!(old.has_log(0), None);
    old.note_log(0).unwrap();
    assert_eq!(old.has_log(0), None);
    old.begun().unwrap();
    assert_eq!(old.has_log(0), Some(true));
}

#[test]
fn without_an_identity_the_timeline_is_that_of_the_last_recovery() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let [first, second, undone] = [1, 2, 3].map(|recoveries| Timeline(recoveries << 48 | 7));
    let examined = || {
        let (data, damage) = DataDir::examine(&config).unwrap();
        assert!(damage.is_some());
        data.dir_status().timeline
    };
    assert_eq!(examined(), Timeline::FIRST);
    for label in [first.to_string(), second.to_string(), format!("{undone}-undone")] {
        fs::create_dir(dir.path().join(contents::kept_name(&label))).unwrap();
    }
    assert_eq!(examined(), second);
}

#[test]
fn access_is_checked_unless_the_directory_is_older_than_the_check() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let new = DataDir::claim(&config).unwrap();
    assert!(new.is_access_checked());
    new.settle(Stage::Founding, &BTreeMap::new(), Level(0)).unwrap();
    drop(new);
    let path = dir.path().join("IDENTITY");
    let older = fs::read_to_string(&path).unwrap().replace("access_checked = true\n", "");
    fs::write(&path, older).unwrap();
    let older = DataDir::claim(&config).unwrap();
    assert!(!older.is_access_checked());
    older.note_access_checked().unwrap();
    drop(older);
    assert!(DataDir::claim(&config).unwrap().is_access_checked());
}

#[test]
fn small_files_are_repaired_after_a_flipped_bit() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::claim(&config(dir.path())).unwrap();
    let owner = log_owner::Owner { store: data.store, core: 0, replaces_lost: false };
    log_owner::write(&data.wal(0), &owner).unwrap();
    for path in [dir.path().join(NAME), data.wal(0).join("OWNER")] {
        let whole = fs::read(&path).unwrap();
        // The second one leaves a valid file with another number.
        let digit = whole.windows(3).position(|bytes| bytes == b"= 0" || bytes == b"= 1").unwrap() + 2;
        for (place, bit) in [(0, 0x80), (digit, 1)] {
            assert!(data.repair_files(0).unwrap().is_empty());
            let mut damaged = whole.clone();
            damaged[place] ^= bit;
            fs::write(&path, damaged).unwrap();
            assert_eq!(data.repair_files(0).unwrap(), std::slice::from_ref(&path));
            assert_eq!(fs::read(&path).unwrap(), whole);
        }
    }
    let twin = dir.path().join("IDENTITY.twin");
    let whole = fs::read(&twin).unwrap();
    fs::write(&twin, &whole[1..]).unwrap();
    assert_eq!(data.repair_files(0).unwrap(), [dir.path().join(NAME)]);
    assert_eq!(fs::read(&twin).unwrap(), whole);
}
