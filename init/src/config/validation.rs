//! Machine config validation: converts a [`Document`] to validated values and reports every invalid one.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};

use super::document::{self, Document};
use super::source_map::SourceMap;
use super::{
    API_VERSION, Cidr, Cluster, KIND, MachineConfig, Manifests, Overlay, PEER_PORT, PodSecurity,
    Problem, TOKEN_MIN_BYTES, Timings, Token, UPGRADE_KEY_BYTES,
};
use crate::hardware::matches;

mod devices;
mod firewall;
mod images;
mod machine;
mod network;
mod registries;
mod selectors;

/// SubjectPublicKeyInfo of an uncompressed P-256 key, up to the point itself (RFC 5480): the rest is always 65 bytes.
const P256_HEADER: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a,
    0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];
const P256_POINT_BYTES: usize = 65;
/// A smaller pod CIDR cannot hold two nodes, and one wider than /8 is assumed to be an error.
const POD_PREFIXES: std::ops::RangeInclusive<u8> = 8..=23;
/// The Service CIDR must hold the reserved addresses (.1 and .10) and some Services. Wider than /8 is assumed to be an
/// error.
const SERVICE_PREFIXES: std::ops::RangeInclusive<u8> = 8..=26;
/// Only voters take part in bootstrapping, so no more machines than this ever wait for each other.
const EXPECT_MAX: u32 = 7;
/// Detecting an unresponsive node takes almost the minimum. More than an hour suggests a wrong unit.
const NODE_EVICTION_SECONDS_RANGE: [u32; 2] = [5, 3600];
/// The minimum holds a small cluster's system objects and Events. More than 4 GiB suggests a wrong unit.
const STORE_MIB_RANGE: [u32; 2] = [8, 4096];
/// Every write waits for a majority of voters, and seven already tolerate three simultaneous failures.
const VOTERS_MAX: u32 = 7;
/// A longer peer list is assumed to be an error.
const PEERS_MAX: usize = 32;
/// A larger factor is more likely a typo than a slow emulator.
const TIMING_FACTOR_MAX: u32 = 100;
const PEM_HEADER: &str = "-----BEGIN CERTIFICATE-----";
const NO_VALUE: &str = "has no value; set one or remove the key";
/// Globs for optional fields where treating an empty value, such as an unset template variable, as absent would select
/// other hardware or turn a protection off.
const NEVER_EMPTY: [&str; 18] = [
    "cluster.firewall",
    "cluster.firewall.*",
    "cluster.voterToken",
    "cluster.joinToken",
    "cluster.podSecurity",
    "cluster.upgradeKeys",
    "*machine.console",
    "*machine.console.keyboard",
    "*machine.devices*.selectors*.*",
    "*machine.witness",
    "*machine.state.disk",
    "*machine.state.encryption",
    "*machine.network.link",
    "*machine.network.links*.match",
    "*machine.network.links*.match.*",
    "*machine.network.links*.bond.links?*",
    "*machine.network.offloads*.match",
    "*machine.network.offloads*.match.*",
];

/// Origin of a config, which determines how [`Validator::problem_if_new`] reports.
#[derive(Clone, Copy, Debug)]
pub(super) enum Origin {
    New,
    Stored,
}

/// OpenID Connect Discovery, section 4: an https URL with a host and no query or fragment.
fn is_issuer(text: &str) -> bool {
    let rest = text.strip_prefix("https://").unwrap_or_default();
    let is_plain = |c: char| c.is_ascii_graphic() && !"?#\"\\<>".contains(c);
    !rest.is_empty() && !rest.starts_with('/') && rest.chars().all(is_plain)
}

fn is_p256(der: &[u8]) -> bool {
    der.len() == P256_HEADER.len().saturating_add(P256_POINT_BYTES) && der.starts_with(&P256_HEADER)
}

/// Collects validation errors. Invalid values are replaced with harmless placeholders so that validation can continue.
struct Validator<'a> {
    source_map: &'a SourceMap,
    problems: Vec<Problem>,
    origin: Origin,
    warnings: Vec<Problem>,
    /// The pod and Service ranges with their field names, once `cluster` is checked.
    cluster_ranges: Vec<(&'static str, Cidr)>,
    /// Whether the config uses a notation that releases before level 6 would reject or misread.
    has_level_6_notation: bool,
}

