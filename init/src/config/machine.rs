//! Validated `machine:` section of the config: disks, kernel settings, Node labels and taints. Networking is in
//! [`super::network`].

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::Network;
use super::devices::DeviceResource;
use crate::hardware::{Drive, DriveKind, matches};

/// Machine-specific settings, all optional.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// A DNS label; without it the name comes from DHCP or from the first link's address.
    pub hostname: Option<String>,
    /// Installation target, used if Podium is not yet installed on any disk.
    pub install: Option<Install>,
    /// The disk that may hold STATE, such as `/dev/vda`. If unset, only the single-disk rule applies.
    pub state_disk: Option<String>,
    /// Encryption settings, applied when STATE is created.
    pub encryption: Option<Encryption>,
    /// Additional disks for pod volumes.
    pub disks: Vec<Storage>,
    /// Links, addresses and name servers.
    pub network: Network,
    /// NTP servers (hostnames or addresses), tried in order. If empty, those from DHCP are used.
    pub time_servers: Vec<String>,
    /// Kernel parameters, keyed by path under `/proc/sys`.
    pub sysctls: BTreeMap<String, String>,
    /// Kernel modules to load, with `-` normalized to `_`.
    pub modules: Vec<String>,
    /// PEM CA certificates to trust in addition to the public roots.
    pub certificates: Option<String>,
    /// HTTP proxy for reaching registries.
    pub proxy: Option<Proxy>,
    /// Node labels.
    pub labels: BTreeMap<String, String>,
    /// Node taints.
    pub taints: Vec<Taint>,
    /// Maximum number of pods. `None` selects the default.
    pub max_pods: Option<u32>,
    /// Maximum number of processes and threads in one pod. `None` selects the default.
    pub pod_pids_limit: Option<u32>,
    pub system_reserved: SystemReserved,
    /// Devices that pods request as extended resources.
    pub devices: Vec<DeviceResource>,
    /// Whether the console accepts commands from the keyboard. `None` selects the default.
    pub console_keyboard: Option<bool>,
    /// Whether the machine only votes, and has no pods or volumes.
    pub witness: bool,
    /// Limit on the rebuilds of replicated volumes that this machine sends. `None` selects the default.
    pub rebuild_mib_per_second: Option<u32>,
}

/// Resources that pods cannot request. `None` selects the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SystemReserved {
    pub cpu_millicores: Option<u32>,
    pub memory_mib: Option<u32>,
}

/// Installation settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Install {
    /// Selector for candidate disks.
    pub disk: DriveMatch,
    /// Whether a disk that holds data may be overwritten.
    pub wipe: bool,
    /// The URL of the image, for a machine that was booted over the network and has fetched its config.
    pub image: Option<String>,
    /// Whether the UEFI boot order stays unchanged.
    pub keep_boot_order: bool,
}

/// Disk selector. A disk must match every field that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveMatch {
    /// Glob for the device path.
    pub path: Option<String>,
    /// Glob for the model.
    pub model: Option<String>,
    /// Glob for the serial number.
    pub serial: Option<String>,
    pub kind: Option<DriveKind>,
    pub bytes_min: Option<u64>,
    pub bytes_max: Option<u64>,
}

impl DriveMatch {
    /// Returns true if the selector matches the drive.
    pub fn selects(&self, drive: &Drive) -> bool {
        matches_optional_glob(self.path.as_deref(), &drive.path)
            && matches_optional_glob(self.model.as_deref(), &drive.model)
            && matches_optional_glob(self.serial.as_deref(), &drive.serial)
            && self.kind.is_none_or(|kind| kind == drive.kind)
            && (self.bytes_min.unwrap_or(0)..=self.bytes_max.unwrap_or(u64::MAX))
                .contains(&drive.bytes)
    }
}

pub(super) fn matches_optional_glob(glob: Option<&str>, text: &str) -> bool {
    glob.is_none_or(|glob| matches(glob, text))
}

/// Unlock methods of an encrypted STATE; see [`crate::sealing`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Encryption {
    /// The public half of the administrator's recovery key.
    pub recovery_key: [u8; 32],
    /// Whether the TPM can also unlock STATE. If not, every boot waits for the administrator.
    pub tpm: bool,
}

/// A disk that is mounted as `/var/mnt/<name>`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Storage {
    /// A DNS label that identifies the disk on later boots.
    pub name: String,
    /// Selector for the blank disks that may be used.
    pub disk: DriveMatch,
    /// Whether the disk holds volumes of the `local` StorageClass.
    pub volumes: bool,
    /// Whether a disk that is not blank may be overwritten.
    pub wipe: bool,
}

impl Storage {
    /// Parent directory of the data disks' mount points.
    pub const FOLDER: &str = "/var/mnt";
}

/// HTTP and HTTPS proxy. `Debug` omits the URL, which may contain a password.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proxy {
    /// `http://[name:password@]host:port`.
    pub url: String,
    /// Hosts, domains and networks that bypass the proxy.
    pub except: Vec<String>,
}

impl fmt::Debug for Proxy {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Proxy").field("except", &self.except).finish_non_exhaustive()
    }
}

/// A Node taint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Taint {
    /// Has the syntax of a label key.
    pub key: String,
    /// Has the syntax of a label value; may be empty.
    pub value: String,
    /// `NoSchedule`, `PreferNoSchedule` or `NoExecute`.
    pub effect: String,
}
