//! The nftables sets and chains of the NetworkPolicy firewall that do not depend on any policy or pod.
//!
//! The table lists each chain and its checks in order. Quoted words are the names of sets, maps and other chains.
//!
//! ```text
//! arriving (before conntrack)  pod interface . source not in "links" → drop;  node-to-node tunnel traffic is untracked
//! entering (before DNAT)       to a pod or cluster IP → "inward": not from a pod, tunnel or node → drop
//! input                        VXLAN not from a node → drop;  initiated by a pod → replica port, "sender";  "judged"
//! forward                      marked, or a mount of a shared volume → accept;  replica port;  metadata;  "client";  "server";  "judged"
//! output                       tunnel traffic to a pod address → drop;  port of a shared volume → drop
//!                              from the gateway, or from DNS to a local pod → "gateway";  from DNS or a download → "confined"
//! confined                     metadata
//! gateway                      marked → accept;  replica port;  metadata;  "server";  "judged"
//! departing                    to a pod address → "to-pods": not through a pod, tunnel or local interface → drop
//! postrouting                  from the gateway or DNS to a pod → SNAT to its own address
//! departed (after SNAT)        from a pod address → "to-pods"
//! judged                       the generation changed during evaluation → drop;  otherwise mark
//! client, sender               address → map "egress" → the pod's chain;  no entry → drop
//! server, receiver             the same with the map "ingress"
//! ```

use std::net::{IpAddr, Ipv6Addr};

use podium_link::Cidr;
use podium_sandbox::{DNS_USER, DOWNLOAD_USER, METADATA_SERVICES};

use super::drops::{self, DropReason};
use super::matches::{AddressField, Chain, ConntrackState, ICMPV6, Match, address_type, table_of};
use super::{NetworkRanges, Ports};
use crate::ip_family::octets;
use crate::nft::expression::Operator::{Equal, NotEqual};
use crate::nft::expression::{Register, Verdict};
use crate::nft::message::Kind;
use crate::nft::transaction::{DataType, Hook, SetType, Transaction, Value, data_type};
use crate::overlay::{OverlayMode, VXLAN_PORT};
use crate::pods::LINK_PREFIX;
use crate::shared_volumes::MOUNTS_LINK;
use crate::{Family, NODE_LINK, Protocol, dns_source_address, node_address, shared_volumes};

/// The set of valid pairs of pod interface and source address.
pub(super) const LINKS: &str = "links";
/// The addresses of the cluster's machines.
pub(super) const NODES: &str = "nodes";
/// The addresses of pods that may reach cloud metadata services.
pub(super) const METADATA: &str = "metadata";
/// The map from a pod address to its ingress rules.
pub(super) const INGRESS: &str = "ingress";
/// The map from a pod address to its egress rules.
pub(super) const EGRESS: &str = "egress";
/// The set that holds only the current rule generation: the conntrack mark of connections that the current rules
/// allowed.
const GENERATION: &str = "generation";

/// The hook priority after defragmentation and before the raw chains, so that a spoofed packet cannot affect a
/// conntrack entry.
const BEFORE_CONNTRACK: i32 = -310;
/// The hook priority `NF_IP_PRI_MANGLE`: after conntrack and before DNAT.
const BEFORE_SERVICES: i32 = -150;
/// The hook priority after the Service proxy's filter chain, which rejects traffic to deleted pods.
const AFTER_REJECTS: i32 = 10;
/// The hook priority before the Service proxy's SNAT.
const BEFORE_MASQUERADE: i32 = 90;
/// The hook priority after all SNAT.
const AFTER_MASQUERADE: i32 = 110;

/// The blocked ports of a metadata address: all TCP ports except DNS. Some clouds serve DNS and NTP at that address.
const METADATA_PORTS: [Ports; 2] = [
    Ports { protocol: Protocol::Tcp, first: 0, last: 52 },
    Ports { protocol: Protocol::Tcp, first: 54, last: u16::MAX },
];

/// The NVMe/TCP port on which a node exports volume replicas, at its own address in its pod CIDR.
const REPLICA_PORT: u16 = 4420;
/// The ports of shared volumes at that address, which only the nodes' mounts of such volumes may reach.
const EXPORT_PORTS: Ports = Ports {
    protocol: Protocol::Tcp,
    first: shared_volumes::FIRST_PORT,
    last: shared_volumes::LAST_PORT,
};
/// The ports at that address which no pod may reach.
const VOLUME_PORTS: [Ports; 2] =
    [Ports { protocol: Protocol::Tcp, first: REPLICA_PORT, last: REPLICA_PORT }, EXPORT_PORTS];

