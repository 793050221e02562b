//! Eviction API: pod deletion that respects the PodDisruptionBudget (PDB).
//!
//! The budget is decremented in the transaction that deletes the pod, so concurrent evictions cannot both use the last disruption.

use std::sync::Arc;

use podium_store::{Record, View};
use podium_types::kind::resources;
use podium_types::kinds::core::pod::DISRUPTED;
use podium_types::selector::LabelSelector;
use podium_types::{ObjectKey, canonical, object};
use serde_json::{Value, json};

use super::served_object::parse;
use super::write::PendingWrite;
use super::{DeleteOptions, Input, Pipeline, Target, WriteOptions, WriteResult, decode};
use crate::authentication::User;
use crate::status::Status;

/// Limit on evictions that the PDB controller has not confirmed. Exceeding it suggests that the controller is down.
const UNCONFIRMED_MAX: usize = 2000;
const REFUSED: &str = "Cannot evict pod as it would violate the pod's disruption budget.";

/// Hook that can reject a deletion, or amend the object and the transaction.
pub(super) type DisruptionCheck<'a> =
    dyn Fn(&View, &mut Value, &mut PendingWrite) -> Result<(), Status> + Send + Sync + 'a;

impl Pipeline {
    pub(super) async fn create_eviction(
        &self,
        user: &User,
        target: &Target<'_>,
        input: Input,
        options: &WriteOptions,
    ) -> Result<WriteResult, Status> {
        let mut decoded = decode::decode(target.kind(), input, options.field_validation)?;
        let named = object::name(&decoded.object);
        if !named.is_empty() && named != target.name {
            return Err(Status::bad_request("name in URL does not match name in Eviction object"));
        }
        let admission_warnings =
            self.admit_action(user, target, &mut decoded.object, Some(options)).await?;
        decoded.warnings.extend(admission_warnings);
        let wanted = object::at(&decoded.object, &["deleteOptions"]);
        let mut delete = DeleteOptions::from_object(wanted)?;
        delete.dry_run |= options.dry_run;
        let pod = Target { subresource: None, ..target.clone() };
        let now = self.now().time();
        let disrupt = |view: &View, pod: &mut Value, write: &mut PendingWrite| {
            mark_disruption_target(pod, &now);
            disrupt(view, pod, &now, write)
        };
        let deleted = self.delete_disrupting(user, &pod, &delete, Some(&disrupt)).await?;
        let object = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
        Ok(WriteResult { object, revision: deleted.revision, warnings: decoded.warnings })
    }
}

/// Sets the DisruptionTarget condition, which a Job's pod failure policy may match.
fn mark_disruption_target(pod: &mut Value, now: &str) {
    let is_over = matches!(object::str_at(pod, &["status", "phase"]), Some("Succeeded" | "Failed"));
    let mut conditions = object::list_at(pod, &["status", "conditions"]).to_vec();
    if is_over || conditions.iter().any(|condition| condition["type"] == DISRUPTED) {
        return;
    }
    conditions.push(json!({
        "type": DISRUPTED, "status": "True", "lastTransitionTime": now,
        "reason": "EvictionByEvictionAPI", "message": "Eviction API: evicting",
    }));
    pod["status"]["conditions"] = conditions.into();
}

/// Counts a pod's eviction against its PodDisruptionBudget.
fn disrupt(view: &View, pod: &Value, now: &str, write: &mut PendingWrite) -> Result<(), Status> {
    let phase = object::str_at(pod, &["status", "phase"]);
    let runs = phase == Some("Running") && object::deletion_timestamp(pod).is_none();
    if !runs {
        // Evicting a pod that is not running disrupts nothing.
        return Ok(());
    }
    let mut budgets = budgets_of(view, pod);
    let Some((record, budget)) = budgets.pop() else { return Ok(()) };
    if !budgets.is_empty() {
        return Err(Status::internal(
            "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.",
        ));
    }
    let count = |field| object::i64_at(&budget, &["status", field]).unwrap_or_default();
    if !is_ready(pod) {
        let always = object::str_at(&budget, &["spec", "unhealthyPodEvictionPolicy"]);
        let healthy = count("currentHealthy") >= count("desiredHealthy");
        if always == Some("AlwaysAllow") || (healthy && count("desiredHealthy") > 0) {
            return Ok(());
        }
    }
    spend(&record, budget, object::name(pod), now, write)
}

fn budgets_of(view: &View, pod: &Value) -> Vec<(Arc<Record>, Value)> {
    let prefix =
        ObjectKey::prefix(&resources::POD_DISRUPTION_BUDGETS, Some(object::namespace(pod)));
    let budgets = view.range(&prefix).map(|record| (Arc::clone(record), parse(record)));
    let selects = |budget: &Value| {
        let selector = object::at(budget, &["spec", "selector"]);
        let selector = LabelSelector::from_object(selector).ok().filter(|_| !selector.is_null());
        selector.is_some_and(|selector| selector.matches(pod))
    };
    budgets.filter(|(_, budget)| selects(budget)).collect()
}

fn is_ready(pod: &Value) -> bool {
    let conditions = object::list_at(pod, &["status", "conditions"]);
    conditions.iter().any(|it| it["type"] == "Ready" && it["status"] == "True")
}

/// Uses up one of a PodDisruptionBudget's allowed disruptions.
fn spend(
    record: &Record,
    mut budget: Value,
    pod: &str,
    now: &str,
    write: &mut PendingWrite,
) -> Result<(), Status> {
    let name = object::name(&budget).to_owned();
    let count = |field| object::i64_at(&budget, &["status", field]).unwrap_or_default();
    if count("observedGeneration") < object::generation(&budget) {
        let why = format!("The disruption budget {name} is still being processed by the server.");
        return Err(Status::too_many_requests(REFUSED).cause("DisruptionBudget", &why, ""));
    }
    if count("disruptionsAllowed") <= 0 {
        let why = format!(
            "The disruption budget {name} needs {} healthy pods and has {} currently",
            count("desiredHealthy"),
            count("currentHealthy")
        );
        return Err(Status::too_many_requests(REFUSED).cause("DisruptionBudget", &why, ""));
    }
    let left = count("disruptionsAllowed").saturating_sub(1);
    let status = object::child_mut(object::map_of(&mut budget), "status");
    let disrupted = object::child_mut(status, "disruptedPods");
    if disrupted.len() >= UNCONFIRMED_MAX {
        let why = "DisruptedPods map too big - too many evictions not confirmed by PDB controller";
        return Err(Status::forbidden(&resources::POD_DISRUPTION_BUDGETS, &name, why));
    }
    disrupted.insert(pod.to_owned(), json!(now));
    status.insert("disruptionsAllowed".to_owned(), json!(left));
    write.guard_unchanged(record);
    write.put(record.key.clone(), canonical::encode(&budget));
    Ok(())
}
