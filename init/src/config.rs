//! Machine config: a single YAML document (`kind: MachineConfig`) that all machines of a cluster may share.
//!
//! [`decode`] is strict. Each unknown key, missing key or invalid value is a [`Problem`] with field, line and reason,
//! and as many problems as possible are reported together. [`document`] defines the YAML schema; this module defines
//! the validated values. The init binary chooses the source (fw_cfg, the ESP or the last good copy).
//!
//! Invariant: a [`MachineConfig`] comes only from [`decode`] or [`decode_stored`] (or by postcard from a process that
//! decoded it), so it needs no further validation.

use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

pub use firewall::{Firewall, FirewallRule, IpProtocol};
pub use machine::{
    DriveMatch, Encryption, Install, Machine, Proxy, Storage, SystemReserved, Taint,
};
pub use manifests::Manifests;
pub use network::{Addressing, Link, LinkKind, Network, PortMatch};
pub use offloads::{Offload, OffloadRule};
pub use podium_link::Cidr;
pub use yaml::{is_foreign_user_data, text_from_bytes};

pub mod devices;
pub mod diff;
pub mod document;
mod firewall;
mod level;
mod machine;
pub mod manifests;
mod network;
mod notation;
mod offloads;
pub mod patch;
mod source_map;
mod validation;
mod yaml;

#[cfg(test)]
mod tests;

/// The `apiVersion` that [`decode`] accepts.
pub const API_VERSION: &str = "podium.dev/v1";
/// The `kind` that [`decode`] accepts.
pub const KIND: &str = "MachineConfig";
/// Config schema level that this build supports. Increment it for any addition that older releases reject.
pub const LEVEL: u32 = 10;
/// Maximum config file size: a few pages of settings plus the cluster's initial manifests.
pub const BYTES_MAX: usize = 1 << 20;
/// Length of an Ed25519 public key.
pub const UPGRADE_KEY_BYTES: usize = 32;
/// Minimum token length. Tokens prove cluster membership over an untrusted network, so they need 128 bits to resist
/// guessing.
pub const TOKEN_MIN_BYTES: usize = 16;
/// Port for traffic between machines: TCP, plus UDP for discovery announcements.
pub const PEER_PORT: u16 = 6444;

/// Validated machine config: the settings that a machine needs before it can contact its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineConfig {
    pub cluster: Cluster,
    pub machine: Machine,
    /// Container registry settings. Unlisted registries are contacted directly.
    pub registries: Vec<Registry>,
    /// Container image signature rules. Images that match no rule need no signature.
    pub image_signatures: Vec<ImageSignatures>,
    /// Timeout scaling.
    pub timings: Timings,
    /// Settings for machines that this one boots over the network, if enabled. [`document::for_newcomer`] generates
    /// their config.
    pub netboot: Option<Machine>,
    /// The lowest [`LEVEL`] that can read this config.
    pub level: u32,
}

/// The cluster's name, secrets and address ranges.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// A DNS label.
    pub name: String,
    /// Shared secret with which machines authenticate each other.
    pub token: Token,
    /// Secret that makes a machine eligible to be a voter. If the voters have none, every machine is eligible.
    pub voter_token: Option<Token>,
    /// Token that admits the machine in place of the cluster and voter tokens. Unused once the machine has joined.
    pub join_token: Option<Token>,
    /// The administrator's public key: SubjectPublicKeyInfo in DER, ECDSA P-256, 91 bytes.
    pub admin_key: Vec<u8>,
    /// Number of machines that must discover each other before bootstrapping the cluster; 0 for a join-only machine.
    pub expect: u32,
    /// Addresses of other machines, in addition to those discovered on the local network.
    pub peers: Vec<SocketAddr>,
    /// Pod addresses; each node gets a part of it. IPv4, host bits zero.
    pub pod_cidr: Cidr,
    /// Service addresses; `kubernetes` is the first and DNS the tenth. IPv4, host bits zero.
    pub service_cidr: Cidr,
    /// Pod network backend. Must be the same on all machines of a cluster.
    pub overlay: Overlay,
    /// Objects to create once, when the cluster is bootstrapped.
    pub manifests: Manifests,
    /// The store's quota in MiB, if the config sets one; the same on all machines of a cluster.
    pub store_mib: Option<u32>,
    /// Maximum number of Raft voters, an odd number. `None` selects the default.
    pub voters: Option<u32>,
    /// Ed25519 public keys trusted to sign OS images. If empty, an administrator can install unsigned images.
    pub upgrade_keys: Vec<[u8; UPGRADE_KEY_BYTES]>,
    /// Pod Security level for namespaces that set none. Must be the same on all machines of a cluster.
    pub pod_security: Option<PodSecurity>,
    /// Issuer URL of ServiceAccount tokens. `None` selects the default.
    pub issuer: Option<String>,
    /// Additional DNS names and IP addresses (SANs) for the API server certificate.
    pub api_names: Vec<String>,
    /// Whether an external cloud-controller-manager initializes Nodes.
    pub external_cloud: bool,
    /// Seconds from a node's last heartbeat until its pods are evicted and its volumes fail over, if the config sets
    /// them.
    pub node_eviction_seconds: Option<u32>,
    pub firewall: Option<Firewall>,
}

