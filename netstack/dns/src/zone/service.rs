//! One service, and the names at and below its own.

use std::net::IpAddr;
use std::sync::Arc;

use super::{Answer, QueryType, RecordData, addresses, owned, plain, sorted};

/// A service, as far as names are concerned. All its names are lower case, as the API has them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// What its name stands for.
    pub kind: ServiceKind,
    /// Its named and unnamed ports.
    pub ports: Vec<Port>,
    /// Its pods. Only ready ones belong here, unless the service publishes all.
    pub backends: Vec<Backend>,
}

/// What a service's name stands for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServiceKind {
    /// Virtual addresses.
    Cluster(Vec<IpAddr>),
    /// The pods themselves.
    Headless,
    /// Another name.
    External(String),
}

/// A pod behind a service; one with an address of each family is two.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Backend {
    /// Its name under the service's; made from the address if it has none.
    pub hostname: Option<String>,
    /// Its address.
    pub address: IpAddr,
    /// Where it listens for the service's ports.
    pub ports: Arc<[Port]>,
}

/// A port that has an SRV record if it has a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    /// May be empty.
    pub name: String,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: &'static str,
    /// The number.
    pub port: u16,
}

/// A service, ready to be asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Entry {
    Alias(String),
    Hosts(Hosts),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Hosts {
    is_headless: bool,
    /// What the service's own name stands for, sorted.
    addresses: Box<[IpAddr]>,
    /// Those that have SRV records: the service's, or if it is headless those of any of its pods.
    ports: Box<[Port]>,
    /// Sorted: those of one hostname lie together, and those without any by their addresses.
    backends: Box<[Backend]>,
}

impl Entry {
    /// `None`: it has no name, as a headless service without a ready pod.
    pub(super) fn of(service: Service) -> Option<Self> {
        let Service { kind, mut ports, mut backends, .. } = service;
        backends.sort_unstable();
        backends.dedup();
        let (is_headless, addresses) = match kind {
            ServiceKind::External(target) => return Some(Self::Alias(plain(&target))),
            ServiceKind::Cluster(addresses) => (false, addresses),
            ServiceKind::Headless => {
                let mut all: Vec<&Port> = ports_of(&backends).collect();
                all.sort_unstable();
                all.dedup();
                ports = all.into_iter().cloned().collect();
                (true, backends.iter().map(|it| it.address).collect())
            }
        };
        ports.retain(|port| !port.name.is_empty());
        let addresses: Box<[IpAddr]> = sorted(addresses).into();
        let (ports, backends) = (ports.into(), backends.into());
        (!addresses.is_empty()).then_some(Self::Hosts(Hosts {
            is_headless,
            addresses,
            ports,
            backends,
        }))
    }

    /// What its addresses are called, if it is called `key`.
    pub(super) fn pointers(&self, key: &str) -> Vec<(IpAddr, Box<str>)> {
        let Self::Hosts(hosts) = self else { return Vec::new() };
        let named = hosts.backends.iter().filter(|it| hosts.is_headless || it.hostname.is_some());
        let pods = named.map(|it| (it.address, it.name(key).into()));
        let own = hosts.addresses.iter().filter(|_| !hosts.is_headless);
        own.map(|address| (*address, key.into())).chain(pods).collect()
    }

    /// Answers for the name `before.base`; `base` is the service's whole name.
    pub(super) fn lookup(&self, before: &str, base: &str, kind: QueryType) -> Answer<'_> {
        match self {
            Self::Alias(_) if !before.is_empty() => Answer::NoSuchName,
            Self::Alias(target) if kind == QueryType::Alias => {
                Answer::Records(vec![RecordData::Alias(target.clone())])
            }
            Self::Alias(target) => Answer::Alias(target),
            Self::Hosts(hosts) => hosts.lookup(before, base, kind),
        }
    }
}

