//! Control protocol between a machine's processes and PID 1, over the Unix socket [`SOCKET`].
//!
//! A frame is the length of the remainder (u32, little endian), one [`VERSION`] byte and a postcard value. Each
//! [`Request`] gets one [`Reply`], in order. After [`Request::Subscribe`], the connection carries only [`Event`]s until
//! either side closes it. [`frame`] implements framing without I/O, for async callers; [`Client`] is the blocking
//! client.
//!
//! `node` opens two connections. On the first it sends [`Request::GetStatus`], [`Request::GetConfig`] and, every ten
//! seconds, [`Request::ReportNode`]. On the second it subscribes to events. On [`Event::ShuttingDown`] it terminates
//! the pods gracefully and exits; PID 1 waits for that exit for at most the event's `grace`. A closed socket signals
//! nothing, because PID 1 runs as long as the machine does.
//!
//! Both ends come from the same OS image, so versions never differ in practice; the version byte only exposes bugs.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::config::{Cidr, MachineConfig, Problem};
use crate::os_image::OsVersion;

mod client;
pub mod frame;

pub use client::{Client, ClientError, Events};

/// Path of PID 1's control socket. Only root may connect.
pub const SOCKET: &str = "/run/podium/init.sock";
/// The version of this protocol.
pub const VERSION: u8 = 6;

/// A request to PID 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Answered by [`Reply::Status`].
    GetStatus,
    /// Answered by [`Reply::Config`].
    GetConfig,
    /// Terminate the pods, then shut the machine down. [`Reply::Accepted`] is sent first. Has no effect during a
    /// shutdown.
    Shutdown {
        kind: ShutdownKind,
        /// Reason shown on the console.
        reason: String,
        /// Time allowed for pod termination. PID 1 adds no margin.
        grace: Duration,
    },
    /// Status report that `node` sends every ten seconds, replacing the previous one. Answered by [`Reply::Accepted`].
    ReportNode(NodeReport),
    /// Answered by [`Reply::Accepted`], then by events.
    Subscribe,
    /// Terminate the pods and reboot into this version in the other slot. Returns [`Reply::Refused`] if it is not
    /// there.
    BootSlot {
        version: OsVersion,
        /// Time allowed for pod termination.
        grace: Duration,
    },
    /// Answered by [`Reply::Text`] with the source text of the active config.
    GetConfigText,
    /// Apply a config. A configured machine tries it for `limit` and rolls back unless [`Request::KeepConfig`] confirms
    /// it; an unconfigured machine applies it permanently. [`Reply::Plan`] is sent first.
    Configure {
        /// YAML.
        text: String,
        /// Confirmation timeout, counted from activation.
        limit: Duration,
        /// Only report what would change.
        dry_run: bool,
    },
    /// Confirm the config in try mode.
    KeepConfig {
        /// Digest of the config to confirm.
        digest: String,
    },
    /// Unlock STATE; see [`crate::sealing`].
    Unlock {
        /// The disk's unlock secret.
        secret: [u8; 32],
        /// Only verify the secret.
        dry_run: bool,
    },
    /// Stop the pods, wipe the disk, and reboot.
    Reset(WipeScope),
    /// Load a kernel module from the image, with its dependencies. [`Reply::Accepted`] is sent once it is loaded.
    LoadModule(String),
    /// Give a config to a machine that is not installed, replacing one whose installation was refused. Answered by
    /// [`Reply::Plan`].
    Setup {
        /// YAML.
        text: String,
        /// The disk with Podium's data that the installation may erase, as its refusal has named it.
        overwrite_disk: Option<String>,
        /// Only report what would happen.
        dry_run: bool,
    },
}

/// The data that a machine reset erases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WipeScope {
    /// The machine's identity, its config and all pod data.
    State,
    /// STATE and the OS itself, leaving the disk blank.
    All,
}

/// The effect of applying a config.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigPlan {
    /// Digest that identifies the config.
    pub digest: String,
    /// The changed fields or, for an initial config, a description of the action. Empty if nothing changes.
    pub changes: Vec<String>,
}

/// PID 1's response to a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Response to [`Request::GetStatus`].
    Status(Box<Status>),
    /// Response to [`Request::GetConfig`]: the active config, if any.
    Config(Option<Box<MachineConfig>>),
    Accepted,
    /// The request was not understood or cannot be granted.
    Refused {
        reason: String,
    },
    /// Response to [`Request::GetConfigText`].
    Text(String),
    /// Response to [`Request::Configure`].
    Plan(ConfigPlan),
}

