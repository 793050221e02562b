//! How the programs of a machine talk to PID 1, over the unix socket [`SOCKET`].
//!
//! A frame is a length (u32, little endian, of what follows), one byte [`VERSION`], and a postcard value: a
//! [`Request`] towards PID 1, a [`Reply`] back, one for one and in order. After [`Request::Subscribe`] the connection
//! carries [`Event`]s only, until either side closes it. The framing itself is in [`frame`], without I/O, so that an
//! asynchronous program can use it; [`Client`] is the blocking form.
//!
//! The life of `node` in these words: it connects twice. On one connection it asks [`Request::GetStatus`] and
//! [`Request::GetConfig`] and says by [`Request::ReportNode`] how it is, every ten seconds; on the other it subscribes. When
//! [`Event::ShuttingDown`] arrives it stops the pods with their grace and exits; PID 1 waits for that exit, but never
//! longer than the event's `grace`. A closed socket means nothing: PID 1 never dies before the machine does.
//!
//! Both ends come from one OS image, so versions never differ in practice; the byte makes a mistake visible.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::config::{Cidr, MachineConfig, Problem};
use crate::os_image::OsVersion;

mod client;
pub mod frame;

pub use client::{Client, ClientError, Events};

/// Where PID 1 listens. Only root may connect.
pub const SOCKET: &str = "/run/podium/init.sock";
/// The version of this protocol.
pub const VERSION: u8 = 2;

/// What a program may ask of PID 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Answered by [`Reply::Status`].
    GetStatus,
    /// Answered by [`Reply::Config`].
    GetConfig,
    /// Stop the pods, then the machine. Answered by [`Reply::Accepted`] before anything happens; asking again while
    /// the machine already shuts down changes nothing.
    Shutdown {
        /// What follows.
        kind: ShutdownKind,
        /// Who or what wanted it, for the console.
        reason: String,
        /// How long pods may take; PID 1 adds nothing to it.
        grace: Duration,
    },
    /// What `node` says about itself, every ten seconds; the newest report replaces the one before. Answered by
    /// [`Reply::Accepted`].
    ReportNode(NodeReport),
    /// Answered by [`Reply::Accepted`], then by events.
    Subscribe,
    /// Boot the image of this version that is in the other slot, after the pods have ended. [`Reply::Refused`] if there is none.
    BootSlot {
        /// Which.
        version: OsVersion,
        /// How long pods may take.
        grace: Duration,
    },
    /// Answered by [`Reply::Text`]: the config in force, as it was written.
    GetConfigText,
    /// Run with this config. A machine that has one tries it for `limit`, and goes back unless [`Request::KeepConfig`] comes; one
    /// that has none takes it for good. Answered by [`Reply::Plan`] before anything happens.
    Configure {
        /// YAML.
        text: String,
        /// From when it is in force.
        limit: Duration,
        /// Only say what would happen.
        dry_run: bool,
    },
    /// The config that is tried stays.
    KeepConfig {
        /// Which is meant.
        digest: String,
    },
    /// Open STATE; see [`crate::sealing`].
    Unlock {
        /// The disk's.
        secret: [u8; 32],
        /// Only say whether it is that.
        dry_run: bool,
    },
    /// Stop the pods, wipe the disk, and reboot.
    Reset(WipeScope),
    /// Load this module of the image, behind those that it needs. Answered by [`Reply::Accepted`] when the kernel has it.
    LoadModule(String),
}

/// What a machine forgets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WipeScope {
    /// Who it is, its config, and all that pods have written.
    State,
    /// That, and Podium: the disk is blank afterwards.
    All,
}

/// What a machine does with a config.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigPlan {
    /// What the config is called.
    pub digest: String,
    /// The fields that differ; or, of a first config, a sentence. Empty if nothing is done.
    pub changes: Vec<String>,
}

/// PID 1's answer to one request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// To [`Request::GetStatus`].
    Status(Box<Status>),
    /// To [`Request::GetConfig`]: the config that the machine runs with, if there is one.
    Config(Option<Box<MachineConfig>>),
    /// The request was taken.
    Accepted,
    /// The request was not understood or cannot be granted.
    Refused {
        /// Why.
        reason: String,
    },
    /// To [`Request::GetConfigText`].
    Text(String),
    /// To [`Request::Configure`].
    Plan(ConfigPlan),
}

