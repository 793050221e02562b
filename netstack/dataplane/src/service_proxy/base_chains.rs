//! The nftables sets and base chains of the Service proxy (the counterpart of kube-proxy) that do not depend on any
//! Service. The table lists each chain and what it does.
//!
//! ```text
//! prerouting, output (nat)     Service address and port, or else that address alone → its endpoint chain
//! postrouting (nat)            hairpin traffic, or a client at 127.0.0.1 → SNAT to the node's pod address
//!                              external client to a remote endpoint → SNAT to an address of this node
//!                              pod to anything but a pod, the tunnel or the set "nodes" → masquerade
//! underlay                     pod's packet that will get another source → mark it to bypass the tunnel to other machines
//! forward, output-filter       unassigned Service address → reject
//!                              local pod address not in set "hairpin" (no such pod) → reset or reject
//! dns-filter                   to the DNS address, but not to port 53 → reject
//! dns-input                    port 53 of the DNS address → the server's port
//! raw-prerouting               the DNS address bypasses conntrack;  127.0.0.0/8 is accepted from loopback only
//! raw-output                   the DNS server's port → 53;  reply sources;  the DNS address bypasses conntrack
//! ```
//!
//! Every packet runs each base chain of its hooks, and a tunnelled packet does so twice. So rules share a base chain
//! where their priorities allow it.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use podium_link::Cidr;

use super::elements::{ClientScope, Set, address_type, joined};
use super::endpoint_chains::{EndpointChain, SHAPES};
use super::packet::AddressField::{Destination, Source};
use super::packet::Packet;
use super::{HAIRPIN, NODES};
use crate::ip_family::{Family, FamilyConfig, octets};
use crate::nft::expression::Operator::{Equal, NotEqual};
use crate::nft::expression::{Expressions, Header, Register, Verdict, ct};
use crate::nft::transaction::{DataType, Hook, SetType, Transaction};
use crate::overlay::{UNDERLAY_MARK, VXLAN_LINK, WIREGUARD_LINK};
use crate::{DNS_LISTEN_PORT, Protocol};

const GUARD: &str = "guard";
/// The chain that resets TCP connections and rejects other packets.
const REFUSE: &str = "refuse";
const RAW_PREROUTING: &str = "raw-prerouting";
pub(super) const RAW_OUTPUT: &str = "raw-output";
const META_IIF: u32 = 4;
const LOOPBACK_LINK: u32 = 1;
const FIRST: Register = Packet::FIRST;
const LOOPBACK: Cidr = Cidr { address: IpAddr::V4(Ipv4Addr::LOCALHOST), prefix_length: 8 };

/// Builds a transaction that rewrites the base chains and keeps everything else.
pub(super) fn write(config: &FamilyConfig, additional_services: &BTreeSet<Cidr>) -> Transaction {
    let family = config.family();
    let mut transaction = Transaction::new(super::table_id(family));
    transaction.table();
    for set in Set::ALL {
        transaction.set(set.name(), set.set_type(family));
    }
    let set = |parts: &[u32]| SetType { key: joined(family, &[parts]), value: None, flags: 0 };
    transaction
        .set(SHAPES, SetType { value: Some(DataType::VERDICT), ..set(&EndpointChain::TYPE) });
    transaction.set(HAIRPIN, set(&[address_type(family); 2]));
    transaction.set(NODES, set(&[address_type(family)]));
    transaction.chain(GUARD);
    write_dnat(&mut transaction, config);
    write_snat(&mut transaction, config);
    mark_underlay(&mut transaction, config);
    write_rejects(&mut transaction, config, additional_services);
    refuse_other_dns_ports(&mut transaction, config);
    // NF_IP_PRI_RAW: before conntrack.
    transaction.base_chain(RAW_PREROUTING, "filter", Hook::Prerouting, -300);
    // Before all other output chains, which must see the rewritten addresses and ports.
    transaction.base_chain(RAW_OUTPUT, "filter", Hook::Output, -350);
    translate_dns_port(&mut transaction, config);
    super::reply_sources::write(&mut transaction, config);
    exempt_dns_from_conntrack(&mut transaction, config);
    if family == Family::V4 {
        protect_loopback(&mut transaction);
    }
    transaction
}

