//! Local cluster: its options, machines, network and registry.
//!
//! API access is in [`api`], and fault injection in [`crate::fault`].

use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_client::credentials::Credentials;
use podium_init::config::document;
use podium_init::config::patch::{self, Patch};
use podium_switch::{Lease, MacAddress, PortId, Switch, SwitchConfig};

use crate::accelerator::Accelerator;
use crate::boot::{Firmware, OsImage};
use crate::console::tail;
use crate::host_mount::HostMount;
use crate::layout::Layout;
use crate::links::{Links, machine_name};
use crate::registry::{self, Registry};
use crate::topology::Topology;
use crate::vm::{VirtualHardware, Vm};
use crate::{Provider, native};

pub mod api;
mod initial_voters;
mod machines;
pub mod port_forward;
mod provider;

pub use api::{Login, kubeconfig, kubeconfig_for};
pub use podium_switch::{HOST_ADDRESS, Outbound, OutsidePort, is_metadata};

/// The DNS name of [`HOST_ADDRESS`] in a cluster with outbound access.
pub const HOST_NAME: &str = "host.podium.internal";

/// The LAN gateway. Each cluster's LAN exists only inside its own switch, so addresses cannot conflict.
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
/// The first machine has .10, the second .11; the LAN is a /24.
const FIRST_ADDRESS: u8 = 10;
/// More machines would fit neither the /24 LAN nor a typical host.
pub const MACHINES_MAX: u16 = 100;
/// Offset from a machine's initial address to its alternate address, beyond all initial addresses.
const ADDRESS_STEP: u8 = 120;
/// Default number of voters. Additional machines join as workers.
const VOTERS: u16 = 3;
/// The API's port on every node.
pub const API_PORT: u16 = 6443;

/// Configuration of a local cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    pub layout: Layout,
    /// The OS image directory.
    pub image: PathBuf,
    /// The image directories of machines that boot another image, such as one for another architecture.
    pub machine_images: Vec<(u16, PathBuf)>,
    /// The virtual hardware of every machine.
    pub hardware: VirtualHardware,
    /// The time of every hardware clock at power-on, as for [`Vm::set_clock`].
    pub clock: Option<String>,
    /// The time for which each switch port drops all frames after its machine's first one, as with spanning tree.
    pub forward_delay: Duration,
    pub provider: Provider,
    /// The machine config's `timings.factor`; by default the accelerator's.
    pub timings_factor: Option<u32>,
    /// The number of machines.
    pub machines: u16,
    /// The number of machines that bootstrap the cluster; the rest join it. Defaults to three, or all if there are
    /// fewer.
    pub expect: Option<u32>,
    /// Machines that never form a cluster: their config has `expect: 0`.
    pub join_only: Vec<u16>,
    /// Memory per machine, in MiB.
    pub memory_mebibytes: u32,
    /// vCPUs per machine.
    pub processors: u32,
    /// Disk size per machine, in MiB. The disk files are sparse.
    pub disk_mebibytes: u64,
    pub firmware: Firmware,
    /// The QEMU accelerator; detected if unset.
    pub accelerator: Option<Accelerator>,
    /// More host ports that the machines may reach on [`GATEWAY`].
    pub outside_ports: Vec<OutsidePort>,
    /// Outbound connectivity through the host. By default the cluster is offline.
    pub outbound: Option<Outbound>,
    /// The `machine` section of every machine's config.
    pub machine: Option<document::Machine>,
    /// Changes to the generated machine config, in order, each for one machine or for all.
    pub patches: Vec<(Option<u16>, Patch)>,
    /// Directories of the host, each for one machine or for all.
    pub mounts: Vec<(Option<u16>, HostMount)>,
    /// Whether to start the registry.
    pub registry: bool,
    /// The host port of the cluster's API (0: any free one).
    pub api_port: u16,
    /// Whether the machines' disks have a write cache that a power cut may empty.
    pub volatile_cache: bool,
    /// Whether kernel logs survive a panic (pstore).
    pub panic_store: bool,
    /// See [`VmOptions::lacks_cmpxchg16b`](crate::vm::VmOptions::lacks_cmpxchg16b).
    pub lacks_cmpxchg16b: bool,
    /// Hook that edits the shared machine config before it is written.
    pub edit_config: fn(&mut document::Document),
    /// Additional raw disks, attached to every machine. Use only with a single machine.
    pub extra_disks: Vec<PathBuf>,
    /// RNG seed for link faults; random if unset. Failing tests print it.
    pub seed: Option<u64>,
    /// Hook that edits the config of an individual machine.
    pub edit_machine_config: fn(u16, &mut document::Document),
    /// Workloads that are deployed after bootstrap.
    pub application: Application,
    /// The machines' subnets and IPv6 setting.
    pub topology: Topology,
}