/// What PID 1 tells its subscribers, unasked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// The machine shuts down: stop the pods within `grace`, then exit.
    ShuttingDown {
        /// What follows.
        kind: ShutdownKind,
        /// Who or what wanted it.
        reason: String,
        /// From now until PID 1 goes on without waiting.
        grace: Duration,
    },
    /// Addresses, routes or name servers changed. Sent once after [`Request::Subscribe`] as well.
    Network(NetworkStatus),
    /// The clock was set from a time server.
    ClockSet(ClockStatus),
    /// The slots, or what is known of them, changed. Sent once after [`Request::Subscribe`] as well.
    Slots(SlotsStatus),
    /// Whether the config is on trial has changed. Sent once after [`Request::Subscribe`] as well.
    Config(ConfigStatus),
}

/// What follows when a machine has shut down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShutdownKind {
    /// Start again through the firmware.
    Reboot,
    /// Switch the power off.
    PowerOff,
}

/// What `node` says about itself, for the console and for [`Status`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// Whether the node serves: its Node object says Ready.
    pub ready: bool,
    /// The node's name in the cluster.
    pub name: String,
    /// One line for the console: the address of the API, or who is missing.
    pub message: String,
    /// Whether the node does all that it is there for.
    pub health: Health,
    /// `voter` or `worker`, once it is known; `maintenance` before there is a node.
    pub role: String,
    /// The voters that are not Ready.
    pub missing: Vec<String>,
}

/// How a node is, for the decision whether its version stays.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Health {
    /// It has not looked yet.
    #[default]
    Unknown,
    /// It has caught up, its API and names answer, its data path is programmed, and its Node is Ready.
    Serving,
    /// Something is missing; in words that follow "not blessed: ".
    Lacking(String),
    /// Something is missing that no version could help: it reaches members, and nobody leads any of them.
    Leaderless(String),
}

/// Everything that PID 1 knows about its machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The OS image's version.
    pub version: String,
    /// The kernel's release.
    pub kernel: String,
    /// Random per boot.
    pub boot_id: String,
    /// The name that the machine has now.
    pub hostname: String,
    /// Since the kernel started.
    pub uptime: Duration,
    /// The boot trace, in order of their beginnings.
    pub phases: Vec<PhaseReport>,
    /// Where the config came from, and what is wrong with it.
    pub config: ConfigStatus,
    /// The disk partition that keeps what must survive.
    pub state: StateStatus,
    /// Links and addresses.
    pub network: NetworkStatus,
    /// What the wall clock is worth.
    pub clock: ClockStatus,
    /// The `node` program.
    pub node: NodeStatus,
    /// What the machine is shutting down for, if it is.
    pub shutdown: Option<ShutdownKind>,
    /// Its versions.
    pub slots: SlotsStatus,
    /// How the boot before this one ended, in words.
    pub ended: Option<String>,
}

/// The machine's slots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotsStatus {
    /// The EFI system partition with the slot that runs, as `/dev/vda1`; none without UEFI.
    pub partition: Option<PathBuf>,
    /// Why there is none, or why it cannot be used, and what to do.
    pub trouble: Option<String>,
    /// Whether the version that runs is blessed.
    pub blessed: bool,
    /// What is in the other slot.
    pub other: Option<OtherSlot>,
}

/// The slot that does not run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherSlot {
    /// The version in it.
    pub version: OsVersion,
    /// Why it does not run although it was to, if it was: "tried 3 times; not blessed: the API does not answer".
    pub failed: Option<String>,
}

/// One phase of the boot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PhaseReport {
    /// A short word, as `mounts`.
    pub name: String,
    /// When it began, since the kernel started.
    pub began: Duration,
    /// How long it took; until now, if it still runs.
    pub took: Duration,
    /// How it ended.
    pub outcome: PhaseOutcome,
    /// What it did, in a few words.
    pub detail: String,
}

/// How a phase of the boot ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PhaseOutcome {
    /// It has not ended.
    Running,
    /// As it should.
    Done,
    /// Not as it should; the boot went on, and the detail says what is missing.
    Failed,
}

/// The machine config that is in force.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigStatus {
    /// Where the config in force came from; none if there is none.
    pub source: Option<ConfigSource>,
    /// What is wrong with the newest config, if that is not the one in force.
    pub problems: Vec<Problem>,
    /// What the one in force is called: the beginning of its text's SHA-256.
    pub digest: String,
    /// Whether it will be undone unless it is confirmed.
    pub on_trial: bool,
    /// Why the last one that was tried is not in force.
    pub undone: Option<String>,
}

