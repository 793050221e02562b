//! The shape of `machine:`, but for its network.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

use super::Network;

/// `machine:`
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Machine {
    /// A DNS label.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// Where a machine that has Podium on no disk puts it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub install: Option<Install>,
    /// Where and how STATE is made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<State>,
    /// More disks, for volumes of the kind `hostPath` and of the class `local`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<Storage>,
    /// Links, addresses and name servers; DHCP on every port if left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<Network>,
    /// Time servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<Time>,
    /// Kernel parameters, as `vm.swappiness: "10"`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sysctls: BTreeMap<String, String>,
    /// Kernel modules of the image that are to be loaded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub modules: Vec<String>,
    /// PEM: authorities that registries are trusted by, beside the public ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificates: Option<String>,
    /// The way to registries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<Proxy>,
    /// Labels of the Node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Taints of the Node. One that is left out later is not taken away.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub taints: Vec<Taint>,
}

/// `machine.install:`
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Install {
    /// Which disks may be taken; the smallest blank one of them is.
    #[serde(deserialize_with = "null_as_no_disk")]
    pub disk: Disk,
    /// Take the disk although it holds data. It must be the only one that is meant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wipe: Option<bool>,
    /// The URL of the image, for a machine that boots over the network and fetches its config.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
}

/// Which disks are meant: those of which all is true that is said. `{}` means all.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Disk {
    /// As `/dev/sda` or `/dev/nvme*`.
    #[serde(default, deserialize_with = "null_as_empty", skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// As `Samsung SSD*`.
    #[serde(default, deserialize_with = "null_as_empty", skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
    /// As on its sticker; `*` may stand for any letters.
    #[serde(default, deserialize_with = "null_as_empty", skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
    /// `hdd`, `ssd` or `nvme`.
    #[serde(default, deserialize_with = "null_as_empty", skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// As `200GB` or `1TiB`.
    #[serde(default, deserialize_with = "null_as_empty", skip_serializing_if = "Option::is_none")]
    pub min_size: Option<String>,
    /// As `200GB` or `1TiB`.
    #[serde(default, deserialize_with = "null_as_empty", skip_serializing_if = "Option::is_none")]
    pub max_size: Option<String>,
}

/// Keeps `serial:` without a value distinct from an absent `serial`, which matches every disk.
fn null_as_empty<'de, D: Deserializer<'de>>(value: D) -> Result<Option<String>, D::Error> {
    Ok(Some(Option::deserialize(value)?.unwrap_or_default()))
}

/// Keeps `disk:` without a value distinct from `disk: {}`, which matches every disk.
fn null_as_no_disk<'de, D: Deserializer<'de>>(value: D) -> Result<Disk, D::Error> {
    let none = || Disk { path: Some(String::new()), ..Disk::default() };
    Ok(Option::deserialize(value)?.unwrap_or_else(none))
}

/// `machine.state:`
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct State {
    /// A whole disk, as `/dev/vda`, for a machine that is started without firmware.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<String>,
    /// Encrypt STATE when it is made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
}

/// `machine.state.encryption:`
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Encryption {
    /// The public key that `podium machine recovery-key` prints.
    pub recovery_key: String,
    /// Whether the TPM opens STATE; true if left out. Otherwise every boot waits for `podium machine unlock`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tpm: Option<bool>,
}

/// One of `machine.disks:`
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Storage {
    /// A DNS label of at most 36 letters: the disk is mounted as `/var/mnt/<name>`.
    pub name: String,
    /// Which blank disks may be taken for it.
    #[serde(deserialize_with = "null_as_no_disk")]
    pub disk: Disk,
    /// New volumes of the class `local` lie here, and no longer on STATE.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<bool>,
}

/// `machine.time:`
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Time {
    /// Names or addresses.
    pub servers: Vec<String>,
}

/// `machine.proxy:`
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Proxy {
    /// `http://[name:password@]host:port`.
    pub url: String,
    /// Hosts, domains and networks that are asked directly.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub except: Vec<String>,
}

impl std::fmt::Debug for Proxy {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Proxy").finish_non_exhaustive()
    }
}

/// One of `machine.taints:`
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Taint {
    /// As of a label.
    pub key: String,
    /// As of a label.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// `NoSchedule`, `PreferNoSchedule` or `NoExecute`.
    pub effect: String,
}
