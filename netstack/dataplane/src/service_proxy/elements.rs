//! Encodes the Service proxy's entries as nftables set elements, and computes which elements to add and delete when an
//! entry changes.
//!
//! Key and value components are aligned to four bytes, like registers. Ports are in network byte order, other numbers
//! in host order.

use std::collections::{BTreeMap, BTreeSet};

use super::endpoint_chains::EndpointChain;
use super::packet::Packet;
use crate::ip_family::{Family, octets};
use crate::nft::socket::{NftError, NftSocket};
use crate::nft::transaction::{DataType, SetType, TableId, Transaction, Value, data_type};
use crate::services::{Endpoint, ServiceAddress, ServiceRow};

/// The clients to which an element applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ClientScope {
    /// All clients without a more specific element.
    Any = 0,
    /// Clients that are neither a pod nor this node.
    Outside = 1,
    /// All clients, for a [`ServiceAddress::any_port`].
    AnyPort = 2,
}

impl ClientScope {
    pub(super) fn bytes(self) -> [u8; 4] {
        (self as u32).to_ne_bytes()
    }
}

/// The sets that hold Service entries. Every key starts with address, protocol, port and client scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Set {
    /// Maps a Service to the parameters of its endpoint chain.
    Services,
    /// Maps a Service and a zero-based index to an endpoint.
    Endpoints,
    /// The current endpoints of Services with session affinity, for validating a client's stored endpoint.
    Members,
    /// The Services that restrict source ranges.
    Guarded,
    /// The allowed source ranges, as prefix length and network.
    Allowed,
}

/// The nftables data type and byte length of a key or value that concatenates these fields.
pub(super) fn joined(family: Family, parts: &[&[u32]]) -> DataType {
    let parts = parts.concat();
    let words = |part: &u32| {
        if *part == address_type(family) { Packet(family).address_registers() } else { 1 }
    };
    DataType { id: data_type::joined(&parts), bytes: 4 * parts.iter().map(words).sum::<u32>() }
}

pub(super) fn address_type(family: Family) -> u32 {
    match family {
        Family::V4 => data_type::IPV4,
        Family::V6 => data_type::IPV6,
    }
}

pub(super) fn service_type(family: Family) -> [u32; 4] {
    [address_type(family), data_type::PROTOCOL, data_type::PORT, data_type::MARK]
}

pub(super) fn endpoint_type(family: Family) -> [u32; 2] {
    [address_type(family), data_type::PORT]
}

impl Set {
    pub(super) const ALL: [Self; 5] =
        [Self::Services, Self::Endpoints, Self::Members, Self::Guarded, Self::Allowed];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Services => "services",
            Self::Endpoints => "endpoints",
            Self::Members => "members",
            Self::Guarded => "guarded",
            Self::Allowed => "allowed",
        }
    }

    pub(super) fn set_type(self, family: Family) -> SetType {
        let endpoint = endpoint_type(family);
        let range = [data_type::MARK, address_type(family)];
        let (key_suffix, value): (&[u32], Option<&[u32]>) = match self {
            Self::Services => (&[], Some(&EndpointChain::TYPE)),
            Self::Endpoints => (&[data_type::MARK], Some(&endpoint)),
            Self::Members => (&endpoint, None),
            Self::Guarded => (&[], None),
            Self::Allowed => (&range, None),
        };
        let key = joined(family, &[&service_type(family), key_suffix]);
        SetType { key, value: value.map(|value| joined(family, &[value])), flags: 0 }
    }
}

/// The elements of each set. Values are empty except in maps.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Elements(BTreeMap<Set, BTreeMap<Vec<u8>, Vec<u8>>>);