/// A notification from PID 1 to its subscribers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// The machine is shutting down: terminate the pods within `grace`, then exit.
    ShuttingDown {
        kind: ShutdownKind,
        reason: String,
        /// Time until PID 1 proceeds without waiting.
        grace: Duration,
    },
    /// Addresses, routes or name servers changed. Sent once after [`Request::Subscribe`] as well.
    Network(NetworkStatus),
    /// The clock was set from a time server.
    ClockSet(ClockStatus),
    /// The boot slot status changed. Also sent once after [`Request::Subscribe`].
    Slots(SlotsStatus),
    /// The config's try mode status changed. Also sent once after [`Request::Subscribe`].
    Config(ConfigStatus),
}

/// Final action of a shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShutdownKind {
    /// Reboot through the firmware.
    Reboot,
    /// Switch the power off.
    PowerOff,
}

/// Status report from `node`, for the console and [`Status`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// Whether the Node is Ready.
    pub ready: bool,
    /// The node's name in the cluster.
    pub name: String,
    /// One line for the console, such as the API address or the missing machines.
    pub message: String,
    /// Health for boot assessment.
    pub health: Health,
    /// `voter` or `worker` once known, or `maintenance` in maintenance mode.
    pub role: String,
    /// The voters that are not Ready.
    pub missing: Vec<String>,
    /// The complete command that a user runs next on their own computer, if the machine waits for one.
    pub next_command: Option<String>,
}

/// Node health, used by boot assessment to decide whether to keep the OS version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Health {
    /// No health check has run yet.
    #[default]
    Unknown,
    /// The node has caught up, its API and DNS respond, its data path is programmed, and its Node is Ready.
    Serving,
    /// The node is unhealthy. The reason is shown after "not blessed: ".
    Lacking(String),
    /// The node reaches other members but none has a leader, which no OS version could fix.
    Leaderless(String),
}

/// Machine status reported by PID 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The OS image's version.
    pub version: String,
    /// The kernel's release.
    pub kernel: String,
    /// The kernel's random boot ID.
    pub boot_id: String,
    pub hostname: String,
    /// Since the kernel started.
    pub uptime: Duration,
    /// The boot trace, ordered by start time.
    pub phases: Vec<PhaseReport>,
    /// Source and validation errors of the machine config.
    pub config: ConfigStatus,
    /// Status of the persistent STATE partition.
    pub state: StateStatus,
    /// Links and addresses.
    pub network: NetworkStatus,
    /// Time synchronization status.
    pub clock: ClockStatus,
    /// Status of the `node` process.
    pub node: NodeStatus,
    /// The shutdown in progress, if any.
    pub shutdown: Option<ShutdownKind>,
    /// Status of the boot slots.
    pub slots: SlotsStatus,
    /// Description of how the previous boot ended.
    pub ended: Option<String>,
}

/// Status of the machine's A/B boot slots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotsStatus {
    /// The EFI system partition with the running slot, such as `/dev/vda1`. `None` without a boot manager.
    pub partition: Option<PathBuf>,
    /// The reason the slots are missing or unusable, with a remedy.
    pub trouble: Option<String>,
    /// Whether the running version is marked good.
    pub blessed: bool,
    /// The inactive slot, if any.
    pub other: Option<OtherSlot>,
    /// Whether the running image is that of an installation medium.
    pub runs_from_medium: bool,
}

/// The inactive boot slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherSlot {
    pub version: OsVersion,
    /// The reason this version failed to boot, if it did. Example: "tried 3 times; not blessed: the API does not
    /// answer".
    pub failed: Option<String>,
}

/// One phase of the boot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PhaseReport {
    /// Short name, such as `mounts`.
    pub name: String,
    /// Uptime at the start of the phase.
    pub began: Duration,
    /// Duration, or elapsed time if the phase is still running.
    pub took: Duration,
    pub outcome: PhaseOutcome,
    /// Short summary of the result.
    pub detail: String,
}

/// Outcome of a boot phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PhaseOutcome {
    Running,
    /// The phase succeeded.
    Done,
    /// The phase failed and the boot continued. The report's detail describes the failure.
    Failed,
}