/// Levels of Kubernetes' Pod Security Standards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PodSecurity {
    /// Unrestricted. This is the default.
    Privileged,
    /// Prevents known privilege escalations.
    Baseline,
    /// Enforces pod hardening best practices.
    Restricted,
}

/// Backend that carries pod traffic between machines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Overlay {
    /// Encrypted: UDP port 51820.
    #[default]
    WireGuard,
    /// Unencrypted, over any network: UDP port 4789.
    Vxlan,
    /// No encapsulation. The machines must share a layer 2 network that allows pod addresses.
    Routes,
}

/// The shared secret of a cluster, at least [`TOKEN_MIN_BYTES`] long. Its `Debug` form does not show it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token(Vec<u8>);

impl Token {
    /// Returns the raw secret. Use it only to compute proofs; never send it.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Token({} bits)", self.0.len().saturating_mul(8))
    }
}

/// A container registry and its mirrors.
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

/// A container image signature rule. The longest matching prefix wins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageSignatures {
    /// `*`, a registry, or a path in one.
    pub images: String,
    /// Trusted ECDSA P-256 keys as DER SubjectPublicKeyInfo, of which one must have signed the image. If empty, no
    /// signature is required.
    pub keys: Vec<Vec<u8>>,
}

/// A registry mirror.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    /// `http[s]://host[:port][/path]`.
    pub url: String,
    /// The only PEM certificates to trust for this mirror. If unset, the public roots are used.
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
    pub username: String,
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

/// Timeout scaling. The built-in values suit production; a software-emulated machine is slower by some factor and needs
/// its timeouts scaled to match.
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

/// A user-facing validation error in a machine config.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// Field path, such as `cluster.token` or `registries[0].mirrors[1].url`. Empty for the document as a whole.
    pub field: String,
    /// 1-based line number, if known.
    pub line: Option<u32>,
    /// Description of the error and of the expected value.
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

/// All validation errors of an invalid machine config (at least one).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("the machine config is not usable: {}", join(.problems))]
pub struct ConfigError {
    /// In the order of the document's fields.
    pub problems: Vec<Problem>,
}

fn join(problems: &[Problem]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

/// Parses and validates a machine config.
///
/// # Errors
/// Invalid YAML, an unknown key or a wrong type yields a single problem. Otherwise each invalid value yields one.
pub fn decode(yaml: &str) -> Result<MachineConfig, ConfigError> {
    decode_as(yaml, validation::Origin::New).map(|(config, _)| config)
}

/// Reads a config that a machine already runs with. Mistakes that an earlier release accepted are returned as warnings,
/// so that the machine still boots after an upgrade.
///
/// # Errors
/// As for [`decode`], except for those mistakes.
pub fn decode_stored(yaml: &str) -> Result<(MachineConfig, Vec<Problem>), ConfigError> {
    decode_as(yaml, validation::Origin::Stored)
}

/// Validates a `machine.network` section that belongs to no config yet.
///
/// # Errors
/// Each invalid value yields one problem.
pub fn decode_network(network: document::Network) -> Result<Network, ConfigError> {
    validation::check_network(network).map_err(|problems| ConfigError { problems })
}

fn decode_as(
    text: &str,
    origin: validation::Origin,
) -> Result<(MachineConfig, Vec<Problem>), ConfigError> {
    let source_map = source_map::SourceMap::parse(text);
    let document = yaml::parse(text, &source_map)
        .map_err(|problem| ConfigError { problems: vec![problem] })?;
    validation::check(document, &source_map, origin).map_err(|problems| ConfigError { problems })
}
