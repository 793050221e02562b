//! Snapshots of a running QEMU cluster, which can be restored repeatedly and concurrently.
//!
//! [`Snapshot::save`] pauses all machines, saves them with the cluster's state, and resumes them. [`Snapshot::load`]
//! creates an independent cluster with its own disks, sockets and host ports. Restored machines lose their connections
//! to the host, and see the clock jump at their next NTP poll.
//!
//! ```text
//! snapshot.json                   host requirements and cluster state
//! token, admin.key, machine.yaml  copied from the cluster directory
//! machines/n1/                    memory.zst, disk.raw, console.log, ...
//! ```
//!
//! In-flight frames and the shared registry's contents are not saved.

use std::fs::Permissions;
use std::net::Ipv4Addr;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use jiff::{SignedDuration, Timestamp};
use podium_client::credentials::{self, Credentials};
use podium_remedy::remedy;
use podium_switch::{Outbound, OutsidePort};
use serde::{Deserialize, Serialize};

use crate::boot::{Firmware, OsImage};
use crate::cluster::{ClusterBase, GATEWAY};
use crate::disk::copy_sparse;
use crate::layout::Layout;
use crate::links::{LinkFault, machine_name};
use crate::registry::Registry;
use crate::topology::Topology;
use crate::vm::{UEFI_VARIABLES, VirtualHardware, Vm};
use crate::{Cluster, ClusterOptions};

mod compatibility;

use compatibility::HostRequirements;

const RECORD: &str = "snapshot.json";
const CONFIG: &str = "machine.yaml";
const MEMORY: &str = "memory.zst";
const DISK: &str = "disk.raw";
/// Optional machine files that are needed to resume or reboot.
const MACHINE_FILES: [&str; 3] = ["console.log", CONFIG, UEFI_VARIABLES];

