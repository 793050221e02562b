//! The state of all block devices, and the schedule of their probes.
//!
//! # Invariants
//!
//! - A device never looks blank because it was not read. It has no database entry until its first probe ends, which
//!   makes `lsblk` read it. If it cannot or must not be read, its `ID_FS_TYPE` is `unknown`.
//! - The links that derive from sysfs do not wait for a probe.
//! - A device has at most one probe in progress.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use super::database::{Database, format_entry};
use super::description::Description;
use super::links::Links;
use super::probe::Probe;
use super::sysfs::{Access, BlockDevice, kernel_name};
use super::{LOG, names};
use crate::console::uptime;

/// The delay after a failed probe doubles, because the kernel logs each failed read.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(5);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);

pub(super) struct Inventory {
    /// `/sys/class/block`.
    class_directory: PathBuf,
    dev: PathBuf,
    /// By kernel name.
    entries: BTreeMap<String, Entry>,
    links: Links,
    database: Database,
    last_probe_id: u64,
    is_published: bool,
}

struct Entry {
    device: BlockDevice,
    /// The uptime at which the device was first seen.
    found_at: Duration,
    identity: Description,
    contents: Option<Description>,
    probe_due_at: Option<Instant>,
    running_probe_id: Option<u64>,
    retry_delay: Duration,
}

impl Inventory {
    /// Creates an inventory without devices, for the machine whose root directory is `root`.
    pub(super) fn open(root: &Path) -> io::Result<Self> {
        let dev = root.join("dev");
        let database = Database::open(&root.join("run/udev/data"))?;
        let links = Links::open(&dev, database.list_links())?;
        Ok(Self {
            class_directory: root.join("sys/class/block"),
            dev,
            entries: BTreeMap::new(),
            links,
            database,
            last_probe_id: 0,
            is_published: false,
        })
    }

    pub(super) fn refresh_all(&mut self) -> io::Result<()> {
        let mut names = BTreeSet::from_iter(self.entries.keys().cloned());
        for entry in fs::read_dir(&self.class_directory)? {
            names.insert(kernel_name(&entry?.path()));
        }
        names.iter().for_each(|name| self.refresh_device(name));
        Ok(())
    }

    /// Handles a device that was added, changed or removed. A disk's partitions depend on its table.
    pub(super) fn refresh(&mut self, name: &str) {
        self.refresh_device(name);
        let is_partition = |device: &&BlockDevice| {
            device.directory.parent().is_some_and(|disk| disk.ends_with(name))
        };
        let devices = self.entries.values().map(|entry| &entry.device);
        let partitions = Vec::from_iter(devices.filter(is_partition).map(BlockDevice::name));
        partitions.iter().for_each(|partition| self.refresh_device(partition));
    }

    fn refresh_device(&mut self, name: &str) {
        self.is_published = false;
        let previous = self.entries.remove(name);
        let Some(device) = BlockDevice::read(&self.class_directory.join(name)) else { return };
        device.set_timeout();
        let mut entry = previous
            .filter(|entry| entry.device.disk_sequence == device.disk_sequence)
            .unwrap_or_else(|| Entry::new(device.clone()));
        entry.update(device);
        self.entries.insert(name.to_owned(), entry);
    }

    /// Returns the probes to start. Each must be completed with [`Self::finish_probe`].
    pub(super) fn take_due_probes(&mut self, now: Instant) -> Vec<Probe> {
        let mut probes = Vec::new();
        for entry in self.entries.values_mut() {
            if entry.next_probe().is_some_and(|due| due <= now) {
                self.last_probe_id = self.last_probe_id.wrapping_add(1);
                entry.probe_due_at = None;
                entry.running_probe_id = Some(self.last_probe_id);
                probes.push(Probe::new(self.last_probe_id, &entry.device, &self.dev));
            }
        }
        probes
    }

