//! The machine config: one YAML document (`kind: MachineConfig`) that every machine of a cluster may share.
//!
//! [`decode`] is strict: an unknown key, a missing key or a value that cannot be meant is a [`Problem`] that names the
//! field, the line and the reason, and all problems of a document are reported at once as far as it can be read.
//! The shape of the YAML is in [`document`]; this module holds the checked values that programs use. Where a config
//! comes from (fw_cfg, the ESP, the last good copy) is the binary's business.
//!
//! Invariant: a [`MachineConfig`] can only be made by [`decode`] or [`decode_stored`] (or by postcard, from a program that decoded it), so
//! whoever holds one need not check it again.

use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

pub use machine::{DriveMatch, Encryption, Install, Machine, Proxy, Storage, Taint};
pub use manifests::Manifests;
pub use network::{Addressing, Link, LinkKind, Network, PortMatch};
pub use podium_link::Cidr;
pub use yaml::text_from_bytes;

pub mod diff;
pub mod document;
mod machine;
pub mod manifests;
mod network;
mod notation;
mod source_map;
mod validation;
mod yaml;

#[cfg(test)]
mod tests;

/// The `apiVersion` that [`decode`] accepts.
pub const API_VERSION: &str = "podium.dev/v1";
/// The `kind` that [`decode`] accepts.
pub const KIND: &str = "MachineConfig";
/// Counts what a program can read in a config. It goes up when something is added that older programs refuse.
pub const LEVEL: u32 = 6;
/// The largest config file: a few pages, and the cluster's initial manifests.
pub const BYTES_MAX: usize = 1 << 20;
/// An Ed25519 public key.
pub const UPGRADE_KEY_BYTES: usize = 32;
/// A token proves membership against anybody on the wire: 128 bits are beyond guessing, fewer are not.
pub const TOKEN_MIN_BYTES: usize = 16;
/// Where machines of a cluster speak to each other: TCP, and UDP for announcements.
pub const PEER_PORT: u16 = 6444;

/// Everything that a machine is told before it can talk to its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineConfig {
    /// Which cluster the machine belongs to.
    pub cluster: Cluster,
    /// What is special about this machine.
    pub machine: Machine,
    /// Where container images come from; registries that are not listed are asked directly.
    pub registries: Vec<Registry>,
    /// Who has to have signed which images; others need no signature.
    pub image_signatures: Vec<ImageSignatures>,
    /// How patient the machine is.
    pub timings: Timings,
    /// If it boots blank machines on its network: what is special about them. [`document::for_newcomer`] makes their config.
    pub netboot: Option<Machine>,
    /// The lowest [`LEVEL`] whose programs read it.
    pub level: u32,
}

/// The cluster's name, secrets and address ranges.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// A DNS label.
    pub name: String,
    /// The shared secret by which machines recognise each other.
    pub token: Token,
    /// The secret of the machines that may vote. Where the voters have none, all machines may.
    pub voter_token: Option<Token>,
    /// What lets it in, instead of these two; of no use once it has joined.
    pub join_token: Option<Token>,
    /// The administrator's public key: SubjectPublicKeyInfo in DER, ECDSA P-256, 91 bytes.
    pub admin_key: Vec<u8>,
    /// How many machines must see each other before they form the cluster; 0 for one that only joins.
    pub expect: u32,
    /// Where other machines may be found, besides those that the local network shows.
    pub peers: Vec<SocketAddr>,
    /// Pod addresses; each node gets a part of it. IPv4, host bits zero.
    pub pod_cidr: Cidr,
    /// Service addresses; `kubernetes` is the first and DNS the tenth. IPv4, host bits zero.
    pub service_cidr: Cidr,
    /// How packets of pods reach other machines; the same on all machines of a cluster.
    pub overlay: Overlay,
    /// What the cluster makes when it has formed, once in its life.
    pub manifests: Manifests,
    /// The store's quota in MiB, if the config sets one; the same on all machines of a cluster.
    pub store_mib: Option<u32>,
    /// The most machines that vote in the store, an odd number; the usual one if nothing is said.
    pub voters: Option<u32>,
    /// Whoever signs images of the operating system: Ed25519. With none, an administrator's word is enough.
    pub upgrade_keys: Vec<[u8; UPGRADE_KEY_BYTES]>,
    /// What pods have to keep to where their namespace says nothing; the same on all machines of a cluster.
    pub pod_security: Option<PodSecurity>,
    /// Who issues the tokens of ServiceAccounts, as others know it: a URL; the usual one if nothing is said.
    pub issuer: Option<String>,
    /// Further names and addresses by which clients reach the API, for its certificate.
    pub api_names: Vec<String>,
    /// Whether a cloud's controller-manager completes the Nodes.
    pub external_cloud: bool,
    /// Seconds from a node's last heartbeat until its pods are evicted and its volumes fail over, if the config sets them.
    pub node_eviction_seconds: Option<u32>,
}

/// Levels of Kubernetes' Pod Security Standards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PodSecurity {
    /// Pods may ask for everything; so it is if nothing is said.
    Privileged,
    /// Nothing by which a pod is known to get hold of its machine.
    Baseline,
    /// What pods should do with.
    Restricted,
}

