//! The DNS records of one Service and its endpoints.

use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Answer, QueryType, RecordData, addresses, computed_addresses, normalize, sorted};

/// The fields of a Service that determine its DNS records. Names are lower case, as in the API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub namespace: String,
    pub name: String,
    pub kind: ServiceKind,
    pub ports: Vec<Port>,
    /// The ready endpoints, or all endpoints with `publishNotReadyAddresses`.
    pub backends: Vec<Backend>,
}

/// The target to which a Service's name resolves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceKind {
    /// The cluster IPs.
    Cluster(Vec<IpAddr>),
    /// A headless Service, whose name resolves to the endpoint addresses.
    Headless,
    /// The CNAME target of an ExternalName Service.
    External(String),
}

/// One endpoint address of a Service. A dual-stack pod has two.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Backend {
    /// The endpoint's label under the Service's name; derived from the address if `None`.
    pub hostname: Option<String>,
    pub address: IpAddr,
    /// The endpoint's target ports.
    pub ports: Arc<[Port]>,
}

/// A port that has an SRV record if it has a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Port {
    /// The port name, which may be empty.
    pub name: String,
    #[serde(deserialize_with = "decode_protocol")]
    pub protocol: Protocol,
    pub port: u16,
}

/// `tcp`, `udp` or `sctp`.
type Protocol = &'static str;

fn decode_protocol<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Protocol, D::Error> {
    const PROTOCOLS: &[Protocol] = &["tcp", "udp", "sctp"];
    let name = <&str>::deserialize(deserializer)?;
    PROTOCOLS
        .iter()
        .copied()
        .find(|protocol| *protocol == name)
        .ok_or_else(|| serde::de::Error::unknown_variant(name, PROTOCOLS))
}

/// A Service indexed for lookups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Entry {
    Alias(String),
    Hosts(Hosts),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Hosts {
    is_headless: bool,
    /// The sorted addresses of the Service's own name.
    addresses: Box<[IpAddr]>,
    /// The ports of the Service or, if it is headless, of its endpoints. An unnamed one has an SRV record only at the
    /// Service's own name.
    ports: Box<[Port]>,
    /// The endpoints, sorted by hostname and then by address.
    backends: Box<[Backend]>,
}

impl Entry {
    /// Returns `None` for a Service without records, such as a headless one with no ready endpoint.
    pub(super) fn new(service: Service) -> Option<Self> {
        let Service { kind, mut ports, mut backends, .. } = service;
        backends.sort_unstable();
        backends.dedup();
        // Most endpoints have the same ports, but decoding gives each its own copy.
        let mut shared_ports = Arc::default();
        for backend in &mut backends {
            if backend.ports != shared_ports {
                shared_ports = Arc::clone(&backend.ports);
            }
            backend.ports = Arc::clone(&shared_ports);
        }
        let (is_headless, addresses) = match kind {
            ServiceKind::External(target) => return Some(Self::Alias(normalize(&target))),
            ServiceKind::Cluster(addresses) => (false, addresses),
            ServiceKind::Headless => {
                let mut backend_ports: Vec<&Port> = ports_of(&backends).collect();
                backend_ports.sort_unstable();
                backend_ports.dedup();
                ports = backend_ports.into_iter().cloned().collect();
                (true, backends.iter().map(|backend| backend.address).collect())
            }
        };
        let addresses: Box<[IpAddr]> = sorted(addresses).into();
        if addresses.is_empty() {
            return None;
        }
        Some(Self::Hosts(Hosts {
            is_headless,
            addresses,
            ports: ports.into(),
            backends: backends.into(),
        }))
    }

    /// The addresses of the Service's own name. An ExternalName Service has none.
    pub(super) fn addresses(&self) -> &[IpAddr] {
        match self {
            Self::Alias(_) => &[],
            Self::Hosts(hosts) => &hosts.addresses,
        }
    }

    /// The PTR entries of the Service named `key`.
    pub(super) fn pointers(&self, key: &str) -> Vec<(IpAddr, Box<str>)> {
        let Self::Hosts(hosts) = self else { return Vec::new() };
        let named =
            hosts.backends.iter().filter(|backend| hosts.is_headless || backend.hostname.is_some());
        let pods = named.map(|backend| (backend.address, backend.name(key).into()));
        let cluster_ips = if hosts.is_headless { &[] } else { &hosts.addresses[..] };
        cluster_ips.iter().map(|address| (*address, key.into())).chain(pods).collect()
    }

    /// Looks up the name `{before}.{base}`. `base` is the Service's fully qualified name, and `prefix` may be empty.
    /// `prefix` is the part of the queried name before `base`, the Service's name.
    pub(super) fn lookup(&self, prefix: &str, base: &str, kind: QueryType) -> Answer<'_> {
        match self {
            Self::Alias(_) if !prefix.is_empty() => Answer::NoSuchName,
            Self::Alias(target) if kind == QueryType::Alias => {
                Answer::Records(vec![RecordData::Alias(target.clone())])
            }
            Self::Alias(target) => Answer::Alias(target.into()),
            Self::Hosts(hosts) => hosts.lookup(prefix, base, kind),
        }
    }
}

