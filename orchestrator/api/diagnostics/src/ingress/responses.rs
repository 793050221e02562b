//! Reads what the gateways have answered for an Ingress or route. Each node reports that in Events.

use podium_types::problem::{GATEWAY_RESPONSES, RouteResponses};
use podium_views::Condition;

use super::list_backends;
use crate::namespace::NamespaceView;
use crate::objects::RoutingObject;
use crate::trouble::{Finding, Severity, quote};
use crate::{Reason, pod, service};

/// Nodes repeat the Event every 30 s while requests fail.
const CURRENT_SECONDS: i64 = 75;
/// Errors that may be intended, or may be over, are mentioned for this long.
const REMEMBERED_SECONDS: i64 = 600;

/// Reports the error responses in the latest Event about an Ingress or route. If all requests failed, that is a warning
/// until one succeeds, the backend is replaced or the Event expires after a day.
pub(super) fn check(view: &NamespaceView<'_>, route: &RoutingObject) -> Option<Finding> {
    let event = view.latest_event(&route.json, GATEWAY_RESPONSES)?;
    // The gateway itself has answered for a route that was closed then.
    let mut conditions = route.status.parents.iter().flat_map(|parent| parent.conditions.iter());
    let is_reopened = |condition: &Condition| {
        condition.is_true() && condition.last_transition_time.get() > event.last
    };
    if conditions.any(is_reopened) {
        return None;
    }
    let (severity, status) = match RouteResponses::find(&event.message)? {
        // The limit may be intended.
        RouteResponses::AllFailed { status: status @ "413" }
        | RouteResponses::SomeFailed { status: status @ "413" } => (Severity::Waiting, status),
        RouteResponses::AllFailed { status } => (Severity::Critical, status),
        RouteResponses::SomeFailed { status } => (Severity::Warning, status),
        RouteResponses::NeverServed { status } => (Severity::Waiting, status),
        RouteResponses::Recovered => return None,
    };
    let pod = list_backends(view, route)
        .iter()
        .find_map(|backend| service::find_pod(view, &backend.service));
    // The errors may have come from the pods that a later rollout has replaced.
    let is_pod_newer = pod.as_ref().and_then(|pod| pod.find_ready_time()) > event.last;
    let is_current = view.cache.is_within(CURRENT_SECONDS, event.last) && !is_pod_newer;
    let severity = match severity {
        _ if is_current => severity,
        Severity::Critical if !is_pod_newer => Severity::Warning,
        _ if view.cache.is_within(REMEMBERED_SECONDS, event.last) => Severity::Waiting,
        _ => return None,
    };
    let because = match is_current {
        true => quote(&event.message),
        false => format!("{}, and there has been no request since", quote(&event.message)),
    };
    let finding =
        Finding::new(Reason::RequestsFail, because, advise(status)).with_severity(severity);
    Some(finding.with_log(pod.as_ref().and_then(pod::find_main_log)))
}

/// Returns the remedy for responses with an HTTP status.
fn advise(status: &str) -> &'static str {
    match status {
        "404" => {
            "Check that the application serves the path that it receives, and the route's rewrites"
        }
        "403" => {
            "Check the route's allowlist against the client addresses in the gateway's log, and the \
             application's permissions"
        }
        "413" => {
            "The requests' bodies are too large; raise the annotation proxy-body-size, or the application's limit"
        }
        _ if status.starts_with('3') => {
            "The redirect leads to the same URL, which is a loop; check that the application trusts \
             X-Forwarded-Proto, and its base URL"
        }
        "502" => {
            "The backend refused the connection or did not answer in HTTP; check its port, and whether it \
             expects TLS or HTTP/2"
        }
        "504" => {
            "The backend did not answer in time; check its load, NetworkPolicies and the route's timeouts"
        }
        _ => "Check the application's log",
    }
}