impl Elements {
    /// Encodes the Service entries of one IP family.
    pub(super) fn from_rows<'a>(
        family: Family,
        rows: impl Iterator<Item = (&'a ServiceAddress, &'a ServiceRow)>,
    ) -> Self {
        let mut elements = Self::default();
        for (service, row) in
            rows.filter(|(service, _)| Family::from_address(service.address) == family)
        {
            let scope = if service.is_any_port() { ClientScope::AnyPort } else { ClientScope::Any };
            elements.add_endpoints(service, scope, row, &row.endpoints);
            if let Some(outside) = &row.external_endpoints {
                elements.add_endpoints(service, ClientScope::Outside, row, outside);
            }
            let Some(sources) = &row.sources else { continue };
            let key = key(service, ClientScope::Any);
            for range in
                sources.iter().filter(|range| Family::from_address(range.address) == family)
            {
                let length = u32::from(range.prefix_length).to_ne_bytes();
                elements.add(
                    Set::Allowed,
                    &[&key, &length, &octets(range.network().address)],
                    Vec::new(),
                );
            }
            elements.add(Set::Guarded, &[&key], Vec::new());
        }
        elements
    }

    /// Reads all elements from the kernel.
    pub(super) fn read(socket: &NftSocket, table: TableId) -> Result<Self, NftError> {
        let mut sets = BTreeMap::new();
        for set in Set::ALL {
            let elements = table.elements(socket, set.name())?.into_iter();
            sets.insert(set, elements.map(|element| (element.key, element.value)).collect());
        }
        Ok(Self(sets))
    }

    pub(super) fn has(&self, set: Set) -> bool {
        self.in_set(set).next().is_some()
    }

    /// The endpoint chain of each entry and client scope.
    pub(super) fn shapes(&self) -> impl Iterator<Item = EndpointChain> {
        self.in_set(Set::Services).filter_map(|(_, shape)| EndpointChain::parse(shape))
    }

    /// Writes the minimal changes that turn `self` into `other`.
    pub(super) fn write_diff(&self, other: &Self, transaction: &mut Transaction) {
        for set in Set::ALL {
            transaction
                .delete_elements(set.name(), self.missing_from(other, set).map(|(key, _)| key));
            let new = other.missing_from(self, set).map(|(key, value)| {
                (key, if value.is_empty() { Value::None } else { Value::Bytes(value) })
            });
            transaction.add_elements(set.name(), new);
        }
    }

    /// The elements that are missing or different in `other`.
    fn missing_from<'a>(
        &'a self,
        other: &'a Self,
        set: Set,
    ) -> impl Iterator<Item = (&'a Vec<u8>, &'a Vec<u8>)> {
        let other = other.0.get(&set);
        self.in_set(set)
            .filter(move |(key, value)| other.and_then(|other| other.get(*key)) != Some(*value))
    }

    fn in_set(&self, set: Set) -> impl Iterator<Item = (&Vec<u8>, &Vec<u8>)> {
        self.0.get(&set).into_iter().flatten()
    }

    fn add(&mut self, set: Set, key: &[&[u8]], value: Vec<u8>) {
        self.0.entry(set).or_default().insert(key.concat(), value);
    }

    /// Adds a Service's elements for one client scope: each endpoint under its index, each also as a valid target for
    /// session affinity if that is on, and the element that selects the Service's endpoint chain.
    fn add_endpoints(
        &mut self,
        service: &ServiceAddress,
        scope: ClientScope,
        row: &ServiceRow,
        endpoints: &BTreeSet<Endpoint>,
    ) {
        let key = key(service, scope);
        let affinity_seconds =
            row.affinity.map_or(0, |time| u32::try_from(time.as_secs()).unwrap_or(u32::MAX));
        let mut count = 0u32;
        for endpoint in endpoints
            .iter()
            .filter(|endpoint| endpoint.address.is_ipv4() == service.address.is_ipv4())
        {
            let value = [&octets(endpoint.address)[..], &port(endpoint.port)].concat();
            if affinity_seconds > 0 {
                self.add(Set::Members, &[&key, &value], Vec::new());
            }
            self.add(Set::Endpoints, &[&key, &count.to_ne_bytes()], value);
            count += 1;
        }
        self.add(Set::Services, &[&key], EndpointChain { scope, count, affinity_seconds }.bytes());
    }
}

fn key(service: &ServiceAddress, scope: ClientScope) -> Vec<u8> {
    let protocol = [service.protocol.number(), 0, 0, 0];
    [&octets(service.address)[..], &protocol, &port(service.port), &scope.bytes()].concat()
}

fn port(number: u16) -> [u8; 4] {
    let [high, low] = number.to_be_bytes();
    [high, low, 0, 0]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::services::{Protocol, ServiceTable};

    fn table(network: &str, endpoints: &[u8]) -> ServiceTable {
        let address = |last: u8| format!("{network}{last}").parse().expect("an address");
        let endpoints = endpoints.iter().map(|last| Endpoint { address: address(*last), port: 80 });
        let mut row: ServiceRow = endpoints.collect();
        row.affinity = Some(Duration::from_secs(10));
        row.sources = Some([podium_link::Cidr::new(address(0), 8)].into());
        [(ServiceAddress { address: address(1), protocol: Protocol::Tcp, port: 80 }, row)].into()
    }

    #[test]
    fn element_lengths_match_set_types_in_both_families() {
        for (family, network) in [(Family::V4, "10.0.0."), (Family::V6, "fd00::")] {
            let elements = Elements::from_rows(family, table(network, &[2]).iter());
            for set in Set::ALL {
                let (key, value) = elements.in_set(set).next().expect("an element");
                let holds = set.set_type(family);
                let expected =
                    (holds.key.bytes as usize, holds.value.map_or(0, |value| value.bytes as usize));
                assert_eq!((key.len(), value.len()), expected, "{set:?}");
            }
        }
    }

    #[test]
    fn replacing_an_endpoint_leaves_others_unchanged() {
        let of = |endpoints| Elements::from_rows(Family::V4, table("10.0.0.", endpoints).iter());
        let (before, after) = (of(&[2, 3, 4]), of(&[2, 3, 5]));
        assert_eq!(Set::ALL.map(|set| after.missing_from(&before, set).count()), [0, 1, 1, 0, 0]);
        assert_eq!(
            Elements::from_rows(Family::V6, table("10.0.0.", &[2]).iter()),
            Elements::default()
        );
    }
}
