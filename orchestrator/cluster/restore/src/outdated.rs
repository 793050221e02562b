//! Keeps the replaced version of a workload from starting on the restored data.
//!
//! The successors of stopped pods are created at once, from the old template, and a rolling update would let them run.

use podium_types::kind::resources;
use podium_types::reservation::{self, Reservations};
use podium_types::{Propagation, object};
use podium_views::{WorkloadStatus, decode_lossy};
use serde_json::{Value, json};

use crate::destination::{get, list};
use crate::rewrite::remove_fields;
use crate::{Destination, Item, Reference, Request, RestoreError, State, workload};

/// The time for a controller to see a change.
const OBSERVATION_SECONDS: u32 = 60;

/// Deletes the gated pods of the workloads that were updated in place. Their controllers create new ones.
pub(crate) async fn remove_pods(
    cluster: &impl Destination,
    items: &[Item],
    reservations: &Reservations,
) -> Result<(), RestoreError> {
    let controllers = [
        resources::DAEMON_SETS,
        resources::DEPLOYMENTS,
        resources::REPLICA_SETS,
        resources::REPLICATION_CONTROLLERS,
        resources::STATEFUL_SETS,
    ];
    let is_updated = |item: &&Item| {
        matches!(item.state, State::Created | State::Restored)
            && item.live.is_some()
            && controllers.contains(&item.key.resource)
            && !item.is_history()
            && reservations.keys().any(|key| key.namespace == object::namespace(&item.object))
    };
    for item in items.iter().filter(is_updated) {
        let live = wait_until_observed(cluster, &item.object).await?;
        let owners = if live["kind"] == "Deployment" {
            scale_down_other_revisions(cluster, &live, reservations).await?
        } else {
            vec![object::uid(&live).to_owned()]
        };
        for pod in
            list(cluster, Reference::core("Pod", object::namespace(&item.object), "")).await?
        {
            if reservation::is_gated(&pod) && owners.iter().any(|uid| is_controlled_by(&pod, uid)) {
                match cluster
                    .send(Request::Delete {
                        object: &pod,
                        propagation: Propagation::Background,
                        entry: None,
                    })
                    .await
                {
                    Ok(_) | Err(RestoreError::Rejected { code: 404 | 409, .. }) => {}
                    Err(error) => return Err(error),
                }
            }
        }
    }
    Ok(())
}

/// Scales the Deployment's ReplicaSets that have another template and use reserved data to zero. Returns their UIDs.
async fn scale_down_other_revisions(
    cluster: &impl Destination,
    deployment: &Value,
    reservations: &Reservations,
) -> Result<Vec<String>, RestoreError> {
    let mut sets = list(
        cluster,
        Reference { kind: "ReplicaSet", name: "", ..Reference::from_object(deployment) },
    )
    .await?;
    sets.retain(|set| {
        let mut template = set["spec"]["template"].clone();
        remove_fields(&mut template, "/metadata/labels", &["pod-template-hash"]);
        is_controlled_by(set, object::uid(deployment))
            && template != deployment["spec"]["template"]
            && reservations.keys().any(|key| workload::uses(set, key))
    });
    for set in &sets {
        if set["spec"]["replicas"] != 0 {
            cluster
                .send(Request::Patch(
                    Reference::from_object(set),
                    &json!({"spec": {"replicas": 0}}),
                ))
                .await?;
        }
        wait_until_observed(cluster, set).await?;
    }
    Ok(sets.iter().map(|set| object::uid(set).to_owned()).collect())
}

/// Waits until the controller has seen the current generation, and returns the workload, or null if it is gone.
async fn wait_until_observed(
    cluster: &impl Destination,
    workload: &Value,
) -> Result<Value, RestoreError> {
    let reference = Reference::from_object(workload);
    for _ in 0..OBSERVATION_SECONDS {
        let live = get(cluster, reference).await?.unwrap_or_default();
        let status: WorkloadStatus = decode_lossy(&live["status"]);
        if status.observed_generation >= object::generation(&live) {
            return Ok(live);
        }
        cluster.sleep().await;
    }
    Err(RestoreError::Interrupted(format!(
        "the controller has not processed the {} {}; `podium why` shows the cause",
        reference.kind, reference.name
    )))
}

fn is_controlled_by(dependent: &Value, uid: &str) -> bool {
    object::controller_of(dependent).is_some_and(|owner| owner.uid == uid)
}
