//! `machine:` as programs use it: disks, the kernel, and what the Node is marked with. Its network is in [`super::network`].

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::Network;
use crate::hardware::{Drive, DriveKind, matches};

/// What belongs to one machine only. All of it may be left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// A DNS label; without it the name comes from DHCP or from the first link's address.
    pub hostname: Option<String>,
    /// Where a machine that has Podium on no disk puts it.
    pub install: Option<Install>,
    /// The disk that may hold STATE, as `/dev/vda`; without it only the rule for the only disk applies.
    pub state_disk: Option<String>,
    /// How STATE is encrypted when it is made.
    pub encryption: Option<Encryption>,
    /// More disks, for pods.
    pub disks: Vec<Storage>,
    /// Links, addresses and name servers.
    pub network: Network,
    /// Time servers (names or addresses), tried in order; empty means those that DHCP names.
    pub time_servers: Vec<String>,
    /// Kernel parameters by their files below `/proc/sys`.
    pub sysctls: BTreeMap<String, String>,
    /// Kernel modules to be loaded, with `_` for `-`.
    pub modules: Vec<String>,
    /// PEM: authorities that are trusted beside the public ones.
    pub certificates: Option<String>,
    /// The way to registries.
    pub proxy: Option<Proxy>,
    /// Of its Node.
    pub labels: BTreeMap<String, String>,
    /// The same.
    pub taints: Vec<Taint>,
}

/// Where Podium is installed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Install {
    /// Which disks may be taken.
    pub disk: DriveMatch,
    /// Whether one may be that holds data.
    pub wipe: bool,
    /// The URL of the image, for a machine that was booted over the network and has fetched its config.
    pub image: Option<String>,
}

/// Which disks are meant: those of which all is true that is said.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveMatch {
    /// A glob.
    pub path: Option<String>,
    /// A glob.
    pub model: Option<String>,
    /// A glob.
    pub serial: Option<String>,
    /// What it is.
    pub kind: Option<DriveKind>,
    /// The least that it has.
    pub bytes_min: Option<u64>,
    /// The most.
    pub bytes_max: Option<u64>,
}

impl DriveMatch {
    /// Whether this one is meant.
    pub fn means(&self, drive: &Drive) -> bool {
        fits(self.path.as_deref(), &drive.path)
            && fits(self.model.as_deref(), &drive.model)
            && fits(self.serial.as_deref(), &drive.serial)
            && self.kind.is_none_or(|kind| kind == drive.kind)
            && (self.bytes_min.unwrap_or(0)..=self.bytes_max.unwrap_or(u64::MAX))
                .contains(&drive.bytes)
    }
}

pub(super) fn fits(glob: Option<&str>, text: &str) -> bool {
    glob.is_none_or(|glob| matches(glob, text))
}

/// What opens STATE; see [`crate::sealing`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Encryption {
    /// The public half of the administrator's recovery key.
    pub recovery_key: [u8; 32],
    /// Whether the TPM does, too. Otherwise every boot waits for the administrator.
    pub tpm: bool,
}

/// A disk that is mounted as `/var/mnt/<name>`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Storage {
    /// A DNS label, by which the disk is known again.
    pub name: String,
    /// Which blank disks may be taken for it.
    pub disk: DriveMatch,
    /// Whether it is given to volumes of the class `local`.
    pub volumes: bool,
}

impl Storage {
    /// Below which each is mounted, by its name.
    pub const FOLDER: &str = "/var/mnt";
}

/// A proxy for HTTP and HTTPS. Its `Debug` form does not show it: a password may be in its URL.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proxy {
    /// `http://[name:password@]host:port`.
    pub url: String,
    /// Hosts, domains and networks that are asked directly.
    pub except: Vec<String>,
}

impl fmt::Debug for Proxy {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Proxy").field("except", &self.except).finish_non_exhaustive()
    }
}

/// What keeps pods away that do not tolerate it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Taint {
    /// As of a label.
    pub key: String,
    /// As of a label; may be empty.
    pub value: String,
    /// `NoSchedule`, `PreferNoSchedule` or `NoExecute`.
    pub effect: String,
}
