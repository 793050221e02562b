//! Checks that the cluster will accept again what a replacement removes: the objects, and the pods that use them.

use podium_types::kind::resources;
use podium_types::requirements::{ResourceAmounts, add, amounts};
use podium_types::{GroupResource, object, quota, trash};
use serde_json::Value;

use crate::compare::has_other_values;
use crate::destination::list;
use crate::execute::{Executor, to_state};
use crate::item::is_terminating;
use crate::{Destination, Item, Reference, Request, RestoreError, Stage, State, rewrite, workload};

/// Fails each item with data whose replacement could not be finished.
pub(crate) async fn check_data(
    executor: &Executor<'_, impl Destination>,
    items: &mut [Item],
) -> Result<(), RestoreError> {
    for index in 0..items.len() {
        let item = &items[index];
        if item.state == State::Replace && item.stage() == Stage::Data {
            let result = check_item(executor, item, items).await;
            items[index].state = to_state(result.map(|()| State::Replace))?;
        }
    }
    Ok(())
}

/// Checks that admission and quotas would accept an item, and the successors of the pods that use it.
async fn check_item(
    executor: &Executor<'_, impl Destination>,
    item: &Item,
    items: &[Item],
) -> Result<(), RestoreError> {
    executor.check_admission(item).await?;
    let Some(live) = &item.live else { return Ok(()) };
    if item.needs_removal() || live["immutable"] == true {
        let created = items.iter().filter(|other| {
            other.key.resource == item.key.resource
                && other.key.namespace == item.key.namespace
                && matches!(other.state, State::Planned | State::Replace)
        });
        let changes: Vec<Change<'_>> =
            created.map(|other| (other.live.as_ref(), &other.object)).collect();
        check_quotas(executor.cluster, &item.key.resource, &changes).await?;
    }
    if item.is_claim() || has_other_values(item, live) {
        check_users(executor.cluster, item).await?;
    }
    Ok(())
}

/// Checks that each running pod that uses an item could be created again. A policy or quota that is newer than a pod
/// may reject its successor.
async fn check_users(cluster: &impl Destination, item: &Item) -> Result<(), RestoreError> {
    let key = item.new_key();
    let mut pods = list(cluster, Reference::core("Pod", &key.namespace, "")).await?;
    pods.retain(|pod| {
        workload::uses(pod, &key)
            && !is_terminating(pod)
            && !trash::has_finished(&resources::PODS, pod)
    });
    for pod in &pods {
        let successor = rewrite::strip(&resources::PODS, pod);
        let result = match cluster.send(Request::Create { object: &successor, dry_run: true }).await
        {
            // A webhook that changes a pod a second time may make it invalid, but a controller starts from its
            // template.
            Err(RestoreError::Rejected { code: 422, .. })
                if object::controller_of(pod).is_some() =>
            {
                Ok(())
            }
            Ok(_) | Err(RestoreError::Rejected { code: 409, .. }) => {
                check_quotas(cluster, &resources::PODS, &[(Some(pod), &successor)]).await
            }
            Err(error) => Err(error),
        };
        result.map_err(|error| match error {
            RestoreError::Interrupted(_) => error,
            cause => RestoreError::PodRejected {
                pod: object::name(pod).to_owned(),
                cause: Box::new(cause),
            },
        })?;
    }
    Ok(())
}

/// An object that is deleted, and the one that is created in its place.
type Change<'a> = (Option<&'a Value>, &'a Value);

/// Checks changes in one namespace. The dry run of a create does not reach the quotas while the name is taken.
pub(crate) async fn check_quotas(
    cluster: &impl Destination,
    resource: &GroupResource,
    changes: &[Change<'_>],
) -> Result<(), RestoreError> {
    let namespace = changes.first().map_or("", |(_, new)| object::namespace(new));
    if namespace.is_empty() {
        return Ok(());
    }
    for quota in list(cluster, Reference::core("ResourceQuota", namespace, "")).await? {
        if let Some(limit) = find_exceeded(&quota, resource, changes) {
            return Err(RestoreError::ExceedsQuota {
                quota: object::name(&quota).to_owned(),
                limit,
            });
        }
    }
    Ok(())
}

/// Returns the resource of a ResourceQuota that the changes would exceed, or that a new pod does not specify.
fn find_exceeded(
    quota: &Value,
    resource: &GroupResource,
    changes: &[Change<'_>],
) -> Option<String> {
    let spec = &quota["spec"];
    let hard = amounts(&spec["hard"]);
    let mut allowed = hard.clone();
    let mut requested = ResourceAmounts::new();
    for (old, new) in changes {
        if *resource == resources::PODS
            && quota::is_in_scope(spec, resource, new)
            && let Some(missing) = quota::unspecified(&hard, &new["spec"])
        {
            return Some(missing);
        }
        add(&mut allowed, old.map(|old| quota::charged(spec, resource, old)).unwrap_or_default());
        add(&mut requested, quota::charged(spec, resource, new));
    }
    let mut total = amounts(&quota["status"]["used"]);
    add(&mut total, requested.clone());
    requested.into_keys().find(|name| total.get(name) > allowed.get(name))
}
