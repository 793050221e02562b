//! Simulated disk that distinguishes written from durable data.
//!
//! Power loss keeps synced data. Each unsynced write independently survives, is torn or is lost, and a prefix of the directory changes
//! survives, as on a journaling file system. The disk can also be slow, full or out of descriptors, and bits can flip at rest. `adapter`
//! implements the store's `Disk` trait, whose operations take virtual time and can be interrupted.
//!
//! Invariants: renames are atomic, power loss never changes durable data, and an open file outlives its name.

mod adapter;
mod content;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use podium_std_ext::MutexExt as _;

use crate::executor::Core;
use crate::fault::{Coverage, Fault};
use content::{Change, Content};

/// A node's disk, which persists across reboots. Clones share it.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
    node: u16,
    coverage: Coverage,
}

#[derive(Default)]
struct State {
    /// The visible directory entries.
    names: BTreeMap<String, u64>,
    /// The directory as a power cut would leave it.
    durable_names: BTreeMap<String, u64>,
    /// Unsynced directory changes, oldest first.
    unsynced_names: Vec<NameChange>,
    files: BTreeMap<u64, File>,
    next_file: u64,
    weather: DiskFaults,
}

/// The durable files of a disk at one instant.
pub(crate) struct DiskImage(BTreeMap<String, Content>);

enum NameChange {
    Link(String, u64),
    Rename(String, String),
    Unlink(String),
}

#[derive(Default)]
struct File {
    /// The visible contents.
    content: Content,
    durable: Content,
    unsynced: Vec<Change>,
    handles: usize,
}

/// The active disk faults.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskFaults {
    /// The maximum extra latency added to each operation.
    pub slowness: Duration,
    /// Writes that extend a file fail.
    pub full: bool,
    /// File creation fails.
    pub files_used_up: bool,
    /// On average, one modifying operation in this many is interrupted by a power loss; 0 means never.
    pub cut_one_in: u64,
    /// The power is lost in the middle of the next write to the store's log.
    pub tears_write: bool,
}

impl DiskFaults {
    /// Draws one random disk fault.
    #[must_use]
    pub fn draw(core: &Core) -> Self {
        match core.below(4) {
            0 => {
                let slowness = core.between(Duration::from_millis(20), Duration::from_millis(800));
                Self { slowness, ..Self::default() }
            }
            1 => Self { full: true, ..Self::default() },
            2 => Self { files_used_up: true, ..Self::default() },
            _ => Self { cut_one_in: 8, ..Self::default() },
        }
    }
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        match self {
            Self::Link(name, file) => {
                names.insert(name.clone(), *file);
            }
            Self::Rename(from, to) => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
            Self::Unlink(name) => {
                names.remove(name);
            }
        }
    }
}

impl SimDisk {
    /// An empty disk for `node`.
    #[must_use]
    pub fn new(node: u16, coverage: Coverage) -> Self {
        Self { state: Arc::default(), node, coverage }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock_unpoisoned()
    }

    /// Sets the active disk faults.
    pub fn set_weather(&self, weather: DiskFaults) {
        self.state().weather = weather;
    }

    /// Copies the disk, as a hypervisor's snapshot or backup does.
    pub(crate) fn take_image(&self) -> DiskImage {
        let state = self.state();
        let files = state
            .durable_names
            .iter()
            .filter_map(|(name, id)| Some((name.clone(), state.files.get(id)?.durable.clone())));
        DiskImage(files.collect())
    }

    /// The node must be off.
    pub(crate) fn restore_image(&self, image: &DiskImage) {
        let mut state = self.state();
        *state = State { next_file: state.next_file + 1, ..State::default() };
        for (name, content) in &image.0 {
            let id = state.next_file;
            state.next_file += 1;
            state.files.insert(
                id,
                File { content: content.clone(), durable: content.clone(), ..File::default() },
            );
            state.change_names(NameChange::Link(name.clone(), id));
        }
        state.sync_names();
    }

    /// Replaces the disk with an empty one.
    pub fn wipe(&self) {
        *self.state() = State::default();
    }

