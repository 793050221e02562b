//! Secondary index keys for storage objects. The cache indexes each object under all its keys, so no reconcile scans
//! all PVCs, PVs or pods.

use podium_types::ObjectKey;
use podium_types::kinds::podium::allotment::REMOTE_PREFIX;
use podium_types::kinds::podium::replicated_volume::SOURCE_PREFIX;

use super::{claim_key, listed};
use crate::object::{Object, TypedView};
use crate::workloads::resource_claim;

/// A secondary index key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum IndexKey {
    /// Pods that reference a PVC, a ResourceClaim or a ResourceClaimTemplate.
    Uses(ObjectKey),
    /// PVCs that reference a PV.
    ReferencesVolume(String),
    /// Unbound PVCs of a StorageClass.
    Unbound(String),
    /// Unbound PVCs with this selected node.
    Selected(String),
    /// PVs whose `claimRef` names a PVC.
    ReservedFor(ObjectKey),
    /// PVs of a StorageClass that have no `claimRef`.
    Free(String),
    /// PVs with this unique volume name, as used in a Node's `volumesAttached`. Several PVs may refer to the same
    /// storage.
    UniqueName(String),
    /// PVCs and PVs of a VolumeAttributesClass.
    AttributesClass(String),
    /// VolumeAttachments of a PV.
    Attaches(String),
    /// VolumeAttachments to a node.
    AttachesTo(String),
    /// Nodes that list this unique name in `volumesAttached`.
    ListsAttached(String),
    /// CSIStorageCapacities of a StorageClass.
    CapacityFor(String),
    /// ReplicatedVolumes with a replica on a node.
    ReplicaOn(String),
    /// The backing objects of built-in volumes (Allotments and ReplicatedVolumes) that are cloned from this volume
    /// handle.
    CopyOf(String),
    /// Allotments in the trash on a node.
    TrashOn(String),
}

/// The index keys of an object; most have none.
pub(crate) fn links(object: &Object) -> Vec<IndexKey> {
    match &object.view {
        TypedView::Pod(pod) => {
            let claims = pod.spec.claims.iter();
            let claims = claims.map(|claim| claim_key(&pod.key.namespace, &claim.name));
            claims.chain(resource_claim::references(pod)).map(IndexKey::Uses).collect()
        }
        TypedView::Claim(claim) => {
            let mut keys: Vec<_> =
                claim.attributes_classes.iter().cloned().map(IndexKey::AttributesClass).collect();
            match &claim.volume {
                Some(volume) => keys.push(IndexKey::ReferencesVolume(volume.clone())),
                None => {
                    keys.push(IndexKey::Unbound(claim.properties.class.clone()));
                    keys.extend(claim.provisioning.node.clone().map(IndexKey::Selected));
                }
            }
            keys
        }
        TypedView::Volume(volume) => {
            let free = || IndexKey::Free(volume.properties.class.clone());
            let binding = volume
                .claim_ref
                .clone()
                .map_or_else(free, |(claim, _)| IndexKey::ReservedFor(claim));
            let unique_name = volume.unique_name.clone();
            let attributes_class = volume.properties.attributes_class.clone();
            [
                Some(binding),
                unique_name.map(IndexKey::UniqueName),
                attributes_class.map(IndexKey::AttributesClass),
            ]
            .into_iter()
            .flatten()
            .collect()
        }
        TypedView::Attachment(attachment) => {
            vec![
                IndexKey::Attaches(attachment.volume.clone()),
                IndexKey::AttachesTo(attachment.node.clone()),
            ]
        }
        TypedView::Node(node) => {
            listed(node).map(|name| IndexKey::ListsAttached(name.to_owned())).collect()
        }
        TypedView::Capacity(capacity) => vec![IndexKey::CapacityFor(capacity.class.clone())],
        TypedView::Allotment(allotment) => {
            let is_in_trash =
                object.metadata.labels.contains_key(podium_types::trash::VOLUME_LABEL);
            let trash = is_in_trash.then(|| IndexKey::TrashOn(allotment.spec.node_name.clone()));
            copy_of(&allotment.spec.source).into_iter().chain(trash).collect()
        }
        TypedView::ReplicatedVolume(volume) => {
            let replica_nodes =
                volume.spec.copies.iter().map(|copy| IndexKey::ReplicaOn(copy.node_name.clone()));
            replica_nodes.chain(copy_of(&volume.spec.source)).collect()
        }
        _ => Vec::new(),
    }
}

fn copy_of(source: &str) -> Option<IndexKey> {
    let handle = source.trim_start_matches(SOURCE_PREFIX).trim_start_matches(REMOTE_PREFIX);
    (!source.is_empty()).then(|| IndexKey::CopyOf(handle.to_owned()))
}