/// A saved cluster.
#[derive(Clone, Debug)]
pub struct Snapshot {
    folder: PathBuf,
    record: Record,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Record {
    needs: HostRequirements,
    hardware: Hardware,
    /// The save time, by the cluster's clock.
    saved_at: Timestamp,
    #[serde(default)]
    wiring: Topology,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    online: bool,
    links: Vec<LinkFault>,
    machines: Vec<Machine>,
}

/// The hardware configuration of each machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Hardware {
    memory_mebibytes: u32,
    processors: u32,
    disk_mebibytes: u64,
    firmware: Firmware,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Machine {
    address: Ipv4Addr,
    power: Power,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Power {
    Off,
    Paused,
    On,
}

/// Options for restoring a snapshot.
#[derive(Clone, Debug)]
pub struct LoadOptions {
    /// The layout of the new cluster, whose name must be unused.
    pub layout: Layout,
    /// The image that the machines have booted.
    pub image: PathBuf,
    /// More host ports that the machines may reach on [`GATEWAY`].
    pub outside: Vec<OutsidePort>,
    /// Outbound connectivity through the host. By default the cluster is offline.
    pub outbound: Option<Outbound>,
    /// The host port of the cluster's API (0: any free one).
    pub api_port: u16,
    /// Whether the cluster's time continues from the save time. Otherwise it is the host's time, and machine clocks
    /// jump at their next NTP poll, within a minute.
    pub keep_time: bool,
}

impl LoadOptions {
    /// Default options: the host's time and any free API port.
    #[must_use]
    pub fn new(layout: Layout, image: PathBuf) -> Self {
        Self { layout, image, outside: Vec::new(), outbound: None, api_port: 0, keep_time: false }
    }
}

impl Snapshot {
    /// Saves a cluster to `folder`, which must not exist. The machines pause for a few seconds. On failure no directory
    /// remains and the machines resume.
    pub fn save(cluster: &mut Cluster, folder: &Path) -> anyhow::Result<Self> {
        cluster.require_qemu("snapshots")?;
        ensure!(!folder.exists(), "{} exists already", folder.display());
        let parent = folder.parent().context("the snapshot path has no parent directory")?;
        std::fs::create_dir_all(parent).with_context(|| parent.display().to_string())?;
        // A private temporary directory makes the snapshot atomic and protects the machines' keys.
        let partial = tempfile::Builder::new()
            .prefix(".saving-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(parent)?;
        let mut running = cluster.on();
        running.retain(|index| !cluster.machine(*index).is_paused());
        let paused = running.iter().try_for_each(|index| cluster.machine(*index).pause());
        let written = paused.and_then(|()| write(cluster, &running, partial.path()));
        // Try to resume every machine, even if one has died.
        let resumed: Vec<_> =
            running.iter().map(|index| cluster.machine(*index).resume()).collect();
        written.context("save the cluster")?;
        resumed.into_iter().collect::<anyhow::Result<()>>()?;
        std::fs::rename(partial.keep(), folder).with_context(|| folder.display().to_string())?;
        Self::open(folder)
    }

    /// Opens the snapshot in `folder`.
    pub fn open(folder: &Path) -> anyhow::Result<Self> {
        let path = folder.join(RECORD);
        let context = || format!("{} is not a valid cluster snapshot", folder.display());
        let text = std::fs::read_to_string(&path).with_context(context)?;
        let record = serde_json::from_str(&text).with_context(context)?;
        Ok(Self { folder: folder.to_owned(), record })
    }

    /// Returns the number of machines in the snapshot.
    #[must_use]
    pub fn machines(&self) -> usize {
        self.record.machines.len()
    }

    /// Returns whether the saved cluster had outbound connectivity.
    #[must_use]
    pub fn was_online(&self) -> bool {
        self.record.online
    }

    /// Returns the save time, by the saved cluster's clock.
    #[must_use]
    pub fn saved_at(&self) -> Timestamp {
        self.record.saved_at
    }

    /// Returns the snapshot's disk usage on the host.
    pub fn size_bytes(&self) -> anyhow::Result<u64> {
        size_bytes(&self.folder).with_context(|| self.folder.display().to_string())
    }

    /// Checks that the OS image, QEMU version, CPU model and registry match the snapshot.
    pub fn check(&self, options: &LoadOptions) -> anyhow::Result<()> {
        self.record.needs.check(options).with_context(|| format!("load {}", self.folder.display()))
    }

    /// Restores the snapshot as a new cluster. Fails if the name is in use or [`Self::check`] fails.
    pub fn load(&self, options: &LoadOptions) -> anyhow::Result<Cluster> {
        let layout = &options.layout;
        let name = layout.name();
        ensure!(
            !layout.machine_config().exists(),
            remedy!(
                "there is a cluster {name} already; erase it with `podium down --name {name} --delete`",
                name
            )
        );
        self.check(options)?;
        let loaded = self.copy_to(layout).and_then(|()| self.restore(options));
        if loaded.is_err() {
            // A partially restored cluster would block the next attempt.
            let _ = std::fs::remove_file(layout.machine_config());
            let _ = std::fs::remove_dir_all(layout.cluster().join("machines"));
        }
        loaded.with_context(|| format!("load {}", self.folder.display()))
    }

    fn copy_to(&self, layout: &Layout) -> anyhow::Result<()> {
        copy_cluster(&self.folder, &layout.cluster())?;
        in_parallel(0..self.machines(), |index| {
            let name = machine_name(u16::try_from(index)?);
            copy_machine(&self.machine(&name), &layout.cluster().join("machines").join(name))
        })
    }

    /// Recreates the cluster with its link faults and addresses, loads the memory of the machines that were on or
    /// paused, and resumes those that were running.
    fn restore(&self, options: &LoadOptions) -> anyhow::Result<Cluster> {
        let mut cluster = self.assemble(options)?;
        for fault in &self.record.links {
            cluster.change_links(fault)?;
        }
        cluster
            .set_addresses(self.record.machines.iter().map(|machine| machine.address).collect())?;
        let powers: Vec<Power> = self.record.machines.iter().map(|machine| machine.power).collect();
        let has_memory = |(_, power): &(&mut Vm, &Power)| **power != Power::Off;
        // Start QEMU on this thread, because a child dies with the thread that spawned it.
        for (vm, _) in cluster.machines().iter_mut().zip(&powers).filter(has_memory) {
            vm.start_incoming()?;
        }
        let machines = cluster.machines().iter_mut().zip(&powers).filter(has_memory);
        in_parallel(machines, |(vm, _)| vm.load_memory(&self.machine(&vm.name()).join(MEMORY)))?;
        for (vm, power) in cluster.machines().iter_mut().zip(&powers) {
            if *power == Power::On {
                vm.resume()?;
            }
        }
        if options.keep_time {
            let offset = self.record.saved_at.duration_since(Timestamp::now());
            cluster.set_time(Some(i64::try_from(offset.as_millis())?))?;
        }
        Ok(cluster)
    }

    /// Creates the cluster with all machines powered off.
    fn assemble(&self, options: &LoadOptions) -> anyhow::Result<Cluster> {
        let layout = &options.layout;
        let Record { hardware, needs, .. } = &self.record;
        let has_registry = needs.registry_authority.is_some();
        let registry = has_registry
            .then(|| Registry::start(&layout.cache(), &layout.registry(), GATEWAY))
            .transpose()?;
        let machines = u16::try_from(self.machines())?;
        let config = |index| {
            let own_config = layout.machine(index).join(CONFIG);
            if own_config.exists() { own_config } else { layout.machine_config() }
        };
        let base = ClusterBase {
            native: None,
            images: vec![OsImage::open(&options.image)?; self.machines()],
            credentials: Credentials::open(&layout.cluster())?,
            accelerator: (needs.accelerator, "same as the snapshot".to_owned()),
            registry,
            configs: (0..machines).map(config).collect(),
        };
        let options = ClusterOptions {
            machines,
            memory_mebibytes: hardware.memory_mebibytes,
            processors: hardware.processors,
            disk_mebibytes: hardware.disk_mebibytes,
            firmware: hardware.firmware,
            outside_ports: options.outside.clone(),
            outbound: options.outbound.clone(),
            api_port: options.api_port,
            topology: self.record.wiring.clone(),
            ..ClusterOptions::new(layout.clone(), options.image.clone())
        };
        Cluster::assemble(&options, base)
    }

    fn machine(&self, name: &str) -> PathBuf {
        self.folder.join("machines").join(name)
    }
}

/// Lists the snapshots in a directory by name, including unreadable ones.
pub fn list(folder: &Path) -> anyhow::Result<Vec<(String, anyhow::Result<Snapshot>)>> {
    let entries = match std::fs::read_dir(folder) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| folder.display().to_string())?,
    };
    let mut snapshots = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if !name.starts_with('.') {
            snapshots.push((name, Snapshot::open(&path)));
        }
    }
    snapshots.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(snapshots)
}

