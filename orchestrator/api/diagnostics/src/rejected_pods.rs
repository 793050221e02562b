//! Diagnosis of workloads whose pods the API server refuses to create, for example because of a quota or a webhook. No pod exists to show
//! the error, so it is read from the Event that the workload's controller records.

use serde_json::Value;

use crate::namespace::{NamespaceView, REPEATED_WITHIN_SECONDS};
use crate::summary::{text, transition_time, true_condition};
use crate::trouble::{Finding, between, quote, shell_safe};
use crate::{Reason, cluster, extension};

/// Reports why a controller cannot create the missing objects of `owner`, if creation is failing.
pub(crate) fn of(place: &NamespaceView<'_>, owner: &Value) -> Option<Finding> {
    let report = place.latest_event(owner, "FailedCreate", |_| true);
    let report = report.filter(|it| place.inquiry.is_within(REPEATED_WITHIN_SECONDS, it.last));
    // The condition holds only the first error, but is available even when the store rejects Events.
    let failure = true_condition(owner, "ReplicaFailure");
    let message =
        report.as_ref().map(|it| &*it.message).or(failure.map(|it| text(it, &["message"])))?;
    let since = failure.and_then(transition_time).or(report.as_ref().and_then(|it| it.first));
    Some(classify(place, message).since(since))
}

fn classify(place: &NamespaceView<'_>, message: &str) -> Finding {
    let namespace = place.name;
    let message = message.trim_start_matches("Error creating: ");
    let message = message.split_once(" is forbidden: ").map_or(message, |it| it.1);
    let (report, has) = (quote(message), |words: &str| message.contains(words));
    // Match denials first, because they are followed by arbitrary text from the policy's author.
    if has("denied request") || has("denied the request") {
        let named = between(message, "admission webhook \"", "\"").or(between(
            message,
            " '",
            "' with binding",
        ));
        let named = named.map_or_else(|| "that".to_owned(), shell_safe);
        let next = format!(
            "Change the pod template as {named} requires, or ask the policy's owner for an exception"
        );
        return Finding::new(Reason::PolicyForbids, report, next);
    }
    if has("violates PodSecurity") {
        let next = format!(
            "Remove the violation from the pod template, or relax the policy with the label \
             pod-security.kubernetes.io/enforce of namespace {namespace}"
        );
        return Finding::new(Reason::PolicyForbids, format!("the template {report}"), next);
    }
    if let Some((name, why)) =
        message.split_once("failed calling webhook \"").and_then(|it| it.1.split_once("\": "))
    {
        let why = quote(why.trim_start_matches("failed to call webhook: "));
        let next = match extension::configuration_of(place.inquiry, name) {
            Some(it) => format!(
                "Bring the webhook's server back online (`podium why {it}`), or remove the webhook: `kubectl delete {it}`"
            ),
            None => "Ask an administrator to bring the webhook's server back online or to remove the webhook".to_owned(),
        };
        return Finding::new(
            Reason::WebhookDown,
            format!("the webhook {} is not responding ({why})", shell_safe(name)),
            next,
        );
    }
    if let Some((name, usage)) =
        message.split_once("exceeded quota: ").and_then(|it| it.1.split_once(", "))
    {
        let name = shell_safe(name);
        let next = format!(
            "Request less, stop other pods, or raise the quota: `kubectl edit resourcequota {name} -n {namespace}`"
        );
        return Finding::new(
            Reason::QuotaExceeded,
            format!("the quota {name} is used up ({})", quote(usage)),
            next,
        );
    }
    if let Some(name) = between(message, "failed quota: ", ": must specify") {
        let next = format!(
            "Give each container the requests and limits that the quota {} tracks",
            shell_safe(name)
        );
        return Finding::new(Reason::QuotaExceeded, report, next);
    }
    if has(" usage per ") || has(" ratio per ") {
        let next = format!(
            "Keep requests and limits within what `kubectl describe limitrange -n {namespace}` shows"
        );
        return Finding::new(Reason::QuotaExceeded, report, next);
    }
    if has("the store has no room") {
        return cluster::full_store();
    }
    Finding::new(
        Reason::CreateRefused,
        report,
        "Create the missing object, or correct the pod template",
    )
}
