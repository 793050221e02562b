//! Finds the ways in which a node could provide a volume for an unbound WaitForFirstConsumer PVC: an available PersistentVolume, or
//! provisioning a new one within the capacity that CSIStorageCapacity objects report.

use std::collections::BTreeMap;

use podium_types::Quantity;
use podium_types::k8s::api::core::v1::Node;
use podium_types::problem::NodeRejection;

use super::{AssumedBindings, BindingChoice};
use crate::cache::Cache;
use crate::volumes::storage::{Capacity, Claim, Class, Driver, IndexKey, Volume};
use crate::volumes::volume_drivers;

/// The available PVs and storage capacity for one PVC.
pub(super) struct AvailableStorage<'a> {
    pub(super) class: &'a Class,
    free: ByLabel<'a, Volume>,
    /// The CSIStorageCapacities of the PVC's class; `None` if the driver does not publish capacity.
    capacities: Option<ByLabel<'a, Capacity>>,
    /// PVCs of the class that are being provisioned. Their space is still reported as free.
    in_flight: Vec<(&'a Claim, &'a Node)>,
}

impl<'a> AvailableStorage<'a> {
    pub(super) fn new(cache: &'a Cache, claim: &Claim, class: &'a Class) -> Self {
        let driver = class.provisioner.as_ref().and_then(|name| cache.named::<Driver>("", name));
        let capacities = driver.is_some_and(|driver| driver.publishes_capacity).then(|| {
            let all = cache.linked::<Capacity>(&IndexKey::CapacityFor(class.name.clone()));
            ByLabel::new(all, |capacity| {
                let (key, value) =
                    capacity.nodes.as_ref()?.match_labels.as_ref()?.first_key_value()?;
                Some((key, value))
            })
        });
        let unbound = cache.linked::<Claim>(&IndexKey::Unbound(class.name.clone()));
        let in_flight =
            unbound.filter_map(|it| Some((it, &**cache.node(it.provisioning.node.as_ref()?)?)));
        let in_flight = if capacities.is_some() { in_flight.collect() } else { Vec::new() };
        Self {
            class,
            free: ByLabel::new(claim.offers(cache).into_iter(), label_of),
            capacities,
            in_flight,
        }
    }

    /// Returns the smallest available PV that the node can access, or `None` if a new volume can be provisioned there instead. `chosen`
    /// holds the decisions for the pod's other PVCs. `withheld` is capacity that must stay free.
    pub(super) fn choose(
        &self,
        claim: &Claim,
        node: &Node,
        promises: &AssumedBindings<'_>,
        chosen: &[BindingChoice<'_>],
        withheld: Quantity,
    ) -> Result<Option<&'a Volume>, &'static str> {
        let is_taken = |volume: &Volume| {
            promises.given.contains(&*volume.head.key)
                || chosen.iter().filter_map(|it| it.1).any(|it| it.head.key == volume.head.key)
        };
        let free = self.free.near(node).filter(|volume| volume.reaches(node) && !is_taken(volume));
        if let Some(volume) = free.min_by_key(|volume| volume.shape.size) {
            return Ok(Some(volume));
        }
        if self.class.provisioner.is_none() {
            return Err(NodeRejection::NoVolume.template());
        }
        if volume_drivers::refusal(claim, self.class).is_some() {
            return Err(
                "node(s) could not provision a claim that its StorageClass's driver rejects",
            );
        }
        if !self.class.allows(node) {
            return Err(NodeRejection::AllowedTopologies.template());
        }
        let Some(capacities) = &self.capacities else { return Ok(None) };
        let holds = |capacity: &Capacity| {
            let others =
                self.in_flight.iter().chain(&promises.asked).filter(|it| capacity.is_for(it.1));
            let own = chosen.iter().filter(|it| it.1.is_none()).map(|it| it.0);
            let all =
                others.map(|it| it.0).chain(own).filter(|it| it.shape.class == self.class.name);
            let size = claim.shape.size + withheld;
            let total = all.map(|it| it.shape.size).sum::<Quantity>() + size;
            capacity.largest.or(capacity.free).is_some_and(|largest| size <= largest)
                && capacity.free.is_none_or(|free| total <= free)
        };
        let has_room =
            capacities.near(node).any(|capacity| capacity.is_for(node) && holds(capacity));
        if has_room { Ok(None) } else { Err(NodeRejection::NoStorage.template()) }
    }
}

/// A label and its value.
type Label<'a> = (&'a String, &'a String);

/// A label shared by all nodes that can access a PV.
fn label_of(volume: &Volume) -> Option<Label<'_>> {
    let [term] = volume.places.as_slice() else { return None };
    term.match_expressions.iter().flatten().find_map(|it| match it.values.as_deref() {
        Some([value]) if it.operator == "In" => Some((&it.key, value)),
        _ => None,
    })
}

/// Indexes items by the node label that they require, so that thousands of nodes do not each scan every node's items.
struct ByLabel<'a, T> {
    labelled: BTreeMap<&'a String, BTreeMap<&'a String, Vec<&'a T>>>,
    others: Vec<&'a T>,
}

impl<'a, T> ByLabel<'a, T> {
    fn new(all: impl Iterator<Item = &'a T>, label: impl Fn(&'a T) -> Option<Label<'a>>) -> Self {
        let mut sorted = Self { labelled: BTreeMap::new(), others: Vec::new() };
        for it in all {
            match label(it) {
                Some((key, value)) => {
                    sorted.labelled.entry(key).or_default().entry(value).or_default().push(it);
                }
                None => sorted.others.push(it),
            }
        }
        sorted
    }

    /// A superset of the items that apply to a node.
    fn near(&self, node: &Node) -> impl Iterator<Item = &'a T> {
        let labels = node.metadata.labels.as_ref();
        let labelled =
            self.labelled.iter().filter_map(move |(key, values)| values.get(labels?.get(*key)?));
        labelled.flatten().chain(&self.others).copied()
    }
}