impl Hosts {
    fn lookup(&self, before: &str, base: &str, kind: QueryType) -> Answer<'_> {
        if before.is_empty() {
            return match kind {
                // Not of the specification; but clients that look for their peers ask so.
                QueryType::Servers(most) => self.servers(|_| true, base, most),
                _ => addresses(&self.addresses, kind),
            };
        }
        let Some(port) = before.strip_prefix('_') else {
            return match self.called(before) {
                [] => Answer::NoSuchName,
                found => owned(found.iter().map(|it| it.address), kind),
            };
        };
        let (name, protocol) = match port.split_once("._") {
            Some((name, protocol)) => (Some(name), protocol),
            None => (None, port),
        };
        let is_meant =
            |port: &Port| port.protocol == protocol && name.is_none_or(|name| name == port.name);
        match kind {
            _ if !self.ports.iter().any(is_meant) => Answer::NoSuchName,
            QueryType::Servers(most) if name.is_some() => self.servers(is_meant, base, most),
            _ => Answer::NoData,
        }
    }

    /// The pods that have this label as their name.
    fn called(&self, label: &str) -> &[Backend] {
        let named = self.equal(|it| it.hostname.as_deref().cmp(&Some(label)));
        match undashed(label) {
            Some(address) if named.is_empty() => {
                self.equal(|it| (it.hostname.is_some(), it.address).cmp(&(false, address)))
            }
            Some(_) | None => named,
        }
    }

    fn equal(&self, order: impl Fn(&Backend) -> std::cmp::Ordering) -> &[Backend] {
        let from = self.backends.partition_point(|it| order(it).is_lt());
        &self.backends[from..self.backends.partition_point(|it| order(it).is_le())]
    }

    fn servers(&self, is_meant: impl Fn(&Port) -> bool, base: &str, most: usize) -> Answer<'_> {
        let mut records = Vec::new();
        if self.is_headless {
            let is_one = |one: &Backend, other: &Backend| {
                one.hostname == other.hostname
                    && (one.hostname.is_some() || one.address == other.address)
            };
            for pod in self.backends.chunk_by(is_one) {
                if records.len() >= most {
                    break;
                }
                let ports = ports_of(pod).filter(|port| is_meant(port));
                let addresses = sorted(pod.iter().take(most).map(|it| it.address).collect());
                let left = most - records.len();
                records.extend(servers(ports, &pod[0].name(base), &addresses, left));
            }
        } else {
            let ports = self.ports.iter().filter(|port| is_meant(port));
            records.extend(servers(ports, base, &self.addresses, most));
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

/// The ports of these pods. Those of one slice share a list, which comes once.
fn ports_of(backends: &[Backend]) -> impl Iterator<Item = &Port> {
    let mut lists: Vec<&Arc<[Port]>> = backends.iter().map(|it| &it.ports).collect();
    lists.sort_unstable_by_key(|list| Arc::as_ptr(list).cast::<Port>());
    lists.dedup_by(|one, other| Arc::ptr_eq(one, other));
    lists.into_iter().flat_map(|list| list.iter())
}

/// One record for each number among the ports, and no more than `most`.
fn servers<'a>(
    ports: impl Iterator<Item = &'a Port>,
    target: &str,
    addresses: &[IpAddr],
    most: usize,
) -> Vec<RecordData> {
    let mut numbers: Vec<u16> = ports.map(|it| it.port).collect();
    numbers.sort_unstable();
    numbers.dedup();
    let addresses: Arc<[IpAddr]> = addresses.into();
    let server = |port| RecordData::Server {
        port,
        target: target.into(),
        addresses: Arc::clone(&addresses),
    };
    numbers.into_iter().take(most).map(server).collect()
}

/// An address as one label, which neither begins nor ends with a dash.
fn dashed(address: IpAddr) -> String {
    let label = address.to_string().replace(['.', ':'], "-");
    let zero = |is_needed| if is_needed { "0" } else { "" };
    format!("{}{label}{}", zero(label.starts_with('-')), zero(label.ends_with('-')))
}

/// The address that a label spells.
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
    fn ports_that_pods_share_are_walked_once() {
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
    fn no_more_servers_are_made_than_fit_and_they_share_their_addresses() {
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
