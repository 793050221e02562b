//! The network child as PID 1 sees it: kept running, told what to do, and heard.
//!
//! The child is this program as `init net`, with few capabilities: it is the only part of init that reads what comes
//! from the network. Both directions are frames of [`podium_init::protocol::frame`], over its stdin and stdout.

use std::fs::File;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::process::{Command, Stdio};
use std::time::Duration;

use podium_init::config::{Cidr, LinkKind, MachineConfig, Network};
use podium_init::protocol::NetworkStatus;
use podium_init::protocol::frame::{self, FrameBuffer};
use serde::{Deserialize, Serialize};

use crate::console::{chain, warn};
use crate::modules::ModuleLoader;
use crate::supervisor::{Event, Supervisor};

mod bonds_vlans;
pub(crate) mod child;
mod links;
mod time;

/// What the child is to do; told once, at its start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NetworkConfig {
    /// DHCP or fixed addresses.
    pub(crate) network: Network,
    /// The name to tell DHCP servers.
    pub(crate) hostname: Option<String>,
    /// Time servers of the config; without any, those of DHCP are asked.
    pub(crate) time_servers: Vec<String>,
    /// Makes DHCP transactions differ between machines.
    pub(crate) seed: u64,
    /// The cluster's own networks: what a DHCP server says of them is not followed.
    pub(crate) cluster: Vec<Cidr>,
    /// Whether the links have what another config said. A child that only follows one that died takes nothing away.
    pub(crate) is_another: bool,
}

impl NetworkConfig {
    /// What the machine config says of the network; without one, DHCP.
    fn of(config: Option<&MachineConfig>) -> Self {
        let machine = config.map(|config| config.machine.clone()).unwrap_or_default();
        let cluster = config.map(|it| vec![it.cluster.pod_cidr, it.cluster.service_cidr]);
        Self {
            network: machine.network,
            hostname: machine.hostname,
            time_servers: machine.time_servers,
            cluster: cluster.unwrap_or_default(),
            ..Self::default()
        }
    }
}

/// The kernel's modules that these links are made by.
pub(crate) fn modules_for(network: &Network) -> impl Iterator<Item = &'static str> {
    network.links.iter().filter_map(|link| match link.kind {
        LinkKind::Port(_) => None,
        LinkKind::Bond { .. } => Some("bonding"),
        LinkKind::Vlan { .. } => Some("8021q"),
    })
}

/// What the child reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Report {
    /// Links, addresses or name servers changed.
    Network {
        /// All of it.
        status: NetworkStatus,
        /// A name that a DHCP server gave.
        hostname: Option<String>,
    },
    /// A time server answered.
    Time {
        /// Which.
        server: IpAddr,
        /// What is to be added to the wall clock.
        offset_milliseconds: i64,
        /// When it was asked, by the monotonic clock: a clock that has been set since then is not the one that was compared.
        asked_at: Duration,
    },
    /// Something the operator should read.
    Warning(String),
}

/// Keeps the child running.
#[derive(Debug)]
pub(crate) struct NetworkSupervisor {
    /// What was reported last.
    pub(crate) status: NetworkStatus,
    supervisor: Supervisor,
    child: Option<NetworkChild>,
    /// What it is to do; nothing before it is wanted.
    wanted: Option<NetworkConfig>,
    /// See [`NetworkConfig::is_another`].
    is_another: bool,
}

impl NetworkSupervisor {
    /// A child that is not wanted yet.
    pub(crate) fn new() -> Self {
        Self {
            status: NetworkStatus::default(),
            supervisor: Supervisor::new(),
            child: None,
            wanted: None,
            is_another: false,
        }
    }

    /// Starts the child, or another one if this config says something else: it has no memory worth keeping.
    pub(crate) fn follow(&mut self, config: Option<&MachineConfig>, modules: &mut ModuleLoader) {
        let wanted = NetworkConfig::of(config);
        for failed in modules_for(&wanted.network).filter_map(|name| modules.load(name).err()) {
            warn(&chain(&failed));
        }
        match self.wanted.replace(wanted.clone()) {
            None => self.step(Event::Start),
            Some(before) if before == wanted => {}
            Some(before) => {
                if before.network.links != wanted.network.links {
                    (self.status, self.is_another) = (NetworkStatus::default(), true);
                }
                // It ends because it is told to: the next one need not wait.
                self.step(Event::Serving);
                self.child = None;
            }
        }
    }

    /// Does not start the child again once it has ended.
    pub(crate) fn stop(&mut self) {
        self.step(Event::Stop);
    }

    /// Its process is gone.
    pub(crate) fn exited(&mut self, pid: u32) {
        self.child = None;
        self.step(Event::Exited(pid));
    }

    /// Starts the child again if that is due.
    pub(crate) fn tick(&mut self) {
        self.step(Event::Tick);
    }

    /// What the child has reported since the last call.
    pub(crate) fn reports(&mut self) -> Vec<Report> {
        let Some(child) = &mut self.child else { return Vec::new() };
        let (reports, open) = child.reports();
        if !open {
            // It is about to end; the supervisor starts another.
            self.child = None;
        }
        reports
    }

    /// The process, while there is one.
    pub(crate) fn pid(&self) -> Option<u32> {
        self.supervisor.pid()
    }

    /// When to come back with [`NetworkSupervisor::tick`].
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
                is_another: self.is_another,
                ..self.wanted.clone().unwrap_or_default()
            })?;
            (self.child, self.is_another) = (Some(child), false);
            Ok(pid)
        });
    }
}

/// PID 1's end of the conversation.
#[derive(Debug)]
struct NetworkChild {
    reports: File,
    inbox: FrameBuffer,
    /// Kept open: the child ends when PID 1 closes it.
    _stdin: OwnedFd,
}

impl NetworkChild {
    /// Starts the child; its process number comes along.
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

    /// What has been reported since the last call. After an error or the end of the pipe there is nothing more.
    fn reports(&mut self) -> (Vec<Report>, bool) {
        use std::io::Read as _;
        let mut buffer = [0u8; 4096];
        let open = loop {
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
                Ok(None) => return (reports, open),
                Err(_) => return (reports, false),
            }
        }
    }
}