/// Validates a parsed document. Returns the config and its warnings, or all problems found.
pub(super) fn check(
    document: Document,
    source_map: &SourceMap,
    origin: Origin,
) -> Result<(MachineConfig, Vec<Problem>), Vec<Problem>> {
    let mut validator = Validator::new(source_map, origin);
    validator.expect_text("apiVersion", &document.api_version, API_VERSION);
    validator.expect_text("kind", &document.kind, KIND);
    let level = super::level::of_document(&document);
    let cluster = validator.cluster(document.cluster);
    let machine = validator.machine("machine", document.machine.unwrap_or_default());
    if machine.witness && (1..=2).contains(&cluster.expect) {
        let reason = "needs `cluster.expect: 0`, or 3 or more: a witness votes only beside two other machines";
        validator.problem("machine.witness", reason);
    }
    let registries = validator.registries(document.registries);
    let image_signatures = validator.image_signatures(document.image_signatures);
    let netboot = document.netboot.map(|netboot| validator.netboot_machine(netboot.machine));
    let factor = document.timings.and_then(|timings| timings.factor).unwrap_or(1);
    validator.within("timings.factor", factor, 1, TIMING_FACTOR_MAX);
    validator.empty_fields();
    if validator.problems.is_empty() {
        let config = MachineConfig {
            cluster,
            machine,
            registries,
            image_signatures,
            timings: Timings { factor },
            netboot,
            level: if validator.has_level_6_notation { level.max(6) } else { level },
        };
        Ok((config, validator.warnings))
    } else {
        Err(validator.problems)
    }
}

pub(super) fn check_network(network: document::Network) -> Result<super::Network, Vec<Problem>> {
    let source_map = SourceMap::parse("");
    let mut validator = Validator::new(&source_map, Origin::New);
    let network = validator.network("machine.network", network);
    if validator.problems.is_empty() { Ok(network) } else { Err(validator.problems) }
}

impl<'a> Validator<'a> {
    fn new(source_map: &'a SourceMap, origin: Origin) -> Self {
        Self {
            source_map,
            problems: Vec::new(),
            origin,
            warnings: Vec::new(),
            cluster_ranges: Vec::new(),
            has_level_6_notation: source_map.has_empty_document(),
        }
    }

    fn problem(&mut self, field: impl Into<String>, reason: impl Into<String>) {
        let field = field.into();
        let line = self.source_map.line_of(&field);
        self.problems.push(Problem { field, line, reason: reason.into() });
    }

    /// Reports a mistake that an earlier release accepted. Every check that is added for an existing field must use
    /// this.
    fn problem_if_new(&mut self, field: impl Into<String>, reason: impl Into<String>) {
        self.problem(field, reason);
        if matches!(self.origin, Origin::Stored) {
            self.warnings.extend(self.problems.pop());
        }
    }

    /// Returns `canonical`, and raises the config's level if it differs from what was written.
    fn normalized(&mut self, written: &str, canonical: String) -> String {
        self.has_level_6_notation |= written != canonical;
        canonical
    }

    /// Base64 is often wrapped, or ends with a newline.
    fn without_whitespace(&mut self, text: &str) -> String {
        self.normalized(text, text.split_whitespace().collect())
    }

    fn empty_fields(&mut self) {
        for field in self.source_map.empty_fields() {
            if NEVER_EMPTY.iter().any(|glob| matches(glob, field))
                && self.problems.iter().all(|problem| problem.field != field)
            {
                self.problem_if_new(field, NO_VALUE);
            }
        }
    }

    /// Traffic to an address in the pod or Service range never reaches the machines' network.
    fn outside_cluster_ranges(&mut self, field: &str, address: IpAddr) {
        if let Some((name, range)) =
            self.cluster_ranges.iter().find(|(_, range)| range.contains(address))
        {
            let reason = format!(
                "{address} lies in cluster.{name} {range}; choose a {name} outside the machines' network"
            );
            self.problem_if_new(field, reason);
        }
    }

