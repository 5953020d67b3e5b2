//! Passes any bytes to all decoders of a backup. The fuzzer and the tests of `engine/backup` share this file.

use bytes::Bytes;
use engine_backup::audit::Audit;
use engine_backup::catalog::Catalog;
use engine_backup::header::Header;
use engine_backup::names::{LogName, Mark};
use engine_backup::seal::{Descriptor, Key};
use engine_backup::section::{self, Section};
use net::protocol::ClusterIdentity;
use net::protocol::backup::BackupOp;

pub fn backup_objects(data: &[u8]) {
    object(data);
    sections(data);
    if let Ok(header) = Header::decode(data) {
        assert_eq!(Header::decode(&header.encode()).as_ref(), Ok(&header));
        let mut audit = Audit::default();
        (1..).zip(&header.shards).for_each(|(shard, it)| audit.add(shard, 1..=it.last.unwrap_or(1)));
        audit.add_header(&header).into_iter().for_each(|(shard, base)| audit.add_base(shard, base));
        header.cuts.iter().for_each(|cut| drop(audit.lacking(cut)));
    }
    if let Ok(descriptor) = serde_json::from_slice::<Descriptor>(data) {
        assert_eq!(descriptor.seal(None).is_ok(), !descriptor.is_encrypted());
    }
    if let Some(op) = BackupOp::of_wire(data) {
        assert_eq!(BackupOp::of_wire(&op.wire()), Some(op));
    }
    let text = String::from_utf8_lossy(data);
    if let Some(key) = Key::parse(&text) {
        assert_eq!(Key::parse(&key.text()).map(|it| it.text()), Some(key.text()));
    }
    catalog(&Vec::from_iter(text.lines()));
}

/// No section of an object opens in a backup with a new key.
fn object(data: &[u8]) {
    let key = Key::generate();
    let seal =
        Descriptor::new(ClusterIdentity::new(0, 0, [1]), Some(&key)).seal(Some(key)).expect("its own key");
    let Ok(table) = seal.open("name", data, data.len().try_into().expect("64 bits")) else { return };
    for (number, place) in &table.sections {
        let [start, end] = [place.start, place.end].map(|at| usize::try_from(at).expect("64 bits"));
        assert!(table.open(*number, Bytes::copy_from_slice(&data[start..end])).is_err());
    }
}

fn sections(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    let read =
        [section::entries(bytes.clone()).map(Section::Entries), section::rows(bytes).map(Section::Rows)];
    read.into_iter().flatten().for_each(|section| assert_eq!(section.encode(), data));
}

/// Whatever names a location has, pruning keeps its newest instant.
fn catalog(names: &[&str]) {
    for name in names {
        let written =
            [LogName::parse(name).map(|it| it.to_string()), Mark::parse(name).map(|it| it.to_string())];
        assert!(written.iter().flatten().all(|written| written == name));
    }
    let unique = std::collections::BTreeSet::from_iter(names);
    let without = |gone: &[String]| {
        Catalog::of(unique.iter().map(|name| (name.to_string(), 1)).filter(|(name, _)| !gone.contains(name)))
    };
    let catalog = without(&[]);
    catalog.owner_before(catalog.next().0);
    for interval in catalog.intervals() {
        let found = catalog.find(Some(*interval.end()));
        assert!(found.into_iter().all(|log| catalog.up_to(log.name).is_some()));
    }
    if let Some(newest) = catalog.newest() {
        assert_eq!(without(&catalog.prunable(0).concat()).newest(), Some(newest));
    }
}
