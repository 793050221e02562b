//! By what the objects of storage are found. The world keeps each under all its links, so no plan walks all claims, volumes or pods.

use podium_types::ObjectKey;
use podium_types::kinds::podium::replicated_volume::SOURCE_PREFIX;

use super::{claim_key, listed};
use crate::object::{Object, TypedView};

/// Something that objects have in common.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum IndexKey {
    /// Pods that name a claim.
    Uses(ObjectKey),
    /// Claims that name a volume.
    Names(String),
    /// Claims of a class that name no volume.
    Unbound(String),
    /// Those of them for which a node is selected, by the node.
    Selected(String),
    /// Volumes that are kept for a claim.
    KeptFor(ObjectKey),
    /// Volumes of a class that are kept for nobody.
    Free(String),
    /// Volumes with a unique name. Two may be the same bytes.
    Called(String),
    /// Claims and volumes of a VolumeAttributesClass.
    Tuned(String),
    /// Attachments of a volume.
    Attaches(String),
    /// Attachments to a node.
    AttachesTo(String),
    /// Nodes that may open the volume with a unique name.
    Lists(String),
    /// Capacities for a class.
    RoomFor(String),
    /// Replicated volumes of which a node has a copy.
    Keeps(String),
    /// Allotments and replicated volumes that begin as copies of what has a handle.
    CopyOf(String),
}

/// Those of an object; most have none.
pub(crate) fn links(object: &Object) -> Vec<IndexKey> {
    match &object.view {
        TypedView::Pod(pod) => {
            let claims = pod.spec.claims.iter();
            claims.map(|it| IndexKey::Uses(claim_key(&pod.key.namespace, &it.name))).collect()
        }
        TypedView::Claim(claim) => {
            let unbound = || IndexKey::Unbound(claim.shape.class.clone());
            let own = claim.volume.clone().map_or_else(unbound, IndexKey::Names);
            let selected = claim.provisioning.node.clone().filter(|_| claim.volume.is_none());
            let tuned = claim.tunings.iter().cloned().map(IndexKey::Tuned);
            tuned.chain([own]).chain(selected.map(IndexKey::Selected)).collect()
        }
        TypedView::Volume(volume) => {
            let free = || IndexKey::Free(volume.shape.class.clone());
            let own =
                volume.kept_for.clone().map_or_else(free, |(claim, _)| IndexKey::KeptFor(claim));
            let (called, tuned) = (volume.unique_name.clone(), volume.shape.tuning.clone());
            [Some(own), called.map(IndexKey::Called), tuned.map(IndexKey::Tuned)]
                .into_iter()
                .flatten()
                .collect()
        }
        TypedView::Attachment(it) => {
            vec![IndexKey::Attaches(it.volume.clone()), IndexKey::AttachesTo(it.node.clone())]
        }
        TypedView::Node(node) => {
            listed(node).map(|name| IndexKey::Lists(name.to_owned())).collect()
        }
        TypedView::Capacity(capacity) => vec![IndexKey::RoomFor(capacity.class.clone())],
        TypedView::Allotment(it) => copy_of(&it.spec.source).into_iter().collect(),
        TypedView::ReplicatedVolume(it) => {
            let keepers = it.spec.copies.iter().map(|copy| IndexKey::Keeps(copy.node_name.clone()));
            keepers.chain(copy_of(&it.spec.source)).collect()
        }
        _ => Vec::new(),
    }
}

fn copy_of(source: &str) -> Option<IndexKey> {
    (!source.is_empty())
        .then(|| IndexKey::CopyOf(source.trim_start_matches(SOURCE_PREFIX).to_owned()))
}
