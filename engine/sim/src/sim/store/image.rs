//! Copies of a simulated engine: snapshots, and the first state of a child shard.

use std::sync::Arc;

use raft::{ConfState, Index, SnapshotMeta, Term};

use super::{Item, Rot, SimEngine, Stored};
use crate::machine::SessionLimits;
use crate::sim::files::Names;
use crate::sim::open_machine;
use crate::store::values::checkpoint;
use crate::store::young::Young;
use crate::store::{Applied, EngineValueFiles, StorageEngine, Write, WriteSet};
use crate::width::u64_of;

/// Complete content of a state machine at one position.
#[derive(Clone, Debug)]
pub struct Image {
    stored: Stored,
    /// Its own names for the files into which it points.
    names: Names,
    rot: Rot,
    /// True if its values came from files, and go into new files when it is installed.
    is_gathered: bool,
}

impl Image {
    /// Returns the position.
    pub fn applied(&self) -> Applied {
        self.stored.applied
    }

    /// Returns the hash of all items.
    pub fn hash(&self) -> u64 {
        self.stored.hash
    }

    /// Returns the size of all keys and values.
    pub fn bytes(&self) -> u64 {
        self.stored.items.iter().map(|(key, item)| u64_of(key.len() + item.value.len())).sum()
    }

    /// Reads the values from their files. Returns the copy for another node, which shares no file with this one.
    pub fn gather(&self) -> Image {
        self.stored.check(&self.names, "a snapshot");
        let is_gathered = self.stored.extents().next().is_some();
        let inline = |item: &Item| Item { value: item.value.clone(), pointer: None };
        let items = self.stored.items.iter().map(|(key, item)| (key.clone(), inline(item))).collect();
        Image {
            stored: Stored { items, ..self.stored },
            names: Names::new(),
            rot: Rot::default(),
            is_gathered,
        }
    }

    /// Returns the metadata of a snapshot: its position, and the members at that position.
    pub fn meta(&self, founders: &ConfState) -> SnapshotMeta {
        let engine = SimEngine::plain();
        engine.reopen(self.stored.clone(), self.names.clone());
        let machine = open_machine(Arc::new(engine), founders, SessionLimits::STANDARD);
        let Applied { index, term } = self.applied();
        SnapshotMeta { index: Index(index), term: Term(term), conf_state: machine.conf_state().clone() }
    }
}

impl SimEngine {
    /// Returns a copy of the content.
    pub fn image(&self) -> Image {
        // Like a real checkpoint, the copy points into the log. Other young values stay young, which is the harder case
        // for the core.
        let is_in_files =
            |young: &Young| young.logged_bytes() > 0 || young.has_headers() || young.has_renames();
        if is_in_files(&self.state().content.young) {
            self.flush().expect("a simulated engine always can");
        }
        let copy = || {
            let state = self.state();
            let (mut young, mut stored) = (state.content.young.clone(), state.content.stored.clone());
            while let Some((table, _)) = young.freeze() {
                for (key, item) in table.items() {
                    stored.set(key, item.to_bytes().map(|value| Item { value, pointer: None }));
                }
                young.release();
            }
            Ok(Stored { applied: state.applied, ..stored })
        };
        let (folder, mut names) = (self.folder(), Names::new());
        let link = |file| {
            folder.look(|own| names.insert(file, own[&file].clone()));
            Ok(())
        };
        let stored = checkpoint(self, copy, link).expect("a simulated engine always can");
        Image { stored, names, rot: self.state().content.rot.of_copy(), is_gathered: false }
    }

    /// Replaces the content, durably.
    pub fn install(&self, image: &Image) {
        self.state().content.rot = image.rot.of_copy();
        if !image.is_gathered {
            image.stored.check(&image.names, "a copy");
            return self.reopen(image.stored.clone(), image.names.clone());
        }
        self.reopen(Stored::default(), Names::new());
        let items = image.stored.items.iter();
        let writes: Vec<_> = items.map(|(key, item)| Write::Put { key, value: &item.value }).collect();
        let set = WriteSet { applied: image.applied(), writes: &writes, shared: &[] };
        self.apply_logged(&set, &[]).and_then(|()| self.flush()).expect("a simulated engine always can");
    }
}
