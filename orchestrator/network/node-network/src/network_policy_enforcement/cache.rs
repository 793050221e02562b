//! Cache of the objects that NetworkPolicy enforcement reads. An object is decoded again only when its revision
//! changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use podium_dataplane::link_name;
use podium_network_policy::pod_roster::PodRoster;
use podium_network_policy::{GatewayPort, Identity, Labels, Policy, labels_of};
use podium_network_policy_rules::{ByName, Cluster, Pod};
use podium_node_common::quarantine;
use podium_store::{Record, Revision, View};
use podium_types::kind::resources;
use podium_types::{ObjectKey, object};
use podium_uplink::informer::InformerEvent;
use podium_uplink::machine_directory;
use serde_json::Value;

use super::{AttachedPod, Links, ReconcileInputs};

#[derive(Default)]
pub(super) struct PolicyCache {
    policies: PrefixCache<Policy>,
    namespaces: PrefixCache<Labels>,
    rosters: PrefixCache<PodRoster>,
    gateway_ports: PrefixCache<Vec<GatewayPort>>,
    /// The addresses that pods have given up on other nodes, according to their PodRosters.
    released: BTreeSet<IpAddr>,
    machines: PrefixCache<MachineAddresses>,
    /// The addresses of all machines.
    addresses: Arc<BTreeSet<IpAddr>>,
    /// This machine's addresses, which are known locally before they reach the store.
    local_addresses: Vec<IpAddr>,
    /// The endpoints of the Service `kubernetes`: the voters' IPv4 addresses or, if they have none, their others.
    api_endpoints: Vec<IpAddr>,
    /// Pods by interface name. A pod whose object is deleted while it still runs keeps its cached identity.
    pods: BTreeMap<String, CachedPod>,
}

#[derive(Default, PartialEq)]
struct MachineAddresses {
    addresses: Vec<IpAddr>,
    /// Whether the machine serves the API.
    is_voter: bool,
}

#[derive(Default)]
struct CachedPod {
    key: Option<String>,
    uid: String,
    revision: Option<Revision>,
    identity: Option<Arc<Identity>>,
}

impl PolicyCache {
    /// Decodes changed objects and returns the node's pods.
    pub(super) fn refresh(&mut self, inputs: &ReconcileInputs) -> Vec<Pod> {
        let view = &inputs.view;
        let json = |bytes: &[u8]| serde_json::from_slice::<Value>(bytes).ok();
        let policies = ObjectKey::prefix(&resources::NETWORK_POLICIES, None);
        self.policies.refresh(view, &policies, |stored| Some(policy(json(stored)?)));
        let namespaces = ObjectKey::prefix(&resources::NAMESPACES, Some(""));
        self.namespaces.refresh(view, &namespaces, |stored| Some(labels_of(&json(stored)?)));
        let services =
            ObjectKey::prefix(&resources::SERVICES, Some(podium_types::namespace::SYSTEM));
        self.gateway_ports
            .refresh(view, &services, |stored| Some(GatewayPort::list_own(&json(stored)?)));
        self.refresh_rosters(view, &inputs.name);
        self.refresh_machines(view, &inputs.addresses);
        self.refresh_pods(view, &inputs.name, &inputs.links);
        let pod = |(link, attached): (&String, &AttachedPod)| Pod {
            link: link.clone(),
            addresses: attached.addresses.clone(),
            identity: self.pods.get(link).and_then(|cached| cached.identity.clone()),
        };
        inputs.links.iter().map(pod).collect()
    }

    /// Recomputes the addresses of all machines and the API's endpoints, if a Machine or a local address has changed.
    fn refresh_machines(&mut self, view: &View, local_addresses: &[IpAddr]) {
        let prefix = ObjectKey::prefix(&resources::MACHINES, Some(""));
        // A machine that is not a member has no addresses, and so gets no access.
        let has_changed = self
            .machines
            .refresh(view, &prefix, |stored| Some(machine(stored).unwrap_or_default()));
        if !has_changed && self.local_addresses == local_addresses {
            return;
        }
        local_addresses.clone_into(&mut self.local_addresses);
        let machines = self.machines.objects.values();
        let addresses =
            machines.clone().flat_map(|machine| &machine.addresses).chain(local_addresses);
        self.addresses = Arc::new(addresses.copied().collect());
        let voters =
            machines.filter(|machine| machine.is_voter).flat_map(|machine| &machine.addresses);
        let has_ipv4 = voters.clone().any(IpAddr::is_ipv4);
        self.api_endpoints =
            voters.copied().filter(|address| address.is_ipv4() == has_ipv4).collect();
    }

    /// Updates the PodRosters (each node's pod addresses and identities), and records the addresses that pods on other
    /// nodes have released.
    fn refresh_rosters(&mut self, view: &View, own_node: &str) {
        let old_rosters = self.rosters.objects.clone();
        let prefix = ObjectKey::prefix(&resources::POD_ROSTERS, Some(""));
        self.rosters.refresh(view, &prefix, |stored| serde_json::from_slice(stored).ok());
        // The rosters are deleted with the last policy, while their pods live on.
        if self.policies.objects.is_empty() {
            return;
        }
        let empty_roster = Arc::default();
        for (node, old) in old_rosters.iter().filter(|(node, _)| ***node != *own_node) {
            let new = self.rosters.objects.get(node).unwrap_or(&empty_roster);
            if !Arc::ptr_eq(old, new) {
                self.released.extend(old.released_in(new));
            }
        }
    }

    /// Returns the addresses that other nodes' pods have given up since the last call.
    pub(super) fn take_released(&mut self) -> BTreeSet<IpAddr> {
        std::mem::take(&mut self.released)
    }