/// Workloads that a cluster deploys automatically after bootstrap.
#[derive(Clone, Debug, Default)]
pub struct Application {
    /// Files with manifests, as for `kubectl apply`.
    pub manifests: Vec<PathBuf>,
    /// Image archives to push to the local registry.
    pub image_archives: Vec<PathBuf>,
}

impl Application {
    /// Concatenates the manifests. Returns `None` if there are none.
    fn text(&self) -> anyhow::Result<Option<String>> {
        let read = |path: &PathBuf| {
            std::fs::read_to_string(path).with_context(|| path.display().to_string())
        };
        let texts = self.manifests.iter().map(read).collect::<anyhow::Result<Vec<_>>>()?;
        Ok((!texts.is_empty()).then(|| texts.join("\n---\n")))
    }
}

impl ClusterOptions {
    /// One machine of 512 MiB that boots `image` directly.
    #[must_use]
    pub fn new(layout: Layout, image: PathBuf) -> Self {
        Self {
            layout,
            image,
            machine_images: Vec::new(),
            hardware: VirtualHardware::default(),
            clock: None,
            forward_delay: Duration::ZERO,
            provider: Provider::Qemu,
            timings_factor: None,
            machines: 1,
            expect: None,
            join_only: Vec::new(),
            memory_mebibytes: 512,
            processors: 2,
            disk_mebibytes: 8 << 10,
            firmware: Firmware::Direct,
            accelerator: None,
            outside_ports: Vec::new(),
            outbound: None,
            machine: None,
            patches: Vec::new(),
            mounts: Vec::new(),
            registry: true,
            api_port: 0,
            volatile_cache: false,
            lacks_cmpxchg16b: false,
            panic_store: false,
            edit_config: |_| {},
            extra_disks: Vec::new(),
            seed: None,
            edit_machine_config: |_, _| {},
            application: Application::default(),
            topology: Topology::default(),
        }
    }

    /// Configures one voter and `workers` workers.
    #[must_use]
    pub fn with_workers(self, workers: u16) -> Self {
        Self {
            machines: 1 + workers,
            expect: Some(1),
            edit_config: |config| config.cluster.voters = Some(1),
            // Otherwise each worker would bootstrap its own cluster.
            edit_machine_config: |machine, config| {
                config.cluster.expect = Some(u32::from(machine == 0));
            },
            ..self
        }
    }

    /// Returns the number of machines that bootstrap the cluster.
    fn expected(&self) -> u32 {
        let reachable = (0..self.machines).filter(|index| !self.topology.is_behind_nat(*index));
        self.expect.unwrap_or_else(|| reachable.take(VOTERS.into()).map(|_| 1).sum())
    }
}

/// Inputs for assembling a cluster, from [`Cluster::prepare`] or from a snapshot.
pub(crate) struct ClusterBase {
    pub(crate) native: Option<Arc<native::Host>>,
    /// Each machine's image.
    pub(crate) images: Vec<OsImage>,
    pub(crate) credentials: Credentials,
    /// The accelerator of the machines with the host's architecture, and the reason for it.
    pub(crate) accelerator: (Accelerator, String),
    pub(crate) registry: Option<Registry>,
    /// Each machine's config.
    pub(crate) configs: Vec<PathBuf>,
}

