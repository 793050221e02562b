//! The shape of the YAML: what a person may write, before any value is checked.
//!
//! Programs that write a config (`podium cluster new`) fill a [`Document`] and print it with [`Document::to_yaml`];
//! programs that read one use [`super::decode`]. Every struct refuses keys that it does not know.
//! `docs/machine-config.schema.json` is made of these structs and their comments, by a test.

use serde::{Deserialize, Serialize};

use super::Problem;
use super::source_map::SourceMap;

mod machine;
mod network;

pub use machine::{Disk, Encryption, Install, Machine, Proxy, State, Storage, Taint, Time};
pub use network::{Bond, Link, Network, Port, Route, Vlan};

/// The whole file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Document {
    /// Must be `podium.dev/v1`.
    pub api_version: String,
    /// Must be `MachineConfig`.
    pub kind: String,
    /// Which cluster the machine belongs to.
    pub cluster: Cluster,
    /// What is special about this machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<Machine>,
    /// Where container images come from.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub registries: Vec<Registry>,
    /// Who has to have signed which images.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub image_signatures: Vec<ImageSignatures>,
    /// Answer PXE and HTTP boot on the machine's network, with the image that it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub netboot: Option<Netboot>,
    /// How patient the machine is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timings: Option<Timings>,
}

/// `cluster:`
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Cluster {
    /// A DNS label.
    pub name: String,
    /// base64url, no padding, at least 128 bits.
    pub token: String,
    /// The same, for machines that may vote. If the voters have it, a machine without it joins as a worker and stays one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub voter_token: Option<String>,
    /// What `podium token create` has printed: it lets the machine in. Needs `expect: 0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub join_token: Option<String>,
    /// base64 of a SubjectPublicKeyInfo.
    pub admin_key: String,
    /// Machines that form the cluster; 1 if left out, 0 for a machine that only joins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expect: Option<u32>,
    /// Addresses of other machines, as `10.0.2.11` or `10.0.2.11:6444`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<String>,
    /// `10.244.0.0/16` if left out.
    #[serde(default, rename = "podCIDR", skip_serializing_if = "Option::is_none")]
    pub pod_cidr: Option<String>,
    /// `10.96.0.0/16` if left out.
    #[serde(default, rename = "serviceCIDR", skip_serializing_if = "Option::is_none")]
    pub service_cidr: Option<String>,
    /// `wireguard` (if left out), `vxlan` or `routes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overlay: Option<String>,
    /// YAML documents, as a text: what the cluster makes when it has formed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manifests: Option<String>,
    /// The store's quota in MiB; derived from the voters' memory if left out.
    #[serde(default, rename = "storeMiB", skip_serializing_if = "Option::is_none")]
    pub store_mib: Option<u32>,
    /// The most machines that vote in the store; three, and five from five machines on, if left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub voters: Option<u32>,
    /// base64 of Ed25519 public keys, 32 bytes each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upgrade_keys: Vec<String>,
    /// `privileged` (if left out), `baseline` or `restricted`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_security: Option<String>,
    /// `https://kubernetes.default.svc.cluster.local` if left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
    /// Further names and addresses for the API's certificate, as `api.example.com`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub api_names: Vec<String>,
    /// `external` if a cloud's controller-manager runs in the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cloud_provider: Option<String>,
    /// Seconds from a node's last heartbeat until its pods are evicted and its volumes fail over; 5 to 3600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_eviction_seconds: Option<u32>,
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Cluster")
            .field("name", &self.name)
            .field("expect", &self.expect)
            .finish_non_exhaustive()
    }
}

/// `netboot:`
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Netboot {
    /// What blank machines are told once they are approved; `install` is needed.
    pub machine: Machine,
}

/// One of `registries:`
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Registry {
    /// The host in image references, or `*` for mirrors of every registry without an entry.
    pub host: String,
    /// Asked before the host.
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

/// One of `imageSignatures:`
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ImageSignatures {
    /// `*`, a registry, or a path in one, as `docker.io/library`. The longest that fits an image counts.
    pub images: String,
    /// Public keys in PEM, as cosign makes them; one of them has to have signed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// Instead of keys: these images need no signature.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unsigned: Option<bool>,
}

/// One of `registries[].mirrors:`
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Mirror {
    /// `http[s]://host[:port][/path]`.
    pub url: String,
    /// PEM certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// With `password`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub username: Option<String>,
    /// With `username`.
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

/// `timings:`
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Timings {
    /// 1 to 100.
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
        super::yaml::parse(yaml, &SourceMap::of(yaml))
    }

    /// The document as YAML that [`super::decode`] reads back.
    ///
    /// # Errors
    /// A value that YAML cannot hold; none of ours is.
    pub fn to_yaml(&self) -> Result<String, WriteError> {
        serde_saphyr::to_string(self).map_err(WriteError)
    }
}

/// The config for a machine that was booted by one with this config, which is found at `peer`: it joins, as a worker.
/// None if the config boots nobody.
pub fn for_newcomer(yaml: &str, name: &str, peer: std::net::IpAddr) -> Option<Document> {
    let own = Document::from_yaml(yaml).ok()?;
    let machine = Machine { hostname: Some(name.to_owned()), ..own.netboot?.machine };
    let mut cluster = Cluster {
        voter_token: None,
        join_token: None,
        expect: Some(0),
        manifests: None,
        ..own.cluster
    };
    if cluster.peers.is_empty() {
        cluster.peers.push(peer.to_string());
    }
    Some(Document { cluster, machine: Some(machine), netboot: None, ..own })
}
