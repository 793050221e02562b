//! `podium plan delete`: deletes objects in the simulation, and reports the data that goes with them.

use std::sync::Arc;

use futures::executor::block_on;
use podium_api::pipeline::{DeleteOptions, Target};
use podium_api::{Status, User};
use podium_diagnostics::Reason;
use podium_types::kind::resources::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use podium_types::{ObjectKey, object};

use crate::findings::describe;
use crate::fork::Fork;
use crate::simulation::Simulation;

/// Deletes `objects`, each given as `KIND/NAME`, and reports rejections, lost data and deletions that do not finish.
pub(crate) fn run(
    simulation: &mut Simulation<'_>,
    user: &User,
    namespace: &str,
    objects: &[String],
) -> Result<(), Status> {
    let erasable = list_erasable_claims(simulation);
    let mut deleted = Vec::new();
    for (index, argument) in objects.iter().enumerate() {
        let invalid = |problem: &str| {
            Status::bad_request(format!("objects[{index}]: {argument:?} {problem}"))
        };
        let (kind, name) = argument.split_once('/').ok_or_else(|| invalid("is not KIND/NAME"))?;
        let resources = simulation.fork.pipeline.resources();
        let resource = resources
            .all()
            .find(|resource| resource.definition.names.matches(kind))
            .ok_or_else(|| invalid("has an unknown kind"))?;
        let key = ObjectKey::new(
            resource.storage_resource().clone(),
            if resource.namespaced() { namespace } else { "" },
            name,
        );
        simulation.note_change(&resource.kind.name, &key)?;
        let object = describe(&resource.kind.name, &key);
        let target = Target { name, ..Target::collection(Arc::clone(resource), &key.namespace) };
        // As kubectl does. The API's default orphans the pods of some kinds.
        let options = DeleteOptions {
            propagation: Some(podium_types::Propagation::Background),
            ..DeleteOptions::default()
        };
        match block_on(simulation.fork.pipeline.delete(user, &target, &options)) {
            Ok(result) => {
                simulation.findings.add_api_warnings(&object, result.warnings);
                deleted.push((object, key));
            }
            Err(status) if status.is_not_found() => return Err(status),
            Err(status) => simulation.findings.block(
                "Rejected",
                object,
                format!("cannot be deleted: {}", status.message),
            ),
        }
    }
    simulation.converge(&mut |_| {})?;
    report_deleted_data(simulation, &erasable);
    for (object, key) in deleted {
        if object::deletion_timestamp(&simulation.fork.get(&key)).is_some() {
            simulation.findings.warn(
                Reason::FinalizerWaits.as_str(),
                object,
                "stays Terminating until its finalizers are removed".to_owned(),
            );
        }
    }
    Ok(())
}

/// Adds a blocker for each of the `erasable` PVCs that is gone or terminating.
fn report_deleted_data(simulation: &mut Simulation<'_>, erasable: &[ObjectKey]) {
    let message =
        "is deleted together with its data, which only the trash or a backup can bring back";
    for key in erasable {
        let claim = simulation.driver.cache().object(key);
        if claim.is_none_or(podium_controllers::Object::terminating) {
            simulation.findings.block(
                "DataDeleted",
                describe("PersistentVolumeClaim", key),
                message.to_owned(),
            );
        }
    }
}

/// Lists the PVCs in the plan's scope whose deletion would also delete their data.
fn list_erasable_claims(simulation: &Simulation<'_>) -> Vec<ObjectKey> {
    let claims = simulation.snapshot.cache.list(&PERSISTENT_VOLUME_CLAIMS);
    claims
        .filter(|claim| !claim.terminating() && simulation.scope.includes(&claim.key.namespace))
        .filter(|claim| has_reclaim_policy_delete(&simulation.fork, &claim.key))
        .map(|claim| (*claim.key).clone())
        .collect()
}

fn has_reclaim_policy_delete(fork: &Fork, claim: &ObjectKey) -> bool {
    let claim = fork.get(claim);
    let Some(name) = claim["spec"]["volumeName"].as_str() else { return false };
    let volume = fork.get(&ObjectKey::new(PERSISTENT_VOLUMES, "", name));
    volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
}