/// A local cluster. Dropping it powers off all machines and keeps their disks.
#[derive(Debug)]
pub struct Cluster {
    layout: Layout,
    credentials: Credentials,
    accelerator: Accelerator,
    accelerator_reason: String,
    vms: Vec<Vm>,
    native: Option<Arc<native::Host>>,
    is_capturing: bool,
    checks_sources: bool,
    addresses: Vec<Ipv4Addr>,
    api_addresses: Vec<SocketAddr>,
    /// Host address that forwards to any responsive API server.
    api_balancer: SocketAddr,
    switch: Switch,
    wiring: Topology,
    pub(crate) is_online: bool,
    links: Links,
    seed: u64,
    time_offset_milliseconds: Option<i64>,
    registry: Option<Registry>,
    authority: Option<String>,
    // Declared last, so that the socket directory is dropped after its users.
    _sockets: Option<tempfile::TempDir>,
}

impl Cluster {
    /// Creates any missing credentials, disks and registry, and starts the network. The machines stay powered off.
    pub fn prepare(options: &ClusterOptions) -> anyhow::Result<Self> {
        Self::prepare_with_progress(options, &mut |_| Ok(()))
    }

    /// Like [`Self::prepare`], and calls `report` before each slow step.
    pub fn prepare_with_progress(
        options: &ClusterOptions,
        report: &mut dyn FnMut(String) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        ensure!(
            (1..=MACHINES_MAX).contains(&options.machines),
            "a local cluster has 1 to {MACHINES_MAX} machines, not {}",
            options.machines
        );
        options.topology.check(options.machines)?;
        options.hardware.check()?;
        let patched = options.patches.iter().map(|(machine, _)| ("--config-patch", machine));
        for (flag, index) in
            patched.chain(options.mounts.iter().map(|(machine, _)| ("--mount", machine)))
        {
            if let Some(index) = index.filter(|index| *index >= options.machines) {
                anyhow::bail!(
                    "{flag}: there is no {}: this cluster has {} machines",
                    machine_name(index),
                    options.machines
                );
            }
        }
        let images = machines::images(options)?;
        let native = provider::prepare(options, &images[0])?;
        let credentials = Credentials::open_or_create(&options.layout.cluster())?;
        let accelerator = match (&native, options.accelerator) {
            (Some(host), _) => (Accelerator::Native, format!("native, on Linux {}", host.kernel)),
            (None, Some(accelerator)) => (accelerator, "selected explicitly".to_owned()),
            (None, None) => machines::detect_accelerator(&images),
        };
        let start_registry = || {
            registry::packages::unpack(&options.layout.cache(), &options.image)?;
            Registry::start(&options.layout.cache(), &options.layout.registry(), GATEWAY)
        };
        let mut registry = options.registry.then(start_registry).transpose()?;
        for file in &options.application.image_archives {
            registry
                .as_mut()
                .context("cannot push image archives: the local registry is disabled")?
                .push_archive(file, report)?;
        }
        let overlay = native.as_ref().and_then(|host| host.network.fallback_overlay);
        let configs = write_machine_configs(
            options,
            &credentials,
            machines::slowest(accelerator.0, &images)?,
            registry.as_ref(),
            overlay,
        )?;
        Self::assemble(
            options,
            ClusterBase { native, images, credentials, accelerator, registry, configs },
        )
    }

