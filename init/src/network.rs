//! Supervisor of the network process (the counterpart of systemd-networkd and timesyncd): starts it, configures it and
//! reads its reports.
//!
//! The process is `init net`, with few capabilities, and is the only part of init that parses network input. It
//! exchanges [`podium_init::protocol::frame`] frames with PID 1 over stdin and stdout.

use std::fs::File;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use podium_init::config::{Cidr, LinkKind, MachineConfig, Network};
use podium_init::protocol::NetworkStatus;
use podium_init::protocol::frame::{self, FrameBuffer};
use podium_std_ext::format_chain;
use serde::{Deserialize, Serialize};

use crate::active_config::ParsedConfig;
use crate::console::warn;
use crate::modules::ModuleLoader;
use crate::supervisor::{Event, Supervisor};

mod bonds_vlans;
pub(crate) mod child;
mod link_order;
mod links;
mod offloads;
mod pins;
mod time;
mod typed_address;

pub(crate) use typed_address::{TypedAddress, TypedAddressError};

/// Configuration of the network process, sent once at startup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NetworkConfig {
    /// DHCP or static addresses.
    pub(crate) network: Network,
    /// The NICs that the links have used before.
    pub(crate) pins: pins::Pins,
    /// Hostname to send to DHCP servers.
    pub(crate) hostname: Option<String>,
    /// Configured NTP servers. If empty, see [`time::Source::select`].
    pub(crate) time_servers: Vec<String>,
    /// Makes DHCP transactions differ between machines.
    pub(crate) seed: u64,
    /// Pod and Service CIDRs. DHCP routes into them are ignored.
    pub(crate) cluster: Vec<Cidr>,
    /// True if the links still have a previous config's settings, which must be cleared. False for a restart after a
    /// crash.
    pub(crate) is_another: bool,
}

impl NetworkConfig {
    /// Extracts the network settings from the machine config. Defaults to DHCP without one.
    fn from_machine_config(config: Option<&MachineConfig>) -> Self {
        let machine = config.map(|config| config.machine.clone()).unwrap_or_default();
        let cluster =
            config.map(|config| vec![config.cluster.pod_cidr, config.cluster.service_cidr]);
        Self {
            pins: pins::load(Path::new(pins::FILE), &machine.network),
            network: machine.network,
            hostname: machine.hostname,
            time_servers: machine.time_servers,
            cluster: cluster.unwrap_or_default(),
            ..Self::default()
        }
    }

    /// Whether both configs have the same links on the same NICs.
    fn has_same_links(&self, other: &Self) -> bool {
        let ports = pins::list_ports();
        let resolve = |config: &Self| pins::resolve(&config.network, &config.pins, &ports);
        self.network.links == other.network.links && resolve(self) == resolve(other)
    }
}

/// Returns an error message for the first link that would get no NIC on this machine.
pub(crate) fn find_unmatched_link(network: &Network) -> Option<String> {
    network.unmatched_link(&pins::list_ports(), &pins::load(Path::new(pins::FILE), network))
}

/// Returns the kernel modules that these links need.
pub(crate) fn modules_for(network: &Network) -> impl Iterator<Item = &'static str> {
    network.links.iter().filter_map(|link| match link.kind {
        LinkKind::Port(_) => None,
        LinkKind::Bond { .. } => Some("bonding"),
        LinkKind::Vlan { .. } => Some("8021q"),
    })
}

/// A message from the network process to PID 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Report {
    /// Links, addresses or name servers changed.
    Network {
        /// The complete network status.
        status: NetworkStatus,
        /// Hostname assigned by a DHCP server.
        hostname: Option<String>,
    },
    /// The clock was compared with its source.
    Time {
        /// `None` for the hypervisor's clock.
        server: Option<IpAddr>,
        /// Correction to add to the wall clock.
        offset_milliseconds: i64,
        /// Monotonic time of the query. The offset is stale if the clock has been set since.
        asked_at: Duration,
    },
    /// A warning for the console.
    Warning(String),
}

/// Keeps the network process running.
#[derive(Debug)]
pub(crate) struct NetworkSupervisor {
    /// The most recently reported status.
    pub(crate) status: NetworkStatus,
    /// Applies in place of `replaced_network`.
    pub(crate) typed_address: Option<TypedAddress>,
    /// The `machine.network` that was active when the address was typed. A config with another one is tried as it is.
    replaced_network: Network,
    supervisor: Supervisor,
    child: Option<NetworkChild>,
    /// The desired configuration, or `None` before the first start.
    desired: Option<NetworkConfig>,
    /// See [`NetworkConfig::is_another`].
    has_stale_links: bool,
}

impl NetworkSupervisor {
    /// Creates the supervisor without starting the process.
    pub(crate) fn new() -> Self {
        Self {
            status: NetworkStatus::default(),
            typed_address: None,
            replaced_network: Network::default(),
            supervisor: Supervisor::new(),
            child: None,
            desired: None,
            has_stale_links: false,
        }
    }

    /// Starts the network process, or restarts it if the network config has changed. It has no state worth preserving.
    pub(crate) fn apply_config(
        &mut self,
        config: Option<&MachineConfig>,
        modules: &mut ModuleLoader,
    ) {
        let mut desired = NetworkConfig::from_machine_config(config);
        if let Some(Ok(network)) = self.find_typed_address(config).map(TypedAddress::validate) {
            desired.pins = pins::load(Path::new(pins::FILE), &network);
            desired.network = network;
        }
        for error in modules_for(&desired.network).filter_map(|name| modules.load(name).err()) {
            warn(&format_chain(&error));
        }
        match self.desired.replace(desired.clone()) {
            None => {
                // The module has no modalias, and fails to load unless the hypervisor is KVM.
                let _ = modules.load("ptp_kvm");
                self.step(Event::Start);
            }
            Some(previous) if previous == desired => {}
            Some(previous) => {
                if !desired.has_same_links(&previous) {
                    self.status = NetworkStatus::default();
                    self.has_stale_links = true;
                }
                // This exit is intentional, so skip the restart backoff.
                self.step(Event::Serving);
                // Closing its standard input makes the process exit.
                self.child = None;
            }
        }
    }

