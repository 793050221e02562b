//! HPA scale target: a built-in workload from the controller cache, or a custom resource read through its `scale`
//! subresource.

use podium_types::k8s::api::autoscaling::v2::{
    CrossVersionObjectReference, HorizontalPodAutoscaler,
};
use podium_types::kinds::autoscaling::metric_query::{ObjectRef, Scale};
use podium_types::{LabelSelector, ObjectKey, Step, kinds};
use serde_json::json;

use crate::cache::Cache;
use crate::object::Object;
use crate::pod::Pod;

/// The scale target of an HPA.
pub(super) struct Workload<'a> {
    pub(super) object: &'a Object,
    pub(super) replicas: i32,
    /// The target's `scale` subresource; set only for a custom resource.
    pub(super) scale: Option<&'a Scale>,
}

impl<'a> Workload<'a> {
    /// Resolves an HPA's target, if it exists and has a replica count.
    pub(super) fn resolve(
        cache: &'a Cache,
        autoscaler: &HorizontalPodAutoscaler,
        scale: Option<&'a Scale>,
    ) -> Option<Self> {
        if let Some(fetched) = scale {
            let object = cache.object(&fetched.key).filter(|object| object.uid() == fetched.uid)?;
            return Some(Self { object, replicas: fetched.replicas, scale });
        }
        let ObjectRef { group, kind, name } = named(&autoscaler.spec.scale_target_ref);
        let resource = kinds::of_kind(&group, "v1", &kind)?.storage_resource().clone();
        let namespace = autoscaler.metadata.namespace.as_ref()?;
        let object = cache.object(&ObjectKey::new(resource, namespace, name))?;
        Some(Self { object, replicas: object.view.replicas()?, scale })
    }

    /// Whether the workload's desired replica count is still `replicas`.
    pub(super) fn still_has_replicas(&self, replicas: i32) -> bool {
        let is_fresh = |scale: &Scale| scale.generation == self.object.metadata.generation;
        self.replicas == replicas && self.scale.is_none_or(is_fresh)
    }

    /// Returns a step that sets the replica count, conditional on the workload being unchanged.
    pub(super) fn scale_to(&self, replicas: i32) -> Step {
        self.object.patch(self.scale.map(|_| "scale"), json!({"spec": {"replicas": replicas}}))
    }

    /// The workload's pod selector, if it has one.
    pub(super) fn selector(&self) -> Option<LabelSelector> {
        let selector = match self.scale {
            Some(scale) => LabelSelector::parse(&scale.selector),
            None => LabelSelector::from_object(&json!(self.object.view.selector()?)),
        };
        selector.ok().filter(|selector| !selector.matches_all())
    }

    pub(super) fn pods<'w>(&self, cache: &'w Cache) -> impl Iterator<Item = &'w Pod>
    where
        'a: 'w,
    {
        let selector = self.selector().unwrap_or_else(LabelSelector::nothing);
        let object = self.object;
        let pod_groups = cache.pod_counts(&object.key.namespace).filter(move |(pod_class, _)| {
            selector.matches_labels(|key| pod_class.labels.get(key).map(String::as_str))
        });
        pod_groups
            .flat_map(|(_, group_counts)| group_counts.pods())
            .map(|pod| &**pod)
            .filter(|pod| pod.active())
    }
}

/// Returns the HPA's target if it is not a built-in kind.
pub(super) fn custom(autoscaler: &HorizontalPodAutoscaler) -> Option<ObjectRef> {
    let named = named(&autoscaler.spec.scale_target_ref);
    kinds::of_kind(&named.group, "v1", &named.kind).is_none().then_some(named)
}

pub(super) fn named(reference: &CrossVersionObjectReference) -> ObjectRef {
    let parts =
        reference.api_version.as_deref().and_then(|api_version| api_version.split_once('/'));
    let group = parts.map_or("", |(group, _)| group).to_owned();
    ObjectRef { group, kind: reference.kind.clone(), name: reference.name.clone() }
}