    fn expect_text(&mut self, field: &str, value: &str, expected: &str) {
        if value != expected {
            self.problem(field, format!("must be {expected}, found {value:?}"));
        }
    }

    fn within(&mut self, field: &str, value: u32, min: u32, max: u32) {
        if value < min || value > max {
            self.problem(field, format!("must be from {min} to {max}, found {value}"));
        }
    }

    fn optional_within(&mut self, field: &str, value: Option<u32>, [min, max]: [u32; 2]) {
        if let Some(value) = value {
            self.within(field, value, min, max);
        }
    }

    /// Validates a DNS label (RFC 1123), as used for host, cluster and object names.
    fn label(&mut self, field: &str, name: &str) {
        let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
        let is_valid = name.len() <= 63
            && name.starts_with(is_alphanumeric)
            && name.ends_with(is_alphanumeric)
            && name.chars().all(|c| is_alphanumeric(c) || c == '-');
        if !is_valid {
            let rule =
                "must be 1 to 63 lower-case letters, digits and '-', with no '-' at either end";
            self.problem(field, format!("{rule}, found {name:?}"));
        }
    }

    fn parsed<T: FromStr>(&mut self, field: &str, text: &str) -> Option<T>
    where
        T::Err: std::fmt::Display,
    {
        text.parse()
            .map_err(|error: T::Err| self.problem(field, format!("{error}, found {text:?}")))
            .ok()
    }

    fn api_names(&mut self, names: Vec<String>) -> Vec<String> {
        for (index, name) in names.iter().enumerate() {
            if name.parse::<IpAddr>().is_err() {
                let field = format!("cluster.apiNames[{index}]");
                name.split('.').for_each(|label| self.label(&field, label));
            }
        }
        names
    }

    fn is_external(&mut self, provider: Option<&str>) -> bool {
        if let Some(provider) = provider {
            self.expect_text("cluster.cloudProvider", provider, "external");
        }
        provider.is_some()
    }

    /// Validates the `cluster` section and fills in its defaults. Problems are recorded in `self`.
    fn cluster(&mut self, cluster: document::Cluster) -> Cluster {
        self.label("cluster.name", &cluster.name);
        let (token, voter_token, join_token) = self.tokens(&cluster);
        let admin_key = self.admin_key(&cluster.admin_key);
        let expect = cluster.expect.unwrap_or(1);
        self.within("cluster.expect", expect, 0, EXPECT_MAX);
        let pods = Cidr::v4(Ipv4Addr::new(10, 244, 0, 0), 16);
        let pod_cidr =
            self.check_ipv4_cidr("cluster.podCIDR", cluster.pod_cidr, pods, POD_PREFIXES);
        let services = Cidr::v4(Ipv4Addr::new(10, 96, 0, 0), 16);
        let service_cidr = self.check_ipv4_cidr(
            "cluster.serviceCIDR",
            cluster.service_cidr,
            services,
            SERVICE_PREFIXES,
        );
        if pod_cidr.overlaps(service_cidr) {
            self.problem(
                "cluster.serviceCIDR",
                format!("{service_cidr} overlaps podCIDR {pod_cidr}"),
            );
        }
        self.cluster_ranges = vec![("podCIDR", pod_cidr), ("serviceCIDR", service_cidr)];
        let peers = self.peers(&cluster.peers);
        let overlay = self.overlay(cluster.overlay.as_deref());
        let manifests = Manifests::read(cluster.manifests.unwrap_or_default());
        let manifests = manifests.unwrap_or_else(|error| {
            self.problem("cluster.manifests", error.to_string());
            Manifests::default()
        });
        self.optional_within("cluster.storeMiB", cluster.store_mib, STORE_MIB_RANGE);
        let eviction = cluster.node_eviction_seconds;
        self.optional_within("cluster.nodeEvictionSeconds", eviction, NODE_EVICTION_SECONDS_RANGE);
        if let Some(voters) =
            cluster.voters.filter(|voters| !(1..=VOTERS_MAX).contains(voters) || voters % 2 == 0)
        {
            let reason = format!("must be an odd number from 1 to {VOTERS_MAX}, found {voters}");
            self.problem("cluster.voters", reason);
        }
        let upgrade_keys = self.upgrade_keys(&cluster.upgrade_keys);
        let pod_security = self.pod_security(cluster.pod_security.as_deref());
        if let Some(issuer) = cluster.issuer.as_ref().filter(|issuer| !is_issuer(issuer)) {
            let reason = format!("must be https://HOST, a path may follow, found {issuer:?}");
            self.problem("cluster.issuer", reason);
        }
        let name = cluster.name;
        Cluster {
            name,
            token,
            voter_token,
            join_token,
            admin_key,
            expect,
            peers,
            pod_cidr,
            service_cidr,
            overlay,
            manifests,
            store_mib: cluster.store_mib,
            voters: cluster.voters,
            upgrade_keys,
            pod_security,
            issuer: cluster.issuer,
            api_names: self.api_names(cluster.api_names),
            external_cloud: self.is_external(cluster.cloud_provider.as_deref()),
            node_eviction_seconds: eviction,
            firewall: cluster.firewall.map(|firewall| self.firewall(&firewall)),
        }
    }