/// Writes the rules for `loadBalancerSourceRanges`: one lookup per possible prefix length.
pub(super) fn write_guard(transaction: &mut Transaction, family: Family) {
    let packet = Packet(family);
    transaction.empty_chain(GUARD);
    for length in 0..=family.bits() {
        transaction.rule(GUARD, |rule| {
            packet.service(rule, ClientScope::Any);
            rule.constant(packet.tail(), &u32::from(length).to_ne_bytes());
            packet.network(rule, Source, length, Register(packet.tail().0 + 1));
            rule.in_set(Set::Allowed.name(), packet.key()).verdict(Verdict::Return);
        });
    }
    transaction.rule(GUARD, |rule| {
        rule.verdict(Verdict::Drop);
    });
}

/// Writes the chains that send a new connection to a Service to its endpoint chain.
fn write_dnat(transaction: &mut Transaction, config: &FamilyConfig) {
    let packet = Packet(config.family());
    let go_to_endpoint_chain = |rule: &mut Expressions<'_>, scope| {
        packet.service(rule, scope);
        rule.value_by_map(Set::Services.name(), packet.key(), packet.tail())
            .verdict_by_map(SHAPES, packet.tail());
    };
    for (chain, hook) in [("prerouting", Hook::Prerouting), ("output", Hook::Output)] {
        // NF_IP_PRI_NAT_DST.
        transaction.base_chain(chain, "nat", hook, -100);
        transaction.rule(chain, |rule| {
            packet.service(rule, ClientScope::Any);
            rule.in_set(Set::Guarded.name(), packet.key()).verdict(Verdict::Jump(GUARD));
        });
        if matches!(hook, Hook::Prerouting) {
            transaction.rule(chain, |rule| {
                packet.match_range(rule, Source, config.cluster_pods, NotEqual);
                go_to_endpoint_chain(rule, ClientScope::Outside);
            });
        }
        for scope in [ClientScope::Any, ClientScope::AnyPort] {
            transaction.rule(chain, |rule| go_to_endpoint_chain(rule, scope));
        }
    }
}

/// Writes the chain that rewrites the source address where replies would not return otherwise.
fn write_snat(transaction: &mut Transaction, config: &FamilyConfig) {
    const CHAIN: &str = "postrouting";
    const META_OIFNAME: u32 = 7;
    let family = config.family();
    let packet = Packet(family);
    let snat_to_node = |rule: &mut Expressions<'_>| {
        rule.constant(FIRST, &octets(config.node_address())).source(family.number(), FIRST);
    };
    // NF_IP_PRI_NAT_SRC.
    transaction.base_chain(CHAIN, "nat", Hook::Postrouting, 100);
    // Hairpin traffic: a pod reaches itself through a Service.
    transaction.rule(CHAIN, |rule| {
        packet.address(rule, Source, FIRST);
        packet.address(rule, Destination, Register(packet.address_registers()));
        snat_to_node(rule.in_set(HAIRPIN, FIRST));
    });
    // A pod cannot reply to a loopback address.
    if family == Family::V4 {
        transaction.rule(CHAIN, |rule| {
            packet.match_range(rule.redirected(FIRST), Source, LOOPBACK, Equal);
            snat_to_node(rule);
        });
    }
    // Replies must return through this node, which reverses the DNAT.
    for to_pod in [true, false] {
        transaction.rule(CHAIN, |rule| {
            packet.match_range(rule.redirected(FIRST), Source, config.node_pods, NotEqual);
            packet.match_range(rule, Destination, config.node_pods, NotEqual);
            let operator = if to_pod { Equal } else { NotEqual };
            packet.match_range(rule, Destination, config.cluster_pods, operator);
            if to_pod {
                snat_to_node(rule);
            } else {
                rule.masquerade();
            }
        });
    }
    // Traffic into a tunnel or to a node keeps its source. Other pod traffic that leaves the cluster is masqueraded.
    for tunnel in [WIREGUARD_LINK, VXLAN_LINK] {
        transaction.rule(CHAIN, |rule| {
            rule.meta(FIRST, META_OIFNAME)
                .compare(FIRST, Equal, tunnel.as_bytes())
                .verdict(Verdict::Accept);
        });
    }
    transaction.rule(CHAIN, |rule| {
        packet.address(rule, Destination, FIRST);
        rule.in_set(NODES, FIRST).verdict(Verdict::Accept);
    });
    transaction.rule(CHAIN, |rule| {
        packet.match_range(rule, Source, config.node_pods, Equal);
        packet.match_range(rule, Destination, config.cluster_pods, NotEqual);
        rule.masquerade();
    });
}

