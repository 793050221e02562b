//! By what the objects of storage are found. The world keeps each under all its links, so no plan walks all claims, volumes or pods.

use podium_types::ObjectKey;
use podium_types::kinds::podium::replicated_volume::SOURCE_PREFIX;

use super::{claim_key, listed};
use crate::object::{Object, View};

/// Something that objects have in common.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Link {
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
pub(crate) fn links(object: &Object) -> Vec<Link> {
    match &object.view {
        View::Pod(pod) => {
            let claims = pod.spec.claims.iter();
            claims.map(|it| Link::Uses(claim_key(&pod.key.namespace, &it.name))).collect()
        }
        View::Claim(claim) => {
            let unbound = || Link::Unbound(claim.shape.class.clone());
            let own = claim.volume.clone().map_or_else(unbound, Link::Names);
            let selected = claim.provisioning.node.clone().filter(|_| claim.volume.is_none());
            let tuned = claim.tunings.iter().cloned().map(Link::Tuned);
            tuned.chain([own]).chain(selected.map(Link::Selected)).collect()
        }
        View::Volume(volume) => {
            let free = || Link::Free(volume.shape.class.clone());
            let own = volume.kept_for.clone().map_or_else(free, |(claim, _)| Link::KeptFor(claim));
            let (called, tuned) = (volume.unique_name.clone(), volume.shape.tuning.clone());
            [Some(own), called.map(Link::Called), tuned.map(Link::Tuned)]
                .into_iter()
                .flatten()
                .collect()
        }
        View::Attachment(it) => {
            vec![Link::Attaches(it.volume.clone()), Link::AttachesTo(it.node.clone())]
        }
        View::Node(node) => listed(node).map(|name| Link::Lists(name.to_owned())).collect(),
        View::Capacity(capacity) => vec![Link::RoomFor(capacity.class.clone())],
        View::Allotment(it) => copy_of(&it.spec.source).into_iter().collect(),
        View::ReplicatedVolume(it) => {
            let keepers = it.spec.copies.iter().map(|copy| Link::Keeps(copy.node_name.clone()));
            keepers.chain(copy_of(&it.spec.source)).collect()
        }
        _ => Vec::new(),
    }
}

fn copy_of(source: &str) -> Option<Link> {
    (!source.is_empty()).then(|| Link::CopyOf(source.trim_start_matches(SOURCE_PREFIX).to_owned()))
}
