//! YAML schema of the config's `machine:` section, except for networking.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

use super::{DeviceResource, Network};

/// Machine-specific settings.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Machine {
    /// Hostname, a DNS label.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// Installation target, used if Podium is not yet installed on any disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub install: Option<Install>,
    /// Location and encryption of the STATE partition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<State>,
    /// Additional disks for `hostPath` volumes and the `local` StorageClass.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<Storage>,
    /// Interfaces, addresses and DNS servers. Defaults to DHCP on every NIC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<Network>,
    /// Time servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<Time>,
    /// Kernel parameters, such as `vm.swappiness: "10"`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sysctls: BTreeMap<String, String>,
    /// Kernel modules to load. They must be included in the image.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub modules: Vec<String>,
    /// PEM CA certificates to trust for registries, in addition to the public roots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificates: Option<String>,
    /// HTTP proxy for reaching registries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<Proxy>,
    /// Labels of the Node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Taints of the Node. Removing a taint here later does not remove it from the Node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub taints: Vec<Taint>,
    /// Maximum number of pods, from 1 to 250. By default 110 to 250, depending on the memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_pods: Option<u32>,
    /// Maximum number of processes and threads in one pod. By default half of what all pods may have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_pids_limit: Option<u32>,
    /// Resources that pods cannot request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub system_reserved: Option<SystemReserved>,
    /// Devices that pods request as extended resources.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<DeviceResource>,
    /// The screen and the serial console.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console: Option<Console>,
    /// Only vote: run no pods and hold no volumes. It cannot change later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub witness: Option<bool>,
    /// Limit on the MiB per second that this machine sends to rebuild replicated volumes. Defaults to 40.
    #[serde(default, rename = "rebuildMiBPerSecond", skip_serializing_if = "Option::is_none")]
    pub rebuild_mib_per_second: Option<u32>,
}

/// Settings of the screen and the serial console.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Console {
    /// Allow a user at the keyboard to reboot, erase and set an address. Defaults to true, or to false with encrypted STATE or Secure Boot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keyboard: Option<bool>,
}

/// The difference between a Node's capacity and its allocatable resources.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct SystemReserved {
    /// CPU, in thousandths of a core. By default 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_millicores: Option<u32>,
    /// Memory, at least 96 MiB. By default it depends on the machine's memory and role.
    #[serde(default, rename = "memoryMiB", skip_serializing_if = "Option::is_none")]
    pub memory_mib: Option<u32>,
}

/// Installation settings.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Install {
    /// Selector for candidate disks. The smallest blank match is used.
    #[serde(deserialize_with = "null_as_no_disk")]
    pub disk: Disk,
    /// Overwrite the disk even if it holds data. The selector must match exactly one disk. Does not apply to Podium's own data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wipe: Option<bool>,
    /// The URL of the image, for a machine that boots over the network and fetches its config.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// Leave the UEFI boot order unchanged, instead of putting the installed disk first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_boot_order: Option<bool>,
}

/// Disk selector. A disk must match every field that is set; `{}` matches all disks.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Disk {
    /// Device path, such as `/dev/sda` or `/dev/nvme*`.
    #[serde(default, deserialize_with = "null_as_empty", skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// Disk model, such as `Samsung SSD*`.
    #[serde(default, deserialize_with = "null_as_empty", skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
    /// Serial number, as printed on the disk. `*` matches any characters.
    #[serde(default, deserialize_with = "null_as_empty", skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
    /// Disk type: `hdd`, `ssd` or `nvme`.
    #[serde(default, deserialize_with = "null_as_empty", skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// Minimum size, such as `200GB` or `1TiB`.
    #[serde(default, deserialize_with = "null_as_empty", skip_serializing_if = "Option::is_none")]
    pub min_size: Option<String>,
    /// Maximum size, such as `200GB` or `1TiB`.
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

/// Settings of the STATE partition, which holds the machine's persistent data.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct State {
    /// A whole disk, such as `/dev/vda`, for a machine that boots without firmware.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<String>,
    /// Encrypt STATE when it is created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
}

/// Encryption settings of the STATE partition.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Encryption {
    /// The public key that `podium machine recovery-key` prints.
    pub recovery_key: String,
    /// Unlock STATE with the TPM. Defaults to true. If false, every boot waits for `podium machine unlock`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tpm: Option<bool>,
}

/// An additional data disk.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Storage {
    /// A DNS label of at most 36 characters. The disk is mounted at `/var/mnt/<name>`.
    pub name: String,
    /// Selector for the blank disks that may be used.
    #[serde(deserialize_with = "null_as_no_disk")]
    pub disk: Disk,
    /// Create new volumes of the `local` StorageClass on this disk instead of STATE.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<bool>,
    /// Destroy the contents of the selected disk if it is not blank and is the only match. Disks that Podium has partitioned are never
    /// wiped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wipe: Option<bool>,
}

/// Time synchronization settings.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Time {
    /// Hostnames or IP addresses of NTP servers.
    pub servers: Vec<String>,
}

/// HTTP proxy settings.
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Proxy {
    /// Proxy URL: `http://[name:password@]host:port`.
    pub url: String,
    /// Hosts, domains and networks that bypass the proxy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub except: Vec<String>,
}

impl std::fmt::Debug for Proxy {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Proxy").finish_non_exhaustive()
    }
}

/// A Node taint.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Taint {
    /// Taint key, with the syntax of a label key.
    pub key: String,
    /// Taint value, with the syntax of a label value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// `NoSchedule`, `PreferNoSchedule` or `NoExecute`.
    pub effect: String,
}
