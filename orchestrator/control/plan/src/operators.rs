//! Stands in for operators, which the simulation cannot run, with the conventions that most of them follow.

use std::collections::BTreeMap;

use podium_api::Status;
use podium_controllers::Cache;
use podium_controllers::pod::Pod;
use podium_diagnostics::Reason;
use podium_types::k8s::api::policy::v1::PodDisruptionBudget;
use podium_types::kind::resources::PODS;
use podium_types::{Propagation, Step, kinds, object, ownership};
use serde_json::{Value, json};

use crate::findings::{Findings, describe};
use crate::fork::Fork;
use crate::report::workload_of;
use crate::simulation::Simulation;

/// Returns the pod that an operator is assumed to create in place of a deleted one.
pub(crate) fn build_successor(fork: &Fork, cache: &Cache, pod: &Pod) -> Option<Value> {
    let controller = pod.metadata.controller()?;
    let is_wanted = cache.workload_of(pod).is_some_and(|workload| !workload.terminating());
    if !is_wanted || !ownership::is_custom(&controller.as_borrowed()) {
        return None;
    }
    let mut successor = fork.get(&pod.key);
    let kept = ["name", "namespace", "labels", "annotations", "ownerReferences"];
    object::metadata_mut(&mut successor).retain(|field, _| kept.contains(&field.as_str()));
    let fields = object::ensure_map(&mut successor);
    fields.remove("status");
    let spec = object::child_mut(fields, "spec");
    spec.retain(|field, _| !["nodeName", "ephemeralContainers"].contains(&field.as_str()));
    Some(successor)
}

/// Creates the result of [`build_successor`].
pub(crate) fn recreate(
    fork: &Fork,
    cache: &Cache,
    pod: &Pod,
    successor: Value,
    findings: &mut Findings,
) {
    let outcome = match fork.call(Step::Create { resource: PODS, object: successor }) {
        Ok(_) => "is assumed to create its pods again as they were",
        Err(_) => "may be unable to create its pods again",
    };
    findings.operator_notes.insert((
        pod.key.namespace.clone(),
        format!("The operator of {} {outcome}.", workload_of(cache, &pod.key)),
    ));
}

/// Deletes each budget that allows no eviction, and whose custom owner has other ready pods. Such an operator moves
/// the protected role to another pod when it sees a cordon.
pub(crate) fn release_budgets(simulation: &mut Simulation<'_>) -> Result<(), Status> {
    let cache = &simulation.snapshot.cache;
    for (key, budget) in cache.all::<PodDisruptionBudget>() {
        let Some(object) = cache.object(key) else { continue };
        let Some(owner) = object.metadata.controller() else { continue };
        let allowed =
            budget.status.as_ref().map(|status| status.disruptions_allowed.unwrap_or_default());
        let pods =
            cache.in_namespace::<Pod>(&key.namespace).filter_map(|pod| cache.get::<Pod>(&pod.key));
        let mut members = pods.filter(|pod| pod.ready()).filter(|pod| {
            cache.workload_of(pod).is_some_and(|workload| *workload.uid() == *owner.uid)
        });
        let expected =
            budget.status.as_ref().and_then(|status| status.expected_pods).unwrap_or_default();
        let is_released = allowed == Some(0)
            && ownership::is_custom(&owner.as_borrowed())
            && members.nth(usize::try_from(expected).unwrap_or_default()).is_some();
        if is_released {
            simulation.fork.call(object.delete(Propagation::Background))?;
            let name = describe("PodDisruptionBudget", key);
            let unknown = format!(
                "The operator of {name} is assumed to release its pod once the node is cordoned."
            );
            simulation.findings.unknowns.insert(unknown);
        }
    }
    Ok(())
}

/// Removes the finalizers of the custom objects that the plan has deleted, so that their dependents are deleted too.
pub(crate) fn finish_deletions(simulation: &mut Simulation<'_>) -> Result<(), Status> {
    let resources = simulation.fork.pipeline.resources();
    // The simulation runs the controllers of Kubernetes' own groups.
    let custom: Vec<_> = resources
        .all()
        .map(|resource| resource.storage_resource())
        .filter(|resource| {
            kinds::stored(resource).is_none() && !resource.group.ends_with(".k8s.io")
        })
        .collect();
    for _ in 0..ownership::DEPTH_MAX {
        let before = &simulation.snapshot.cache;
        let objects = custom.iter().flat_map(|resource| simulation.driver.cache().list(resource));
        let deleted: BTreeMap<_, _> = objects
            .filter(|object| {
                object.terminating()
                    && before.object(&object.key).is_some_and(|old| !old.terminating())
            })
            .map(|object| ((*object.key).clone(), describe(object.type_names().1, &object.key)))
            .collect();
        if deleted.is_empty() {
            break;
        }
        for (key, name) in deleted {
            let patch = json!({"metadata": {"finalizers": null}});
            simulation.fork.call(Step::Patch { key, subresource: None, patch })?;
            let message = "stays Terminating until its operator removes its finalizers, which may delete more, such as its claims";
            simulation.findings.warn(Reason::FinalizerWaits.as_str(), name, message.to_owned());
        }
        simulation.converge(&mut |_| {})?;
    }
    Ok(())
}
