//! Diagnosis of the extension servers that the API server depends on: admission webhooks and APIServices.
//!
//! The diagnosis contacts no server. It derives a webhook's availability from the webhook's Service. A webhook that is
//! configured by URL has no Service, so its failure is detected only when it blocks the creation of a pod
//! ([`crate::rejected_pods`]).

use podium_remedy::{Remedy, remedy};
use podium_types::GroupResource;
use podium_types::kind::resources;
use podium_types::object;
use podium_views::{ServiceReference, Webhook, WebhookConfiguration};
use serde_json::Value;

use crate::namespace::{NamespaceView, ObjectCache};
use crate::objects::{ApiService, into_view};
use crate::trouble::{Finding, ObjectRef, Severity, Trouble, quote};
use crate::{Reason, service};

const KINDS: [(&str, GroupResource); 3] = [
    ("APIService", resources::API_SERVICES),
    ("MutatingWebhookConfiguration", resources::MUTATING_WEBHOOK_CONFIGURATIONS),
    ("ValidatingWebhookConfiguration", resources::VALIDATING_WEBHOOK_CONFIGURATIONS),
];

/// Whether the lower-case `kind` is APIService or a webhook configuration.
pub(crate) fn is_kind(kind: &str) -> bool {
    KINDS.iter().any(|(name, _)| name.eq_ignore_ascii_case(kind))
}

/// Lists the problems of all APIServices and webhook configurations.
pub(crate) fn diagnose_all(cache: &ObjectCache<'_>) -> Vec<Trouble> {
    let troubles = KINDS.into_iter().flat_map(|(kind, resource)| {
        cache.objects(&resource, None).map(move |object| diagnose(cache, kind, object))
    });
    troubles.filter(Trouble::is_problem).collect()
}

pub(crate) fn diagnose_one(cache: &ObjectCache<'_>, kind: &str, name: &str) -> Option<Trouble> {
    let (kind, resource) =
        KINDS.into_iter().find(|(listed, _)| listed.eq_ignore_ascii_case(kind))?;
    Some(diagnose(cache, kind, cache.get(resource, "", name)?))
}

/// Returns the configuration that defines the named webhook, as a kubectl `kind/name`, if the user may see it.
pub(crate) fn find_configuration(cache: &ObjectCache<'_>, webhook: &str) -> Option<String> {
    if !cache.context.has_cluster_access || !cache.try_charge_search() {
        return None;
    }
    for (kind, resource) in KINDS {
        for configuration in cache.objects(&resource, None).map(into_view::<WebhookConfiguration>) {
            if configuration.webhooks.iter().any(|listed| listed.name == webhook) {
                return Some(format!("{}/{}", kind.to_lowercase(), configuration.metadata.name));
            }
        }
    }
    None
}

fn diagnose(cache: &ObjectCache<'_>, kind: &str, object: Value) -> Trouble {
    let subject = ObjectRef::new(kind, "", object::name(&object));
    if kind == "APIService" {
        return diagnose_api_service(cache, &subject, &object.into());
    }
    let webhooks = into_view::<WebhookConfiguration>(object).webhooks;
    let troubles = webhooks.iter().filter_map(|webhook| check_webhook(cache, &subject, webhook));
    troubles.min_by_key(Trouble::rank).unwrap_or_else(|| {
        subject.report_healthy("has a ready pod behind every Service that it refers to")
    })
}

/// Explains an unavailable APIService by its Service, or else by the message of its condition.
fn diagnose_api_service(
    cache: &ObjectCache<'_>,
    subject: &ObjectRef,
    api_service: &ApiService,
) -> Trouble {
    let available = api_service.status.conditions.get("Available");
    if !available.is_false() {
        return subject.report_healthy("is available");
    }
    let cause = check_backend(cache, &api_service.spec.service).unwrap_or_else(|| {
        let next = "Check the logs of the aggregated API server.";
        Finding::new(Reason::APIServiceDown, quote(&available.message), next)
    });
    let next = remedy!(
        "{repair} If the APIService is no longer needed: {deletion}",
        repair = cause.next,
        deletion = advise_deletion(subject)
    );
    // The order of severities makes this at most a warning.
    let severity = cause.severity.max(Severity::Warning);
    Finding { severity, reason: Reason::APIServiceDown, next, ..cause }
        .since(available.transition_time())
        .into_trouble(subject, &format!("{subject} is not available"))
}

/// Reports a webhook whose Service has no ready endpoint. `subject` is its configuration.
fn check_webhook(
    cache: &ObjectCache<'_>,
    subject: &ObjectRef,
    webhook: &Webhook,
) -> Option<Trouble> {
    let cause = check_backend(cache, &webhook.client_config.service)?;
    let (severity, outcome) = if webhook.failure_policy == "Ignore" {
        (Severity::Warning, "is being skipped")
    } else {
        (Severity::Critical, "all matching requests are rejected")
    };
    let severity = if cause.severity == Severity::Waiting { Severity::Waiting } else { severity };
    let next = remedy!(
        "{repair} To continue without the webhook: {deletion}",
        repair = cause.next,
        deletion = advise_deletion(subject)
    );
    let summary = format!("The webhook {} is not responding, and {outcome}", webhook.name);
    let finding = Finding { severity, reason: Reason::WebhookDown, next, ..cause };
    Some(finding.into_trouble(subject, &summary))
}

fn advise_deletion(subject: &ObjectRef) -> Remedy {
    remedy!(
        "`kubectl delete {cluster_kind} {name}`",
        cluster_kind = subject.kind.to_lowercase(),
        name = subject.name
    )
}

/// Reports why the referenced Service has no ready endpoints, if it has none. The remedy is a complete sentence.
fn check_backend(cache: &ObjectCache<'_>, reference: &ServiceReference) -> Option<Finding> {
    let namespace = reference.namespace.as_deref()?;
    let name = reference.name.as_deref()?;
    let view = NamespaceView::new(cache, namespace);
    if service::has_endpoint(&view, name) {
        return None;
    }
    let because = match service::diagnose_one(&view, name) {
        _ if view.is_over_budget() => format!(
            "Service {namespace}/{name} has no ready endpoint, and its namespace is too large to find the cause"
        ),
        Some(trouble) if trouble.is_problem() => {
            let finding = trouble.into_finding();
            let because = format!("in namespace {namespace}, {}", finding.cause);
            return Some(Finding { cause: because, ..finding });
        }
        Some(_) => format!("Service {namespace}/{name} has no pods"),
        None => format!("there is no Service {namespace}/{name}"),
    };
    Some(Finding::new(Reason::NoEndpoints, because, "Bring its server back online."))
}
