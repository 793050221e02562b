//! The options of `podium up`, and the cluster that they describe.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use podium_init::config::document::Machine;
use podium_init::config::patch::Patch;
use podium_local_cluster::boot::Firmware;
use podium_local_cluster::cluster::Application;
use podium_local_cluster::cluster::port_forward::PortForward;
use podium_local_cluster::host_mount::HostMount;
use podium_local_cluster::layout::Layout;
use podium_local_cluster::links::parse_machine;
use podium_local_cluster::topology::{Subnet, Topology};
use podium_local_cluster::{ClusterOptions, Provider};

use crate::duration;
use crate::rig::hardware::Hardware;
use crate::rig::network::{Access, Network};
use crate::rig::{NameArgs, disk};

/// The largest that a machine accepts. Most of the cost of emulated traffic is per packet.
const QEMU_MTU: u16 = 9216;

/// Options of `podium up`.
#[derive(Debug, Args, Clone)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) name: NameArgs,
    /// Rig file, or a kind config. Flags override it, and the cluster remembers it.
    #[arg(long, short, value_name = "FILE")]
    pub(super) file: Option<PathBuf>,
    /// Forget the cluster's rig file.
    #[arg(long, conflicts_with = "file", hide_short_help = true)]
    pub(super) no_file: bool,
    /// How to run the machines: `qemu` (virtual machines) or `native` (namespaces on the host's kernel; needs root). Defaults to
    /// the provider of an existing cluster, otherwise `qemu`.
    #[arg(long)]
    provider: Option<Provider>,
    /// Number of machines.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=100))]
    pub(crate) nodes: u16,
    /// Memory of each machine, such as 2G; a plain number is in MiB. Native machines share the host's memory.
    #[arg(long, default_value_t = 512, value_parser = parse_memory)]
    pub(crate) memory: u32,
    /// Virtual CPUs per machine.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub(crate) cpus: u32,
    /// Size of each machine's sparse disk, such as 100G; existing disks grow to it. 64G for a new cluster if left out.
    #[arg(long, value_name = "SIZE", value_parser = disk::mebibytes)]
    disk: Option<u64>,
    #[command(flatten)]
    pub(super) network: Network,
    /// Give outbound access to a cluster that was started with --offline.
    #[arg(long, conflicts_with = "offline", hide_short_help = true)]
    pub(super) online: bool,
    /// Change the config of all machines, or with a prefix such as n2= of one. Repeatable.
    #[arg(long, value_name = "FILE|YAML", hide_short_help = true)]
    config_patch: Vec<ConfigPatch>,
    /// Mount a directory of this computer on all machines, or with a prefix such as n2= on one. Repeatable.
    #[arg(long, value_name = "DIRECTORY:PATH[:ro]", value_parser = parse_mount, hide_short_help = true)]
    mount: Vec<(Option<u16>, HostMount)>,
    /// A PEM file with additional CAs for the machines to trust, such as that of a proxy that inspects TLS.
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    ca_certificates: Option<PathBuf>,
    /// Boot through UEFI firmware instead of loading the kernel directly. Upgrades need this or --bios.
    #[arg(long)]
    pub(crate) uefi: bool,
    /// Boot through a BIOS instead of loading the kernel directly.
    #[arg(long, conflicts_with = "uefi", hide_short_help = true)]
    bios: bool,
    /// OS image directory. Defaults to `image` under `--dir`, then to the installed image.
    #[arg(long)]
    pub(crate) image: Option<PathBuf>,
    /// Port on 127.0.0.1 for the API, forwarded to any available machine. 0 picks a free port.
    #[arg(long, default_value_t = 0, hide_short_help = true)]
    pub(crate) port: u16,
    /// Forward a port on 127.0.0.1 to a node port, such as 8080:30080; see `podium local forward`. Repeatable.
    #[arg(long = "forward", value_name = "PORT:NODEPORT")]
    pub(crate) forwards: Vec<PortForward>,
    /// Number of machines that bootstrap the cluster; the rest join it. Defaults to 3, or all if there are fewer.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=7), hide_short_help = true)]
    pub(crate) expect: Option<u32>,
    /// Put these machines, such as n3,n4, on a separate routed subnet. Repeatable.
    #[arg(long = "subnet", value_name = "MACHINES", hide_short_help = true)]
    subnets: Vec<Subnet>,
    /// Like `--subnet`, but behind NAT, which blocks inbound connections.
    #[arg(long, value_name = "MACHINES", hide_short_help = true)]
    nat: Vec<Subnet>,
    /// Send IPv6 router advertisements.
    #[arg(long, hide_short_help = true)]
    ipv6: bool,
    /// MTU of the machines' network. Defaults to 9216 with QEMU, which has no segmentation offload.
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u16).range(1360..=9216), hide_short_help = true)]
    mtu: Option<u16>,
    /// Seed for injected packet loss, duplication and reordering. Random by default.
    #[arg(long, hide_short_help = true)]
    pub(crate) seed: Option<u64>,
    /// Manifest file or directory to apply, once the images are loaded. Repeatable.
    #[arg(long, value_name = "FILE")]
    pub(crate) apply: Vec<PathBuf>,
    /// Also wait until the workloads of those manifests are ready.
    #[arg(long)]
    pub(super) wait: bool,
    /// Time limit for all of it. By default, the boot has 4 minutes and 1 per machine, and the manifests 10 minutes.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    pub(super) timeout: Option<Duration>,
    /// `docker save` archive with images for those manifests. Repeatable.
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    pub(crate) image_archive: Vec<PathBuf>,
    /// Images to load once the cluster is ready, as with `podium image load`. Repeatable.
    #[arg(long, value_name = "IMAGE|ARCHIVE")]
    pub(super) load: Vec<PathBuf>,
    /// Do not start the local registry, which serves BusyBox and Redis.
    #[arg(long, conflicts_with = "image_archive", hide_short_help = true)]
    no_registry: bool,
    /// Use the OS image, manifests and container images of a `podium image bundle` directory, without a registry.
    #[arg(long, value_name = "FOLDER", conflicts_with_all = ["image", "image_archive"], hide_short_help = true)]
    pub(super) bundle: Option<PathBuf>,
    /// Merge the cluster into your kubeconfig as the current context, until `podium down --delete`.
    #[arg(long)]
    pub(super) merge: bool,
    /// Show each machine's boot progress and a table of boot phase timings.
    #[arg(long, short)]
    pub(crate) verbose: bool,
    #[command(flatten)]
    hardware: Hardware,
}

