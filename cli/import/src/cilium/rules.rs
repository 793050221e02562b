//! Translates one ingress or egress rule of a Cilium policy.

use std::collections::BTreeSet;
use std::net::IpAddr;

use podium_restore::Objects;
use podium_std_ext::cidr::Cidr;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::kinds::podium::pod_network;
use podium_types::object::{items, list_at};
use serde::Deserialize;
use serde_json::{Value, json};

use super::selectors::{NAME_LABEL, Selector};

const API_PORT: u16 = 6443;
/// The default pod network has 256 ranges for nodes.
const NODE_BITS: u8 = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Ingress,
    Egress,
}

/// The destination's own addresses. Cilium's address ranges never match them, unlike an `ipBlock`.
#[derive(Default)]
pub(super) struct Addresses {
    pods: Vec<Cidr>,
    machines: Vec<Cidr>,
    api: Vec<Cidr>,
}

/// The fields of a rule that have a translation, or name peers that have none. Any other restricts the whole rule.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Rule {
    #[serde(rename = "fromEndpoints", alias = "toEndpoints")]
    endpoints: Option<Vec<Selector>>,
    #[serde(rename = "fromEntities", alias = "toEntities")]
    entities: Option<Vec<String>>,
    #[serde(rename = "fromCIDR", alias = "toCIDR")]
    ranges: Option<Vec<String>>,
    #[serde(rename = "fromCIDRSet", alias = "toCIDRSet")]
    range_sets: Option<Vec<RangeSet>>,
    #[serde(rename = "toPorts")]
    ports: Vec<Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RangeSet {
    cidr: String,
    #[serde(default)]
    except: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PortRule {
    #[serde(default)]
    ports: Vec<Port>,
    #[serde(default)]
    rules: Value,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Port {
    #[serde(rename = "port")]
    name_or_number: String,
    end_port: u16,
    protocol: String,
}

/// The ports that a rule allows.
enum Ports {
    All,
    Listed(Vec<Value>),
}

pub(super) struct RuleTranslator<'a> {
    pub(super) addresses: &'a Addresses,
    pub(super) is_cluster_wide: bool,
    pub(super) differences: &'a mut BTreeSet<String>,
}

impl Addresses {
    pub(super) fn read(existing: &Objects) -> Self {
        let parse_host = |address: &Value| address.as_str()?.parse::<IpAddr>().ok().map(Cidr::host);
        let mut addresses = Self::default();
        let enlarged = existing
            .get(&pod_network::key())
            .and_then(|network| parse_range(network["spec"]["cidr"].as_str()?));
        addresses.pods.extend(enlarged);
        for (_, node) in existing.iter().filter(|(key, _)| key.resource == resources::NODES) {
            addresses.machines.extend(
                list_at(node, &["status", "addresses"])
                    .iter()
                    .filter_map(|entry| parse_host(&entry["address"])),
            );
            for range in list_at(node, &["spec", "podCIDRs"])
                .iter()
                .filter_map(|range| parse_range(range.as_str()?))
            {
                if !addresses.pods.iter().any(|known| known.contains(range.address)) {
                    addresses.pods.push(
                        Cidr::new(range.address, range.prefix_length.saturating_sub(NODE_BITS))
                            .network(),
                    );
                }
            }
        }
        let endpoints =
            existing.get(&ObjectKey::new(resources::ENDPOINTS, "default", "kubernetes"));
        let subsets = endpoints.into_iter().flat_map(|endpoints| items(endpoints, "subsets"));
        addresses.api = subsets
            .flat_map(|subset| items(subset, "addresses"))
            .filter_map(|entry| parse_host(&entry["ip"]))
            .collect();
        addresses
    }
}

impl RuleTranslator<'_> {
    /// Returns the rules of a NetworkPolicy that allow as much of the original as possible, and no more.
    pub(super) fn translate(&mut self, original: &Value, direction: Direction) -> Vec<Value> {
        let field = if direction == Direction::Ingress { "from" } else { "to" };
        let Some(rule) = self.decode::<Rule>(original, "a rule") else { return Vec::new() };
        let entities = rule.entities.as_deref().unwrap_or_default();
        let has_entity = |name: &str| entities.iter().any(|entity| entity == name);
        let names_peers = rule.endpoints.is_some()
            || rule.entities.is_some()
            || rule.ranges.is_some()
            || rule.range_sets.is_some();
        let ports = self.translate_ports(&rule.ports);
        let mut translated = match &ports {
            Ports::Listed(listed) if listed.is_empty() => return Vec::new(),
            Ports::Listed(listed) => json!({"ports": listed}),
            Ports::All => json!({}),
        };
        // Ports without peers are open to all, and a rule without either allows nothing.
        if has_entity("all") || (!names_peers && !rule.ports.is_empty()) {
            return vec![translated];
        }
        let mut rules = Vec::new();
        let peers = self.translate_peers(&rule, direction);
        if !peers.is_empty() {
            translated[field] = peers.into();
            rules.push(translated);
        }
        if direction == Direction::Egress && has_entity("kube-apiserver") && ports.may_reach_api() {
            self.differences.insert("it allows the API at the addresses of the present voters; keep one of them in the rule".to_owned());
            let peers: Vec<Value> = self.addresses.api.iter().copied().map(to_peer).collect();
            rules.extend(
                (!peers.is_empty()).then(
                    || json!({"to": peers, "ports": [{"port": API_PORT, "protocol": "TCP"}]}),
                ),
            );
        }
        rules
    }

    fn translate_peers(&mut self, rule: &Rule, direction: Direction) -> Vec<Value> {
        let mut peers = Vec::new();
        for selector in rule.endpoints.iter().flatten() {
            match selector.split() {
                Ok(parts) => {
                    let mut peer = json!({"podSelector": parts.pods});
                    if let Some(namespaces) =
                        parts.namespaces.or(self.is_cluster_wide.then(|| json!({})))
                    {
                        peer["namespaceSelector"] = namespaces;
                    }
                    peers.push(peer);
                }
                Err(error) => {
                    self.differences.insert(format!("a peer is left out, because {error}"));
                }
            }
        }
        for range in rule.ranges.iter().flatten() {
            peers.extend(self.translate_range(range, &[], direction));
        }
        for RangeSet { cidr, except } in rule.range_sets.iter().flatten() {
            peers.extend(self.translate_range(cidr, except, direction));
        }
        let entities = rule.entities.as_deref().unwrap_or_default();
        for entity in entities {
            peers.extend(self.translate_entity(entity, entities, direction));
        }
        peers
    }

    /// `entities` are all those of the rule.
    fn translate_entity(
        &mut self,
        entity: &str,
        entities: &[String],
        direction: Direction,
    ) -> Vec<Value> {
        let has_all_machines =
            ["host", "remote-node"].iter().all(|name| entities.iter().any(|entity| entity == name));
        match (entity, direction) {
            ("world", _) => ["0.0.0.0/0", "::/0"]
                .iter()
                .filter_map(|range| self.translate_range(range, &[], direction))
                .collect(),
            ("world-ipv4", _) => Vec::from_iter(self.translate_range("0.0.0.0/0", &[], direction)),
            ("world-ipv6", _) => Vec::from_iter(self.translate_range("::/0", &[], direction)),
            ("ingress", _) => vec![json!({
                "namespaceSelector": {"matchLabels": {NAME_LABEL: "kube-system"}},
                "podSelector": {"matchLabels": {"app.kubernetes.io/name": "podium-gateway"}},
            })],
            ("cluster", _) => {
                [vec![json!({"namespaceSelector": {}})], self.translate_machines(direction)]
                    .concat()
            }
            ("remote-node", Direction::Ingress) => self.translate_machines(direction),
            ("remote-node", Direction::Egress) if has_all_machines => {
                self.translate_machines(direction)
            }
            ("host", Direction::Egress) if has_all_machines => Vec::new(),
            // A pod's own node, from which the API server calls it, is always allowed. The others exist only in Cilium.
            ("host", Direction::Ingress) | ("kube-apiserver" | "health" | "init" | "none", _) => {
                Vec::new()
            }
            _ => {
                self.differences.insert(format!(
                    "the entity {entity} is left out, because a NetworkPolicy cannot select it"
                ));
                Vec::new()
            }
        }
    }

    fn translate_machines(&mut self, direction: Direction) -> Vec<Value> {
        if direction == Direction::Ingress {
            let difference = "other nodes are not admitted, because that would also admit the clients of their published ports";
            self.differences.insert(difference.to_owned());
            return Vec::new();
        }
        self.differences.insert(
            "it allows the addresses of the present machines, and not those of later ones"
                .to_owned(),
        );
        self.addresses.machines.iter().copied().map(to_peer).collect()
    }

    fn translate_range(
        &mut self,
        range: &str,
        except: &[String],
        direction: Direction,
    ) -> Option<Value> {
        let excluded: Option<Vec<Cidr>> = except.iter().map(|range| parse_range(range)).collect();
        let Some((range, mut excluded)) = parse_range(range).zip(excluded) else {
            self.differences.insert(format!(
                "the range {range} is left out, because it or an exception is invalid"
            ));
            return None;
        };
        let is_within = |inner: Cidr, outer: Cidr| {
            outer.contains(inner.address) && outer.prefix_length <= inner.prefix_length
        };
        for own in self.addresses.pods.iter().chain(&self.addresses.machines).copied() {
            if own.overlaps(range) && !excluded.iter().any(|exception| is_within(own, *exception)) {
                self.differences.insert("its address ranges exclude this cluster's pods and present machines; add later machines".to_owned());
                excluded.push(own);
            }
        }
        if excluded.iter().any(|exception| is_within(range, *exception)) {
            return None;
        }
        if direction == Direction::Ingress {
            let difference = "external clients match its address ranges only if the Service has externalTrafficPolicy: Local";
            self.differences.insert(difference.to_owned());
        }
        let mut peer = to_peer(range);
        let exceptions: BTreeSet<String> = excluded
            .iter()
            .filter(|exception| exception.overlaps(range))
            .map(Cidr::to_string)
            .collect();
        if !exceptions.is_empty() {
            peer["ipBlock"]["except"] = json!(exceptions);
        }
        Some(peer)
    }

    fn translate_ports(&mut self, originals: &[Value]) -> Ports {
        let mut listed = Vec::new();
        for original in originals {
            let Some(PortRule { ports, rules }) = self.decode(original, "a port") else { continue };
            let all_names = json!({"dns": [{"matchPattern": "*"}]});
            if ![Value::Null, json!({}), all_names].contains(&rules) {
                let names: Vec<&str> = ports.iter().map(|port| &*port.name_or_number).collect();
                let difference = format!(
                    "port {} is left out, because a NetworkPolicy cannot filter requests or DNS names",
                    names.join(", ")
                );
                self.differences.insert(difference);
            } else if ports.is_empty() {
                return Ports::All;
            } else {
                listed.extend(ports.iter().flat_map(|port| self.translate_port(port)));
            }
        }
        if originals.is_empty() { Ports::All } else { Ports::Listed(listed) }
    }

    fn translate_port(&mut self, Port { name_or_number, end_port, protocol }: &Port) -> Vec<Value> {
        let mut port = match name_or_number.parse::<u16>() {
            Ok(0) => json!({}),
            Ok(number) if *end_port > number => json!({"port": number, "endPort": end_port}),
            Ok(number) => json!({"port": number}),
            Err(_) if name_or_number.is_empty() => json!({}),
            Err(_) => json!({"port": name_or_number.to_ascii_lowercase()}),
        };
        let protocol = protocol.to_ascii_uppercase();
        let mut ports = Vec::new();
        for known in ["TCP", "UDP", "SCTP"]
            .into_iter()
            .filter(|known| ["", "ANY", known].contains(&&*protocol))
        {
            port["protocol"] = json!(known);
            ports.push(port.clone());
        }
        if ports.is_empty() {
            self.differences.insert(format!(
                "the protocol {protocol} is left out, because a NetworkPolicy cannot select it"
            ));
        }
        ports
    }

    /// Decodes a part of a rule, or reports that it is left out for the fields that have no translation.
    fn decode<T: serde::de::DeserializeOwned>(
        &mut self,
        original: &Value,
        part: &str,
    ) -> Option<T> {
        let decoded = T::deserialize(original).ok();
        if decoded.is_none() {
            self.differences.insert(format!(
                "{part} is left out, because a NetworkPolicy cannot express it: {:.200}",
                original.to_string()
            ));
        }
        decoded
    }
}

impl Ports {
    /// The source's API server has listened on one of the usual ports.
    fn may_reach_api(&self) -> bool {
        let is_usual = |port: &Value| {
            port["protocol"] == "TCP"
                && [Value::Null, json!(443), json!(API_PORT)].contains(&port["port"])
        };
        match self {
            Self::All => true,
            Self::Listed(ports) => ports.iter().any(is_usual),
        }
    }
}

/// Cilium also accepts a single address.
fn parse_range(text: &str) -> Option<Cidr> {
    text.parse().ok().or(text.parse().ok().map(Cidr::host)).map(Cidr::network)
}

fn to_peer(range: Cidr) -> Value {
    json!({"ipBlock": {"cidr": range.to_string()}})
}
