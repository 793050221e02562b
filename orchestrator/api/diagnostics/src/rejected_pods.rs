//! Pods that the API does not let be made. Nobody sees its answer but a controller, which writes it down as an event.

use serde_json::Value;

use crate::namespace::{NamespaceView, REPEATED_WITHIN_SECONDS};
use crate::summary::{changed, holds, text};
use crate::trouble::{Finding, between, quote, word};
use crate::{Reason, cluster, extension};

/// Why an owner that lacks something cannot make it, if it cannot.
pub(crate) fn of(place: &NamespaceView<'_>, owner: &Value) -> Option<Finding> {
    let said = place.said(owner, "FailedCreate", |_| true);
    let said = said.filter(|it| place.inquiry.is_within(REPEATED_WITHIN_SECONDS, it.last));
    // A condition has only the first refusal, but is there when the store takes no events.
    let failure = holds(owner, "ReplicaFailure");
    let message =
        said.as_ref().map(|it| &*it.message).or(failure.map(|it| text(it, &["message"])))?;
    let since = failure.and_then(changed).or(said.as_ref().and_then(|it| it.first));
    Some(understand(place, message).since(since))
}

fn understand(place: &NamespaceView<'_>, message: &str) -> Finding {
    let namespace = place.name;
    let message = message.trim_start_matches("Error creating: ");
    let message = message.split_once(" is forbidden: ").map_or(message, |it| it.1);
    let (said, has) = (quote(message), |words: &str| message.contains(words));
    // These come first: behind them stands whatever their authors like.
    if has("denied request") || has("denied the request") {
        let named = between(message, "admission webhook \"", "\"").or(between(
            message,
            " '",
            "' with binding",
        ));
        let named = named.map_or_else(|| "that".to_owned(), word);
        let next = format!(
            "Change the pod's template as {named} demands, or ask whoever keeps that policy for an exception"
        );
        return Finding::new(Reason::PolicyForbids, said, next);
    }
    if has("violates PodSecurity") {
        let next = format!(
            "Take that out of the pod's template, or have the policy eased: the label pod-security.kubernetes.io/enforce of namespace {namespace}"
        );
        return Finding::new(Reason::PolicyForbids, format!("the template {said}"), next);
    }
    if let Some((name, why)) =
        message.split_once("failed calling webhook \"").and_then(|it| it.1.split_once("\": "))
    {
        let why = quote(why.trim_start_matches("failed to call webhook: "));
        let next = match extension::configuration_of(place.inquiry, name) {
            Some(it) => format!(
                "Bring the webhook's server back (`podium why {it}`), or go on without it: `kubectl delete {it}`"
            ),
            None => "Have the webhook's server brought back, or the webhook taken out".to_owned(),
        };
        return Finding::new(
            Reason::WebhookDown,
            format!("the webhook {} does not answer ({why})", word(name)),
            next,
        );
    }
    if let Some((name, figures)) =
        message.split_once("exceeded quota: ").and_then(|it| it.1.split_once(", "))
    {
        let name = word(name);
        let next = format!(
            "Ask for less, end other pods, or have the quota raised: `kubectl edit resourcequota {name} -n {namespace}`"
        );
        return Finding::new(
            Reason::QuotaExceeded,
            format!("the quota {name} is used up ({})", quote(figures)),
            next,
        );
    }
    if let Some(name) = between(message, "failed quota: ", ": must specify") {
        let next = format!(
            "Give each container the requests and limits that the quota {} counts",
            word(name)
        );
        return Finding::new(Reason::QuotaExceeded, said, next);
    }
    if has(" usage per ") || has(" ratio per ") {
        let next = format!(
            "Keep requests and limits within what `kubectl describe limitrange -n {namespace}` shows"
        );
        return Finding::new(Reason::QuotaExceeded, said, next);
    }
    if has("the store has no room") {
        return cluster::full_store();
    }
    Finding::new(Reason::CreateRefused, said, "Make what is missing, or correct the pod's template")
}
