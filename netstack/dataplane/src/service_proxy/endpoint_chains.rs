//! The nftables chains that select a Service endpoint.
//!
//! The endpoint count and the session affinity timeout are constants in a rule. Each combination in use, called a shape, has one chain that
//! all matching Services share.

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
/// The session affinity map from client and Service to endpoint. It is created on demand and filled by packets, up to the kernel's limit of
/// 65,535 elements.
const CLIENTS: &str = "clients";

/// The parameters that identify a shared endpoint selection chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EndpointChain {
    pub(super) side: ClientScope,
    /// The number of endpoints.
    pub(super) count: u32,
    /// The session affinity timeout; 0 disables affinity.
    pub(super) seconds: u32,
}

/// Reads the kernel's endpoint chains and counts the entries that use each.
pub(super) fn read(
    socket: &NftSocket,
    family: Family,
    rows: &Elements,
) -> Result<BTreeMap<EndpointChain, usize>, NftError> {
    let chains = super::id(family).elements(socket, SHAPES)?;
    let mut shapes: BTreeMap<_, _> =
        chains.iter().filter_map(|it| Some((EndpointChain::parse(&it.key)?, 0))).collect();
    for shape in rows.shapes() {
        shapes.entry(shape).and_modify(|rows| *rows += 1);
    }
    Ok(shapes)
}

impl EndpointChain {
    pub(super) const TYPE: [u32; 3] = [data_type::MARK; 3];

    pub(super) fn bytes(self) -> Vec<u8> {
        [self.side.bytes(), self.count.to_ne_bytes(), self.seconds.to_ne_bytes()].concat()
    }

    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let word = |index: usize| bytes.get(4 * index..)?.first_chunk::<4>().copied();
        let side = [ClientScope::Any, ClientScope::Outside]
            .into_iter()
            .find(|side| word(0) == Some(side.bytes()))?;
        Some(Self {
            side,
            count: u32::from_ne_bytes(word(1)?),
            seconds: u32::from_ne_bytes(word(2)?),
        })
    }

    pub(super) fn add(self, transaction: &mut Transaction, family: Family) {
        let (chain, packet) = (self.chain(), Packet(family));
        transaction.chain(&chain);
        match (self.count, self.side) {
            (0, ClientScope::Outside) => transaction.rule(&chain, |it| {
                it.verdict(Verdict::Drop);
            }),
            (0, ClientScope::Any) => {
                transaction.rule(&chain, Packet::reset);
                transaction.rule(&chain, |it| {
                    it.reject(family.number());
                });
            }
            (count, _) => {
                if self.seconds > 0 {
                    self.add_affinity(transaction, packet);
                }
                // The second rule handles a packet that read the endpoint count before a transaction and selects after it.
                for among in [count, 1] {
                    transaction.rule(&chain, |it| {
                        packet.service(it, self.side);
                        choose(it, packet, among);
                        rewrite(it, packet);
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
        let side = if self.side == ClientScope::Outside { "outside" } else { "any" };
        format!("{side}-to-{}-for-{}", self.count, self.seconds)
    }

    /// Adds the session affinity rules. If the map is full, a new client is balanced without affinity.
    fn add_affinity(self, transaction: &mut Transaction, packet: Packet) {
        const TIMEOUT_AND_FILLED_BY_PACKETS: u32 = 0x30;
        let (family, chain) = (packet.0, self.chain());
        let key = joined(family, &[&[address_type(family)], &service_type(family)]);
        let value = Some(joined(family, &[&endpoint_type(family)]));
        transaction.set(CLIENTS, SetType { key, value, flags: TIMEOUT_AND_FILLED_BY_PACKETS });
        let (entry, time) =
            ((Packet::FIRST, packet.tail()), Duration::from_secs(self.seconds.into()));
        let mut rule = |rest: &dyn Fn(&mut Expressions<'_>)| {
            transaction.rule(&chain, |it| {
                packet.address(it, AddressField::Source, Packet::FIRST);
                packet.service(it, self.side);
                rest(it);
            });
        };
        // The stored endpoint is still valid.
        rule(&|it| {
            it.value_by_map(CLIENTS, entry.0, entry.1).in_set(Set::Members.name(), packet.key());
            rewrite(it.update_map(CLIENTS, entry, time), packet);
        });
        // The stored endpoint was removed.
        rule(&|it| {
            it.value_by_map(CLIENTS, entry.0, entry.1).delete_from_map(CLIENTS, entry);
        });
        // No endpoint is stored. Of two concurrent connections, the first insertion decides for both.
        rule(&|it| {
            choose(it, packet, self.count);
            rewrite(
                it.update_map(CLIENTS, entry, time).value_by_map(CLIENTS, entry.0, entry.1),
                packet,
            );
        });
    }
}

/// Picks one of the Service's first `among` endpoints at random, and loads it into the registers after the Service key.
fn choose(it: &mut Expressions<'_>, packet: Packet, among: u32) {
    it.random(packet.tail(), among).value_by_map(
        Set::Endpoints.name(),
        packet.key(),
        packet.tail(),
    );
}

/// Applies DNAT to the endpoint in the registers after the Service key.
fn rewrite(it: &mut Expressions<'_>, packet: Packet) {
    let address = packet.tail();
    it.destination(packet.0.number(), address, Register(address.0 + packet.words()));
}