    fn pod_security(&mut self, text: Option<&str>) -> Option<PodSecurity> {
        match text? {
            "privileged" => Some(PodSecurity::Privileged),
            "baseline" => Some(PodSecurity::Baseline),
            "restricted" => Some(PodSecurity::Restricted),
            other => {
                let reason = format!("must be privileged, baseline or restricted, found {other:?}");
                self.problem("cluster.podSecurity", reason);
                None
            }
        }
    }

    fn overlay(&mut self, text: Option<&str>) -> Overlay {
        match text {
            None | Some("wireguard") => return Overlay::WireGuard,
            Some("vxlan") => return Overlay::Vxlan,
            Some("routes") => return Overlay::Routes,
            Some(other) => self.problem(
                "cluster.overlay",
                format!("must be wireguard, vxlan or routes, found {other:?}"),
            ),
        }
        Overlay::default()
    }

    /// Parses `cluster.peers`, adding the default port where it is missing. Reports and omits invalid addresses.
    fn peers(&mut self, peers: &[String]) -> Vec<SocketAddr> {
        if peers.len() > PEERS_MAX {
            let reason = format!("must be at most {PEERS_MAX} addresses, found {}", peers.len());
            self.problem("cluster.peers", reason);
        }
        let mut addresses = Vec::new();
        for (index, peer) in peers.iter().enumerate() {
            let address = match peer.parse::<IpAddr>() {
                Ok(address) => Some(SocketAddr::new(address, PEER_PORT)),
                Err(_) => peer.parse::<SocketAddr>().ok().filter(|address| address.port() != 0),
            };
            let usable = address
                .filter(|address| !address.ip().is_unspecified() && !address.ip().is_multicast());
            if let Some(address) = usable {
                self.outside_cluster_ranges(&format!("cluster.peers[{index}]"), address.ip());
            } else {
                self.problem(
                    format!("cluster.peers[{index}]"),
                    format!(
                        "must be a machine's address such as 10.0.2.11 or 10.0.2.11:6444, found {peer:?}"
                    ),
                );
            }
            addresses.extend(usable);
        }
        addresses
    }

    /// Validates the cluster token, voter token and join token.
    fn tokens(&mut self, cluster: &document::Cluster) -> (Token, Option<Token>, Option<Token>) {
        let token = self.token("cluster.token", &cluster.token);
        let voter_token =
            cluster.voter_token.as_ref().map(|text| self.token("cluster.voterToken", text));
        if voter_token.as_ref() == Some(&token) {
            self.problem(
                "cluster.voterToken",
                "must differ from cluster.token, which workers have",
            );
        }
        let join_token =
            cluster.join_token.as_ref().map(|text| self.token("cluster.joinToken", text));
        if join_token.is_some() && cluster.expect != Some(0) {
            let reason = "needs `expect: 0`: the machine would form a cluster of its own";
            self.problem("cluster.joinToken", reason);
        }
        (token, voter_token, join_token)
    }