/// Saves a paused cluster. The machines in `running` resume after a restore.
fn write(cluster: &mut Cluster, running: &[u16], folder: &Path) -> anyhow::Result<()> {
    let record = Record::capture(cluster, running)?;
    let layout = cluster.layout().clone();
    copy_cluster(&layout.cluster(), folder)?;
    in_parallel(cluster.machines().iter_mut(), |vm| {
        let to = folder.join("machines").join(vm.name());
        copy_machine(&layout.machine(vm.options().index), &to)?;
        if vm.is_on() { vm.save_memory(&to.join(MEMORY)) } else { Ok(()) }
    })?;
    Ok(std::fs::write(folder.join(RECORD), serde_json::to_string_pretty(&record)?)?)
}

impl Record {
    /// Records the state of a cluster that is paused for a snapshot. `running` lists the machines that ran before the
    /// pause.
    fn capture(cluster: &mut Cluster, running: &[u16]) -> anyhow::Result<Self> {
        let on = cluster.on();
        let layout = cluster.layout().clone();
        let offset = SignedDuration::from_millis(cluster.time_offset_milliseconds().unwrap_or(0));
        let (accelerator, _) = cluster.accelerator();
        let has_registry = cluster.registry().is_some();
        let uki = cluster.machine(0).image().uki();
        ensure!(
            cluster.machines().iter().all(|vm| vm.image().uki() == uki),
            "cannot snapshot machines with different images"
        );
        let vm = cluster.machine(0);
        let hardware = Hardware::of(vm)?;
        let needs = HostRequirements::of(vm.image(), accelerator, has_registry.then_some(&layout))?;
        let machine = |index| Machine {
            address: cluster.address(index),
            power: match (on.contains(&index), running.contains(&index)) {
                (_, true) => Power::On,
                (true, false) => Power::Paused,
                (false, false) => Power::Off,
            },
        };
        Ok(Self {
            needs,
            hardware,
            saved_at: Timestamp::now().checked_add(offset)?,
            wiring: cluster.wiring().clone(),
            online: cluster.is_online,
            links: cluster.links().faults(),
            machines: (0..cluster.machine_count()).map(machine).collect(),
        })
    }
}

impl Hardware {
    /// Reads one machine's hardware configuration, which all machines of a cluster share.
    fn of(vm: &Vm) -> anyhow::Result<Self> {
        let options = vm.options();
        if options.volatile_cache || !options.extra_disks.is_empty() {
            bail!("cannot snapshot a machine with a volatile disk cache or extra disks");
        }
        ensure!(
            options.mounts.is_empty(),
            "cannot snapshot a machine that mounts a directory of the host"
        );
        ensure!(
            vm.hardware == VirtualHardware::default(),
            "cannot snapshot a machine with virtual hardware options"
        );
        Ok(Self {
            memory_mebibytes: options.memory_mebibytes,
            processors: options.processors,
            disk_mebibytes: options.disk_mebibytes,
            firmware: options.firmware,
        })
    }
}

fn copy_cluster(from: &Path, to: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(to).with_context(|| to.display().to_string())?;
    credentials::FILES.iter().chain([&CONFIG]).try_for_each(|name| copy(from, to, name))
}

fn copy_machine(from: &Path, to: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(to).with_context(|| to.display().to_string())?;
    copy_sparse(&from.join(DISK), &to.join(DISK)).with_context(|| to.display().to_string())?;
    let mut existing = MACHINE_FILES.iter().filter(|name| from.join(name).exists());
    existing.try_for_each(|name| copy(from, to, name))
}

fn copy(from: &Path, to: &Path, name: &str) -> anyhow::Result<()> {
    let source = from.join(name);
    std::fs::copy(&source, to.join(name)).with_context(|| source.display().to_string()).map(drop)
}

/// Runs `work` on all items in parallel.
fn in_parallel<T: Send>(
    items: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> anyhow::Result<()> + Sync,
) -> anyhow::Result<()> {
    let work = &work;
    std::thread::scope(|scope| {
        let threads: Vec<_> =
            items.into_iter().map(|item| scope.spawn(move || work(item))).collect();
        let results = threads.into_iter().map(|thread| {
            thread
                .join()
                .unwrap_or_else(|_| bail!("a worker thread panicked; see the message above"))
        });
        results.collect()
    })
}

fn size_bytes(folder: &Path) -> std::io::Result<u64> {
    let mut size = 0;
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        size +=
            if metadata.is_dir() { size_bytes(&entry.path())? } else { metadata.blocks() * 512 };
    }
    Ok(size)
}
