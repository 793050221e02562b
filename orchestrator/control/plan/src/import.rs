//! Simulates `podium cluster import`: admission, the controllers, the scheduler and the gateway's route builder see the
//! objects.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::executor::block_on;
use podium_api::patch::Patch;
use podium_api::pipeline::WriteOptions;
use podium_api::{Pipeline, Status, Target, User};
use podium_controllers::pod::Pod;
use podium_types::kind::resources::{CUSTOM_RESOURCE_DEFINITIONS, NAMESPACES, NODES, SECRETS};
use podium_types::object;
use serde_json::{Value, json};

use crate::apply::{needs_conversion_webhook, redact, rejection_reason};
use crate::diagnosis;
use crate::findings::describe;
use crate::simulation::Simulation;

/// The controllers run at least after this many objects, so that the limits of the simulation are checked.
const BATCH_OBJECTS: usize = 100;

/// Creates the objects, runs the simulation to its end, and reports all problems of their namespaces.
pub(crate) fn run(
    simulation: &mut Simulation<'_>,
    user: &User,
    objects: &[Value],
) -> Result<(), Status> {
    for batch in objects.chunks(BATCH_OBJECTS) {
        batch.iter().try_for_each(|manifest| create(simulation, user, manifest))?;
        simulation.run_controllers()?;
    }
    simulation.converge(&mut |_| {})?;
    for event in simulation.build_routes()? {
        let is_refused = ["UnsupportedValue", "HostnameConflict"].contains(&event.reason.as_str());
        let reason = if is_refused { "RouteNotServed" } else { "RouteChanged" };
        simulation.findings.warn(
            reason,
            describe(&event.regarding.kind, &event.regarding.key),
            event.message,
        );
    }
    let namespaces: BTreeSet<&str> = objects.iter().map(object::namespace).collect();
    diagnosis::add_problems(simulation, &|trouble| {
        namespaces.contains(trouble.subject.namespace.as_str())
    });
    record_claim_nodes(simulation, &namespaces);
    Ok(())
}

/// Records, for each PVC of these namespaces, the node of a pod that uses it.
fn record_claim_nodes(simulation: &mut Simulation<'_>, namespaces: &BTreeSet<&str>) {
    for (key, pod) in simulation.driver.cache().all::<Pod>() {
        if !pod.bound() || !namespaces.contains(key.namespace.as_str()) {
            continue;
        }
        for claim in pod.spec.claims.as_slice() {
            let name = format!("{}/{}", key.namespace, claim.name);
            simulation.findings.claim_nodes.insert(name, pod.node.to_string());
        }
    }
}

/// Creates one object, or updates it if it exists. A rejection becomes a finding, not an error.
fn create(simulation: &mut Simulation<'_>, user: &User, manifest: &Value) -> Result<(), Status> {
    let [version, kind] =
        ["apiVersion", "kind"].map(|field| manifest[field].as_str().unwrap_or_default());
    // Only the namespace and the name of this key are used.
    let key = object::key_of(NAMESPACES, manifest);
    let pipeline = &simulation.fork.pipeline;
    let resources = pipeline.resources();
    let Some(resource) = resources
        .all()
        .find(|resource| resource.kind.name == kind && resource.kind.api_version() == version)
    else {
        simulation.findings.block(
            "Rejected",
            describe(kind, &key),
            format!("is rejected: the cluster does not serve this kind in {version}"),
        );
        return Ok(());
    };
    let collection = Target::collection(Arc::clone(resource), &key.namespace);
    let existing = Target { name: &key.name, ..collection.clone() };
    let options = WriteOptions { restores: true, ..WriteOptions::default() };
    let stored =
        simulation.fork.get(&object::key_of(resource.storage_resource().clone(), manifest));
    if !stored.is_null() {
        // A restore sends the labels and taints that it is going to give the Nodes.
        if resource.namespaced() || [NAMESPACES, NODES].contains(resource.storage_resource()) {
            update_existing(pipeline, user, &existing, manifest, &options);
        }
        return Ok(());
    }
    match block_on(pipeline.create(user, &collection, manifest.clone().into(), &options)) {
        Ok(_) => {}
        Err(status) if needs_conversion_webhook(resource, &status) => {
            simulation.findings.warn("NotSimulated", describe(kind, &key), status.message);
        }
        Err(status) => {
            let message = if *resource.storage_resource() == SECRETS {
                redact(&status)
            } else {
                status.message
            };
            simulation.findings.block(
                rejection_reason(&message),
                describe(kind, &key),
                format!("is rejected: {message}"),
            );
        }
    }
    // A CRD must be established, and a namespace needs its ServiceAccount.
    if [NAMESPACES, CUSTOM_RESOURCE_DEFINITIONS].contains(resource.storage_resource()) {
        simulation.run_controllers()?;
    }
    Ok(())
}

/// Merges a manifest into an existing object, or else only its replicas and pod template. An object that accepts
/// neither is simulated as it is.
fn update_existing(
    pipeline: &Pipeline,
    user: &User,
    target: &Target<'_>,
    manifest: &Value,
    options: &WriteOptions,
) {
    let merge =
        |patch: Value| block_on(pipeline.patch(user, target, &Patch::Merge(patch), options));
    if merge(manifest.clone()).is_err() {
        let spec = &manifest["spec"];
        drop(merge(json!({"spec": {"replicas": spec["replicas"], "template": spec["template"]}})));
    }
}
