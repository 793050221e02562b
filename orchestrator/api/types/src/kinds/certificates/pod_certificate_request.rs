//! PodCertificateRequest: a node's request to a signer for a pod certificate, with a key that the node generated
//! (KEP-4317).
//!
//! ```text
//!  created by the node: key, pod, signer ──► status, set once: Issued with the chain and its times, or Denied, or Failed
//! ```
//!
//! There is no approval step. This module validates the object; the API server's admission checks that the pod belongs
//! to the node, and the DER content of the request and the chain.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::certificate_signing_request::{DENIED, FAILED};
use crate::object::{child_mut, ensure_map, list_at};
use crate::resource::{ResourceDefinition, Rules, Subresource};
use crate::schema::{MergeMarker, by};
use crate::selector::Field;
use crate::table::{self, Column, NAME, condition, pairs, string};
use crate::time::time_of;
use crate::validation::{Path, Report, entries, items, signer, text};
use crate::{GroupResource, defaults, names};

/// The API resource `podcertificaterequests.certificates.k8s.io`.
pub const RESOURCE: GroupResource =
    GroupResource::new("certificates.k8s.io", "podcertificaterequests");

/// The condition of a request that has its certificate.
pub const ISSUED: &str = "Issued";
/// The terminal conditions that a signer can set.
const VERDICTS: [&str; 3] = [DENIED, FAILED, ISSUED];
/// Status fields that are set only with [`ISSUED`].
const ISSUE: [&str; 4] = ["certificateChain", "notBefore", "beginRefreshAt", "notAfter"];

/// Minimum certificate lifetime. This and the following limits are Kubernetes'.
const SECONDS_MIN: i64 = 3600;
/// The default maximum lifetime, and the limit for kubernetes.io signers.
const SECONDS_DAY: i64 = 24 * 3600;
const SECONDS_MAX: i64 = 91 * SECONDS_DAY;
/// Minimum time between `beginRefreshAt` and either end of the certificate's validity period.
const MARGIN_SECONDS: i64 = 600;
const REQUEST_BYTES: usize = 10 * 1024;
const CHAIN_BYTES: usize = 100 * 1024;
const ANNOTATIONS_BYTES: usize = 256 * 1024;

const MERGE: &[MergeMarker] = &[("PodCertificateRequestStatus", "conditions", by("type"))];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    let fields = ["spec.signerName", "spec.podName", "spec.nodeName"].map(Field::path);
    ResourceDefinition {
        subresources: vec![Subresource::status()],
        merge_markers: MERGE,
        ..ResourceDefinition::new(RESOURCE, "PodCertificateRequest", PodCertificateRequest)
            .selectable(fields.to_vec())
    }
}

/// Validates the fields that a pod's `podCertificate` source shares with a request.
pub(crate) fn validate_source(report: &mut Report, path: &Path<'_>, source: &Value) {
    signer::validate_name(report, &path.child("signerName"), text(source, "signerName"));
    if let Some(seconds) = source["maxExpirationSeconds"].as_i64() {
        let field = path.child("maxExpirationSeconds");
        let max = find_seconds_max(source);
        if seconds < SECONDS_MIN {
            let detail = format!("if provided, maxExpirationSeconds must be >= {SECONDS_MIN}");
            report.invalid(&field, seconds, &detail);
        } else if seconds > max {
            let detail = format!("if provided, maxExpirationSeconds must be <= {max}");
            report.invalid(&field, seconds, &detail);
        }
    }
    validate_annotations(report, path, source, "userAnnotations");
}

/// Validates a request's signer, lifetime and user annotations.
fn validate_parameters(report: &mut Report, path: &Path<'_>, spec: &Value) {
    signer::validate_name(report, &path.child("signerName"), text(spec, "signerName"));
    let max = find_seconds_max(spec);
    if let Some(seconds) = spec["maxExpirationSeconds"].as_i64()
        && !(SECONDS_MIN..=max).contains(&seconds)
    {
        let detail = format!("must be in the range [{SECONDS_MIN}, {max}]");
        report.invalid(&path.child("maxExpirationSeconds"), seconds, &detail);
    }
    validate_annotations(report, path, spec, "unverifiedUserAnnotations");
}

/// Returns the longest lifetime that the signer may be asked for.
fn find_seconds_max(parameters: &Value) -> i64 {
    let domain = text(parameters, "signerName").split('/').next().unwrap_or_default();
    let is_reserved = domain == "kubernetes.io" || domain.ends_with(".kubernetes.io");
    if is_reserved { SECONDS_DAY } else { SECONDS_MAX }
}