    /// Applies the effects of power loss. The node's tasks must be gone.
    pub fn cut_power(&self, core: &Core) {
        let mut state = self.state();
        let pending = std::mem::take(&mut state.unsynced_names);
        let kept = usize::try_from(core.below(pending.len() as u64 + 1)).unwrap_or(0);
        if kept < pending.len() {
            self.coverage.count(Fault::LostRename);
        }
        for change in &pending[..kept] {
            change.apply(&mut state.durable_names);
        }
        state.names = state.durable_names.clone();
        for file in state.files.values_mut() {
            file.cut_power(core, &self.coverage);
        }
        state.drop_nameless();
    }

    /// Flips one random bit of durable data in a file whose name `eligible` accepts, sparing preallocated zeros at the end. Returns false
    /// if no such file has data.
    pub fn flip_bit(&self, core: &Core, eligible: impl Fn(&str) -> bool) -> bool {
        let mut state = self.state();
        let candidates: Vec<u64> = state
            .durable_names
            .iter()
            .filter(|(name, id)| {
                eligible(name) && state.files.get(id).is_some_and(|file| file.durable.stored() > 0)
            })
            .map(|(_, id)| *id)
            .collect();
        let chosen = usize::try_from(core.below(candidates.len() as u64)).unwrap_or(0);
        let Some(file) = candidates.get(chosen).and_then(|id| state.files.get_mut(id)) else {
            return false;
        };
        let bit = usize::try_from(core.below(file.durable.stored() as u64 * 8)).unwrap_or(0);
        file.durable.flip(bit);
        file.content.flip(bit);
        self.coverage.count(Fault::FlippedBit);
        true
    }

    /// Names and lengths of the files, for reports.
    #[must_use]
    pub fn files(&self) -> Vec<(String, usize)> {
        let state = self.state();
        let length = |id: &u64| state.files.get(id).map_or(0, |file| file.content.length());
        state.names.iter().map(|(name, id)| (name.clone(), length(id))).collect()
    }
}

impl File {
    fn cut_power(&mut self, core: &Core, coverage: &Coverage) {
        for change in std::mem::take(&mut self.unsynced) {
            match core.below(3) {
                0 => coverage.count(Fault::LostWrite),
                1 => change.apply(&mut self.durable),
                _ => {
                    if let Some(torn) = change.tear(core) {
                        coverage.count(Fault::TornWrite);
                        torn.apply(&mut self.durable);
                    }
                }
            }
        }
        self.content.clone_from(&self.durable);
        self.handles = 0;
    }
}

impl State {
    fn drop_nameless(&mut self) {
        let mut named: Vec<u64> =
            self.names.values().chain(self.durable_names.values()).copied().collect();
        for change in &self.unsynced_names {
            if let NameChange::Link(_, file) = change {
                named.push(*file);
            }
        }
        self.files.retain(|id, file| file.handles > 0 || named.contains(id));
    }

    fn change_names(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.unsynced_names.push(change);
    }

    fn file(&mut self, id: u64) -> io::Result<&mut File> {
        self.files
            .get_mut(&id)
            .ok_or_else(|| io::Error::other("the file was on a disk that is gone"))
    }

    fn change_file(&mut self, id: u64, change: Change) -> io::Result<()> {
        let full = self.weather.full;
        let file = self.file(id)?;
        if full && change.end() > file.content.length() {
            return Err(io::Error::from(io::ErrorKind::StorageFull));
        }
        change.apply(&mut file.content);
        file.unsynced.push(change);
        Ok(())
    }

    fn sync_file(&mut self, id: u64) -> io::Result<()> {
        let file = self.file(id)?;
        for change in std::mem::take(&mut file.unsynced) {
            change.apply(&mut file.durable);
        }
        Ok(())
    }

    fn sync_names(&mut self) {
        for change in std::mem::take(&mut self.unsynced_names) {
            change.apply(&mut self.durable_names);
        }
        self.drop_nameless();
    }
}
