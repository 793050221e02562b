//! Paused workloads after a restore. In a paused namespace, pods have a scheduling gate and CronJobs are suspended.

use serde_json::{Value, json};

use crate::GroupResource;
use crate::kind::resources;
use crate::object::{self, list_at};

/// The label of a paused Namespace or CronJob, and the name of the scheduling gate.
pub const NAME: &str = "podium.dev/paused";

/// Pauses a Namespace, a CronJob or an unscheduled pod. Returns whether the object changed.
pub fn pause(resource: &GroupResource, object: &mut Value) -> bool {
    if *resource == resources::PODS {
        let mut gates = list_at(object, &["spec", "schedulingGates"]).to_vec();
        if !object["spec"]["nodeName"].is_null() || gates.iter().any(|gate| gate["name"] == NAME) {
            return false;
        }
        gates.push(json!({"name": NAME}));
        object["spec"]["schedulingGates"] = gates.into();
        return true;
    }
    if *resource == resources::CRON_JOBS && object["spec"]["suspend"] != true {
        object["spec"]["suspend"] = json!(true);
    } else if *resource != resources::NAMESPACES {
        return false;
    }
    object::set_label(object, NAME, Some(""));
    true
}

/// Returns the merge patch that undoes [`pause`], if the object is paused.
#[must_use]
pub fn resume(resource: &GroupResource, object: &Value) -> Option<Value> {
    if *resource == resources::PODS {
        let gates = list_at(object, &["spec", "schedulingGates"]);
        let others: Vec<&Value> = gates.iter().filter(|gate| gate["name"] != NAME).collect();
        return (others.len() < gates.len()).then(|| json!({"spec": {"schedulingGates": others}}));
    }
    object::label(object, NAME)?;
    let mut patch = json!({"metadata": {"labels": {NAME: null}}});
    if *resource == resources::CRON_JOBS {
        patch["spec"] = json!({"suspend": false});
    }
    Some(patch)
}

/// Makes the webhooks that are served from a paused namespace match no request.
pub fn pause_webhooks(configuration: &mut Value, is_paused: impl Fn(&str) -> bool) {
    for webhook in
        configuration.get_mut("webhooks").and_then(Value::as_array_mut).into_iter().flatten()
    {
        let mut conditions = list_at(webhook, &["matchConditions"]).to_vec();
        if find_server_namespace(webhook).is_some_and(&is_paused)
            && conditions.iter().all(|condition| condition["name"] != NAME)
        {
            conditions.push(json!({"name": NAME, "expression": "false"}));
            webhook["matchConditions"] = conditions.into();
        }
    }
}

/// Undoes [`pause_webhooks`] for the webhooks that are served from a resumed namespace.
pub fn resume_webhooks(configuration: &mut Value, is_resumed: impl Fn(&str) -> bool) {
    for webhook in
        configuration.get_mut("webhooks").and_then(Value::as_array_mut).into_iter().flatten()
    {
        if find_server_namespace(webhook).is_some_and(&is_resumed)
            && let Some(conditions) =
                webhook.get_mut("matchConditions").and_then(Value::as_array_mut)
        {
            conditions.retain(|condition| condition["name"] != NAME);
        }
    }
}

fn find_server_namespace(webhook: &Value) -> Option<&str> {
    object::str_at(webhook, &["clientConfig", "service", "namespace"])
}
