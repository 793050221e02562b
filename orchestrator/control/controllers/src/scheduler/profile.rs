//! Scheduling profiles: resolves a `schedulerName` to a SchedulerProfile or to one of the two built-in profiles.

use std::borrow::Cow;

use podium_pod_lifecycle::resources::PodRequests;
use podium_types::ObjectKey;
use podium_types::kinds::podium::scheduler_profile::{
    Extender, MOST_ALLOCATED, SchedulerProfile, Weights,
};

use super::extenders::ExtenderChain;
use super::{NAME, PACKING};
use crate::cache::Cache;
use crate::object::{Object, Typed};
use crate::pod::Spec;

/// A resolved scheduling profile.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Profile<'a> {
    /// Whether to bin-pack (`MostAllocated`), applying only explicit spread constraints.
    pub(super) is_bin_packing: bool,
    pub(super) weights: Weights,
    extenders: &'a [Extender],
    object: Option<&'a Object>,
}

impl<'a> Profile<'a> {
    /// The profile for a pod spec; `None` if another scheduler is responsible.
    pub(super) fn for_pod(cache: &'a Cache, spec: &Spec) -> Option<Self> {
        Self::named(cache, &spec.scheduler)
    }

    /// The profile for a `schedulerName`, which may be empty.
    pub(super) fn named(cache: &'a Cache, name: &str) -> Option<Self> {
        let name = if name.is_empty() { NAME } else { name };
        let key = ObjectKey::new(SchedulerProfile::RESOURCE, "", name);
        let Some((object, profile)) = cache.get_with_object::<SchedulerProfile>(&key) else {
            let packs = name == PACKING;
            return (packs || name == NAME)
                .then(|| Self { is_bin_packing: packs, ..Self::default() });
        };
        let config = &profile.spec;
        let packs = config.strategy == MOST_ALLOCATED;
        Some(Self {
            is_bin_packing: packs,
            weights: config.weights,
            extenders: &config.extenders,
            object: Some(object),
        })
    }

    /// The extenders that apply to a pod spec, with their indexes.
    pub(super) fn extenders(&self, spec: &Spec) -> impl Iterator<Item = (usize, &'a Extender)> {
        self.extenders.iter().enumerate().filter(|(_, extender)| {
            let managed = &extender.managed_resources;
            managed.is_empty()
                || managed.iter().any(|resource| spec.resources.requests.get(&resource.name) > 0)
        })
    }

    /// The scheduler extenders that a pod spec needs, if any.
    pub(super) fn extender_chain(&self, spec: &Spec) -> Option<ExtenderChain> {
        let object = self.object?;
        let extenders: Vec<usize> = self.extenders(spec).map(|(index, _)| index).collect();
        let profile = (object.metadata.uid.clone(), object.metadata.generation);
        (!extenders.is_empty()).then_some(ExtenderChain { profile, extenders })
    }

    /// A pod's requirements without the resources marked `ignoredByScheduler`.
    pub(super) fn required_resources<'s>(&self, spec: &'s Spec) -> Cow<'s, PodRequests> {
        let mut needs = Cow::Borrowed(&spec.resources);
        let managed = self.extenders.iter().flat_map(|extender| &extender.managed_resources);
        for resource in managed.filter(|resource| resource.ignored_by_scheduler) {
            needs.to_mut().requests.set(&resource.name, 0);
        }
        needs
    }
}
