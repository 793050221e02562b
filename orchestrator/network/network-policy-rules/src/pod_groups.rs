//! Pod groups (address sets) referenced by a node's NetworkPolicy rules, and their members. Rules that select the same pods share a group.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use podium_dataplane::network_policy::{Group, Member};
use podium_network_policy::allow_list::GroupSelector;
use podium_network_policy::pod_roster::PodRoster;
use podium_network_policy::{Direction, Identity, Labels, Protocol};

use crate::ByName;

/// The pod groups in use on a node.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    /// Each group and its selector, keyed by the selector's debug representation because selectors cannot be ordered.
    wanted: BTreeMap<String, (Group, GroupSelector)>,
    /// The groups referenced by the current compilation.
    referenced: BTreeSet<Group>,
    /// The last allocated group ID. IDs are never reused.
    last_id: u64,
}

impl Groups {
    /// Starts a compilation and returns the groups of the previous one.
    pub(crate) fn begin(&mut self) -> BTreeSet<Group> {
        std::mem::take(&mut self.referenced)
    }

    pub(crate) fn of(&mut self, wanted: GroupSelector) -> Group {
        let (group, _) = self.wanted.entry(format!("{wanted:?}")).or_insert_with(|| {
            self.last_id = self.last_id.saturating_add(1);
            (Group(self.last_id), wanted)
        });
        self.referenced.insert(*group);
        *group
    }

    /// Drops unreferenced groups and returns the rest.
    pub(crate) fn end(&mut self) -> BTreeSet<Group> {
        self.wanted.retain(|_, (group, _)| self.referenced.contains(group));
        self.referenced.clone()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.wanted.is_empty()
    }

    /// Computes the group memberships of another node's pods.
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

    /// Adds the addresses of pods that share an identity to the matching groups.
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
                            members.extend(ports.map(|port| {
                                member(address, Some((dataplane_protocol(*protocol), port)))
                            }));
                        }
                    }
                }
            }
        }
    }

    /// Adds a node's gateway proxy to the matching groups, as a traffic source only. It uses its node's addresses, so allowing it as a
    /// destination would allow the whole node.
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

/// Converts a protocol to the data plane's type.
pub(crate) fn dataplane_protocol(protocol: Protocol) -> podium_dataplane::Protocol {
    match protocol {
        Protocol::Tcp => podium_dataplane::Protocol::Tcp,
        Protocol::Udp => podium_dataplane::Protocol::Udp,
        Protocol::Sctp => podium_dataplane::Protocol::Sctp,
    }
}
