//! Diagnosis of workloads whose pods the API server refuses to create, for example because of a quota or a webhook. No
//! pod exists to show the error, so it is read from the Event that the workload's controller records.

use podium_remedy::remedy;
use podium_types::problem::WriteRejection;
use podium_views::Condition;

use crate::namespace::{NamespaceView, REPEATED_WITHIN_SECONDS};
use crate::objects::Workload;
use crate::trouble::{Finding, quote, shell_safe};
use crate::{Reason, cluster, extension, messages};

/// Reports why a controller fails to create the objects that `owner` should have, such as a ReplicaSet's pods. `None`
/// if it does not fail.
pub(crate) fn check(view: &NamespaceView<'_>, owner: &Workload) -> Option<Finding> {
    let event = view.latest_event(&owner.json, "FailedCreate");
    let event = event.filter(|event| view.cache.is_within(REPEATED_WITHIN_SECONDS, event.last));
    // The condition holds only the first error, but is available even when the store rejects Events.
    let condition = owner.status.conditions.find_true("ReplicaFailure");
    let message = match &event {
        Some(event) => &event.message,
        None => &condition?.message,
    };
    let since = condition
        .and_then(Condition::transition_time)
        .or(event.as_ref().and_then(|event| event.first));
    Some(classify(view, message).since(since))
}

/// Explains the error that the API server gives for a new pod.
pub(crate) fn classify(view: &NamespaceView<'_>, message: &str) -> Finding {
    let namespace = view.name;
    let message = messages::extract_create_error(message);
    let report = quote(messages::extract_forbidden_reason(message));
    match WriteRejection::find(message) {
        Some(
            WriteRejection::Policy { policy: name, .. } | WriteRejection::Webhook { webhook: name },
        ) => {
            let next = remedy!(
                "Change the pod template as {name} requires, or ask the policy's owner for an exception",
                name = shell_safe(name)
            );
            Finding::new(Reason::PolicyForbids, report, next)
        }
        Some(WriteRejection::PodSecurity { .. }) => {
            let next = remedy!(
                "Remove the violation from the pod template, or relax the policy with the label \
                 pod-security.kubernetes.io/enforce of namespace {namespace}",
                namespace
            );
            Finding::new(Reason::PolicyForbids, format!("the template {report}"), next)
        }
        Some(WriteRejection::WebhookDown { webhook, error }) => {
            explain_webhook(view, webhook, error)
        }
        Some(WriteRejection::QuotaExceeded { quota, usage }) => {
            let name = shell_safe(quota);
            let next = remedy!(
                "Request less, stop other pods, or raise the quota: `kubectl edit resourcequota {name} -n {namespace}`",
                name,
                namespace
            );
            Finding::new(
                Reason::QuotaExceeded,
                format!("the quota {name} is used up ({})", quote(usage)),
                next,
            )
        }
        Some(WriteRejection::QuotaUnspecified { quota, .. }) => {
            let next = remedy!(
                "Give each container the requests and limits that the quota {quota} tracks",
                quota = shell_safe(quota)
            );
            Finding::new(Reason::QuotaExceeded, report, next)
        }
        Some(WriteRejection::LimitRange { .. } | WriteRejection::LimitRatio { .. }) => {
            let next = remedy!(
                "Keep requests and limits within what `kubectl describe limitrange -n {namespace}` shows",
                namespace
            );
            Finding::new(Reason::QuotaExceeded, report, next)
        }
        Some(WriteRejection::StoreFull { .. }) => cluster::explain_full_store(),
        None => Finding::new(
            Reason::CreateRefused,
            report,
            "Create the missing object, or correct the pod template",
        ),
    }
}

/// Explains why the contents of a terminating namespace cannot be deleted.
pub(crate) fn explain_deletion(view: &NamespaceView<'_>, message: &str) -> Finding {
    match WriteRejection::find(message) {
        Some(WriteRejection::WebhookDown { webhook, error }) => {
            explain_webhook(view, webhook, error)
        }
        _ => Finding::new(
            Reason::PolicyForbids,
            quote(message),
            "Change or remove what rejects the deletion",
        ),
    }
}

/// Explains a request that failed because the admission webhook `name` did not respond.
fn explain_webhook(view: &NamespaceView<'_>, name: &str, error: &str) -> Finding {
    let error = quote(messages::extract_webhook_cause(error));
    let next = match extension::find_configuration(view.cache, name) {
        Some(cluster_object) => remedy!(
            "Bring the webhook's server back online (`podium why {cluster_object}`), \
             or remove the webhook: `kubectl delete {cluster_object}`",
            cluster_object
        ),
        None => "Ask an administrator to bring the webhook's server back online or to remove the webhook".into(),
    };
    Finding::new(
        Reason::WebhookDown,
        format!("the webhook {} is not responding ({error})", shell_safe(name)),
        next,
    )
}
