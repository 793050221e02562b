//! Per-node resource accounting (the counterpart of kube-scheduler's NodeInfo): allocatable resources, usage and bound
//! pods.
//!
//! Entries are stored in one array, in arrival order, so that the scheduler scans thousands at memory speed. A node's
//! index is its [`NodeId`], valid while a Node of that name or a pod bound to it exists.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use podium_pod_lifecycle::resources::{Resources, Usage, allocatable};
use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::Node;

use super::pod_counts::decrement;
use super::topology_domains::{Domain, Domains};
use crate::machines::node_lifecycle::{condition, taint};
use crate::pod::{Pod, PodClass, Spec};

/// The hostname topology label. It defaults to the node's name.
pub const HOSTNAME: &str = "kubernetes.io/hostname";
/// The zone topology label.
pub const ZONE: &str = "topology.kubernetes.io/zone";

/// The index of a node's accounting entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeId(u32);

impl NodeId {
    /// The index into an array of [`Nodes::len`] entries.
    #[must_use]
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// The accounting entry of one node.
#[derive(Debug, Clone, Default)]
pub struct NodeInfo {
    pub name: Arc<str>,
    /// The Node object; `None` if pods are bound to this name but no Node exists.
    pub node: Option<Arc<Node>>,
    /// Whether the node accepts any pod: Ready, not cordoned and untainted.
    pub is_schedulable: bool,
    pub allocatable: Resources,
    /// The requests of the node's unfinished pods.
    pub usage: Usage,
    /// The node's topology domains: its hostname and, if it is labelled, its zone.
    pub domains: [Option<Domain>; 2],
    pods: Pods,
    /// The sizes of the node's images, by normalized name.
    images: BTreeMap<Box<str>, i64>,
}

impl NodeInfo {
    /// The size of an image on the node; zero if it is absent.
    pub(crate) fn image_bytes(&self, image: &str) -> i64 {
        self.images.get(normalize_image(image)).copied().unwrap_or_default()
    }

    /// The pods bound to the node, in any phase.
    pub fn pods(&self) -> impl Iterator<Item = &Arc<Pod>> {
        self.pods.values()
    }

    /// The value of a node label.
    #[must_use]
    pub fn label(&self, key: &str) -> Option<&str> {
        label(self.node.as_ref()?, &self.name, key)
    }
}

type Pods = BTreeMap<Arc<ObjectKey>, Arc<Pod>>;

/// The accounting entries of all nodes.
#[derive(Debug, Clone, Default)]
pub struct Nodes {
    entries: Vec<NodeInfo>,
    ids: BTreeMap<Arc<str>, NodeId>,
    free: Vec<NodeId>,
    /// The entries that have a Node, sorted by name.
    by_name: Vec<NodeId>,
    /// The nodes that accept any pod, ordered by unfinished pod count.
    by_pod_count: BTreeSet<(usize, NodeId)>,
    /// The topology domains (distinct values) of the labels [`HOSTNAME`] and [`ZONE`].
    domains: [Domains; 2],
    /// The number of bound, unfinished pods at each priority.
    pods_by_priority: BTreeMap<i32, usize>,
    /// The requests of each namespace's active bound pods.
    usage_by_namespace: BTreeMap<Arc<str>, Usage>,
    /// Bound, unfinished pods with required anti-affinity, by group and spec.
    anti_affine_pods: BTreeMap<(Arc<PodClass>, Arc<Spec>), Pods>,
}

impl Nodes {
    /// One more than the largest [`NodeId`].
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    /// Looks up a node's ID.
    #[must_use]
    pub fn id(&self, name: &str) -> Option<NodeId> {
        self.ids.get(name).copied()
    }

    /// A node's entry by ID.
    #[must_use]
    pub fn node_info(&self, id: NodeId) -> &NodeInfo {
        &self.entries[id.index()]
    }

    /// A node's entry by name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<&NodeInfo> {
        self.id(name).map(|id| self.node_info(id))
    }

    /// The entries that have a Node, sorted by name.
    pub fn all(&self) -> impl Iterator<Item = (NodeId, &NodeInfo)> {
        self.by_name.iter().map(|id| (*id, self.node_info(*id)))
    }

