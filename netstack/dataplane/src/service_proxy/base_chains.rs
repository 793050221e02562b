//! The nftables sets and base chains of the Service proxy (the counterpart of kube-proxy) that do not depend on any Service. The table
//! lists each chain and what it does.
//!
//! ```text
//! prerouting, output (nat)     Service address and port → its endpoint chain
//! postrouting (nat)            hairpin traffic, or a client at 127.0.0.1 → SNAT to the node's pod address
//!                              external client to a remote endpoint → SNAT to an address of this node
//!                              pod to anything but a pod, the tunnel or the set "nodes" → masquerade
//! underlay                     pod's packet that will get another source → mark it to bypass the tunnel to other machines
//! forward, output-filter       unassigned Service address → reject
//!                              local pod address not in set "hairpin" (no such pod) → reset or reject
//! dns-filter                   to the DNS address, but not to port 53 → reject
//! raw-prerouting, raw-output   the DNS address bypasses conntrack
//! raw-loopback                 127.0.0.0/8 is accepted from loopback only
//! ```

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use podium_link::Cidr;

use super::elements::{ClientScope, Set, address_type, joined};
use super::endpoint_chains::{EndpointChain, SHAPES};
use super::packet::AddressField::{Destination, Source};
use super::packet::Packet;
use super::{HAIRPIN, NODES};
use crate::ip_family::{Family, FamilyConfig, octets};
use crate::nft::expression::{Expressions, Header, Register, Verdict, ct};
use crate::nft::transaction::{Hook, SetType, Transaction, data_type};
use crate::overlay::{UNDERLAY_MARK, VXLAN_LINK, WIREGUARD_LINK};
use crate::{DNS_LISTEN_PORT, Protocol};

const GUARD: &str = "guard";
const META_IIF: u32 = 4;
const LOOPBACK_LINK: u32 = 1;
const FIRST: Register = Packet::FIRST;
const LOOPBACK: Cidr = Cidr { address: IpAddr::V4(Ipv4Addr::LOCALHOST), prefix_length: 8 };

/// Builds a transaction that rewrites the base chains and keeps everything else.
pub(super) fn write(config: &FamilyConfig, more_services: &BTreeSet<Cidr>) -> Transaction {
    let family = config.family();
    let mut transaction = Transaction::new(super::id(family));
    transaction.table();
    for set in Set::ALL {
        transaction.set(set.name(), set.holds(family));
    }
    let set = |parts: &[u32]| SetType { key: joined(family, &[parts]), value: None, flags: 0 };
    transaction
        .set(SHAPES, SetType { value: Some((data_type::VERDICT, 0)), ..set(&EndpointChain::TYPE) });
    transaction.set(HAIRPIN, set(&[address_type(family); 2]));
    transaction.set(NODES, set(&[address_type(family)]));
    transaction.chain(GUARD);
    destinations(&mut transaction, config);
    sources(&mut transaction, config);
    mark_underlay(&mut transaction, config);
    super::reply_sources::write(&mut transaction, config);
    refusals(&mut transaction, config, more_services);
    refuse_other_dns_ports(&mut transaction, config);
    untracked(&mut transaction, config);
    translate_dns_port(&mut transaction, config);
    if family == Family::V4 {
        protect_loopback(&mut transaction);
    }
    transaction
}

/// Writes the rules for `loadBalancerSourceRanges`: one lookup per possible prefix length.
pub(super) fn guard(transaction: &mut Transaction, family: Family) {
    let packet = Packet(family);
    transaction.empty_chain(GUARD);
    for length in 0..=family.bits() {
        transaction.rule(GUARD, |it| {
            packet.service(it, ClientScope::Any);
            it.constant(packet.tail(), &u32::from(length).to_ne_bytes());
            packet.network(it, Source, length, Register(packet.tail().0 + 1));
            it.in_set(Set::Allowed.name(), packet.key()).verdict(Verdict::Return);
        });
    }
    transaction.rule(GUARD, |it| {
        it.verdict(Verdict::Drop);
    });
}

fn destinations(transaction: &mut Transaction, config: &FamilyConfig) {
    let packet = Packet(config.family());
    let to_its_shape = |it: &mut Expressions<'_>, side| {
        packet.service(it, side);
        it.value_by_map(Set::Services.name(), packet.key(), packet.tail())
            .verdict_by_map(SHAPES, packet.tail());
    };
    for (chain, hook) in [("prerouting", Hook::Prerouting), ("output", Hook::Output)] {
        // NF_IP_PRI_NAT_DST.
        transaction.base_chain(chain, "nat", hook, -100);
        transaction.rule(chain, |it| {
            packet.service(it, ClientScope::Any);
            it.in_set(Set::Guarded.name(), packet.key()).verdict(Verdict::Jump(GUARD));
        });
        if matches!(hook, Hook::Prerouting) {
            transaction.rule(chain, |it| {
                packet.within(it, Source, config.cluster_pods, false);
                to_its_shape(it, ClientScope::Outside);
            });
        }
        transaction.rule(chain, |it| to_its_shape(it, ClientScope::Any));
    }
}