    /// Decodes a token. An invalid one is reported and yields an empty placeholder. Problems never include the token,
    /// because they are printed on the console.
    fn token(&mut self, field: &str, text: &str) -> Token {
        let trimmed = self.normalized(text, text.trim().to_owned());
        match URL_SAFE_NO_PAD.decode(trimmed.trim_end_matches('=')) {
            Err(_) => {
                self.problem(field, "is not base64url (letters, digits, '-' and '_')");
            }
            Ok(bytes) if bytes.len() < TOKEN_MIN_BYTES => {
                let min_bits = TOKEN_MIN_BYTES * 8;
                let bits = bytes.len().saturating_mul(8);
                self.problem(field, format!("must hold at least {min_bits} bits, found {bits}"));
            }
            Ok(bytes) => return Token(bytes),
        }
        Token(Vec::new())
    }

    fn admin_key(&mut self, text: &str) -> Vec<u8> {
        match STANDARD.decode(self.without_whitespace(text)) {
            Err(_) => self.problem("cluster.adminKey", "is not base64"),
            Ok(der) if !is_p256(&der) => {
                self.problem(
                    "cluster.adminKey",
                    "is not the SubjectPublicKeyInfo of an ECDSA P-256 key",
                );
            }
            Ok(der) => return der,
        }
        Vec::new()
    }

    fn upgrade_keys(&mut self, keys: &[String]) -> Vec<[u8; UPGRADE_KEY_BYTES]> {
        let mut decoded = Vec::new();
        for (index, text) in keys.iter().enumerate() {
            let text = self.without_whitespace(text);
            match STANDARD.decode(text).ok().and_then(|bytes| bytes.try_into().ok()) {
                Some(key) => decoded.push(key),
                None => self.problem(
                    format!("cluster.upgradeKeys[{index}]"),
                    format!("is not {UPGRADE_KEY_BYTES} bytes in base64"),
                ),
            }
        }
        decoded
    }

    /// Parses an IPv4 network whose prefix length is within `prefixes`. Returns `default` if the field is unset, or
    /// after reporting that it is invalid.
    fn check_ipv4_cidr(
        &mut self,
        field: &str,
        text: Option<String>,
        default: Cidr,
        prefixes: std::ops::RangeInclusive<u8>,
    ) -> Cidr {
        let Some(text) = text else { return default };
        let Some(cidr) = self.parsed::<Cidr>(field, &text) else { return default };
        if !cidr.address.is_ipv4() {
            self.problem(field, format!("must be IPv4, found {cidr}"));
        } else if cidr.network() != cidr {
            self.problem(
                field,
                format!("has host bits set: {} is the network of {cidr}", cidr.network()),
            );
        } else if !prefixes.contains(&cidr.prefix_length) {
            let min = prefixes.start();
            let max = prefixes.end();
            self.problem(field, format!("must have a prefix from /{min} to /{max}, found {cidr}"));
        } else {
            return cidr;
        }
        default
    }

    /// Validates a DNS name or IP address.
    fn host(&mut self, field: &str, host: &str) {
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | ':');
        if host.is_empty() || host.len() > 253 || !host.chars().all(plain) {
            self.problem(field, format!("must be a host name or an address, found {host:?}"));
        }
    }

    /// Reports a problem unless `pem` has at least one certificate and all of them are well-formed PEM.
    fn certificates(&mut self, field: &str, pem: &str) {
        if !pem.contains("-----BEGIN CERTIFICATE-") {
            return self.problem(field, "holds no PEM certificate");
        }
        let is_intact = |block: &str| {
            let body = block.split_once("\n-----END CERTIFICATE-----").map(|(body, _)| body);
            let base64: String = body.unwrap_or_default().split_whitespace().collect();
            STANDARD.decode(base64).is_ok_and(|der| !der.is_empty())
        };
        let mut headers = pem.lines().filter(|line| line.contains("BEGIN CERTIFICATE"));
        if headers.any(|line| line.trim_end() != PEM_HEADER) {
            let reason = format!(
                "needs {PEM_HEADER} on a line of its own; write `|` after the key and indent all lines equally"
            );
            self.problem_if_new(field, reason);
        } else if !pem.split(PEM_HEADER).skip(1).all(is_intact) {
            self.problem_if_new(field, "holds a truncated or damaged PEM certificate");
        }
    }
}
