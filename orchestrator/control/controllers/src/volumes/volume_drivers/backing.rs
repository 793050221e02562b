//! Common interface to the two kinds that represent the storage behind a built-in driver's PersistentVolume: Allotment
//! (local and NFS volumes) and ReplicatedVolume. Used to provision, expand and erase volumes.

use podium_types::ObjectKey;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use podium_types::kinds::podium::allotment::{Allotment, AllotmentPhase, REMOTE_PREFIX};
use podium_types::kinds::podium::replicated_volume::{ReplicatedVolume, SOURCE_PREFIX};

use super::has_left;
use crate::cache::Cache;
use crate::object::{Object, Typed, TypedView};

/// The object that represents the storage behind a built-in driver's PV.
#[derive(Debug, Clone, Copy)]
pub(super) enum BackingVolume<'a> {
    /// One local file or one NFS directory.
    Single(&'a Allotment),
    /// A file on each of several machines.
    Replicated(&'a ReplicatedVolume),
}

/// The file of a volume, or of one of its replicas.
pub(super) struct VolumeFile<'a> {
    pub(super) node: &'a str,
    /// Empty if the node chooses the disk.
    pub(super) disk: &'a str,
    /// Zero unless the file exists.
    pub(super) bytes: u64,
    /// Whether the node failed to create or expand the file.
    pub(super) has_error: bool,
}

impl<'a> BackingVolume<'a> {
    pub(super) fn metadata(self) -> &'a ObjectMeta {
        match self {
            Self::Single(allotment) => &allotment.metadata,
            Self::Replicated(volume) => &volume.metadata,
        }
    }

    /// Lists the volume's files: one for a local volume, one per replica, and none for NFS.
    pub(super) fn files(self) -> Vec<VolumeFile<'a>> {
        let describe = |node, disk, phase, bytes, message: &str| VolumeFile {
            node,
            disk,
            bytes: if phase == Some(AllotmentPhase::Ready) { bytes } else { 0 },
            has_error: !message.is_empty() && phase != Some(AllotmentPhase::Lost),
        };
        match self {
            Self::Single(allotment) if !allotment.spec.is_on_node() => Vec::new(),
            Self::Single(Allotment { spec, status, .. }) => vec![describe(
                &spec.node_name,
                &spec.disk,
                status.phase,
                status.bytes,
                &status.message,
            )],
            Self::Replicated(ReplicatedVolume { spec, status, .. }) => {
                let replicas = spec.copies.iter().map(|replica| (replica, status.copy(replica.id)));
                replicas
                    .map(|(replica, status)| {
                        describe(
                            &replica.node_name,
                            &replica.disk,
                            status.phase,
                            status.bytes,
                            &status.message,
                        )
                    })
                    .collect()
            }
        }
    }

    pub(super) fn from_object(object: &'a Object) -> Option<Self> {
        match &object.view {
            TypedView::Allotment(allotment) => Some(Self::Single(allotment)),
            TypedView::ReplicatedVolume(volume) => Some(Self::Replicated(volume)),
            _ => None,
        }
    }

    /// Resolves a volume handle.
    pub(super) fn named(cache: &'a Cache, handle: &str) -> Option<(&'a Object, Self)> {
        let object = [Allotment::RESOURCE, ReplicatedVolume::RESOURCE]
            .into_iter()
            .find_map(|resource| cache.object(&ObjectKey::new(resource, "", handle)))?;
        Some((object, Self::from_object(object)?))
    }

    /// `namespace/name` of the PVC that the storage was provisioned for.
    pub(super) fn claim(self) -> &'a str {
        match self {
            Self::Single(allotment) => &allotment.spec.claim,
            Self::Replicated(volume) => &volume.spec.claim,
        }
    }

    /// The UID of the requesting object, until a PV or snapshot references the storage.
    pub(super) fn requester_uid(self) -> &'a str {
        match self {
            Self::Single(allotment) => &allotment.spec.made_for,
            Self::Replicated(volume) => &volume.spec.made_for,
        }
    }

    /// The handle of the clone source; empty for a blank volume.
    pub(super) fn source(self) -> &'a str {
        match self {
            Self::Single(allotment) => allotment
                .spec
                .source
                .trim_start_matches(SOURCE_PREFIX)
                .trim_start_matches(REMOTE_PREFIX),
            Self::Replicated(volume) => &volume.spec.source,
        }
    }

    /// Whether the storage has yet to be populated from its [source](Self::source).
    pub(super) fn needs_source(self) -> bool {
        let is_filled = match self {
            Self::Single(allotment) => allotment.status.was_created() || allotment.status.failed,
            Self::Replicated(volume) => volume.status.bytes > 0,
        };
        !is_filled && !self.is_to_be_erased()
    }

    /// The requested and the actual size.
    pub(super) fn bytes(self) -> (u64, u64) {
        match self {
            Self::Single(allotment) => (allotment.spec.bytes, allotment.status.bytes),
            Self::Replicated(volume) => (volume.spec.bytes, volume.status.bytes),
        }
    }

    pub(super) fn is_to_be_erased(self) -> bool {
        match self {
            Self::Single(allotment) => allotment.spec.erase,
            Self::Replicated(volume) => volume.spec.erase,
        }
    }

    /// Whether none of the data remains in this cluster.
    pub(super) fn is_erased(self, cache: &Cache) -> bool {
        let erased = Some(AllotmentPhase::Erased);
        match self {
            Self::Single(Allotment { spec, status, .. }) => {
                status.phase == erased || (spec.is_on_node() && has_left(cache, &spec.node_name))
            }
            Self::Replicated(ReplicatedVolume { spec, status, .. }) => {
                spec.copies.iter().all(|replica| {
                    status.copy(replica.id).phase == erased || has_left(cache, &replica.node_name)
                })
            }
        }
    }

    /// An error reported by a node, prefixed with the node's name.
    pub(super) fn node_error(self) -> Option<String> {
        let (node, message) = match self {
            Self::Single(allotment) => Some((&allotment.spec.node_name, &allotment.status.message)),
            Self::Replicated(ReplicatedVolume { spec, status, .. }) => {
                let mut messages = spec
                    .copies
                    .iter()
                    .map(|replica| (&replica.node_name, &status.copy(replica.id).message));
                messages.find(|(_, message)| !message.is_empty())
            }
        }?;
        (!message.is_empty()).then(|| format!("on {node}: {message}"))
    }
}