    /// Records an address that replaces the network of `config` from the next [`Self::apply_config`] on.
    pub(crate) fn set_typed_address(
        &mut self,
        typed: TypedAddress,
        config: Option<&MachineConfig>,
    ) {
        self.typed_address = Some(typed);
        self.replaced_network =
            config.map(|config| config.machine.network.clone()).unwrap_or_default();
    }

    /// Returns the typed address, unless `config` has new network settings.
    pub(crate) fn find_typed_address(
        &self,
        config: Option<&MachineConfig>,
    ) -> Option<&TypedAddress> {
        let is_replaced =
            config.is_none_or(|config| config.machine.network == self.replaced_network);
        self.typed_address.as_ref().filter(|_| is_replaced)
    }

    /// Returns the config with the address that was typed on the console, or `None` if it stays as it is.
    pub(crate) fn add_typed_address(
        &self,
        config: &ParsedConfig,
    ) -> Result<Option<ParsedConfig>, TypedAddressError> {
        self.typed_address.as_ref().map_or(Ok(None), |typed| typed.add_to(config))
    }

    /// Stores which NIC each link uses, for later boots.
    pub(crate) fn pin_nics(&mut self) {
        // The file must keep the NICs of the stored config.
        if self.typed_address.is_some() {
            return;
        }
        let Some(config) = self.desired.as_mut().filter(|config| !config.network.links.is_empty())
        else {
            return;
        };
        let current = pins::resolve(&config.network, &config.pins, &pins::list_ports());
        let updated = pins::update(&config.pins, current, &self.status);
        if updated == config.pins {
            return;
        }
        match pins::save(Path::new(pins::FILE), &config.network, &updated) {
            Ok(()) => config.pins = updated,
            Err(error) => warn(&format!("cannot write {}: {error}", pins::FILE)),
        }
    }

    /// Disables restarts.
    pub(crate) fn stop(&mut self) {
        self.step(Event::Stop);
    }

    /// Handles the exit of the network process.
    pub(crate) fn exited(&mut self, pid: u32) {
        self.child = None;
        self.step(Event::Exited(pid));
    }

    /// Restarts the process if its backoff has expired.
    pub(crate) fn tick(&mut self) {
        self.step(Event::Tick);
    }

    /// Returns the reports received since the last call.
    pub(crate) fn reports(&mut self) -> Vec<Report> {
        let Some(child) = &mut self.child else { return Vec::new() };
        let (reports, is_open) = child.reports();
        if !is_open {
            // The process is about to exit, and the supervisor will restart it.
            self.child = None;
        }
        reports
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        self.supervisor.pid()
    }

    /// Time of the next required call to [`NetworkSupervisor::tick`].
    pub(crate) fn next_wake(&self) -> Option<Duration> {
        self.supervisor.next_wake()
    }

    /// Readable when there are reports.
    pub(crate) fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.child.as_ref().map(|child| child.reports.as_fd())
    }

    fn step(&mut self, event: Event) {
        self.supervisor.drive(event, "the network child", || {
            let mut seed = [0u8; 8];
            let _ = rustix::rand::getrandom(&mut seed, rustix::rand::GetRandomFlags::NONBLOCK);
            let (child, pid) = NetworkChild::spawn(&NetworkConfig {
                seed: u64::from_le_bytes(seed),
                is_another: self.has_stale_links,
                ..self.desired.clone().unwrap_or_default()
            })?;
            self.child = Some(child);
            self.has_stale_links = false;
            Ok(pid)
        });
    }
}

/// PID 1's pipes to the network process.
#[derive(Debug)]
struct NetworkChild {
    reports: File,
    inbox: FrameBuffer,
    /// Kept open: the child ends when PID 1 closes it.
    _stdin: OwnedFd,
}

impl NetworkChild {
    /// Starts the network process and returns its handle and PID.
    fn spawn(config: &NetworkConfig) -> io::Result<(Self, u32)> {
        let mut command = Command::new("/init");
        command.arg("net").env_clear().stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = crate::spawn::spawn(&mut command)?;
        let (Some(mut stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(io::Error::other("the child has no pipes"));
        };
        // A pipe holds 64 kB and the config is a few hundred bytes, so this does not block.
        stdin.write_all(&frame::encode(config).map_err(io::Error::other)?)?;
        let reports = File::from(OwnedFd::from(stdout));
        rustix::io::ioctl_fionbio(&reports, true)?;
        Ok((Self { reports, inbox: FrameBuffer::default(), _stdin: stdin.into() }, child.id()))
    }

    /// Returns new reports and whether the pipe is still usable, which it is not after an error or EOF.
    fn reports(&mut self) -> (Vec<Report>, bool) {
        use std::io::Read as _;
        let mut buffer = [0u8; 4096];
        let is_open = loop {
            match self.reports.read(&mut buffer) {
                Ok(0) => break false,
                Ok(count) => self.inbox.push(buffer.get(..count).unwrap_or_default()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break true,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => break false,
            }
        };
        let mut reports = Vec::new();
        loop {
            match self.inbox.next() {
                Ok(Some(report)) => reports.push(report),
                Ok(None) => return (reports, is_open),
                Err(_) => return (reports, false),
            }
        }
    }
}
