//! Pod groups (address sets) referenced by a node's NetworkPolicy rules, and their members. Rules that select the same
//! pods share a group.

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
    by_selector: BTreeMap<String, (Group, GroupSelector)>,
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

    /// Returns the group of a selector, and marks it as referenced.
    pub(crate) fn intern(&mut self, selector: GroupSelector) -> Group {
        let (group, _) = self.by_selector.entry(format!("{selector:?}")).or_insert_with(|| {
            self.last_id = self.last_id.saturating_add(1);
            (Group(self.last_id), selector)
        });
        self.referenced.insert(*group);
        *group
    }

    /// Drops unreferenced groups and returns the rest.
    pub(crate) fn end(&mut self) -> BTreeSet<Group> {
        self.by_selector.retain(|_, (group, _)| self.referenced.contains(group));
        self.referenced.clone()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_selector.is_empty()
    }

    /// Computes the group memberships of another node's pods.
    pub(crate) fn members(
        &self,
        namespaces: &ByName<Labels>,
        roster: &PodRoster,
    ) -> BTreeSet<Member> {
        let mut members = BTreeSet::new();
        for identity_group in &roster.identities {
            let pods = identity_group.pods.iter().filter(|pod| !pod.uid.is_empty());
            self.add(
                &mut members,
                namespaces,
                &identity_group.identity,
                pods.flat_map(|pod| pod.addresses.iter().copied()),
            );
            for gateway in identity_group.pods.iter().filter(|pod| pod.uid.is_empty()) {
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
        for (group, selector) in self.by_selector.values() {
            let member = |address, port| Member { group: *group, address, port };
            match selector {
                GroupSelector::Pods(selections, _)
                    if selections.iter().any(|selection| selection.has(pod, labels)) =>
                {
                    members.extend(addresses.clone().map(|address| member(address, None)));
                }
                GroupSelector::Pods(..) => {}
                GroupSelector::Listeners(rule, names) => {
                    for address in addresses
                        .clone()
                        .filter(|address| rule.has_peer(*address, Some((pod, labels))))
                    {
                        for (protocol, name) in names {
                            for port in pod.ports_named(name, *protocol) {
                                members.insert(member(
                                    address,
                                    Some((dataplane_protocol(*protocol), port)),
                                ));
                            }
                        }
                    }
                }
            }
        }
    }

    /// Adds a node's gateway proxy to the matching groups, as a traffic source only. It uses its node's addresses, so
    /// allowing it as a destination would allow the whole node. Its ports have rules of their own.
    pub(crate) fn add_gateway(
        &self,
        members: &mut BTreeSet<Member>,
        namespaces: &ByName<Labels>,
        addresses: &[IpAddr],
    ) {
        let gateway = Identity::gateway();
        let Some(labels) = namespaces.get(gateway.namespace.as_str()) else { return };
        for (group, selector) in self.by_selector.values() {
            if let GroupSelector::Pods(selections, Direction::Ingress) = selector
                && selections.iter().any(|selection| selection.has(&gateway, labels))
            {
                members.extend(addresses.iter().map(|address| Member {
                    group: *group,
                    address: *address,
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