    /// Creates any missing disks and starts the network.
    pub(crate) fn assemble(options: &ClusterOptions, base: ClusterBase) -> anyhow::Result<Self> {
        let ClusterBase { native, images, credentials, accelerator, registry, configs } = base;
        let (accelerator, mut accelerator_reason) = accelerator;
        // Native machines keep their sockets in their own directories.
        let sockets = native
            .is_none()
            .then(|| tempfile::Builder::new().prefix("podium-").tempdir_in("/tmp"))
            .transpose()?;
        let socket_directory = sockets.as_ref().map_or(Path::new(""), tempfile::TempDir::path);
        let mut vms = machines::create(options, &images, accelerator, configs, socket_directory)?;
        let host_accelerator = accelerator;
        let accelerator = machines::slowest(host_accelerator, &images)?;
        if accelerator != host_accelerator {
            accelerator_reason += "; software emulation for the other architecture";
        }
        if let Some(host) = &native {
            vms.iter_mut().try_for_each(|vm| vm.run_natively(host))?;
        }
        let seed = options.seed.map_or_else(random_seed, Ok)?;
        let switch = start_switch(options, &vms, registry.as_ref(), seed)?;
        let addresses: Vec<_> =
            (0..options.machines).map(|index| options.topology.address(index)).collect();
        if let Some(host) = &native {
            host.network
                .start_relay(vms.iter().zip(&addresses).map(|(vm, address)| vm.port(*address)))?;
        }
        let apis: Vec<_> =
            addresses.iter().map(|address| SocketAddrV4::new(*address, API_PORT)).collect();
        let api_addresses =
            apis.iter().map(|api| switch.forward(0, *api)).collect::<Result<Vec<_>, _>>()?;
        let api_front = switch.forward_to_any(options.api_port, apis)?;
        Ok(Self {
            layout: options.layout.clone(),
            credentials,
            accelerator,
            accelerator_reason,
            vms,
            native,
            is_capturing: false,
            checks_sources: false,
            addresses,
            api_addresses,
            api_balancer: api_front,
            switch,
            wiring: options.topology.clone(),
            is_online: options.outbound.is_some(),
            links: Links::new(options.machines),
            seed,
            time_offset_milliseconds: Some(0),
            registry,
            authority: None,
            _sockets: sockets,
        })
    }

    /// Returns the slowest machine's accelerator and the reason for its selection.
    #[must_use]
    pub fn accelerator(&self) -> (Accelerator, &str) {
        (self.accelerator, &self.accelerator_reason)
    }

    /// Scales a timeout for real hardware to this cluster's accelerator.
    #[must_use]
    pub fn scale_timeout(&self, limit: Duration) -> Duration {
        limit * self.accelerator.timeout_multiplier()
    }

    pub fn machines(&mut self) -> &mut [Vm] {
        &mut self.vms
    }

    #[must_use]
    pub fn machine_count(&self) -> u16 {
        u16::try_from(self.vms.len()).unwrap_or(u16::MAX)
    }

    /// Returns the machine at `index`. Panics if it does not exist.
    pub fn machine(&mut self, index: u16) -> &mut Vm {
        &mut self.vms[usize::from(index)]
    }

    /// Returns the machine at `index`, or an error if it does not exist.
    pub fn existing(&mut self, index: u16) -> anyhow::Result<&mut Vm> {
        let count = self.vms.len();
        let machine = self.vms.get_mut(usize::from(index));
        machine.with_context(|| {
            format!("there is no {}: this cluster has {count} machines", machine_name(index))
        })
    }

    /// Returns the RNG seed for frame loss, duplication and reordering.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns the network topology.
    #[must_use]
    pub fn wiring(&self) -> &Topology {
        &self.wiring
    }

    /// Returns the active link faults.
    #[must_use]
    pub fn links(&self) -> &Links {
        &self.links
    }

    pub(crate) fn links_mut(&mut self) -> &mut Links {
        &mut self.links
    }

    #[must_use]
    pub fn switch(&self) -> &Switch {
        &self.switch
    }

    /// The registry, if the cluster has one.
    pub fn registry(&mut self) -> Option<&mut Registry> {
        self.registry.as_mut()
    }

    /// The address that a machine has, or gets at its next boot.
    ///
    /// # Panics
    /// There is no machine `index`.
    #[must_use]
    pub fn address(&self, index: u16) -> Ipv4Addr {
        self.addresses[usize::from(index)]
    }

    /// Assigns each machine a different address, effective at its next boot.
    pub fn readdress(&mut self) -> anyhow::Result<()> {
        let other_address = |(current, index): (&Ipv4Addr, u16)| {
            let initial = self.wiring.address(index);
            let [a, b, c, last] = initial.octets();
            let alternate = Ipv4Addr::new(a, b, c, last.saturating_add(ADDRESS_STEP));
            if *current == initial { alternate } else { initial }
        };
        let addresses = self.addresses.iter().zip(0..).map(other_address).collect();
        self.set_addresses(addresses)
    }

