//! What an autoscaler scales: a built-in workload as the world has it, or an object of a custom kind as its subresource `scale` told.

use podium_types::k8s::api::autoscaling::v2::{
    CrossVersionObjectReference, HorizontalPodAutoscaler,
};
use podium_types::kinds::autoscaling::metric_query::{ObjectRef, Scale};
use podium_types::{LabelSelector, ObjectKey, Step, kinds};
use serde_json::json;

use crate::cache::Cache;
use crate::object::Object;
use crate::pod::Pod;

/// See the module.
pub(super) struct Workload<'a> {
    pub(super) object: &'a Object,
    pub(super) replicas: i32,
    /// Of a custom kind.
    pub(super) scale: Option<&'a Scale>,
}

impl<'a> Workload<'a> {
    /// The one that an autoscaler names, if it is there and has replicas.
    pub(super) fn of(
        world: &'a Cache,
        autoscaler: &HorizontalPodAutoscaler,
        scale: Option<&'a Scale>,
    ) -> Option<Self> {
        if let Some(found) = scale {
            let object = world.object(&found.key).filter(|it| it.uid() == found.uid)?;
            return Some(Self { object, replicas: found.replicas, scale });
        }
        let ObjectRef { group, kind, name } = named(&autoscaler.spec.scale_target_ref);
        let resource = kinds::of_kind(&group, "v1", &kind)?.stored_as().clone();
        let namespace = autoscaler.metadata.namespace.as_ref()?;
        let object = world.object(&ObjectKey::new(resource, namespace, name))?;
        Some(Self { object, replicas: object.view.replicas()?, scale })
    }

    /// Whether it still wants so many.
    pub(super) fn wants(&self, replicas: i32) -> bool {
        let is_fresh = |scale: &Scale| scale.generation == self.object.metadata.generation;
        self.replicas == replicas && self.scale.is_none_or(is_fresh)
    }

    /// The step that makes it want so many, unless it is changed meanwhile.
    pub(super) fn scale_to(&self, replicas: i32) -> Step {
        self.object.patch(self.scale.map(|_| "scale"), json!({"spec": {"replicas": replicas}}))
    }

    /// Which pods are its own; `None` if it does not say.
    pub(super) fn selector(&self) -> Option<LabelSelector> {
        let selector = match self.scale {
            Some(scale) => LabelSelector::parse(&scale.selector),
            None => LabelSelector::from_object(&json!(self.object.view.selector()?)),
        };
        selector.ok().filter(|selector| !selector.is_everything())
    }

    pub(super) fn pods<'w>(&self, world: &'w Cache) -> impl Iterator<Item = &'w Pod>
    where
        'a: 'w,
    {
        let (selector, object) =
            (self.selector().unwrap_or_else(LabelSelector::nothing), self.object);
        let tallies = world.tallies(&object.key.namespace).filter(move |(likeness, _)| {
            selector.matches_labels(|key| likeness.labels.get(key).map(String::as_str))
        });
        tallies.flat_map(|(_, tally)| tally.pods()).map(|pod| &**pod).filter(|pod| pod.active())
    }
}

/// The target of an autoscaler, if it is of no built-in kind.
pub(super) fn custom(autoscaler: &HorizontalPodAutoscaler) -> Option<ObjectRef> {
    let named = named(&autoscaler.spec.scale_target_ref);
    kinds::of_kind(&named.group, "v1", &named.kind).is_none().then_some(named)
}

pub(super) fn named(reference: &CrossVersionObjectReference) -> ObjectRef {
    let parts = reference.api_version.as_deref().and_then(|it| it.split_once('/'));
    let group = parts.map_or("", |(group, _)| group).to_owned();
    ObjectRef { group, kind: reference.kind.clone(), name: reference.name.clone() }
}