    /// Time of the next required call to [`Self::take_due_probes`].
    pub(super) fn next_probe(&self) -> Option<Instant> {
        self.entries.values().filter_map(Entry::next_probe).min()
    }

    /// Records the result of a probe, unless its device has been removed or replaced.
    pub(super) fn finish_probe(
        &mut self,
        probe: &Probe,
        contents: io::Result<Description>,
        now: Instant,
    ) {
        let entry = self.entries.get_mut(&probe.name);
        let Some(entry) = entry.filter(|entry| entry.running_probe_id == Some(probe.id)) else {
            return;
        };
        self.is_published = false;
        entry.running_probe_id = None;
        match contents {
            Ok(contents) => {
                entry.contents = Some(contents);
                entry.retry_delay = RETRY_DELAY_MIN;
            }
            Err(error) => {
                LOG.log(&format!("cannot read {}: {error}", probe.node.display()));
                entry.schedule_retry(now);
            }
        }
    }

    /// Brings the links and the database up to date. The oldest device gets a link that several claim.
    pub(super) fn publish(&mut self) {
        if std::mem::replace(&mut self.is_published, true) {
            return;
        }
        let mut entries = Vec::from_iter(self.entries.values());
        entries.sort_by_key(|entry| entry.device.disk_sequence);
        let mut nodes = BTreeMap::new();
        let mut records = BTreeMap::new();
        for entry in entries {
            let mut description = entry.identity.clone();
            if let Some(contents) = &entry.contents {
                description.merge(contents.clone());
                records.extend([format_entry(&entry.device.number, entry.found_at, &description)]);
            }
            for link in description.links {
                nodes.entry(link).or_insert_with(|| entry.device.node());
            }
        }
        // A program that has waited for a link may read the database next.
        if let Err(error) = self.database.replace(records) {
            LOG.log(&format!("cannot update /run/udev/data: {error}"));
        }
        if let Err(error) = self.links.replace(nodes) {
            LOG.log(&format!("cannot update the links in /dev: {error}"));
        }
    }
}

impl Entry {
    fn new(device: BlockDevice) -> Self {
        Self {
            device,
            found_at: uptime(),
            identity: Description::default(),
            contents: None,
            probe_due_at: None,
            running_probe_id: None,
            retry_delay: RETRY_DELAY_MIN,
        }
    }

    fn update(&mut self, device: BlockDevice) {
        self.identity = names::describe(&device.directory);
        if self.device.access == Access::Empty {
            self.contents = None;
        }
        self.probe_due_at = None;
        match device.access {
            Access::Readable => self.probe_due_at = Some(Instant::now()),
            Access::Suspended => drop(self.contents.get_or_insert_with(describe_unknown)),
            Access::Empty => self.set_contents_without_probe(Description::default()),
            Access::Private => self.set_contents_without_probe(describe_unknown()),
        }
        self.device = device;
    }

    fn set_contents_without_probe(&mut self, contents: Description) {
        self.contents = Some(contents);
        self.running_probe_id = None;
    }

    fn next_probe(&self) -> Option<Instant> {
        self.probe_due_at.filter(|_| self.running_probe_id.is_none())
    }

    /// Handles a failed probe. A known signature stays, and so do its links.
    fn schedule_retry(&mut self, now: Instant) {
        let contents = self.contents.get_or_insert_default();
        if !contents.properties.contains_key("ID_FS_TYPE") {
            contents.merge(describe_unknown());
        }
        if self.device.access == Access::Readable {
            self.probe_due_at = self.probe_due_at.or(now.checked_add(self.retry_delay));
        }
        self.retry_delay = self.retry_delay.saturating_mul(2).min(RETRY_DELAY_MAX);
    }
}

/// Programs that look for blank disks skip a device with any `ID_FS_TYPE`.
fn describe_unknown() -> Description {
    let mut description = Description::default();
    description.set("ID_FS_TYPE", "unknown");
    description.set("ID_FS_USAGE", "other");
    description
}

#[cfg(test)]
mod tests;