    /// The number of entries that have a Node.
    #[must_use]
    pub fn count(&self) -> usize {
        self.by_name.len()
    }

    /// The nodes that accept any pod, fewest pods first.
    pub(crate) fn least_loaded(&self) -> impl Iterator<Item = NodeId> {
        self.by_pod_count.iter().map(|(_, id)| *id)
    }

    /// A node's zone, if it is labelled.
    #[must_use]
    pub fn zone(&self, id: NodeId) -> Option<&str> {
        let [_, zones] = &self.domains;
        self.node_info(id).domains[1].map(|zone| zones.name(zone))
    }

    /// The hostname and zone domains that [`NodeInfo::domains`] refers to.
    #[must_use]
    pub fn domains(&self) -> &[Domains; 2] {
        &self.domains
    }

    /// The lowest priority of any pod on a node.
    pub(crate) fn lowest_priority(&self) -> Option<i32> {
        self.pods_by_priority.keys().next().copied()
    }

    /// A namespace's total requests on all nodes, excluding terminating pods.
    pub(crate) fn usage_of(&self, namespace: &str) -> Option<&Usage> {
        self.usage_by_namespace.get(namespace)
    }

    /// The bound pods with required anti-affinity, grouped by namespace, controller, labels and spec.
    pub(crate) fn anti_affine_pods(
        &self,
    ) -> impl Iterator<Item = (&PodClass, &Spec, impl Iterator<Item = &Arc<Pod>>)> {
        self.anti_affine_pods
            .iter()
            .map(|((pod_class, spec), pods)| (&**pod_class, &**spec, pods.values()))
    }

    /// Records an added, changed or deleted (`None`) Node.
    pub(super) fn set(&mut self, name: &str, node: Option<&Arc<Node>>) {
        let id = self.find_or_add_entry(name);
        match (self.by_name.binary_search_by(|id| (*self.node_info(*id).name).cmp(name)), node) {
            (Err(position), Some(_)) => self.by_name.insert(position, id),
            (Ok(position), None) => drop(self.by_name.remove(position)),
            (Ok(_), Some(_)) | (Err(_), None) => {}
        }
        let node_info = &mut self.entries[id.index()];
        self.by_pod_count.remove(&(node_info.usage.pods, id));
        // Move the node to its current hostname and zone domains.
        for (key, (domains, node_domain)) in
            [HOSTNAME, ZONE].into_iter().zip(self.domains.iter_mut().zip(&mut node_info.domains))
        {
            // Release the old value last, so that an unchanged value keeps its number.
            let new_domain =
                node.and_then(|node| label(node, name, key)).map(|value| domains.enter(value));
            if let Some(old_value) = node_info.node.as_ref().and_then(|node| label(node, name, key))
            {
                domains.leave(old_value);
            }
            *node_domain = new_domain;
        }
        node_info.is_schedulable = node.is_some_and(|node| is_open(node));
        node_info.allocatable = node.map(|node| allocatable(node)).unwrap_or_default();
        node_info.images = node.map(|node| images(node)).unwrap_or_default();
        node_info.node = node.cloned();
        if node_info.is_schedulable {
            self.by_pod_count.insert((node_info.usage.pods, id));
        }
        self.free_if_unused(id);
    }

    /// Adds a bound pod to its node and to the totals, and returns the node's ID. Ignores an unbound pod.
    pub(super) fn add_pod(&mut self, pod: &Arc<Pod>) -> Option<NodeId> {
        if !pod.bound() {
            return None;
        }
        let id = self.find_or_add_entry(&pod.node);
        let node_info = &mut self.entries[id.index()];
        node_info.pods.insert(Arc::clone(&pod.key), Arc::clone(pod));
        if pod.active() {
            self.usage_by_namespace
                .entry(Arc::clone(&pod.pod_class.namespace))
                .or_default()
                .take(&pod.spec.resources);
        }
        if !pod.finished() {
            self.by_pod_count.remove(&(node_info.usage.pods, id));
            node_info.usage.take(&pod.spec.resources);
            if node_info.is_schedulable {
                self.by_pod_count.insert((node_info.usage.pods, id));
            }
            *self.pods_by_priority.entry(pod.spec.priority).or_default() += 1;
            if !pod.spec.required_anti_affinity().is_empty() {
                let group = self.anti_affine_pods.entry(group_key(pod)).or_default();
                group.insert(Arc::clone(&pod.key), Arc::clone(pod));
            }
        }
        Some(id)
    }