impl Hosts {
    /// Looks up the Service's own name, an endpoint's label, or an SRV name of the form `_port._protocol`.
    fn lookup(&self, prefix: &str, base: &str, kind: QueryType) -> Answer<'_> {
        if prefix.is_empty() {
            return match kind {
                // Not in the specification, but clients use this query for peer discovery.
                QueryType::Servers(limit) => self.servers(|_| true, base, limit),
                _ => addresses(&self.addresses, kind),
            };
        }
        let Some(port) = prefix.strip_prefix('_') else {
            return match self.by_label(prefix) {
                [] => Answer::NoSuchName,
                backends => {
                    computed_addresses(backends.iter().map(|backend| backend.address), kind)
                }
            };
        };
        let (name, protocol) = match port.split_once("._") {
            Some((name, protocol)) => (Some(name), protocol),
            None => (None, port),
        };
        let is_requested = |port: &Port| {
            !port.name.is_empty()
                && port.protocol == protocol
                && name.is_none_or(|name| name == port.name)
        };
        match kind {
            _ if !self.ports.iter().any(is_requested) => Answer::NoSuchName,
            QueryType::Servers(limit) if name.is_some() => self.servers(is_requested, base, limit),
            _ => Answer::NoData,
        }
    }

    /// The endpoints whose DNS label is `label`.
    fn by_label(&self, label: &str) -> &[Backend] {
        let named = self.find_range(|backend| backend.hostname.as_deref().cmp(&Some(label)));
        match undashed(label) {
            Some(address) if named.is_empty() => self.find_range(|backend| {
                (backend.hostname.is_some(), backend.address).cmp(&(false, address))
            }),
            Some(_) | None => named,
        }
    }

    /// The run of sorted endpoints for which `order` is `Equal`.
    fn find_range(&self, order: impl Fn(&Backend) -> std::cmp::Ordering) -> &[Backend] {
        let from = self.backends.partition_point(|backend| order(backend).is_lt());
        &self.backends[from..self.backends.partition_point(|backend| order(backend).is_le())]
    }

    /// Builds up to `limit` SRV records for the requested ports. They point to each pod of a headless Service, and
    /// otherwise to the Service.
    fn servers(
        &self,
        is_requested: impl Fn(&Port) -> bool,
        base: &str,
        limit: usize,
    ) -> Answer<'_> {
        let mut records = Vec::new();
        if self.is_headless {
            let is_same_pod = |one: &Backend, other: &Backend| {
                one.hostname == other.hostname
                    && (one.hostname.is_some() || one.address == other.address)
            };
            for pod in self.backends.chunk_by(is_same_pod) {
                if records.len() >= limit {
                    break;
                }
                let ports = ports_of(pod).filter(|port| is_requested(port));
                let addresses =
                    sorted(pod.iter().take(limit).map(|backend| backend.address).collect());
                let remaining = limit - records.len();
                records.extend(servers(ports, &pod[0].name(base), &addresses, remaining));
            }
        } else {
            let ports = self.ports.iter().filter(|port| is_requested(port));
            records.extend(servers(ports, base, &self.addresses, limit));
        }
        if records.is_empty() { Answer::NoData } else { Answer::Records(records) }
    }
}

impl Backend {
    fn name(&self, base: &str) -> String {
        match &self.hostname {
            Some(hostname) => format!("{hostname}.{base}"),
            None => format!("{}.{base}", dashed(self.address)),
        }
    }
}

/// The ports of these endpoints. The list shared within an EndpointSlice is visited once.
fn ports_of(backends: &[Backend]) -> impl Iterator<Item = &Port> {
    let mut lists: Vec<&Arc<[Port]>> = backends.iter().map(|backend| &backend.ports).collect();
    lists.sort_unstable_by_key(|list| Arc::as_ptr(list).cast::<Port>());
    lists.dedup_by(|one, other| Arc::ptr_eq(one, other));
    lists.into_iter().flat_map(|list| list.iter())
}

/// Builds one SRV record per distinct port number, up to `limit`.
fn servers<'a>(
    ports: impl Iterator<Item = &'a Port>,
    target: &str,
    addresses: &[IpAddr],
    limit: usize,
) -> Vec<RecordData> {
    let mut numbers: Vec<u16> = ports.map(|port| port.port).collect();
    numbers.sort_unstable();
    numbers.dedup();
    let addresses: Arc<[IpAddr]> = addresses.into();
    let server = |port| RecordData::Server {
        port,
        target: target.into(),
        addresses: Arc::clone(&addresses),
    };
    numbers.into_iter().take(limit).map(server).collect()
}

/// Formats an address as one DNS label, such as `10-1-2-3`. The label neither begins nor ends with a dash.
fn dashed(address: IpAddr) -> String {
    let label = address.to_string().replace(['.', ':'], "-");
    let zero = |is_needed| if is_needed { "0" } else { "" };
    format!("{}{label}{}", zero(label.starts_with('-')), zero(label.ends_with('-')))
}

/// Parses a label such as `10-1-2-3` as an address.
pub(super) fn undashed(label: &str) -> Option<IpAddr> {
    if !label.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit()) {
        return None;
    }
    let v4 = label.replace('-', ".").parse().map(IpAddr::V4);
    v4.or_else(|_| label.replace('-', ":").parse().map(IpAddr::V6)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ports(count: u16) -> Arc<[Port]> {
        (1..=count).map(|port| Port { name: format!("p{port}"), protocol: "tcp", port }).collect()
    }

    #[test]
    fn port_list_shared_by_endpoints_is_iterated_once() {
        let lists = [ports(3), ports(4)];
        let pod = |last: u8| Backend {
            hostname: None,
            address: IpAddr::from([10, 0, 0, last]),
            ports: Arc::clone(&lists[usize::from(last % 2)]),
        };
        let pods: Vec<Backend> = (0..100).map(pod).collect();
        assert_eq!(ports_of(&pods).count(), 7);
    }

    #[test]
    fn srv_records_are_capped_and_share_one_address_list() {
        let records = servers(ports(100).iter(), "db", &[IpAddr::from([10, 0, 0, 1])], 2);
        let [
            RecordData::Server { addresses: one, .. },
            RecordData::Server { addresses: other, .. },
        ] = records.as_slice()
        else {
            panic!("not two servers: {records:?}");
        };
        assert!(Arc::ptr_eq(one, other));
    }
}