    /// Assigns a machine a new address, effective at its next DHCP renewal, and returns the address.
    pub fn readdress_running(&mut self, index: u16) -> anyhow::Result<Ipv4Addr> {
        let mut addresses = self.addresses.clone();
        let address = &mut addresses[usize::from(index)];
        *address = Ipv4Addr::from_bits(address.to_bits() + u32::from(ADDRESS_STEP));
        // The DHCP server still renews the leases from before its last change, so two changes are needed to drop the
        // old one.
        self.set_addresses(addresses.clone())?;
        self.set_addresses(addresses)?;
        Ok(self.address(index))
    }

    /// Assigns these addresses to the machines in order, effective at their next boot.
    pub(crate) fn set_addresses(&mut self, addresses: Vec<Ipv4Addr>) -> anyhow::Result<()> {
        let leases = addresses.iter().zip(0..).map(|(address, index)| Lease {
            mac: MacAddress::of_vm(index),
            address: *address,
            name: machine_name(index),
        });
        self.switch.lease(leases.collect())?;
        self.addresses = addresses;
        Ok(())
    }

    /// Returns the NTP server's offset from the host clock, or `None` if the server is disabled.
    #[must_use]
    pub fn time_offset_milliseconds(&self) -> Option<i64> {
        self.time_offset_milliseconds
    }

    /// Sets the offset of the NTP server (`None` disables it) and of the hardware clocks at later boots. Running
    /// machines poll NTP within a minute.
    pub fn set_time(&mut self, offset_milliseconds: Option<i64>) -> anyhow::Result<()> {
        self.require_qemu("clock faults")?;
        self.switch.set_time(offset_milliseconds)?;
        for vm in &mut self.vms {
            vm.set_time(offset_milliseconds.unwrap_or_default());
        }
        self.time_offset_milliseconds = offset_milliseconds;
        Ok(())
    }

    /// Returns the host address that forwards to any responsive API server.
    #[must_use]
    pub fn api_balancer(&self) -> SocketAddr {
        self.api_balancer
    }

    /// Returns the host address of one machine's API server. Panics if the machine does not exist.
    #[must_use]
    pub fn api_address(&self, index: u16) -> SocketAddr {
        self.api_addresses[usize::from(index)]
    }

    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Powers on all machines that are off.
    pub fn power_on(&mut self) -> anyhow::Result<()> {
        for vm in &mut self.vms {
            if !vm.is_on() {
                vm.power_on()?;
            }
        }
        Ok(())
    }

    /// Shuts down all machines gracefully, and forces off those still running after `limit`.
    pub fn shut_down(&mut self, limit: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + limit;
        for vm in &mut self.vms {
            if !vm.shut_down(deadline.saturating_duration_since(Instant::now())).unwrap_or(false) {
                vm.cut_power()?;
            }
        }
        Ok(())
    }

    /// Returns the last console lines of every machine.
    #[must_use]
    pub fn consoles(&self) -> String {
        let console = |(index, vm): (u16, &Vm)| {
            format!("--- console of {}\n{}", machine_name(index), tail(&vm.console(), 40))
        };
        (0..).zip(&self.vms).map(console).collect::<Vec<_>>().join("\n")
    }
}

/// A machine's first address on the LAN.
#[must_use]
pub fn machine_address(index: u16) -> Ipv4Addr {
    let [a, b, c, _] = GATEWAY.octets();
    let last = FIRST_ADDRESS.saturating_add(u8::try_from(index).unwrap_or(u8::MAX));
    Ipv4Addr::new(a, b, c, last)
}

