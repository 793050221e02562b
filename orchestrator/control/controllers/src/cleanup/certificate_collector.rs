//! CertificateSigningRequest (CSR) and PodCertificateRequest cleaner. Deleting a request does not affect its
//! certificate.

use std::time::Duration;

use jiff::Timestamp;
use podium_types::k8s::api::certificates::v1::CertificateSigningRequest;
use podium_types::kind::resources;
use podium_types::{Now, ObjectKey, Propagation, Step};

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::Typed;
use crate::plan::Plan;
use crate::pod::elapsed;

/// Retention of a pending CSR. These durations match Kubernetes.
const PENDING_TTL: Duration = Duration::from_secs(24 * 3600);
/// Retention of a CSR after its last condition update, so that the requester can fetch the certificate.
const DECIDED_TTL: Duration = Duration::from_secs(3600);
/// Retention of a PodCertificateRequest in any state. The node fetches the result within seconds, or sends a new
/// request.
const POD_REQUEST_TTL: Duration = Duration::from_secs(30 * 60);

#[derive(Debug, Clone, Copy)]
pub struct CertificateCollector;

impl Controller for CertificateCollector {
    fn name(&self) -> &'static str {
        "certificate-collector"
    }

    fn keys_for(&self, _: &Cache, change: &Change) -> Vec<ObjectKey> {
        let requests = [CertificateSigningRequest::RESOURCE, resources::POD_CERTIFICATE_REQUESTS];
        let concerns = requests.contains(&change.key.resource);
        if concerns { vec![(*change.key).clone()] } else { Vec::new() }
    }

    /// Deletes a request whose retention has ended, and otherwise requeues it for that time.
    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let mut plan = Plan::nothing();
        let Some(object) = cache.object(key).filter(|object| !object.terminating()) else {
            return plan;
        };
        let created = object.metadata.created;
        let (since, ttl) = match CertificateSigningRequest::from_view(&object.view) {
            Some(request) => last_condition_update(request)
                .map_or((created, PENDING_TTL), |updated| (updated, DECIDED_TTL)),
            None if key.resource == resources::POD_CERTIFICATE_REQUESTS => {
                (created, POD_REQUEST_TTL)
            }
            None => return plan,
        };
        let remaining = ttl.saturating_sub(elapsed(since, now));
        if !remaining.is_zero() {
            plan.wake(remaining);
            return plan;
        }
        plan.push(Step::Delete {
            key: key.clone(),
            uid: object.uid().to_owned(),
            grace_seconds: None,
            propagation: Propagation::Background,
        });
        plan
    }
}

/// The time of the CSR's latest condition update.
fn last_condition_update(request: &CertificateSigningRequest) -> Option<Timestamp> {
    let conditions = request.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().filter_map(|condition| Some(condition.last_update_time.as_ref()?.0)).max()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::ObjectEvent;

    fn plan(conditions: &Value) -> Plan {
        let key = ObjectKey::new(CertificateSigningRequest::RESOURCE, "", "jane");
        let request = json!({
            "metadata": {"name": "jane", "uid": "u", "creationTimestamp": "2026-11-21T00:00:00Z"},
            "spec": {"request": "", "signerName": "a.b/c", "usages": []}, "status": {"conditions": conditions},
        });
        let mut cache = Cache::new();
        cache.apply(&ObjectEvent::put(key.clone(), 1, request.to_string().as_bytes()));
        let wall = "2026-11-21T10:00:00Z".parse().expect("a time");
        CertificateCollector.plan(&cache, &key, Now { monotonic: Duration::ZERO, wall })
    }

    #[test]
    fn pod_certificate_requests_expire_after_30_minutes() {
        let key = ObjectKey::new(resources::POD_CERTIFICATE_REQUESTS, "default", "r");
        let request =
            json!({"metadata": {"uid": "u", "creationTimestamp": "2026-11-21T10:00:00Z"}});
        let mut cache = Cache::new();
        cache.apply(&ObjectEvent::put(key.clone(), 1, request.to_string().as_bytes()));
        let at = |time: &str| {
            let now = Now { monotonic: Duration::ZERO, wall: time.parse().expect("a time") };
            let plan = CertificateCollector.plan(&cache, &key, now);
            (plan.wake_after, plan.steps.len())
        };
        assert_eq!(at("2026-11-21T10:29:00Z"), (Some(Duration::from_secs(60)), 0));
        assert_eq!(at("2026-11-21T10:30:00Z"), (None, 1));
    }

    #[test]
    fn csrs_expire_an_hour_after_decision_or_after_a_day_pending() {
        let approved =
            |at: &str| json!([{"type": "Approved", "status": "True", "lastUpdateTime": at}]);
        for (conditions, left_hours) in [
            (json!([]), 14),
            (approved("2026-11-21T10:00:00Z"), 1),
            (approved("2026-11-21T09:00:00Z"), 0),
        ] {
            let plan = plan(&conditions);
            let left = Duration::from_secs(left_hours * 3600);
            assert_eq!(plan.wake_after, Some(left).filter(|left| !left.is_zero()), "{conditions}");
            assert_eq!(plan.steps.len(), usize::from(left.is_zero()), "{conditions}");
        }
    }
}