    /// Removes a previously added pod that was deleted or changed.
    pub(super) fn remove_pod(&mut self, pod: &Pod) {
        let Some(id) = self.id(&pod.node) else { return };
        let node_info = &mut self.entries[id.index()];
        node_info.pods.remove(&pod.key);
        if pod.active()
            && let Some(usage_by_namespace) =
                self.usage_by_namespace.get_mut(&pod.pod_class.namespace)
        {
            usage_by_namespace.release(&pod.spec.resources);
            if usage_by_namespace.pods == 0 {
                self.usage_by_namespace.remove(&pod.pod_class.namespace);
            }
        }
        if !pod.finished() {
            self.by_pod_count.remove(&(node_info.usage.pods, id));
            node_info.usage.release(&pod.spec.resources);
            if node_info.is_schedulable {
                self.by_pod_count.insert((node_info.usage.pods, id));
            }
            decrement(&mut self.pods_by_priority, &pod.spec.priority);
            if !pod.spec.required_anti_affinity().is_empty()
                && let Entry::Occupied(mut group) = self.anti_affine_pods.entry(group_key(pod))
            {
                group.get_mut().remove(&pod.key);
                if group.get().is_empty() {
                    group.remove();
                }
            }
        }
        self.free_if_unused(id);
    }

    /// Returns the ID of the entry with this name. A new entry reuses a freed ID if there is one.
    fn find_or_add_entry(&mut self, name: &str) -> NodeId {
        if let Some(id) = self.id(name) {
            return id;
        }
        let id = self.free.pop().unwrap_or_else(|| {
            self.entries.push(NodeInfo::default());
            NodeId(u32::try_from(self.entries.len() - 1).unwrap_or(u32::MAX))
        });
        let name: Arc<str> = name.into();
        self.entries[id.index()].name = Arc::clone(&name);
        self.ids.insert(name, id);
        id
    }

    /// Frees an entry that has neither a Node nor pods.
    fn free_if_unused(&mut self, id: NodeId) {
        let node_info = &mut self.entries[id.index()];
        if node_info.node.is_none() && node_info.pods.is_empty() {
            self.ids.remove(&node_info.name);
            *node_info = NodeInfo::default();
            self.free.push(id);
        }
    }
}

fn group_key(pod: &Pod) -> (Arc<PodClass>, Arc<Spec>) {
    (Arc::clone(&pod.pod_class), Arc::clone(&pod.spec))
}

fn label<'a>(node: &'a Node, name: &'a str, key: &str) -> Option<&'a str> {
    let label = node.metadata.labels.as_ref().and_then(|labels| labels.get(key));
    let label = label.map(String::as_str);
    if key == HOSTNAME { label.or(Some(name)) } else { label }
}

fn images(node: &Node) -> BTreeMap<Box<str>, i64> {
    let all = node.status.iter().flat_map(|status| status.images.iter().flatten());
    let named =
        all.flat_map(|image| image.names.iter().flatten().map(|name| (name, image.size_bytes)));
    named.map(|(name, bytes)| (normalize_image(name).into(), bytes.unwrap_or_default())).collect()
}

/// Normalizes an image name by stripping the default registry, namespace and tag.
fn normalize_image(image: &str) -> &str {
    let image = image.strip_prefix("docker.io/").unwrap_or(image);
    let image = image.strip_prefix("library/").unwrap_or(image);
    image.strip_suffix(":latest").unwrap_or(image)
}

fn is_open(node: &Node) -> bool {
    let cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
    condition::is(node, "Ready", "True") && !cordoned && taint::all(node).next().is_none()
}