fn validate_annotations(report: &mut Report, path: &Path<'_>, parameters: &Value, field: &str) {
    let path = path.child(field);
    let mut bytes = 0;
    for (key, value) in entries(parameters, field) {
        report.reasons(&path, key, names::qualified_name(&key.to_lowercase()));
        if !key.contains('/') {
            report.invalid(&path, key, "must have a domain prefix, as in 'example.com/name'");
        }
        bytes += key.len() + value.as_str().map_or(0, str::len);
    }
    if bytes > ANNOTATIONS_BYTES {
        report.too_long(&path, &format!("may not be more than {ANNOTATIONS_BYTES} bytes"));
    }
}

struct PodCertificateRequest;

impl Rules for PodCertificateRequest {
    fn set_defaults(&self, object: &mut Value) {
        defaults::set_default(
            child_mut(ensure_map(object), "spec"),
            "maxExpirationSeconds",
            SECONDS_DAY,
        );
    }

    /// Clears the status, so that a request cannot be created already issued.
    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({}));
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = &object["spec"];
        if let Some(old) = old {
            return report.immutable(&path, spec, &old["spec"]);
        }
        validate_parameters(report, &path, spec);
        for field in ["podName", "serviceAccountName", "nodeName"] {
            report.name(&path.child(field), &spec[field], names::dns_subdomain);
        }
        for field in ["podUID", "serviceAccountUID", "nodeUID", "stubPKCS10Request"] {
            if text(spec, field).is_empty() {
                report.required(&path.child(field), "");
            }
        }
        // Four base64 characters encode three bytes.
        if text(spec, "stubPKCS10Request").len() / 4 * 3 > REQUEST_BYTES {
            let detail = format!("may not be more than {REQUEST_BYTES} bytes");
            report.too_long(&path.child("stubPKCS10Request"), &detail);
        }
    }

    fn validate_subresource(&self, report: &mut Report, _: &str, object: &Value, old: &Value) {
        let path = Path::Root.child("status");
        let status = &object["status"];
        if !list_at(old, &["status", "conditions"]).is_empty() {
            if *status != old["status"] {
                report.forbidden(
                    &path,
                    "may not change once the request is issued, denied or failed",
                );
            }
            return;
        }
        validate_conditions(report, &path.child("conditions"), items(status, "conditions"));
        let is_issued = condition(object, ISSUED) == Some(true);
        for field in ISSUE {
            match (is_issued, text(status, field).is_empty()) {
                (true, true) => report.required(&path.child(field), ""),
                (false, false) => {
                    report.forbidden(&path.child(field), "may only be set with Issued");
                }
                (true, false) | (false, true) => {}
            }
        }
        if text(status, "certificateChain").len() > CHAIN_BYTES {
            let detail = format!("may not be more than {CHAIN_BYTES} bytes");
            report.too_long(&path.child("certificateChain"), &detail);
        }
        let max_seconds = object["spec"]["maxExpirationSeconds"].as_i64().unwrap_or(SECONDS_DAY);
        validate_times(report, &path, status, max_seconds);
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("PodName", "Pod that receives the certificate."),
            string("ServiceAccountName", "Service account of the pod."),
            string("NodeName", "Node of the pod."),
            string("SignerName", "Requested signer."),
            string("State", "Signer's decision."),
            string(
                "UnverifiedUserAnnotations",
                "Annotations that the pod's author passes to the signer.",
            )
            .wide(),
        ]
    }

    fn cells(&self, object: &Value, _: Timestamp) -> Vec<Value> {
        let of_spec = |field| table::text(object, &["spec", field], "");
        let verdict = VERDICTS.into_iter().find(|kind| condition(object, kind) == Some(true));
        vec![
            table::name(object),
            of_spec("podName"),
            of_spec("serviceAccountName"),
            of_spec("nodeName"),
            of_spec("signerName"),
            verdict.unwrap_or("Pending").into(),
            pairs(&object["spec"]["unverifiedUserAnnotations"]).into(),
        ]
    }
}

/// Allows at most one terminal condition.
fn validate_conditions(report: &mut Report, list: &Path<'_>, conditions: &[Value]) {
    if conditions.len() > 1 {
        report.too_many(list, conditions.len(), 1);
    }
    for (index, condition) in conditions.iter().enumerate() {
        let path = list.index(index);
        for field in ["type", "status", "reason", "lastTransitionTime"] {
            if text(condition, field).is_empty() {
                report.required(&path.child(field), "");
            }
        }
        report.one_of(&path.child("type"), &condition["type"], &VERDICTS);
        report.one_of(&path.child("status"), &condition["status"], &["True"]);
    }
}