/// Keeps a pod's packets on the underlay if NAT gives them another source after routing. These are replies from a
/// published port, whose address a peer's tunnel may not accept, and connections that were masqueraded before their
/// destination was known as a machine.
fn mark_underlay(transaction: &mut Transaction, config: &FamilyConfig) {
    const CHAIN: &str = "underlay";
    // NF_IP_PRI_MANGLE: after conntrack.
    transaction.base_chain(CHAIN, "filter", Hook::Prerouting, -150);
    let packet = Packet(config.family());
    transaction.rule(CHAIN, |rule| {
        packet.match_range(rule, Source, config.node_pods, Equal);
        rule.in_direction(FIRST, ct::REPLY).has_status(FIRST, ct::DESTINATION_NAT, true);
        rule.set_mark_bits(FIRST, UNDERLAY_MARK);
    });
    transaction.rule(CHAIN, |rule| {
        packet.match_range(rule, Source, config.node_pods, Equal);
        rule.in_direction(FIRST, ct::ORIGINAL).has_status(FIRST, ct::SOURCE_NAT, true);
        // Conntrack also changes only the source port, if two connections would clash.
        packet.is_masqueraded_outside(rule, config.node_pods);
        rule.set_mark_bits(FIRST, UNDERLAY_MARK);
    });
}

/// Writes the chains that reject packets to unassigned Service addresses and to deleted pods.
fn write_rejects(
    transaction: &mut Transaction,
    config: &FamilyConfig,
    additional_services: &BTreeSet<Cidr>,
) {
    let family = config.family();
    let packet = Packet(family);
    transaction.chain(REFUSE);
    transaction.empty_chain(REFUSE);
    transaction.rule(REFUSE, Packet::reset);
    transaction.rule(REFUSE, |rule| {
        rule.reject(family.number());
    });
    for (chain, hook) in [("forward", Hook::Forward), ("output-filter", Hook::Output)] {
        transaction.base_chain(chain, "filter", hook, 0);
        for services in [&config.services].into_iter().chain(additional_services) {
            transaction.rule(chain, |rule| {
                packet.match_range(rule, Destination, *services, Equal);
                if let Some(dns) = config.dns {
                    packet.match_address(rule, Destination, dns, NotEqual);
                }
                rule.reject(family.number());
            });
        }
        // Reject traffic to a deleted pod, or its clients would wait until TCP retransmission times out.
        transaction.rule(chain, |rule| {
            packet.match_range(rule, Destination, config.node_pods, Equal);
            packet.match_address(rule, Destination, config.node_address(), NotEqual);
            // The hairpin set holds each existing pod's address twice, so it also tells whether a pod exists.
            packet.address(rule, Destination, Register(packet.address_registers()));
            rule.not_in_set(HAIRPIN, FIRST).verdict(Verdict::Goto(REFUSE));
        });
    }
}