fn sources(transaction: &mut Transaction, config: &FamilyConfig) {
    const CHAIN: &str = "postrouting";
    const META_OIFNAME: u32 = 7;
    let (family, packet) = (config.family(), Packet(config.family()));
    let from_the_node = |it: &mut Expressions<'_>| {
        it.constant(FIRST, &octets(config.node_address())).source(family.number(), FIRST);
    };
    // NF_IP_PRI_NAT_SRC.
    transaction.base_chain(CHAIN, "nat", Hook::Postrouting, 100);
    transaction.rule(CHAIN, |it| {
        packet.address(it, Source, FIRST);
        packet.address(it, Destination, Register(packet.words()));
        from_the_node(it.in_set(HAIRPIN, FIRST));
    });
    if family == Family::V4 {
        transaction.rule(CHAIN, |it| {
            packet.within(it.redirected(FIRST), Source, LOOPBACK, true);
            from_the_node(it);
        });
    }
    // Replies must return through this node, which reverses the DNAT.
    for to_pod in [true, false] {
        transaction.rule(CHAIN, |it| {
            packet.within(it.redirected(FIRST), Source, config.node_pods, false);
            packet.within(it, Destination, config.node_pods, false);
            packet.within(it, Destination, config.cluster_pods, to_pod);
            if to_pod {
                from_the_node(it);
            } else {
                it.masquerade();
            }
        });
    }
    for tunnel in [WIREGUARD_LINK, VXLAN_LINK] {
        transaction.rule(CHAIN, |rule| {
            rule.meta(FIRST, META_OIFNAME)
                .compare(FIRST, true, tunnel.as_bytes())
                .verdict(Verdict::Accept);
        });
    }
    transaction.rule(CHAIN, |it| {
        packet.address(it, Destination, FIRST);
        it.in_set(NODES, FIRST).verdict(Verdict::Accept);
    });
    transaction.rule(CHAIN, |it| {
        packet.within(it, Source, config.node_pods, true);
        packet.within(it, Destination, config.cluster_pods, false);
        it.masquerade();
    });
}

/// Keeps a pod's packets on the underlay if NAT gives them another source after routing. These are replies from a published port, whose
/// address a peer's tunnel may not accept, and connections that were masqueraded before their destination was known as a machine.
fn mark_underlay(transaction: &mut Transaction, config: &FamilyConfig) {
    const CHAIN: &str = "underlay";
    // NF_IP_PRI_MANGLE: after conntrack.
    transaction.base_chain(CHAIN, "filter", Hook::Prerouting, -150);
    let packet = Packet(config.family());
    transaction.rule(CHAIN, |rule| {
        packet.within(rule, Source, config.node_pods, true);
        rule.in_direction(FIRST, ct::REPLY).has_status(FIRST, ct::DESTINATION_NAT, true);
        rule.set_mark_bits(FIRST, UNDERLAY_MARK);
    });
    transaction.rule(CHAIN, |rule| {
        packet.within(rule, Source, config.node_pods, true);
        rule.in_direction(FIRST, ct::ORIGINAL).has_status(FIRST, ct::SOURCE_NAT, true);
        // Conntrack also changes only the source port, if two connections would clash.
        packet.is_masqueraded_outside(rule, config.node_pods);
        rule.set_mark_bits(FIRST, UNDERLAY_MARK);
    });
}

fn refusals(transaction: &mut Transaction, config: &FamilyConfig, more_services: &BTreeSet<Cidr>) {
    let (family, packet) = (config.family(), Packet(config.family()));
    let to_gone_pod = |it: &mut Expressions<'_>| {
        packet.within(it, Destination, config.node_pods, true);
        packet.is(it, Destination, config.node_address(), false);
        packet.address(it, Destination, Register(packet.words()));
        it.not_in_set(HAIRPIN, FIRST);
    };
    for (chain, hook) in [("forward", Hook::Forward), ("output-filter", Hook::Output)] {
        transaction.base_chain(chain, "filter", hook, 0);
        for services in [&config.services].into_iter().chain(more_services) {
            transaction.rule(chain, |it| {
                packet.within(it, Destination, *services, true);
                if let Some(dns) = config.dns {
                    packet.is(it, Destination, dns, false);
                }
                it.reject(family.number());
            });
        }
        // Reject traffic to a deleted pod, or its clients would wait until TCP retransmission times out.
        transaction.rule(chain, |it| {
            to_gone_pod(it);
            Packet::reset(it);
        });
        transaction.rule(chain, |it| {
            to_gone_pod(it);
            it.reject(family.number());
        });
    }
}

