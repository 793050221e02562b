//! YAML schema of the machine config, before validation.
//!
//! Writers such as `podium cluster new` fill in a [`Document`] and call [`Document::to_yaml`]; readers use [`super::decode`]. Every struct
//! rejects unknown keys. A test generates `docs/machine-config.schema.json` from these structs and their doc comments.

use serde::{Deserialize, Serialize};

use super::Problem;
use super::source_map::SourceMap;

mod devices;
mod firewall;
mod machine;
mod network;

pub use devices::{DeviceResource, DeviceSelector};
pub use firewall::{Firewall, FirewallRule};
pub use machine::{
    Console, Disk, Encryption, Install, Machine, Proxy, State, Storage, SystemReserved, Taint, Time,
};
pub use network::{Bond, Link, Network, OffloadRule, Port, Route, Vlan};

/// Podium machine config.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Document {
    /// Must be `podium.dev/v1`.
    pub api_version: String,
    /// Must be `MachineConfig`.
    pub kind: String,
    /// Settings of the cluster that the machine belongs to.
    pub cluster: Cluster,
    /// Machine-specific settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<Machine>,
    /// Container registry and mirror settings.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub registries: Vec<Registry>,
    /// Signature verification rules for container images.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub image_signatures: Vec<ImageSignatures>,
    /// Serve the running OS image over PXE and HTTP boot on the machine's network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub netboot: Option<Netboot>,
    /// Timeout scaling for slow machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timings: Option<Timings>,
}

/// Cluster name, credentials and cluster-wide settings.
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Cluster {
    /// Cluster name, a DNS label.
    pub name: String,
    /// Shared cluster secret: at least 128 bits, in unpadded base64url.
    pub token: String,
    /// Secret of machines eligible to be voters, in the same format as `token`. If the voters have it, a machine without it joins as a
    /// worker and is never promoted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub voter_token: Option<String>,
    /// Join token from `podium token create`. Requires `expect: 0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub join_token: Option<String>,
    /// The administrator's public key, as a base64-encoded SubjectPublicKeyInfo.
    pub admin_key: String,
    /// Number of machines that bootstrap the cluster. Defaults to 1; use 0 for a join-only machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expect: Option<u32>,
    /// Addresses of other machines, such as `10.0.2.11` or `10.0.2.11:6444`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<String>,
    /// Pod address range. Defaults to `10.244.0.0/16`.
    #[serde(default, rename = "podCIDR", skip_serializing_if = "Option::is_none")]
    pub pod_cidr: Option<String>,
    /// Service address range. Defaults to `10.96.0.0/16`.
    #[serde(default, rename = "serviceCIDR", skip_serializing_if = "Option::is_none")]
    pub service_cidr: Option<String>,
    /// Pod network backend: `wireguard` (default), `vxlan` or `routes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overlay: Option<String>,
    /// Objects to create when the cluster is bootstrapped, as a multi-document YAML string.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manifests: Option<String>,
    /// The store's quota in MiB. The default is derived from the voters' memory.
    #[serde(default, rename = "storeMiB", skip_serializing_if = "Option::is_none")]
    pub store_mib: Option<u32>,
    /// Maximum number of Raft voters. Defaults to three, or five in clusters of five or more machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub voters: Option<u32>,
    /// Ed25519 public keys trusted to sign OS images: 32 bytes each, base64-encoded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upgrade_keys: Vec<String>,
    /// Pod Security level for namespaces that set none: `privileged` (default), `baseline` or `restricted`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_security: Option<String>,
    /// Issuer URL of ServiceAccount tokens. Defaults to `https://kubernetes.default.svc.cluster.local`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
    /// Additional DNS names and IP addresses for the API server certificate, such as `api.example.com`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub api_names: Vec<String>,
    /// Set to `external` if a cloud-controller-manager runs in the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cloud_provider: Option<String>,
    /// Seconds from a node's last heartbeat until its pods are evicted and its volumes fail over; 5 to 3600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_eviction_seconds: Option<u32>,
    /// The host firewall. Without it, all ports are open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub firewall: Option<Firewall>,
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Cluster")
            .field("name", &self.name)
            .field("expect", &self.expect)
            .finish_non_exhaustive()
    }
}

/// Network boot server settings.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Netboot {
    /// Settings that network-booted machines receive once approved. `install` is required.
    pub machine: Machine,
}

/// Settings of one container registry.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Registry {
    /// The host in image references, or `*` for mirrors of every registry without an entry.
    pub host: String,
    /// Mirrors to try before the registry itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mirrors: Vec<Mirror>,
    /// Use only the mirrors, never the host itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skip_fallback: Option<bool>,
    /// PEM certificates to trust for the host itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// Contact the host itself over HTTP instead of HTTPS.
    #[serde(default, rename = "plainHTTP", skip_serializing_if = "Option::is_none")]
    pub plain_http: Option<bool>,
    /// Accept any TLS certificate from the host itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub insecure_skip_verify: Option<bool>,
}

/// A signature verification rule for container images.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ImageSignatures {
    /// `*`, a registry, or a repository prefix such as `docker.io/library`. The longest match wins.
    pub images: String,
    /// cosign public keys in PEM format. An image must be signed by one of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// Allow these images without a signature. Mutually exclusive with `keys`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unsigned: Option<bool>,
}

/// A registry mirror.
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Mirror {
    /// Mirror URL: `http[s]://host[:port][/path]`.
    pub url: String,
    /// PEM certificates to trust for this mirror.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// User name for basic authentication. Requires `password`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub username: Option<String>,
    /// Password for basic authentication. Requires `username`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// Accept any TLS certificate from this mirror.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub insecure_skip_verify: Option<bool>,
    /// Use the URL's path as the API root and do not append `/v2`, as for `https://harbor.example/v2/proxy`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub override_path: Option<bool>,
}

impl std::fmt::Debug for Mirror {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Mirror").field("url", &self.url).finish_non_exhaustive()
    }
}

/// Timeout scaling for slow machines.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Timings {
    /// Multiplier for timeouts and intervals, from 1 to 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub factor: Option<u32>,
}

/// A document that cannot be written as YAML.
#[derive(Debug, thiserror::Error)]
#[error("writing the machine config as YAML")]
pub struct WriteError(#[source] serde_saphyr::ser::Error);

impl Document {
    /// Reads the document's structure without checking its values.
    ///
    /// # Errors
    /// The first syntax error, unknown or missing key, or value of the wrong type.
    pub fn from_yaml(yaml: &str) -> Result<Self, Problem> {
        super::yaml::parse(yaml, &SourceMap::parse(yaml))
    }

    /// Serializes the document as YAML that [`super::decode`] can read.
    ///
    /// # Errors
    /// Fails only for a value that YAML cannot represent, which these types do not contain.
    pub fn to_yaml(&self) -> Result<String, WriteError> {
        serde_saphyr::to_string(self).map_err(WriteError)
    }
}

/// Derives the config of a network-booted machine from that of its boot server at `peer`. The machine joins as a
/// worker. Returns `None` if the config does not enable network boot.
pub fn for_newcomer(yaml: &str, name: &str, peer: std::net::IpAddr) -> Option<Document> {
    let server = Document::from_yaml(yaml).ok()?;
    let machine = Machine { hostname: Some(name.to_owned()), ..server.netboot?.machine };
    let mut cluster = Cluster {
        voter_token: None,
        join_token: None,
        expect: Some(0),
        manifests: None,
        ..server.cluster
    };
    if cluster.peers.is_empty() {
        cluster.peers.push(peer.to_string());
    }
    Some(Document { cluster, machine: Some(machine), netboot: None, ..server })
}
