//! Eviction API: pod deletion that respects the PodDisruptionBudget (PDB).
//!
//! The budget is decremented in the transaction that deletes the pod, so concurrent evictions cannot both use the last
//! disruption.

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
    /// Handles a POST to a pod's `eviction` subresource.
    pub(super) async fn create_eviction(
        &self,
        user: &User,
        target: &Target<'_>,
        input: Input,
        options: &WriteOptions,
    ) -> Result<WriteResult, Status> {
        let mut decoded = decode::decode(target.kind(), input, options.field_validation)?;
        let name = object::name(&decoded.object);
        if !name.is_empty() && name != target.name {
            return Err(Status::bad_request("name in URL does not match name in Eviction object"));
        }
        let admission_warnings =
            self.admit_action(user, target, &mut decoded.object, Some(options)).await?;
        decoded.warnings.extend(admission_warnings);
        let requested_options = object::at(&decoded.object, &["deleteOptions"]);
        let mut delete_options = DeleteOptions::from_object(requested_options)?;
        delete_options.dry_run |= options.dry_run;
        let pod = Target { subresource: None, ..target.clone() };
        let now = self.now().time();
        let check_disruption = |view: &View, pod: &mut Value, write: &mut PendingWrite| {
            mark_disruption_target(pod, &now);
            charge_budget(view, pod, &now, write)
        };
        let deleted =
            self.delete_with_check(user, &pod, &delete_options, Some(&check_disruption)).await?;
        let object = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
        Ok(WriteResult { object, revision: deleted.revision, warnings: decoded.warnings })
    }
}

/// Sets the DisruptionTarget condition, which a Job's pod failure policy may match.
fn mark_disruption_target(pod: &mut Value, now: &str) {
    let has_terminated =
        matches!(object::str_at(pod, &["status", "phase"]), Some("Succeeded" | "Failed"));
    let mut conditions = object::list_at(pod, &["status", "conditions"]).to_vec();
    if has_terminated || conditions.iter().any(|condition| condition["type"] == DISRUPTED) {
        return;
    }
    conditions.push(json!({
        "type": DISRUPTED, "status": "True", "lastTransitionTime": now,
        "reason": "EvictionByEvictionAPI", "message": "Eviction API: evicting",
    }));
    pod["status"]["conditions"] = conditions.into();
}

/// Counts a pod's eviction against its PodDisruptionBudget.
fn charge_budget(
    view: &View,
    pod: &Value,
    now: &str,
    write: &mut PendingWrite,
) -> Result<(), Status> {
    let phase = object::str_at(pod, &["status", "phase"]);
    let is_running = phase == Some("Running") && object::deletion_timestamp(pod).is_none();
    if !is_running {
        // Evicting a pod that is not running disrupts nothing.
        return Ok(());
    }
    let mut budgets = find_budgets(view, pod);
    let Some((record, budget)) = budgets.pop() else { return Ok(()) };
    if !budgets.is_empty() {
        return Err(Status::internal(
            "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.",
        ));
    }
    let read_status = |field| object::i64_at(&budget, &["status", field]).unwrap_or_default();
    // An unready pod uses up no disruption if the policy always allows its eviction, or the budget is met.
    if !is_ready(pod) {
        let policy = object::str_at(&budget, &["spec", "unhealthyPodEvictionPolicy"]);
        let is_budget_met = read_status("currentHealthy") >= read_status("desiredHealthy");
        if policy == Some("AlwaysAllow") || (is_budget_met && read_status("desiredHealthy") > 0) {
            return Ok(());
        }
    }
    use_disruption(&record, budget, object::name(pod), now, write)
}

fn find_budgets(view: &View, pod: &Value) -> Vec<(Arc<Record>, Value)> {
    let prefix =
        ObjectKey::prefix(&resources::POD_DISRUPTION_BUDGETS, Some(object::namespace(pod)));
    let budgets = view.range(&prefix).map(|record| (Arc::clone(record), parse(record)));
    budgets.filter(|(_, budget)| selects_pod(budget, pod)).collect()
}

/// Whether a PodDisruptionBudget applies to the pod. A missing or invalid selector matches no pod.
fn selects_pod(budget: &Value, pod: &Value) -> bool {
    let selector = object::at(budget, &["spec", "selector"]);
    !selector.is_null()
        && LabelSelector::from_object(selector).is_ok_and(|selector| selector.matches(pod))
}

fn is_ready(pod: &Value) -> bool {
    let conditions = object::list_at(pod, &["status", "conditions"]);
    conditions.iter().any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// Uses up one of a PodDisruptionBudget's allowed disruptions.
fn use_disruption(
    record: &Record,
    mut budget: Value,
    pod_name: &str,
    now: &str,
    write: &mut PendingWrite,
) -> Result<(), Status> {
    let name = object::name(&budget).to_owned();
    let read_status = |field| object::i64_at(&budget, &["status", field]).unwrap_or_default();
    if read_status("observedGeneration") < object::generation(&budget) {
        let detail =
            format!("The disruption budget {name} is still being processed by the server.");
        return Err(Status::too_many_requests(REFUSED).cause("DisruptionBudget", &detail, ""));
    }
    if read_status("disruptionsAllowed") <= 0 {
        let detail = format!(
            "The disruption budget {name} needs {} healthy pods and has {} currently",
            read_status("desiredHealthy"),
            read_status("currentHealthy")
        );
        return Err(Status::too_many_requests(REFUSED).cause("DisruptionBudget", &detail, ""));
    }
    let remaining = read_status("disruptionsAllowed").saturating_sub(1);
    let status = object::child_mut(object::ensure_map(&mut budget), "status");
    let disrupted = object::child_mut(status, "disruptedPods");
    if disrupted.len() >= UNCONFIRMED_MAX {
        let detail =
            "DisruptedPods map too big - too many evictions not confirmed by PDB controller";
        return Err(Status::forbidden(&resources::POD_DISRUPTION_BUDGETS, &name, detail));
    }
    disrupted.insert(pod_name.to_owned(), json!(now));
    status.insert("disruptionsAllowed".to_owned(), json!(remaining));
    write.guard_unchanged(record);
    write.put(record.key.clone(), canonical::encode(&budget));
    Ok(())
}