/// Where a machine config can come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConfigSource {
    /// The hypervisor's `opt/podium/config`.
    FwCfg,
    /// `/podium/config.yaml` on the EFI system partition.
    Esp,
    /// The one that STATE keeps: the last that was good, or that was applied.
    LastGood,
    /// `user-data` on a disk that is called `cidata`.
    NoCloud,
    /// `config.yaml` on the installation medium.
    Medium,
    /// From the network: a URL, a cloud's metadata service, or somebody who found the machine waiting.
    Maintenance,
}

impl std::fmt::Display for ConfigSource {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(match self {
            Self::FwCfg => "the hypervisor",
            Self::Esp => "the EFI system partition",
            Self::LastGood => "STATE",
            Self::NoCloud => "a NoCloud disk",
            Self::Medium => "the installation medium",
            Self::Maintenance => "the network",
        })
    }
}

/// The partition STATE.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateStatus {
    /// Not decided yet.
    #[default]
    Pending,
    /// Mounted on `/var`.
    Mounted {
        /// The partition, as `/dev/vda2`.
        device: String,
        /// The partition's size.
        size_bytes: u64,
        /// Whether this boot made the file system.
        made: bool,
        /// Whether it is encrypted.
        encrypted: bool,
    },
    /// It is encrypted, and waits for the administrator.
    Locked {
        /// Why the TPM has not opened it.
        reason: String,
        /// What its secret is made from.
        challenge: [u8; 32],
    },
    /// There is none: the node is not started, because nothing it says could be kept.
    Refused {
        /// Why, naming the disks.
        reason: String,
    },
}

/// The machine's links and where names and packets go.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkStatus {
    /// The Ethernet links that init configures, by name.
    pub links: Vec<LinkStatus>,
    /// The default routers.
    pub gateways: Vec<IpAddr>,
    /// DNS servers of the network, to forward to.
    pub nameservers: Vec<IpAddr>,
    /// The domain that the network gave, if any.
    pub domain: Option<String>,
}

impl NetworkStatus {
    /// The first of [`NetworkStatus::addresses`]: where the machine is to be reached.
    pub fn address(&self) -> Option<IpAddr> {
        self.addresses().first().copied()
    }

    /// The addresses that mean something beyond one cable (RFC 3927, RFC 4291): those of IPv4 first, and else in the links' order.
    pub fn addresses(&self) -> Vec<IpAddr> {
        let all = self.links.iter().flat_map(|link| &link.addresses).map(|cidr| cidr.address);
        let is_local = |address: &IpAddr| match address {
            IpAddr::V4(address) => address.is_link_local(),
            IpAddr::V6(address) => address.is_unicast_link_local(),
        };
        let (mut first, then): (Vec<_>, Vec<_>) =
            all.filter(|it| !is_local(it) && !it.is_loopback()).partition(IpAddr::is_ipv4);
        first.extend(then);
        first
    }
}

/// One link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkStatus {
    /// As `eth0`.
    pub name: String,
    /// The hardware address.
    pub mac: [u8; 6],
    /// In bytes.
    pub mtu: u32,
    /// Whether the link has a carrier.
    pub carrier: bool,
    /// Addresses on the link.
    pub addresses: Vec<Cidr>,
    /// What the DHCP client does there, in a few words; empty for fixed addresses.
    pub lease: String,
}

/// What the wall clock is worth.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockStatus {
    /// Where the time came from.
    pub source: ClockSource,
    /// How far the clock was off when it was last set from a time server, in milliseconds; positive means it was slow. 0 if it
    /// was right.
    pub stepped_milliseconds: i64,
}

/// Where the wall clock's time came from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClockSource {
    /// The machine's battery-backed clock, later than the image's build.
    #[default]
    Hardware,
    /// The clock was earlier than the image's build, so it was set to that.
    BuildTime,
    /// A time server.
    Sntp {
        /// Its address.
        server: IpAddr,
    },
}

/// The supervised `node` program.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Its process, while it runs.
    pub pid: Option<u32>,
    /// How often it was started again.
    pub restarts: u32,
    /// How it ended last, as `exit code 1` or `signal 9`.
    pub last_exit: Option<String>,
    /// What it last said about itself.
    pub report: Option<NodeReport>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn init_protocol_format_matches_its_fixtures() {
        podium_formats::Format::new("init-protocol", VERSION.into())
            .within_one_image()
            .postcard::<Request>("request")
            .postcard::<Reply>("reply")
            .postcard::<Event>("event")
            .check();
    }
}