/// Status of the active machine config.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigStatus {
    /// Source of the active config, or `None` if there is no config.
    pub source: Option<ConfigSource>,
    /// Validation errors of the newest config, if it was not activated.
    pub problems: Vec<Problem>,
    /// Identifies the active config: a prefix of the SHA-256 of its text.
    pub digest: String,
    /// True in try mode, in which the config is rolled back unless confirmed.
    pub on_trial: bool,
    /// The reason the last tried config was rolled back.
    pub undone: Option<String>,
}

/// Source of a machine config.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConfigSource {
    /// The hypervisor's `opt/podium/config`.
    FwCfg,
    /// `/podium/config.yaml` on the EFI system partition.
    Esp,
    /// The copy stored on STATE: the last valid or applied config.
    LastGood,
    /// `user-data` on a disk labelled `cidata`.
    NoCloud,
    /// `config.yaml` on the installation medium.
    Medium,
    /// The network: a URL, a cloud metadata service, or a client of maintenance mode.
    Maintenance,
    /// The user data on OpenStack's config drive. Like that of a metadata service, it never replaces a stored config.
    ConfigDrive,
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
            Self::ConfigDrive => "a config drive",
        })
    }
}

/// Status of the STATE partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateStatus {
    /// Not decided yet.
    #[default]
    Pending,
    /// Mounted on `/var`.
    Mounted {
        /// Partition device, such as `/dev/vda2`.
        device: String,
        /// The partition's size.
        size_bytes: u64,
        /// Whether this boot created the file system.
        made: bool,
        encrypted: bool,
    },
    /// Encrypted, and waiting for the administrator to unlock it.
    Locked {
        /// The reason the TPM could not unlock the partition.
        reason: String,
        /// Challenge from which the recovery key derives the unlock secret.
        challenge: [u8; 32],
    },
    /// STATE is unavailable. The node is not started, because it could not persist anything.
    Refused {
        /// Explanation that names the disks.
        reason: String,
    },
}

/// The machine's interfaces, gateways and DNS settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkStatus {
    /// The Ethernet links that init configures, in order of preference.
    pub links: Vec<LinkStatus>,
    /// Default gateways.
    pub gateways: Vec<IpAddr>,
    /// Upstream DNS servers to forward to.
    pub nameservers: Vec<IpAddr>,
    /// DNS search domains from DHCP, separated by spaces.
    pub domain: Option<String>,
}

impl NetworkStatus {
    /// Returns the machine's primary address, the first of [`NetworkStatus::addresses`].
    pub fn address(&self) -> Option<IpAddr> {
        self.addresses().first().copied()
    }

    /// Returns all addresses except loopback and link-local ones (RFC 3927, RFC 4291): IPv4 first, otherwise in link
    /// order.
    pub fn addresses(&self) -> Vec<IpAddr> {
        let addresses = self.links.iter().flat_map(|link| &link.addresses).map(|cidr| cidr.address);
        let is_link_local = |address: &IpAddr| match address {
            IpAddr::V4(address) => address.is_link_local(),
            IpAddr::V6(address) => address.is_unicast_link_local(),
        };
        let usable = addresses.filter(|address| !is_link_local(address) && !address.is_loopback());
        let (mut ordered, ipv6): (Vec<_>, Vec<_>) = usable.partition(IpAddr::is_ipv4);
        ordered.extend(ipv6);
        ordered
    }
}

/// Status of a network interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkStatus {
    /// Interface name, such as `eth0`.
    pub name: String,
    /// The hardware address.
    pub mac: [u8; 6],
    /// In bytes.
    pub mtu: u32,
    /// Whether the link has a carrier.
    pub carrier: bool,
    /// Addresses on the link.
    pub addresses: Vec<Cidr>,
    /// Summary of the DHCP client's state. Empty for static addresses.
    pub lease: String,
}

/// Time synchronization status of the wall clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockStatus {
    pub source: ClockSource,
    /// Size of the last clock step, in milliseconds. Positive if the clock was behind; 0 if it was accurate.
    pub stepped_milliseconds: i64,
}

/// Source of the wall clock's time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClockSource {
    /// The hardware clock (RTC), which was later than the image's build time, or the hypervisor's clock.
    #[default]
    Hardware,
    /// The image's build time, because the clock was earlier than that.
    BuildTime,
    /// A time server.
    Sntp { server: IpAddr },
}

/// Status of the supervised `node` process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// `None` while the process is not running.
    pub pid: Option<u32>,
    pub restarts: u32,
    /// Last exit status, such as `exit code 1` or `signal 9`.
    pub last_exit: Option<String>,
    /// The node's latest status report.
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