    pub(super) fn cluster(&self, api_port: u16) -> Cluster<'_> {
        Cluster {
            policies: &self.policies.objects,
            namespaces: &self.namespaces.objects,
            rosters: &self.rosters.objects,
            machines: &self.addresses,
            api: &self.api_endpoints,
            api_port,
            gateway_ports: &self.gateway_ports.objects,
        }
    }

    /// Returns the key and UID of the pod that has this interface.
    pub(super) fn pod_on(&self, link: &str) -> Option<(ObjectKey, &str)> {
        let pod = self.pods.get(link)?;
        Some((ObjectKey::parse(pod.key.as_deref()?)?, &pod.uid))
    }

    /// Returns whether a pod event may concern a locally attached pod. Control-plane nodes receive events for all pods.
    pub(super) fn is_relevant(&self, update: &InformerEvent) -> bool {
        let InformerEvent::Changes(events) = update else { return true };
        let keys: BTreeSet<&str> =
            self.pods.values().filter_map(|pod| pod.key.as_deref()).collect();
        events.iter().any(|event| keys.contains(&*event.key))
    }

    /// Updates the identity of the pod behind each interface in `links`, and forgets the pods that are detached.
    fn refresh_pods(&mut self, view: &View, node: &str, links: &Links) {
        self.pods.retain(|link, _| links.contains_key(link));
        // A pod that a previous node process attached comes without its store key.
        let lacks_key = links
            .iter()
            .any(|(link, attached)| attached.key.is_none() && !self.pods.contains_key(link));
        let mut keys_by_link = if lacks_key { bound_to(view, node) } else { BTreeMap::new() };
        for (link, attached) in links {
            let cached = self.pods.entry(link.clone()).or_default();
            cached.key =
                attached.key.clone().or(cached.key.take()).or_else(|| keys_by_link.remove(link));
            let record = cached.key.as_deref().and_then(|key| view.get(key));
            if let Some(record) =
                record.filter(|record| cached.revision != Some(record.mod_revision))
            {
                cached.revision = Some(record.mod_revision);
                // An undecodable pod has no UID, so it gets no new identity. Without one, it is isolated.
                let pod: Value = serde_json::from_slice(&record.value).unwrap_or_default();
                // The name may have been reused by another pod.
                if link_name(object::uid(&pod)) == *link {
                    object::uid(&pod).clone_into(&mut cached.uid);
                    cached.identity = Some(Arc::new(Identity::from_pod(&pod)));
                }
            }
        }
    }
}

/// Reads a NetworkPolicy. If its rules cause a panic, it still isolates its pods and allows nothing.
fn policy(mut object: Value) -> Policy {
    let key = object::key_of(resources::NETWORK_POLICIES, &object);
    quarantine::attempt(super::COMPONENT, key, || Policy::parse(&object)).unwrap_or_else(|| {
        let spec = object::child_mut(object::ensure_map(&mut object), "spec");
        spec.retain(|field, _| field != "ingress" && field != "egress");
        Policy::parse(&object)
    })
}

/// Returns the store keys of a node's pods by interface name. A substring check avoids parsing most pods in a large
/// cluster.
fn bound_to(view: &View, node: &str) -> BTreeMap<String, String> {
    let quoted = format!("\"{node}\"");
    let mentions_node = |record: &&Arc<Record>| {
        str::from_utf8(&record.value).is_ok_and(|text| text.contains(&quoted))
    };
    let link = |record: &Arc<Record>| {
        let pod: Value = serde_json::from_slice(&record.value).ok()?;
        Some((link_name(object::uid(&pod)), record.key.to_string()))
    };
    view.range(&ObjectKey::prefix(&resources::PODS, None))
        .filter(mentions_node)
        .filter_map(link)
        .collect()
}

/// Decodes a Machine's addresses and voter flag. Returns `None` if it is pending approval or was expelled.
fn machine(stored: &[u8]) -> Option<MachineAddresses> {
    let machine = machine_directory::member(stored)?;
    let entry = Some(machine_directory::entry(&machine)).filter(|entry| !entry.key.is_empty())?;
    let is_voter = machine.status.is_some_and(|status| status.voter == Some(true));
    Some(MachineAddresses { addresses: entry.addresses, is_voter })
}

/// All objects under a key prefix, indexed by the rest of the key.
struct PrefixCache<T> {
    objects: ByName<T>,
    revisions: BTreeMap<Arc<str>, Revision>,
}

impl<T> Default for PrefixCache<T> {
    fn default() -> Self {
        Self { objects: ByName::new(), revisions: BTreeMap::new() }
    }
}

impl<T: PartialEq> PrefixCache<T> {
    /// Updates the cache and returns whether any object changed.
    fn refresh(&mut self, view: &View, prefix: &str, read: impl Fn(&[u8]) -> Option<T>) -> bool {
        let mut count = 0;
        let mut has_changed = false;
        for record in view.range(prefix) {
            count += 1;
            let name = record.key.get(prefix.len()..).unwrap_or_default();
            if self.revisions.get(name) == Some(&record.mod_revision) {
                continue;
            }
            self.revisions.insert(name.into(), record.mod_revision);
            let Some(object) = read(&record.value) else {
                tracing::error!(key = %record.key, "cannot decode a stored object; keeping its last version");
                continue;
            };
            if self.objects.get(name).map(|cached| &**cached) != Some(&object) {
                has_changed = true;
                self.objects.insert(name.into(), Arc::new(object));
            }
        }
        if self.revisions.len() > count {
            self.revisions.retain(|name, _| view.get(&format!("{prefix}{name}")).is_some());
            self.objects.retain(|name, _| self.revisions.contains_key(name));
            has_changed = true;
        }
        has_changed
    }
}