/// How packets of pods reach other machines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Overlay {
    /// Encrypted: UDP port 51820.
    #[default]
    WireGuard,
    /// In the clear, over any network: UDP port 4789.
    Vxlan,
    /// As they are: the machines share one Ethernet, which lets pods' addresses pass.
    Routes,
}

/// The shared secret of a cluster, at least [`TOKEN_MIN_BYTES`] long. Its `Debug` form does not show it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token(Vec<u8>);

impl Token {
    /// The secret's bytes, to be proven, never to be sent.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Token({} bits)", self.0.len().saturating_mul(8))
    }
}

/// A registry host and the places to ask in its stead, in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registry {
    /// The host in image references, as `k8s.gcr.io`, or `*` for every registry without an entry.
    pub host: String,
    /// Tried in order, before the host itself.
    pub mirrors: Vec<Mirror>,
    /// Use only the mirrors, never the host itself.
    pub skip_fallback: bool,
    /// PEM certificates to trust for the host itself.
    pub ca_pem: Option<String>,
    /// Whether the host itself is contacted over HTTP instead of HTTPS.
    pub plain_http: bool,
    /// Whether any TLS certificate is accepted from the host itself.
    pub insecure_skip_verify: bool,
}

/// Who has to have signed some images. Of the rules that an image falls under, the longest counts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageSignatures {
    /// `*`, a registry, or a path in one.
    pub images: String,
    /// One of them has to have signed: SubjectPublicKeyInfo in DER, ECDSA P-256. With none, no signature is needed.
    pub keys: Vec<Vec<u8>>,
}

/// One place that serves the images of a registry.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    /// `http[s]://host[:port][/path]`.
    pub url: String,
    /// PEM certificates to trust for this mirror, besides none: without it the public roots apply.
    pub ca_pem: Option<String>,
    /// Basic authentication.
    pub credential: Option<Credential>,
    /// Whether any TLS certificate is accepted from this mirror.
    pub insecure_skip_verify: bool,
    /// Whether the URL's path is the API root, to which `/v2` is not appended (containerd's `override_path`).
    pub override_path: bool,
}

/// A name and a password for HTTP basic authentication. Its `Debug` form does not show the password.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    /// The user's name.
    pub username: String,
    /// The secret.
    pub password: String,
}

impl fmt::Debug for Mirror {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Mirror")
            .field("url", &self.url)
            .field("own_ca", &self.ca_pem.is_some())
            .field("credential", &self.credential)
            .field("insecure_skip_verify", &self.insecure_skip_verify)
            .field("override_path", &self.override_path)
            .finish()
    }
}

impl fmt::Debug for Credential {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Credential").field("username", &self.username).finish_non_exhaustive()
    }
}

/// How patient the machine is. Production values are the programs' own; a machine emulated in software is slower by a
/// factor, and everything that waits for it must be as much slower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timings {
    /// Multiplies every time-out and interval (heartbeats, elections, probes); 1 to 100.
    pub factor: u32,
}

impl Default for Timings {
    fn default() -> Self {
        Self { factor: 1 }
    }
}

/// One thing that is wrong with a config, for the person who wrote it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The field's path, as `cluster.token` or `registries[0].mirrors[1].url`; empty for the document as a whole.
    pub field: String,
    /// The line in the document, from 1, where it is known.
    pub line: Option<u32>,
    /// What is wrong, and what would be right.
    pub reason: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let field = if self.field.is_empty() { "the document" } else { &self.field };
        match self.line {
            Some(line) => write!(out, "{field} (line {line}): {}", self.reason),
            None => write!(out, "{field}: {}", self.reason),
        }
    }
}

impl std::error::Error for Problem {}

/// A document that is no machine config, and everything that is wrong with it (at least one problem).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("the machine config is not usable: {}", join(.problems))]
pub struct ConfigError {
    /// In the order of the document's fields.
    pub problems: Vec<Problem>,
}

fn join(problems: &[Problem]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

/// Reads a machine config and checks every value.
///
/// # Errors
/// All problems that could be found: a document that is no YAML, or has an unknown key or a value of the wrong type,
/// yields one; otherwise every value that cannot be meant yields its own.
pub fn decode(yaml: &str) -> Result<MachineConfig, ConfigError> {
    decode_as(yaml, validation::Origin::New).map(|(config, _)| config)
}

/// Reads a config that a machine already runs with. Mistakes that an earlier release accepted are returned as warnings, so that
/// the machine still boots after an upgrade.
///
/// # Errors
/// As for [`decode`], except for those mistakes.
pub fn decode_stored(yaml: &str) -> Result<(MachineConfig, Vec<Problem>), ConfigError> {
    decode_as(yaml, validation::Origin::Stored)
}

fn decode_as(
    text: &str,
    origin: validation::Origin,
) -> Result<(MachineConfig, Vec<Problem>), ConfigError> {
    let outline = source_map::SourceMap::of(text);
    let document =
        yaml::parse(text, &outline).map_err(|problem| ConfigError { problems: vec![problem] })?;
    validation::check(document, &outline, origin).map_err(|problems| ConfigError { problems })
}