/// The DNS address is local, so it would otherwise lead to every server of the machine, past policies that exclude the machines.
fn refuse_other_dns_ports(transaction: &mut Transaction, config: &FamilyConfig) {
    const CHAIN: &str = "dns-filter";
    let Some(dns) = config.dns else { return };
    let (family, packet) = (config.family(), Packet(config.family()));
    transaction.base_chain(CHAIN, "filter", Hook::Input, 0);
    transaction.rule(CHAIN, |rule| {
        packet.is(rule, Destination, dns, false);
        rule.verdict(Verdict::Accept);
    });
    // The machine's own queries come from the DNS address, and their answers return to it.
    transaction.rule(CHAIN, |rule| {
        rule.meta(FIRST, META_IIF).compare(FIRST, true, &LOOPBACK_LINK.to_ne_bytes());
        rule.verdict(Verdict::Accept);
    });
    for protocol in [Protocol::Udp, Protocol::Tcp] {
        transaction.rule(CHAIN, |rule| {
            rule.protocol(FIRST).compare(FIRST, true, &[protocol.number()]);
            rule.payload(FIRST, Header::Transport, 2, 2).compare(FIRST, true, &53u16.to_be_bytes());
            rule.verdict(Verdict::Accept);
        });
    }
    transaction.rule(CHAIN, Packet::reset);
    transaction.rule(CHAIN, |rule| {
        rule.reject(family.number());
    });
}

fn untracked(transaction: &mut Transaction, config: &FamilyConfig) {
    let Some(dns) = config.dns else { return };
    for (chain, hook) in [("raw-prerouting", Hook::Prerouting), ("raw-output", Hook::Output)] {
        // NF_IP_PRI_RAW: before conntrack.
        transaction.base_chain(chain, "filter", hook, -300);
        // Cluster DNS queries and responses.
        for (end, port_offset) in [(Destination, 2), (Source, 0)] {
            transaction.rule(chain, |it| {
                Packet(config.family()).is(it, end, dns, true);
                it.payload(FIRST, Header::Transport, port_offset, 2);
                it.compare(FIRST, true, &53u16.to_be_bytes()).no_track();
            });
        }
    }
}

/// Maps port 53 of the cluster DNS address to [`DNS_LISTEN_PORT`], without conntrack. All other chains see port 53.
fn translate_dns_port(transaction: &mut Transaction, config: &FamilyConfig) {
    const TCP: u8 = 6;
    const UDP: u8 = 17;
    const TCP_CHECKSUM: u32 = 16;
    const UDP_CHECKSUM: u32 = 6;
    let Some(dns) = config.dns else { return };
    for (chain, hook, priority, end, port_offset, [from, to]) in [
        ("dns-input", Hook::Input, 400, Destination, 2, [53, DNS_LISTEN_PORT]),
        ("dns-output", Hook::Output, -350, Source, 0, [DNS_LISTEN_PORT, 53]),
    ] {
        transaction.base_chain(chain, "filter", hook, priority);
        for (protocol, checksum_offset) in
            [(TCP, Some(TCP_CHECKSUM)), (UDP, None), (UDP, Some(UDP_CHECKSUM))]
        {
            transaction.rule(chain, |it| {
                Packet(config.family()).is(it, end, dns, true);
                it.protocol(FIRST).compare(FIRST, true, &[protocol]);
                it.payload(FIRST, Header::Transport, port_offset, 2).compare(
                    FIRST,
                    true,
                    &from.to_be_bytes(),
                );
                if checksum_offset.is_none() {
                    // Zero means that the datagram has no checksum.
                    it.payload(FIRST, Header::Transport, UDP_CHECKSUM, 2)
                        .compare(FIRST, true, &[0; 2]);
                }
                it.constant(FIRST, &to.to_be_bytes()).set_port(FIRST, port_offset, checksum_offset);
            });
        }
    }
}

/// Protects loopback listeners from pods (CVE-2020-8558). Pod interfaces use `route_localnet` for host ports on 127.0.0.1, but loopback
/// addresses may appear on them only through NAT.
fn protect_loopback(transaction: &mut Transaction) {
    const CHAIN: &str = "raw-loopback";
    transaction.base_chain(CHAIN, "filter", Hook::Prerouting, -300);
    for end in [Source, Destination] {
        transaction.rule(CHAIN, |it| {
            Packet(Family::V4).within(it, end, LOOPBACK, true);
            it.meta(FIRST, META_IIF)
                .compare(FIRST, false, &LOOPBACK_LINK.to_ne_bytes())
                .verdict(Verdict::Drop);
        });
    }
}
