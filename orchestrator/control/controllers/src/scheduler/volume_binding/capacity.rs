//! Finds the ways in which a node could provide a volume for an unbound WaitForFirstConsumer PVC: an available
//! PersistentVolume, or provisioning a new one within the capacity that CSIStorageCapacity objects report.

use std::collections::BTreeMap;

use podium_types::Quantity;
use podium_types::k8s::api::core::v1::Node;
use podium_types::problem::NodeRejection;

use super::{AssumedBindings, BindingChoice, VolumeConflict};
use crate::cache::Cache;
use crate::volumes::storage::{Capacity, Claim, Class, Driver, IndexKey, Volume};
use crate::volumes::volume_drivers;

/// The available PVs and storage capacity for one PVC.
pub(super) struct AvailableStorage<'a> {
    pub(super) class: &'a Class,
    volumes: ByLabel<'a, Volume>,
    /// The CSIStorageCapacities of the PVC's class; `None` if the driver does not publish capacity.
    capacities: Option<ByLabel<'a, Capacity>>,
    /// PVCs of the class that are being provisioned. Their space is still reported as free.
    in_flight: Vec<(&'a Claim, &'a Node)>,
}

impl<'a> AvailableStorage<'a> {
    /// Collects the PVs that suit a PVC and, if its driver publishes capacity, the CSIStorageCapacities and the PVCs
    /// being provisioned from them.
    pub(super) fn new(cache: &'a Cache, claim: &Claim, class: &'a Class) -> Self {
        let driver = class.provisioner.as_ref().and_then(|name| cache.named::<Driver>("", name));
        let capacities = driver.is_some_and(|driver| driver.publishes_capacity).then(|| {
            let capacities =
                cache.by_storage_key::<Capacity>(&IndexKey::CapacityFor(class.name.clone()));
            ByLabel::new(capacities, find_capacity_label)
        });
        let unbound = cache.by_storage_key::<Claim>(&IndexKey::Unbound(class.name.clone()));
        let in_flight = unbound.filter_map(|claim| {
            let selected_node = cache.node(claim.provisioning.node.as_ref()?)?;
            Some((claim, &**selected_node))
        });
        let in_flight = if capacities.is_some() { in_flight.collect() } else { Vec::new() };
        let volumes =
            ByLabel::new(claim.list_available_volumes(cache).into_iter(), find_volume_label);
        Self { class, volumes, capacities, in_flight }
    }

    /// Returns the smallest available PV that the node can access, or `None` if a new volume can be provisioned there
    /// instead. `chosen` holds the decisions for the pod's other PVCs. `withheld` is capacity that must stay free.
    pub(super) fn choose(
        &self,
        claim: &Claim,
        node: &Node,
        assumed: &AssumedBindings<'_>,
        chosen: &[BindingChoice<'_>],
        withheld: Quantity,
    ) -> Result<Option<&'a Volume>, VolumeConflict> {
        let is_taken = |volume: &Volume| {
            assumed.assigned_volumes.contains(&*volume.identity.key)
                || chosen
                    .iter()
                    .filter_map(|choice| choice.volume)
                    .any(|other| other.identity.key == volume.identity.key)
        };
        let free = self
            .volumes
            .list_candidates(node)
            .filter(|volume| volume.is_accessible_from(node) && !is_taken(volume));
        if let Some(volume) = free.min_by_key(|volume| volume.properties.size) {
            return Ok(Some(volume));
        }
        if self.class.provisioner.is_none() {
            return Err(NodeRejection::NoVolume.into());
        }
        if volume_drivers::check_supported(claim, self.class).is_err() {
            return Err(VolumeConflict::RejectedByDriver);
        }
        if !self.class.allows(node) {
            return Err(NodeRejection::AllowedTopologies.into());
        }
        let Some(capacities) = &self.capacities else { return Ok(None) };
        let size = claim.properties.size + withheld;
        let mut node_capacities =
            capacities.list_candidates(node).filter(|capacity| capacity.is_for(node));
        let has_capacity = node_capacities.any(|capacity| {
            let total = self.sum_pending(capacity, assumed, chosen) + size;
            capacity.largest.or(capacity.free).is_some_and(|largest| size <= largest)
                && capacity.free.is_none_or(|free| total <= free)
        });
        if has_capacity { Ok(None) } else { Err(NodeRejection::NoStorage.into()) }
    }

    /// Returns the total size of the volumes that will be provisioned from a capacity, which still reports their space
    /// as free.
    fn sum_pending(
        &self,
        capacity: &Capacity,
        assumed: &AssumedBindings<'_>,
        chosen: &[BindingChoice<'_>],
    ) -> Quantity {
        let requested = self.in_flight.iter().chain(&assumed.provisioning);
        let other_claims =
            requested.filter(|(_, node)| capacity.is_for(node)).map(|(claim, _)| *claim);
        let pod_claims =
            chosen.iter().filter(|choice| choice.volume.is_none()).map(|choice| choice.claim);
        other_claims
            .chain(pod_claims)
            .filter(|claim| claim.properties.class == self.class.name)
            .map(|claim| claim.properties.size)
            .sum()
    }
}

/// A label and its value.
type Label<'a> = (&'a String, &'a String);

/// A label shared by all nodes that can access a PV.
fn find_volume_label(volume: &Volume) -> Option<Label<'_>> {
    let [term] = volume.node_affinity.as_slice() else { return None };
    term.match_expressions.iter().flatten().find_map(|expression| {
        match expression.values.as_deref() {
            Some([value]) if expression.operator == "In" => Some((&expression.key, value)),
            _ => None,
        }
    })
}

/// A label shared by all nodes that a CSIStorageCapacity applies to.
fn find_capacity_label(capacity: &Capacity) -> Option<Label<'_>> {
    capacity.nodes.as_ref()?.match_labels.as_ref()?.first_key_value()
}

/// Indexes items by the node label that they require, so that thousands of nodes do not each scan every node's items.
struct ByLabel<'a, T> {
    labelled: BTreeMap<&'a String, BTreeMap<&'a String, Vec<&'a T>>>,
    others: Vec<&'a T>,
}

impl<'a, T> ByLabel<'a, T> {
    fn new(
        items: impl Iterator<Item = &'a T>,
        find_label: impl Fn(&'a T) -> Option<Label<'a>>,
    ) -> Self {
        let mut index = Self { labelled: BTreeMap::new(), others: Vec::new() };
        for item in items {
            match find_label(item) {
                Some((key, value)) => {
                    index.labelled.entry(key).or_default().entry(value).or_default().push(item);
                }
                None => index.others.push(item),
            }
        }
        index
    }

    /// A superset of the items that apply to a node.
    fn list_candidates(&self, node: &Node) -> impl Iterator<Item = &'a T> {
        let labels = node.metadata.labels.as_ref();
        let labelled =
            self.labelled.iter().filter_map(move |(key, values)| values.get(labels?.get(*key)?));
        labelled.flatten().chain(&self.others).copied()
    }
}