/// A builder for the fixed part of one IP family's table.
pub(super) struct BaseChains<'a> {
    pub(super) change: &'a mut Transaction,
    pub(super) family: Family,
    pub(super) networks: &'a NetworkRanges,
}

impl BaseChains<'_> {
    /// Writes all fixed sets and chains into a table that has no rules.
    pub(super) fn write(&mut self, generation: u32) {
        self.write_sets();
        drops::write(self.change, self.family);
        self.change.chain("judged");
        self.write_arriving();
        self.block_replica_port();
        self.write_input();
        if let Some(node_pods) = self.node_pods() {
            self.write_entering();
            self.write_departing();
            self.write_lookups();
            self.write_gateway(node_pods);
            self.change.base_chain("forward", "filter", Hook::Forward, AFTER_REJECTS);
        }
        self.write_generation(generation);
    }

    /// Rewrites the chains that depend on the rule generation, the conntrack mark of allowed connections. The chains
    /// `sender` and `receiver` check packets without a conntrack entry, `client` and `server` check connections, and
    /// `judged` marks a connection that has passed.
    pub(super) fn write_generation(&mut self, generation: u32) {
        self.write_mark_chain(generation);
        let Some(node_pods) = self.node_pods() else { return };
        let is_vxlan = self.networks.overlay == OverlayMode::Vxlan;
        let mut chain = self.policy_chain("forward", generation);
        if is_vxlan {
            // A forwarded packet could be masqueraded to this node's address and pass for tunnel traffic.
            chain.then(DropReason::Tunnel.verdict(), |rule| {
                rule.destination_port(Protocol::Udp, VXLAN_PORT)
                    .address_in_set(AddressField::Destination, NODES);
            });
        }
        // Hairpin traffic: a pod reaches itself through a Service.
        chain.then(Verdict::Accept, |rule| {
            rule.interface_owns(AddressField::Destination, LINKS);
        });
        for (field, next) in
            [(AddressField::Source, "sender"), (AddressField::Destination, "receiver")]
        {
            chain.then(Verdict::Jump(next), |rule| {
                rule.in_state(ConntrackState::Without).address_in_range(field, node_pods);
            });
        }
        for (field, next) in [(AddressField::Client, "client"), (AddressField::Server, "server")] {
            chain.then(Verdict::Jump(next), |rule| {
                rule.address_in_range(field, node_pods);
            });
        }
        chain.otherwise(Verdict::Goto("judged"));

        let mut chain = self.policy_chain("gateway", generation);
        chain.then(Verdict::Jump("server"), |rule| {
            rule.address_in_range(AddressField::Server, node_pods).address(
                AddressField::Server,
                NotEqual,
                &octets(node_address(node_pods)),
            );
        });
        chain.otherwise(Verdict::Goto("judged"));
    }

    /// Writes the chain that marks allowed connections. It drops a packet if the rules changed during its evaluation: a
    /// packet keeps its initial rules but sees the current sets, so it could combine an old egress verdict with a new
    /// ingress verdict.
    fn write_mark_chain(&mut self, generation: u32) {
        let table = table_of(self.family).name;
        let key = generation.to_ne_bytes();
        self.change.batch.delete(Kind::DeleteElement, |message| {
            message.string(1, table).string(2, GENERATION);
        });
        self.change.add_elements(GENERATION, [(key, Value::None)]);
        self.change.empty_chain("judged");
        let mut chain = self.chain("judged");
        chain.then(Verdict::Drop, |rule| {
            rule.expressions.constant(Register(0), &key).not_in_set(GENERATION, Register(0));
        });
        chain.rule(|rule| rule.mark(generation));
    }

    /// Flushes a chain and adds the rules that pods and the gateway share: accept a connection already marked as
    /// allowed in this `generation`, and check access to the volume replication port and to the cloud metadata
    /// services.
    fn policy_chain<'a>(&'a mut self, name: &'a str, generation: u32) -> Chain<'a> {
        let metadata_services = self.metadata_services();
        self.change.empty_chain(name);
        let mut chain = self.chain(name);
        chain.then(Verdict::Accept, |rule| {
            rule.marked(generation);
        });
        chain.then(Verdict::Accept, |rule| {
            rule.input_interface(Equal, MOUNTS_LINK);
        });
        chain.then(Verdict::Accept, |rule| {
            rule.output_interface(MOUNTS_LINK).reply_direction();
        });
        for ports in VOLUME_PORTS {
            chain.then(Verdict::Jump("to-copies"), |rule| {
                rule.destination_ports(ports);
            });
        }
        for service in metadata_services {
            chain.then(Verdict::Jump("to-metadata"), |rule| {
                rule.address(AddressField::Server, Equal, &octets(service));
            });
        }
        chain
    }

    /// Creates the fixed sets: the current rule generation, pods' interface and address pairs, node addresses, pods
    /// with metadata access, and the maps from a pod address to its ingress and egress verdicts.
    fn write_sets(&mut self) {
        // The nftables type of an interface name, which takes 16 bytes.
        const LINK_NAME: u32 = 41;
        let key = address_type(self.family);
        let link = DataType { id: data_type::joined(&[LINK_NAME, key.id]), bytes: 16 + key.bytes };
        let verdict = Some(DataType::VERDICT);
        for (name, key, value) in [
            (GENERATION, DataType::MARK, None),
            (LINKS, link, None),
            (NODES, key, None),
            (METADATA, key, None),
            (INGRESS, key, verdict),
            (EGRESS, key, verdict),
        ] {
            self.change.set(name, SetType { key, value, flags: 0 });
        }
    }

    /// Writes the check of pods' source addresses, and exempts tunnel traffic from conntrack.
    fn write_arriving(&mut self) {
        let family = self.family;
        let mut chain = self.new_chain("from-pod");
        chain.then(Verdict::Accept, |rule| {
            rule.interface_owns(AddressField::Source, LINKS);
        });
        if family == Family::V6 {
            // These sources are never routed. Other ICMPv6 that a kernel sends on a new interface is dropped without a
            // record.
            let link_local = Cidr::new(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0).into(), 10);
            for range in [link_local, Cidr::new(Ipv6Addr::UNSPECIFIED.into(), 128)] {
                chain.then(Verdict::Accept, |rule| {
                    rule.address_in_range(AddressField::Source, range).neighbour_discovery();
                });
                chain.then(Verdict::Drop, |rule| {
                    rule.address_in_range(AddressField::Source, range)
                        .transport_protocol(Equal, ICMPV6);
                });
            }
        }
        chain.otherwise(DropReason::Source.verdict());
        self.change.base_chain("arriving", "filter", Hook::Prerouting, BEFORE_CONNTRACK);
        self.chain("arriving").then(Verdict::Goto("from-pod"), |rule| {
            rule.input_interface(Equal, LINK_PREFIX);
        });
        let Some(port) = self.networks.overlay.port() else { return };
        self.change.base_chain("leaving", "filter", Hook::Output, BEFORE_CONNTRACK);
        for name in ["arriving", "leaving"] {
            self.chain(name).rule(|rule| {
                between_nodes(rule, port);
                rule.expressions.no_track();
            });
        }
    }

    /// Writes the rules that drop packets from outside the cluster to pod IPs and cluster IPs.
    fn write_entering(&mut self) {
        let Self { networks, family, .. } = *self;
        let mut chain = self.new_chain("inward");
        chain.then(Verdict::Accept, |rule| {
            rule.in_state(ConntrackState::Known);
        });
        let tunnel = networks.overlay.link();
        for link in [LINK_PREFIX, "lo\0", MOUNTS_LINK].into_iter().chain(tunnel) {
            chain.then(Verdict::Accept, |rule| {
                rule.input_interface(Equal, link);
            });
        }
        if tunnel.is_none() {
            // Without a tunnel, only the source address distinguishes a node from an external host.
            for range in of_family(&networks.cluster_pods, family) {
                chain.then(Verdict::Accept, |rule| {
                    rule.address_in_range(AddressField::Source, range);
                });
            }
            chain.then(Verdict::Accept, |rule| {
                rule.address_in_set(AddressField::Source, NODES);
            });
        }
        chain.otherwise(DropReason::Stranger.verdict());
        self.change.base_chain("entering", "filter", Hook::Prerouting, BEFORE_SERVICES);
        for range in
            of_family(&networks.cluster_pods, family).chain(of_family(&networks.services, family))
        {
            self.chain("entering").then(Verdict::Goto("inward"), |rule| {
                rule.address_in_range(AddressField::Destination, range);
            });
        }
    }

    /// Writes the rules that keep pod traffic in the overlay tunnel. Without them, a host on the LAN could divert it by
    /// injecting a more specific route by router advertisement or DHCP, and packets that conntrack finds invalid would
    /// leave without being masqueraded.
    fn write_departing(&mut self) {
        let Self { networks, family, .. } = *self;
        let Some(tunnel) = networks.overlay.link() else { return };
        let mut chain = self.new_chain("to-pods");
        for link in [LINK_PREFIX, tunnel, "lo\0", NODE_LINK, MOUNTS_LINK] {
            chain.then(Verdict::Accept, |rule| {
                rule.output_interface(link);
            });
        }
        chain.otherwise(Verdict::Drop);
        self.change.base_chain("departing", "filter", Hook::Postrouting, AFTER_REJECTS);
        self.change.base_chain("departed", "filter", Hook::Postrouting, AFTER_MASQUERADE);
        for range in of_family(&networks.cluster_pods, family) {
            self.chain("departed").then(Verdict::Goto("to-pods"), |rule| {
                rule.address_in_range(AddressField::Source, range);
            });
            self.chain("departing").then(Verdict::Goto("to-pods"), |rule| {
                rule.address_in_range(AddressField::Destination, range);
            });
        }
    }

    /// Writes the rules for packets from pods and tunnels to the node itself. The chain `sender` applies the sending
    /// pod's egress policy, `to-copies` guards the volume replication port, and `judged` marks a connection that has
    /// passed.
    fn write_input(&mut self) {
        let family = self.family;
        let is_vxlan = self.networks.overlay == OverlayMode::Vxlan;
        self.write_lookup("sender", AddressField::Source, EGRESS);
        self.change.base_chain("input", "filter", Hook::Input, AFTER_REJECTS);
        let mut chain = self.chain("input");
        if is_vxlan {
            chain.then(Verdict::Accept, |rule| between_nodes(rule, VXLAN_PORT));
            chain.then(DropReason::Tunnel.verdict(), |rule| {
                rule.destination_port(Protocol::Udp, VXLAN_PORT);
            });
        }
        chain.then(Verdict::Accept, |rule| {
            rule.input_interface(NotEqual, LINK_PREFIX);
        });
        chain.then(Verdict::Accept, |rule| {
            rule.reply_direction();
        });
        if family == Family::V6 {
            chain.then(Verdict::Accept, |rule| {
                rule.neighbour_discovery();
            });
        }
        for ports in VOLUME_PORTS {
            chain.then(Verdict::Jump("to-copies"), |rule| {
                rule.destination_ports(ports);
            });
        }
        chain.otherwise(Verdict::Jump("sender"));
        chain.otherwise(Verdict::Goto("judged"));
    }

    /// Blocks pod access to the ports of volumes on the source node, after DNAT. The destination node could not tell
    /// a masqueraded packet from node traffic.
    fn block_replica_port(&mut self) {
        let Self { networks, family, .. } = *self;
        let node_pods = self.node_pods();
        let mut chain = self.new_chain("to-copies");
        let Some(node_pods) = node_pods else { return };
        // The client of a NodePort gets a node's address, and keeps its own port.
        chain.then(Verdict::Return, |rule| {
            rule.reply_direction();
        });
        for range in of_family(&networks.cluster_pods, family) {
            chain.then(DropReason::Copies.verdict(), |rule| {
                rule.address_in_range(AddressField::Destination, range)
                    .is_node_address(AddressField::Destination, node_pods);
            });
        }
    }

    fn write_lookups(&mut self) {
        self.write_lookup("receiver", AddressField::Destination, INGRESS);
        self.write_lookup("client", AddressField::Client, EGRESS);
        self.write_lookup("server", AddressField::Server, INGRESS);
        let mut chain = self.new_chain("to-metadata");
        chain.then(Verdict::Return, |rule| {
            rule.address_in_set(AddressField::Client, METADATA);
        });
        for ports in METADATA_PORTS {
            chain.then(DropReason::Metadata.verdict(), |rule| {
                rule.served_at(ports);
            });
        }
    }

    /// Writes a chain that applies the verdict of `map` for an address, and drops packets of unknown pods.
    fn write_lookup(&mut self, name: &str, field: AddressField, map: &str) {
        let mut chain = self.new_chain(name);
        chain.rule(|rule| rule.by_map(field, map));
        chain.otherwise(DropReason::Closed.verdict());
    }

    /// Subjects the gateway (the Ingress proxy) and cluster DNS to ingress policies. Each gets a dedicated source
    /// address, so that other nodes can identify its packets.
    fn write_gateway(&mut self, node_pods: Cidr) {
        let Self { networks, family, .. } = *self;
        let metadata_services = self.metadata_services();
        let mut chain = self.new_chain("confined");
        for service in metadata_services {
            chain.then(Verdict::Jump("to-metadata"), |rule| {
                rule.address(AddressField::Destination, Equal, &octets(service));
            });
        }
        self.change.chain("gateway");
        self.change.base_chain("output", "filter", Hook::Output, AFTER_REJECTS);
        let mut chain = self.chain("output");
        if let Some(port) = networks.overlay.port() {
            // A peer that advertises a pod address as its endpoint would make the tunnel encapsulate its own packets in
            // a loop.
            for range in of_family(&networks.cluster_pods, family) {
                chain.then(Verdict::Drop, |rule| {
                    rule.source_port(Protocol::Udp, port)
                        .address_in_range(AddressField::Destination, range);
                });
            }
        }
        // Replies to a pod are covered by the evaluation of the pod's own packets.
        chain.then(Verdict::Accept, |rule| {
            rule.reply_direction();
        });
        chain.then(Verdict::Jump("to-copies"), |rule| {
            rule.destination_ports(EXPORT_PORTS);
        });
        chain.then(Verdict::Goto("gateway"), |rule| {
            rule.sent_by(networks.gateway_user);
        });
        // Its answers to pods are untracked, so they have no server.
        chain.then(Verdict::Goto("gateway"), |rule| {
            rule.sent_by(DNS_USER).address_in_range(AddressField::Server, node_pods);
        });
        for user in [DNS_USER, DOWNLOAD_USER] {
            chain.then(Verdict::Goto("confined"), |rule| {
                rule.sent_by(user);
            });
        }
        self.change.base_chain("postrouting", "nat", Hook::Postrouting, BEFORE_MASQUERADE);
        let sources = [
            (networks.gateway_user, node_pods.network().address),
            (DNS_USER, dns_source_address(node_pods)),
        ];
        for range in of_family(&networks.cluster_pods, family) {
            for (user, source) in sources {
                self.chain("postrouting").rule(|rule| {
                    rule.sent_by(user).address_in_range(AddressField::Destination, range);
                    rule.address(
                        AddressField::Destination,
                        NotEqual,
                        &octets(node_address(node_pods)),
                    );
                    rule.expressions
                        .constant(Register(0), &octets(source))
                        .source(family.number(), Register(0));
                });
            }
        }
    }

    /// The node's pod CIDR. In an IP family without one, all pod traffic is dropped and no policy is evaluated.
    fn node_pods(&self) -> Option<Cidr> {
        of_family(&self.networks.node_pods, self.family).next()
    }

    /// The metadata addresses of this family. Some are in the shared address space, which a cluster may use for its
    /// pods.
    fn metadata_services(&self) -> Vec<IpAddr> {
        let is_pod =
            |address| self.networks.cluster_pods.iter().any(|range| range.contains(address));
        METADATA_SERVICES
            .into_iter()
            .filter(|address| Family::from_address(*address) == self.family && !is_pod(*address))
            .collect()
    }

    fn new_chain<'a>(&'a mut self, name: &'a str) -> Chain<'a> {
        self.change.chain(name);
        self.chain(name)
    }

    fn chain<'a>(&'a mut self, name: &'a str) -> Chain<'a> {
        Chain { change: &mut *self.change, family: self.family, name }
    }
}

pub(super) fn of_family(ranges: &[Cidr], family: Family) -> impl Iterator<Item = Cidr> {
    ranges.iter().copied().filter(move |range| Family::from_address(range.address) == family)
}

fn between_nodes(rule: &mut Match<'_, '_>, port: u16) {
    rule.destination_port(Protocol::Udp, port)
        .address_in_set(AddressField::Source, NODES)
        .address_in_set(AddressField::Destination, NODES);
}