/// Checks the certificate's lifetime, and that the refresh time lies well inside it.
fn validate_times(report: &mut Report, path: &Path<'_>, status: &Value, max_seconds: i64) {
    let second = |field: &str| time_of(&status[field]).map(Timestamp::as_second);
    let [Some(from), Some(refresh), Some(until)] =
        ["notBefore", "beginRefreshAt", "notAfter"].map(second)
    else {
        return;
    };
    if !(SECONDS_MIN..=max_seconds).contains(&until.saturating_sub(from)) {
        let detail = format!("must be {SECONDS_MIN} to {max_seconds} seconds after notBefore");
        report.invalid(&path.child("notAfter"), text(status, "notAfter"), &detail);
    }
    if !(from.saturating_add(MARGIN_SECONDS)..=until.saturating_sub(MARGIN_SECONDS))
        .contains(&refresh)
    {
        let detail = format!(
            "must be between notBefore and notAfter, and at least {MARGIN_SECONDS} seconds from both"
        );
        report.invalid(&path.child("beginRefreshAt"), text(status, "beginRefreshAt"), &detail);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resource::of;
    use crate::validation::{self, Cause};

    fn request(status: Value) -> Value {
        let mut request = json!({"metadata": {"name": "r", "namespace": "default"}, "status": status, "spec": {
            "signerName": "a.b/c", "podName": "p", "podUID": "1", "serviceAccountName": "a", "serviceAccountUID": "2",
            "nodeName": "n", "nodeUID": "3", "stubPKCS10Request": "AA==",
        }});
        PodCertificateRequest.set_defaults(&mut request);
        request
    }

    fn verdict(kind: &str) -> Value {
        json!({"type": kind, "status": "True", "reason": "So", "lastTransitionTime": "2026-11-21T10:00:00Z"})
    }

    fn issued() -> Value {
        json!({
            "conditions": [verdict(ISSUED)], "certificateChain": "text", "notBefore": "2026-11-21T10:00:00Z",
            "beginRefreshAt": "2026-11-21T10:50:00Z", "notAfter": "2026-11-21T11:00:00Z",
        })
    }

    fn fields(causes: Vec<Cause>) -> Vec<String> {
        causes.into_iter().map(|cause| cause.field).collect()
    }

    #[test]
    fn pod_certificate_request_spec_is_complete_and_immutable() {
        let definition = &of("PodCertificateRequest").definition;
        let good = request(json!({}));
        assert_eq!(validation::create(definition, &good), []);
        assert_eq!(good["spec"]["maxExpirationSeconds"], 86400);
        for (field, value) in [
            ("signerName", json!("me")),
            ("podName", json!("P")),
            ("nodeUID", json!("")),
            ("maxExpirationSeconds", json!(3599)),
            ("stubPKCS10Request", json!("AAAA".repeat(4000))),
            ("unverifiedUserAnnotations", json!({"bare": "key"})),
        ] {
            let mut wrong = good.clone();
            wrong["spec"][field] = value;
            assert_eq!(fields(validation::create(definition, &wrong)), [format!("spec.{field}")]);
            assert_eq!(fields(validation::update(definition, &wrong, &good)), ["spec"]);
        }
    }

    #[test]
    fn lifetime_errors_of_a_volume_source_have_kubernetes_wording() {
        for (seconds, bound) in [(3599, ">= 3600"), (7_862_401, "<= 7862400")] {
            let mut report = Report::default();
            let source = json!({"signerName": "a.b/c", "maxExpirationSeconds": seconds});
            validate_source(&mut report, &Path::Root, &source);
            let expected = format!("if provided, maxExpirationSeconds must be {bound}");
            assert!(format!("{report:?}").contains(&expected), "{report:?}");
        }
    }

    #[test]
    fn pod_certificate_status_is_set_once_with_valid_times() {
        let definition = &of("PodCertificateRequest").definition;
        let write = |new: Value, old: Value| {
            fields(validation::update_subresource(
                definition,
                "status",
                &request(new),
                &request(old),
            ))
        };
        let denied = json!({"conditions": [verdict(DENIED)]});
        for (new, old) in [(issued(), json!({})), (denied.clone(), json!({})), (issued(), issued())]
        {
            assert_eq!(write(new, old), [""; 0]);
        }
        assert_eq!(write(issued(), denied), ["status"]);
        assert_eq!(
            write(json!({"certificateChain": "text"}), json!({})),
            ["status.certificateChain"]
        );
        let unknown = json!({"conditions": [verdict("Approved")]});
        assert_eq!(write(unknown, json!({})), ["status.conditions[0].type"]);
        for (field, value) in [
            ("conditions", json!([verdict(ISSUED), verdict(FAILED)])),
            ("notBefore", Value::Null),
            ("notAfter", json!("2026-11-22T10:00:01Z")),
            ("beginRefreshAt", json!("2026-11-21T10:50:01Z")),
            ("beginRefreshAt", json!("2026-11-21T10:09:59Z")),
        ] {
            let mut wrong = issued();
            wrong[field] = value;
            assert_eq!(write(wrong, json!({})), [format!("status.{field}")]);
        }
        let row = PodCertificateRequest.cells(&request(issued()), Timestamp::UNIX_EPOCH);
        assert_eq!(row, ["r", "p", "a", "n", "a.b/c", "Issued", "<none>"]);
    }
}
