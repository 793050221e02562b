//! The nftables chains that select a Service endpoint.
//!
//! The endpoint count and the session affinity timeout are constants in a rule. Each combination in use, called a
//! shape, has one chain that all matching Services share.

use std::collections::BTreeMap;
use std::time::Duration;

use super::elements::{
    ClientScope, Elements, Set, address_type, endpoint_type, joined, service_type,
};
use super::packet::{AddressField, Packet};
use crate::ip_family::Family;
use crate::nft::expression::{Expressions, Register, Verdict};
use crate::nft::socket::{NftError, NftSocket};
use crate::nft::transaction::{SetType, Transaction, Value, data_type};

/// The map from an endpoint count and session affinity timeout to the chain that selects an endpoint for them.
pub(super) const SHAPES: &str = "shapes";
/// The session affinity map from client and Service to endpoint. It is created on demand and filled by packets, up to
/// the kernel's limit of 65,535 elements.
const CLIENTS: &str = "clients";

/// The parameters that identify a shared endpoint selection chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EndpointChain {
    pub(super) scope: ClientScope,
    /// The number of endpoints.
    pub(super) count: u32,
    /// The session affinity timeout; 0 disables affinity.
    pub(super) affinity_seconds: u32,
}

/// Reads the kernel's endpoint chains and counts the entries that use each.
pub(super) fn read(
    socket: &NftSocket,
    family: Family,
    rows: &Elements,
) -> Result<BTreeMap<EndpointChain, usize>, NftError> {
    let chains = super::table_id(family).elements(socket, SHAPES)?;
    let mut shapes: BTreeMap<_, _> = chains
        .iter()
        .filter_map(|element| Some((EndpointChain::parse(&element.key)?, 0)))
        .collect();
    for shape in rows.shapes() {
        shapes.entry(shape).and_modify(|users| *users += 1);
    }
    Ok(shapes)
}

impl EndpointChain {
    pub(super) const TYPE: [u32; 3] = [data_type::MARK; 3];

    pub(super) fn bytes(self) -> Vec<u8> {
        [self.scope.bytes(), self.count.to_ne_bytes(), self.affinity_seconds.to_ne_bytes()].concat()
    }

    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let word = |index: usize| bytes.get(4 * index..)?.first_chunk::<4>().copied();
        let scope = [ClientScope::Any, ClientScope::Outside, ClientScope::AnyPort]
            .into_iter()
            .find(|scope| word(0) == Some(scope.bytes()))?;
        Some(Self {
            scope,
            count: u32::from_ne_bytes(word(1)?),
            affinity_seconds: u32::from_ne_bytes(word(2)?),
        })
    }

    /// Writes this chain, which translates a connection to one of `count` endpoints, and registers it in the verdict
    /// map. Without endpoints, it drops packets in the external client scope and rejects the others.
    pub(super) fn add(self, transaction: &mut Transaction, family: Family) {
        let (chain, packet) = (self.chain(), Packet(family));
        transaction.chain(&chain);
        match (self.count, self.scope) {
            (0, ClientScope::Outside) => transaction.rule(&chain, |rule| {
                rule.verdict(Verdict::Drop);
            }),
            (0, ClientScope::Any | ClientScope::AnyPort) => {
                transaction.rule(&chain, Packet::reset);
                transaction.rule(&chain, |rule| {
                    rule.reject(family.number());
                });
            }
            (count, _) => {
                if self.affinity_seconds > 0 {
                    self.add_affinity(transaction, packet);
                }
                // The second rule handles a packet that read the endpoint count before a transaction and selects after
                // it.
                for choices in [count, 1] {
                    transaction.rule(&chain, |rule| {
                        packet.service(rule, self.scope);
                        choose_endpoint(rule, packet, choices);
                        dnat_to_endpoint(rule, packet, self.scope);
                    });
                }
            }
        }
        transaction.add_elements(SHAPES, [(self.bytes(), Value::Verdict(Verdict::Goto(&chain)))]);
    }

    pub(super) fn remove(self, transaction: &mut Transaction) {
        transaction.delete_elements(SHAPES, [self.bytes()]);
        transaction.delete_chain(&self.chain());
    }

    fn chain(self) -> String {
        let scope = match self.scope {
            ClientScope::Any => "any",
            ClientScope::Outside => "outside",
            ClientScope::AnyPort => "ports",
        };
        format!("{scope}-to-{}-for-{}", self.count, self.affinity_seconds)
    }

    /// Adds the session affinity rules. If the map is full, a new client is balanced without affinity.
    fn add_affinity(self, transaction: &mut Transaction, packet: Packet) {
        const TIMEOUT_AND_FILLED_BY_PACKETS: u32 = 0x30;
        let family = packet.0;
        let chain = self.chain();
        let key = joined(family, &[&[address_type(family)], &service_type(family)]);
        let value = Some(joined(family, &[&endpoint_type(family)]));
        transaction.set(CLIENTS, SetType { key, value, flags: TIMEOUT_AND_FILLED_BY_PACKETS });
        let key = Packet::FIRST;
        let endpoint = packet.tail();
        let timeout = Duration::from_secs(self.affinity_seconds.into());
        let load_key = |rule: &mut Expressions<'_>| {
            packet.address(rule, AddressField::Source, key);
            packet.service(rule, self.scope);
        };
        // The stored endpoint is still valid.
        transaction.rule(&chain, |rule| {
            load_key(rule);
            rule.value_by_map(CLIENTS, key, endpoint).in_set(Set::Members.name(), packet.key());
            rule.update_map(CLIENTS, (key, endpoint), timeout);
            dnat_to_endpoint(rule, packet, self.scope);
        });
        // The stored endpoint was removed.
        transaction.rule(&chain, |rule| {
            load_key(rule);
            rule.value_by_map(CLIENTS, key, endpoint).delete_from_map(CLIENTS, (key, endpoint));
        });
        // No endpoint is stored. Of two concurrent connections, the first insertion decides for both.
        transaction.rule(&chain, |rule| {
            load_key(rule);
            choose_endpoint(rule, packet, self.count);
            rule.update_map(CLIENTS, (key, endpoint), timeout).value_by_map(CLIENTS, key, endpoint);
            dnat_to_endpoint(rule, packet, self.scope);
        });
    }
}

/// Picks one of the Service's first `count` endpoints at random, and loads it into the registers after the Service key.
fn choose_endpoint(rule: &mut Expressions<'_>, packet: Packet, count: u32) {
    rule.random(packet.tail(), count).value_by_map(
        Set::Endpoints.name(),
        packet.key(),
        packet.tail(),
    );
}

/// Applies DNAT to the endpoint in the registers after the Service key.
fn dnat_to_endpoint(rule: &mut Expressions<'_>, packet: Packet, scope: ClientScope) {
    let address = packet.tail();
    let port = Register(address.0 + packet.address_registers());
    rule.destination(packet.0.number(), address, (scope != ClientScope::AnyPort).then_some(port));
}
