//! The two kinds that stand for the bytes of a built-in driver, as far as those who order, grow and erase bytes need not tell them apart.

use podium_types::ObjectKey;
use podium_types::kinds::podium::allotment::{Allotment, AllotmentPhase};
use podium_types::kinds::podium::replicated_volume::{ReplicatedVolume, SOURCE_PREFIX};

use super::has_left;
use crate::cache::Cache;
use crate::object::{Object, Typed, TypedView};

/// See the module.
#[derive(Debug, Clone, Copy)]
pub(super) enum BackingVolume<'a> {
    /// One file, or one folder of a server.
    Single(&'a Allotment),
    /// A file on each of several machines.
    Replicated(&'a ReplicatedVolume),
}

impl<'a> BackingVolume<'a> {
    pub(super) fn of(object: &'a Object) -> Option<Self> {
        match &object.view {
            TypedView::Allotment(it) => Some(Self::Single(it)),
            TypedView::ReplicatedVolume(it) => Some(Self::Replicated(it)),
            _ => None,
        }
    }

    /// What a handle stands for.
    pub(super) fn named(world: &'a Cache, handle: &str) -> Option<(&'a Object, Self)> {
        let object = [Allotment::RESOURCE, ReplicatedVolume::RESOURCE]
            .into_iter()
            .find_map(|resource| world.object(&ObjectKey::new(resource, "", handle)))?;
        Some((object, Self::of(object)?))
    }

    /// `namespace/name` of the claim for which it was made.
    pub(super) fn claim(self) -> &'a str {
        match self {
            Self::Single(it) => &it.spec.claim,
            Self::Replicated(it) => &it.spec.claim,
        }
    }

    /// The uid of who it is made for, until something holds it.
    pub(super) fn made_for(self) -> &'a str {
        match self {
            Self::Single(it) => &it.spec.made_for,
            Self::Replicated(it) => &it.spec.made_for,
        }
    }

    /// The handle of what it begins as a copy of; empty if it begins empty.
    pub(super) fn source(self) -> &'a str {
        match self {
            Self::Single(it) => it.spec.source.trim_start_matches(SOURCE_PREFIX),
            Self::Replicated(it) => &it.spec.source,
        }
    }

    /// Whether it is still to be filled from its [source](Self::source).
    pub(super) fn needs_source(self) -> bool {
        let is_filled = match self {
            Self::Single(it) => it.status.was_made(),
            Self::Replicated(it) => it.status.bytes > 0,
        };
        !is_filled && !self.is_to_be_erased()
    }

    /// How large it is ordered, and how large it is.
    pub(super) fn bytes(self) -> (u64, u64) {
        match self {
            Self::Single(it) => (it.spec.bytes, it.status.bytes),
            Self::Replicated(it) => (it.spec.bytes, it.status.bytes),
        }
    }

    pub(super) fn is_to_be_erased(self) -> bool {
        match self {
            Self::Single(it) => it.spec.erase,
            Self::Replicated(it) => it.spec.erase,
        }
    }

    /// Whether nothing is left of it in this cluster.
    pub(super) fn is_erased(self, world: &Cache) -> bool {
        let erased = Some(AllotmentPhase::Erased);
        match self {
            Self::Single(Allotment { spec, status, .. }) => {
                status.phase == erased || (spec.nfs.is_none() && has_left(world, &spec.node_name))
            }
            Self::Replicated(ReplicatedVolume { spec, status, .. }) => spec
                .copies
                .iter()
                .all(|it| status.copy(it.id).phase == erased || has_left(world, &it.node_name)),
        }
    }

    /// What a node says that it cannot do, with its name.
    pub(super) fn complaint(self) -> Option<String> {
        let (node, message) = match self {
            Self::Single(it) => Some((&it.spec.node_name, &it.status.message)),
            Self::Replicated(ReplicatedVolume { spec, status, .. }) => {
                let mut all =
                    spec.copies.iter().map(|it| (&it.node_name, &status.copy(it.id).message));
                all.find(|(_, message)| !message.is_empty())
            }
        }?;
        (!message.is_empty()).then(|| format!("on {node}: {message}"))
    }
}
