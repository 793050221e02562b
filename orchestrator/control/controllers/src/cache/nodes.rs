//! The books of nodes: what each offers, what its pods take, and which they are.
//!
//! They stand in one array, in the order in which the nodes came, so that the scheduler goes through thousands of them at the speed of
//! memory. A node's place in it is its [`NodeId`], for as long as there is a Node of that name or a pod bound to it.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use podium_pod_lifecycle::resources::{Resources, Usage, allocatable};
use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::Node;

use super::pod_counts::count_out;
use super::topology_domains::{Domain, Domains};
use crate::node_lifecycle::{condition, taint};
use crate::pod::{Pod, PodClass, Spec};

/// The label that says which host a node is; one without it is a host by its own name.
pub const HOSTNAME: &str = "kubernetes.io/hostname";
/// The label that says where it stands.
pub const ZONE: &str = "topology.kubernetes.io/zone";

/// The place of a node's book.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeId(u32);

impl NodeId {
    /// Its place in an array of [`Nodes::len`] entries.
    #[must_use]
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// What is known of a node.
#[derive(Debug, Clone, Default)]
pub struct NodeInfo {
    /// Its name.
    pub name: Arc<str>,
    /// The Node; `None` if there is none, and pods are bound to its name all the same.
    pub node: Option<Arc<Node>>,
    /// Whether nothing about the node itself keeps any pod away: it is ready, not cordoned, and has no taint.
    pub open: bool,
    /// What it offers.
    pub allocatable: Resources,
    /// What its pods take that have not finished.
    pub usage: Usage,
    /// Its host, and its zone if it says one.
    pub places: [Option<Domain>; 2],
    pods: Pods,
    /// The sizes of the images that it has, by their shortest names.
    images: BTreeMap<Box<str>, i64>,
}

impl NodeInfo {
    /// How large an image is that the node has; zero if it has not.
    pub(crate) fn image_bytes(&self, image: &str) -> i64 {
        self.images.get(shortest(image)).copied().unwrap_or_default()
    }

    /// The pods that are bound to it, whatever their phase.
    pub fn pods(&self) -> impl Iterator<Item = &Arc<Pod>> {
        self.pods.values()
    }

    /// The value of one of its labels.
    #[must_use]
    pub fn label(&self, key: &str) -> Option<&str> {
        label(self.node.as_ref()?, &self.name, key)
    }
}

type Pods = BTreeMap<Arc<ObjectKey>, Arc<Pod>>;

/// All of them.
#[derive(Debug, Clone, Default)]
pub struct Nodes {
    books: Vec<NodeInfo>,
    ids: BTreeMap<Arc<str>, NodeId>,
    free: Vec<NodeId>,
    /// Those that have a Node, by name.
    order: Vec<NodeId>,
    /// Those that are open, by how many pods take room there.
    loads: BTreeSet<(usize, NodeId)>,
    /// By [`HOSTNAME`] and by [`ZONE`].
    places: [Domains; 2],
    /// How many pods of each priority take room.
    priorities: BTreeMap<i32, usize>,
    /// What the pods of each namespace take that are to stay.
    held: BTreeMap<Arc<str>, Usage>,
    /// The pods that take room and want others kept away, by what they are alike in.
    shunning: BTreeMap<(Arc<PodClass>, Arc<Spec>), Pods>,
}

impl Nodes {
    /// One more than the largest [`NodeId`].
    #[must_use]
    pub fn len(&self) -> usize {
        self.books.len()
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    /// The place of a node.
    #[must_use]
    pub fn id(&self, name: &str) -> Option<NodeId> {
        self.ids.get(name).copied()
    }

    /// The book of a node.
    #[must_use]
    pub fn book(&self, id: NodeId) -> &NodeInfo {
        &self.books[id.index()]
    }

    /// The book of the node of this name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<&NodeInfo> {
        self.id(name).map(|id| self.book(id))
    }

    /// Those that have a Node, by name.
    pub fn all(&self) -> impl Iterator<Item = (NodeId, &NodeInfo)> {
        self.order.iter().map(|id| (*id, self.book(*id)))
    }

    /// How many have a Node.
    #[must_use]
    pub fn count(&self) -> usize {
        self.order.len()
    }

    /// Those that are open, the one with the fewest pods first.
    pub(crate) fn emptiest(&self) -> impl Iterator<Item = NodeId> {
        self.loads.iter().map(|(_, id)| *id)
    }

    /// The zone of a node, if it says one.
    #[must_use]
    pub fn zone(&self, id: NodeId) -> Option<&str> {
        let [_, zones] = &self.places;
        self.book(id).places[1].map(|zone| zones.name(zone))
    }

    /// The hosts and the zones that [`NodeInfo::places`] are of.
    #[must_use]
    pub fn places(&self) -> &[Domains; 2] {
        &self.places
    }

    /// The priority of the least important pod on any node.
    pub(crate) fn lowest_priority(&self) -> Option<i32> {
        self.priorities.keys().next().copied()
    }

    /// What a namespace holds of all nodes, without its pods that are ending.
    pub(crate) fn held_by(&self, namespace: &str) -> Option<&Usage> {
        self.held.get(namespace)
    }