/// Rejects packets to any port but 53 of the cluster DNS address. That address is local, so it would otherwise lead to
/// every server of the machine, past policies that exclude the machines.
fn refuse_other_dns_ports(transaction: &mut Transaction, config: &FamilyConfig) {
    const CHAIN: &str = "dns-filter";
    let Some(dns) = config.dns else { return };
    let packet = Packet(config.family());
    transaction.base_chain(CHAIN, "filter", Hook::Input, 0);
    transaction.rule(CHAIN, |rule| {
        packet.match_address(rule, Destination, dns, NotEqual);
        rule.verdict(Verdict::Accept);
    });
    // The machine's own queries come from the DNS address, and their answers return to it.
    transaction.rule(CHAIN, |rule| {
        rule.meta(FIRST, META_IIF).compare(FIRST, Equal, &LOOPBACK_LINK.to_ne_bytes());
        rule.verdict(Verdict::Accept);
    });
    for protocol in [Protocol::Udp, Protocol::Tcp] {
        transaction.rule(CHAIN, |rule| {
            rule.protocol(FIRST).compare(FIRST, Equal, &[protocol.number()]);
            rule.payload(FIRST, Header::Transport, 2, 2).compare(
                FIRST,
                Equal,
                &53u16.to_be_bytes(),
            );
            rule.verdict(Verdict::Accept);
        });
    }
    transaction.rule(CHAIN, |rule| {
        rule.verdict(Verdict::Goto(REFUSE));
    });
}

fn exempt_dns_from_conntrack(transaction: &mut Transaction, config: &FamilyConfig) {
    let Some(dns) = config.dns else { return };
    for chain in [RAW_PREROUTING, RAW_OUTPUT] {
        // Cluster DNS queries and responses.
        for (field, port_offset) in [(Destination, 2), (Source, 0)] {
            transaction.rule(chain, |rule| {
                Packet(config.family()).match_address(rule, field, dns, Equal);
                rule.payload(FIRST, Header::Transport, port_offset, 2);
                rule.compare(FIRST, Equal, &53u16.to_be_bytes()).no_track();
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
    // Queries are rewritten after the other input chains, and responses before the other output chains.
    transaction.base_chain("dns-input", "filter", Hook::Input, 400);
    for (base_chain, chain, field, port_offset, [from, to]) in [
        ("dns-input", "dns-query", Destination, 2, [53, DNS_LISTEN_PORT]),
        (RAW_OUTPUT, "dns-response", Source, 0, [DNS_LISTEN_PORT, 53]),
    ] {
        transaction.chain(chain);
        transaction.empty_chain(chain);
        transaction.rule(base_chain, |rule| {
            Packet(config.family()).match_address(rule, field, dns, Equal);
            rule.verdict(Verdict::Jump(chain));
        });
        for (protocol, checksum_offset) in
            [(TCP, Some(TCP_CHECKSUM)), (UDP, None), (UDP, Some(UDP_CHECKSUM))]
        {
            transaction.rule(chain, |rule| {
                rule.protocol(FIRST).compare(FIRST, Equal, &[protocol]);
                rule.payload(FIRST, Header::Transport, port_offset, 2).compare(
                    FIRST,
                    Equal,
                    &from.to_be_bytes(),
                );
                if checksum_offset.is_none() {
                    // Zero means that the datagram has no checksum.
                    rule.payload(FIRST, Header::Transport, UDP_CHECKSUM, 2)
                        .compare(FIRST, Equal, &[0; 2]);
                }
                rule.constant(FIRST, &to.to_be_bytes()).set_port(
                    FIRST,
                    port_offset,
                    checksum_offset,
                );
            });
        }
    }
}

/// Protects loopback listeners from pods (CVE-2020-8558). Pod interfaces use `route_localnet` for host ports on
/// 127.0.0.1, but loopback addresses may appear on them only through NAT.
fn protect_loopback(transaction: &mut Transaction) {
    for field in [Source, Destination] {
        transaction.rule(RAW_PREROUTING, |rule| {
            Packet(Family::V4).match_range(rule, field, LOOPBACK, Equal);
            rule.meta(FIRST, META_IIF)
                .compare(FIRST, NotEqual, &LOOPBACK_LINK.to_ne_bytes())
                .verdict(Verdict::Drop);
        });
    }
}