/// Writes the shared machine config and any per-machine variants. Returns each machine's config path.
fn write_machine_configs(
    options: &ClusterOptions,
    credentials: &Credentials,
    accelerator: Accelerator,
    registry: Option<&Registry>,
    overlay: Option<&str>,
) -> anyhow::Result<Vec<PathBuf>> {
    let mut config = credentials.machine_config(options.layout.name(), options.expected())?;
    config.registries = registry.map(Registry::mirrors).unwrap_or_default();
    config.machine.clone_from(&options.machine);
    let factor = options.timings_factor.unwrap_or(accelerator.timings_factor());
    config.timings = Some(document::Timings { factor: Some(factor) });
    config.cluster.overlay = overlay.map(str::to_owned);
    config.cluster.manifests = options.application.text()?;
    config.cluster.peers.extend(options.topology.peers(options.machines));
    (options.edit_config)(&mut config);
    let shared = apply_patches(options, None, config.to_yaml()?)?;
    if config.cluster.manifests.is_some() || options.machine.is_some() {
        // Validate here, so that the user need not find the error on a console.
        podium_init::config::decode(&shared)?;
    }
    let path = options.layout.machine_config();
    write_private(&path, &shared).with_context(|| path.display().to_string())?;
    let mut paths = Vec::new();
    for index in 0..options.machines {
        let yaml = config_for_machine(options, index, config.clone()).to_yaml()?;
        let yaml = apply_patches(options, Some(index), yaml)?;
        let own_path = options.layout.machine(index).join("machine.yaml");
        if yaml == shared {
            // A snapshot would prefer a file left by an earlier start.
            let _ = std::fs::remove_file(own_path);
            paths.push(path.clone());
        } else {
            std::fs::create_dir_all(options.layout.machine(index))?;
            write_private(&own_path, &yaml).with_context(|| own_path.display().to_string())?;
            paths.push(own_path);
        }
    }
    Ok(paths)
}

/// Applies the patches for all machines, and those for `machine`.
fn apply_patches(
    options: &ClusterOptions,
    machine: Option<u16>,
    config: String,
) -> anyhow::Result<String> {
    let chosen =
        options.patches.iter().filter(|(target, _)| target.is_none() || *target == machine);
    let patches: Vec<Patch> = chosen.map(|(_, patch)| patch.clone()).collect();
    if patches.is_empty() {
        return Ok(config);
    }
    let machines = machine.map_or_else(|| "the machines".to_owned(), machine_name);
    patch::apply(&config, &patches)
        .with_context(|| format!("the patched config of {machines} is invalid"))
}

/// Adapts the shared config to one machine.
fn config_for_machine(
    options: &ClusterOptions,
    index: u16,
    mut config: document::Document,
) -> document::Document {
    options.topology.adjust(index, &mut config);
    if options.join_only.contains(&index) {
        config.cluster.expect = Some(0);
    }
    (options.edit_machine_config)(index, &mut config);
    config
}

/// Writes a machine config or a kubeconfig, which hold credentials.
fn write_private(path: &Path, text: &str) -> std::io::Result<()> {
    let mut file = std::fs::File::create(path)?;
    file.set_permissions(std::fs::Permissions::from_mode(0o600))?;
    file.write_all(text.as_bytes())
}

fn random_seed() -> anyhow::Result<u64> {
    let mut seed = [0; 8];
    getrandom::fill(&mut seed)?;
    Ok(u64::from_le_bytes(seed))
}

fn start_switch(
    options: &ClusterOptions,
    vms: &[Vm],
    registry: Option<&Registry>,
    seed: u64,
) -> anyhow::Result<Switch> {
    let ports =
        vms.iter().zip(0..).map(|(vm, index)| vm.port(options.topology.address(index))).collect();
    let to_registry = registry
        .map(|registry| OutsidePort { port: registry::GATEWAY_PORT, target: registry.address() });
    let names =
        ["registry.podium.test", "gateway.podium.test"].map(|name| (name.to_owned(), GATEWAY));
    let host = options.outbound.is_some().then(|| (HOST_NAME.to_owned(), HOST_ADDRESS));
    let config = SwitchConfig {
        gateway: GATEWAY,
        ports,
        routing: options.topology.routing(),
        outside: options.outside_ports.iter().copied().chain(to_registry).collect(),
        names: names.into_iter().chain(host).collect(),
        outbound: options.outbound.clone(),
        seed,
    };
    let switch = Switch::start(&config)?;
    (0..vms.len())
        .try_for_each(|port| switch.set_forward_delay(PortId(port), options.forward_delay))?;
    Ok(switch)
}
