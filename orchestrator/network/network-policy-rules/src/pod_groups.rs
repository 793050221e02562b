//! The groups of pods that a node's rules name, and who is in them. Rules that name the same pods share a group.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use podium_dataplane::network_policy::{Group, Member};
use podium_network_policy::pod_roster::PodRoster;
use podium_network_policy::{Direction, Identity, Labels, Protocol, Rule, Selection};

use crate::ByName;

/// Who is in a group.
#[derive(Debug)]
pub(crate) enum GroupSelector {
    /// Pods that one of these has, as the peers of a rule in this direction.
    Pods(Vec<Selection>, Direction),
    /// The peers of a rule that have ports of these names, at those ports.
    Listeners(Rule, Vec<(Protocol, String)>),
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    /// By how they are written: selectors have no order.
    wanted: BTreeMap<String, (Group, GroupSelector)>,
    /// Those that the compilation under way has asked for.
    asked: BTreeSet<Group>,
    /// No number is given twice.
    given: u64,
}

impl Groups {
    /// Begins a compilation, and gives the groups of the last.
    pub(crate) fn begin(&mut self) -> BTreeSet<Group> {
        std::mem::take(&mut self.asked)
    }

    pub(crate) fn of(&mut self, wanted: GroupSelector) -> Group {
        let (group, _) = self.wanted.entry(format!("{wanted:?}")).or_insert_with(|| {
            self.given = self.given.saturating_add(1);
            (Group(self.given), wanted)
        });
        self.asked.insert(*group);
        *group
    }

    /// Forgets the groups that were not asked for, and gives the others.
    pub(crate) fn end(&mut self) -> BTreeSet<Group> {
        self.wanted.retain(|_, (group, _)| self.asked.contains(group));
        self.asked.clone()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.wanted.is_empty()
    }

    /// Those that another node has.
    pub(crate) fn members(
        &self,
        namespaces: &ByName<Labels>,
        roster: &PodRoster,
    ) -> BTreeSet<Member> {
        let mut members = BTreeSet::new();
        for alike in &roster.identities {
            let pods = alike.pods.iter().filter(|pod| !pod.uid.is_empty());
            self.add(
                &mut members,
                namespaces,
                &alike.identity,
                pods.flat_map(|pod| pod.addresses.iter().copied()),
            );
            for gateway in alike.pods.iter().filter(|pod| pod.uid.is_empty()) {
                self.add_gateway(&mut members, namespaces, &gateway.addresses);
            }
        }
        members
    }

    /// Puts the addresses of pods that are alike into their groups.
    pub(crate) fn add(
        &self,
        members: &mut BTreeSet<Member>,
        namespaces: &ByName<Labels>,
        pod: &Identity,
        addresses: impl Iterator<Item = IpAddr> + Clone,
    ) {
        let Some(labels) = namespaces.get(pod.namespace.as_str()) else { return };
        for (group, wanted) in self.wanted.values() {
            let member = |address, port| Member { group: *group, address, port };
            match wanted {
                GroupSelector::Pods(selections, _)
                    if selections.iter().any(|it| it.has(pod, labels)) =>
                {
                    members.extend(addresses.clone().map(|address| member(address, None)));
                }
                GroupSelector::Pods(..) => {}
                GroupSelector::Listeners(among, names) => {
                    for address in
                        addresses.clone().filter(|it| among.has_peer(*it, Some((pod, labels))))
                    {
                        for (protocol, name) in names {
                            let ports = pod.ports_named(name, *protocol);
                            members.extend(
                                ports.map(|port| {
                                    member(address, Some((in_packets(*protocol), port)))
                                }),
                            );
                        }
                    }
                }
            }
        }
    }

    /// A gateway is a client only: as a server it has its node's addresses, and to allow it would be to allow the node.
    pub(crate) fn add_gateway(
        &self,
        members: &mut BTreeSet<Member>,
        namespaces: &ByName<Labels>,
        addresses: &[IpAddr],
    ) {
        let gateway = Identity::gateway();
        let Some(labels) = namespaces.get(gateway.namespace.as_str()) else { return };
        for (group, wanted) in self.wanted.values() {
            if let GroupSelector::Pods(selections, Direction::Ingress) = wanted
                && selections.iter().any(|it| it.has(&gateway, labels))
            {
                members.extend(addresses.iter().map(|it| Member {
                    group: *group,
                    address: *it,
                    port: None,
                }));
            }
        }
    }
}

/// The data path's word for a protocol.
pub(crate) fn in_packets(protocol: Protocol) -> podium_dataplane::Protocol {
    match protocol {
        Protocol::Tcp => podium_dataplane::Protocol::Tcp,
        Protocol::Udp => podium_dataplane::Protocol::Udp,
        Protocol::Sctp => podium_dataplane::Protocol::Sctp,
    }
}