/// A change to the config of one machine, or of all.
#[derive(Debug, Clone)]
struct ConfigPatch(Option<u16>, Patch);

impl FromStr for ConfigPatch {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (machine, source) = split_machine(text);
        let is_inline =
            source.starts_with('{') || (source.contains(": ") && !Path::new(source).exists());
        let content = if is_inline { source.to_owned() } else { std::fs::read_to_string(source)? };
        let patch = Patch::parse(content.trim_start_matches('\u{feff}'))
            .and_then(|patch| patch.check().map(|()| patch));
        Ok(Self(machine, patch.map_err(|problem| anyhow::anyhow!("{problem}"))?))
    }
}

/// Separates `n2=` from the rest of a value.
pub(super) fn split_machine(text: &str) -> (Option<u16>, &str) {
    let split =
        text.split_once('=').and_then(|(name, rest)| Some((Some(parse_machine(name).ok()?), rest)));
    split.unwrap_or((None, text))
}

fn parse_mount(text: &str) -> anyhow::Result<(Option<u16>, HostMount)> {
    let (machine, mount) = split_machine(text);
    Ok((machine, mount.parse()?))
}

fn parse_memory(text: &str) -> anyhow::Result<u32> {
    let mebibytes = text.parse().or_else(|_| disk::parse_size(text))?;
    ensure!(mebibytes >= 128, "a machine needs at least 128 MiB");
    Ok(mebibytes.try_into()?)
}

impl Options {
    /// Builds the cluster options, and grows existing disks if `--disk` requires it.
    pub(crate) fn cluster(&self, layout: Layout) -> anyhow::Result<ClusterOptions> {
        let image = layout.image(self.image.as_deref())?;
        let behind_nat = self.nat.iter().map(|subnet| Subnet { nat: true, ..subnet.clone() });
        let subnets = self.subnets.iter().cloned().chain(behind_nat).collect();
        let Access { outbound, outside, proxy } = self.network.access();
        let read = |path: &PathBuf| {
            std::fs::read_to_string(path)
                .with_context(|| format!("--ca-certificates {}", path.display()))
        };
        let certificates = self.ca_certificates.as_ref().map(read).transpose()?;
        let machine = (proxy.is_some() || certificates.is_some()).then(|| Machine {
            proxy,
            certificates,
            ..Machine::default()
        });
        let provider = self.provider.unwrap_or_else(|| Provider::of(&layout));
        let mtu = self.mtu.or((provider == Provider::Qemu).then_some(QEMU_MTU));
        let options = ClusterOptions {
            provider,
            outbound,
            outside_ports: outside,
            machine,
            patches: self
                .config_patch
                .iter()
                .map(|ConfigPatch(machine, patch)| (*machine, patch.clone()))
                .collect(),
            mounts: self.mount.clone(),
            disk_mebibytes: disk::prepare(&layout, self.nodes, self.disk)?,
            topology: Topology { subnets, ipv6: self.ipv6, mtu },
            machines: self.nodes,
            memory_mebibytes: self.memory,
            processors: self.cpus,
            firmware: match (self.uefi, self.bios) {
                (true, _) => Firmware::Uefi,
                (_, true) => Firmware::Bios,
                _ => Firmware::Direct,
            },
            api_port: self.port,
            expect: self.expect,
            seed: self.seed,
            registry: !self.no_registry,
            application: Application {
                manifests: Vec::new(),
                image_archives: self.image_archive.clone(),
            },
            ..ClusterOptions::new(layout, image)
        };
        self.hardware.apply(options).with_single_cluster()
    }

    pub(crate) fn has_own_image(&self) -> bool {
        self.image.is_some() || self.bundle.is_some()
    }
}