    /// The pods on nodes that want others kept away: those of one likeness and one spec together.
    pub(crate) fn shunning(
        &self,
    ) -> impl Iterator<Item = (&PodClass, &Spec, impl Iterator<Item = &Arc<Pod>>)> {
        self.shunning.iter().map(|((likeness, spec), pods)| (&**likeness, &**spec, pods.values()))
    }

    /// There is this Node now, or none of this name any more.
    pub(super) fn set(&mut self, name: &str, node: Option<&Arc<Node>>) {
        let id = self.open(name);
        match (self.order.binary_search_by(|id| (*self.book(*id).name).cmp(name)), node) {
            (Err(place), Some(_)) => self.order.insert(place, id),
            (Ok(place), None) => drop(self.order.remove(place)),
            (Ok(_), Some(_)) | (Err(_), None) => {}
        }
        let book = &mut self.books[id.index()];
        self.loads.remove(&(book.usage.pods, id));
        for (key, (domains, place)) in
            [HOSTNAME, ZONE].into_iter().zip(self.places.iter_mut().zip(&mut book.places))
        {
            // The old value goes last, so that one that stays keeps its number.
            let after = node.and_then(|node| label(node, name, key)).map(|it| domains.enter(it));
            if let Some(before) = book.node.as_ref().and_then(|node| label(node, name, key)) {
                domains.leave(before);
            }
            *place = after;
        }
        book.open = node.is_some_and(|node| is_open(node));
        book.allocatable = node.map(|node| allocatable(node)).unwrap_or_default();
        book.images = node.map(|node| images(node)).unwrap_or_default();
        book.node = node.cloned();
        self.loads.extend(book.open.then_some((book.usage.pods, id)));
        self.close(id);
    }

    /// A pod is there; gives its node if it has one.
    pub(super) fn enter(&mut self, pod: &Arc<Pod>) -> Option<NodeId> {
        if !pod.bound() {
            return None;
        }
        let id = self.open(&pod.node);
        let book = &mut self.books[id.index()];
        book.pods.insert(Arc::clone(&pod.key), Arc::clone(pod));
        if pod.active() {
            self.held.entry(Arc::clone(&pod.likeness.namespace)).or_default().take(&pod.spec.needs);
        }
        if !pod.finished() {
            self.loads.remove(&(book.usage.pods, id));
            book.usage.take(&pod.spec.needs);
            self.loads.extend(book.open.then_some((book.usage.pods, id)));
            *self.priorities.entry(pod.spec.priority).or_default() += 1;
            if !pod.spec.shuns().is_empty() {
                let alike = self.shunning.entry(kind_of(pod)).or_default();
                alike.insert(Arc::clone(&pod.key), Arc::clone(pod));
            }
        }
        Some(id)
    }

    /// A pod that had entered is gone, or is another now.
    pub(super) fn leave(&mut self, pod: &Pod) {
        let Some(id) = self.id(&pod.node) else { return };
        let book = &mut self.books[id.index()];
        book.pods.remove(&pod.key);
        if let Some(held) = self.held.get_mut(&pod.likeness.namespace).filter(|_| pod.active()) {
            held.release(&pod.spec.needs);
            if held.pods == 0 {
                self.held.remove(&pod.likeness.namespace);
            }
        }
        if !pod.finished() {
            self.loads.remove(&(book.usage.pods, id));
            book.usage.release(&pod.spec.needs);
            self.loads.extend(book.open.then_some((book.usage.pods, id)));
            count_out(&mut self.priorities, &pod.spec.priority);
            if !pod.spec.shuns().is_empty()
                && let Entry::Occupied(mut alike) = self.shunning.entry(kind_of(pod))
            {
                alike.get_mut().remove(&pod.key);
                if alike.get().is_empty() {
                    alike.remove();
                }
            }
        }
        self.close(id);
    }

    fn open(&mut self, name: &str) -> NodeId {
        if let Some(id) = self.id(name) {
            return id;
        }
        let id = self.free.pop().unwrap_or_else(|| {
            self.books.push(NodeInfo::default());
            NodeId(u32::try_from(self.books.len() - 1).unwrap_or(u32::MAX))
        });
        let name: Arc<str> = name.into();
        self.books[id.index()].name = Arc::clone(&name);
        self.ids.insert(name, id);
        id
    }

    /// Gives the place of a node free that nothing speaks of any more.
    fn close(&mut self, id: NodeId) {
        let book = &mut self.books[id.index()];
        if book.node.is_none() && book.pods.is_empty() {
            self.ids.remove(&book.name);
            *book = NodeInfo::default();
            self.free.push(id);
        }
    }
}

fn kind_of(pod: &Pod) -> (Arc<PodClass>, Arc<Spec>) {
    (Arc::clone(&pod.likeness), Arc::clone(&pod.spec))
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
    named.map(|(name, bytes)| (shortest(name).into(), bytes.unwrap_or_default())).collect()
}

/// An image's name without what goes without saying.
fn shortest(image: &str) -> &str {
    let image = image.strip_prefix("docker.io/").unwrap_or(image);
    let image = image.strip_prefix("library/").unwrap_or(image);
    image.strip_suffix(":latest").unwrap_or(image)
}

fn is_open(node: &Node) -> bool {
    let cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
    condition::is(node, "Ready", "True") && !cordoned && taint::all(node).next().is_none()
}
