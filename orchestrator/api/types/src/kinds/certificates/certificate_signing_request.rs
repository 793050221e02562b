//! CertificateSigningRequest (CSR): a request for a certificate, which an approver allows and a signer issues.
//!
//! ```text
//!  create: request, signer, requester ──► approval: Approved or Denied ──► status: the certificate, or Failed
//! ```
//!
//! The requester, the approver and the signer each write their own part, and cannot modify the other parts. This module
//! validates the object; the API server's admission checks the DER content.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::GroupResource;
use crate::names::path_segment;
use crate::object::{at, child_mut, ensure_map, i64_at, list_at, metadata_mut, str_at};
use crate::resource::{Action, ResourceDefinition, Rules, Scope, Subresource, Verb};
use crate::selector::Field;
use crate::strategy::keep;
use crate::table::{AGE, Column, NAME, NONE, age, age_cell, condition, name, string, text};
use crate::validation::{Path, Report, items, signer};

/// The API resource `certificatesigningrequests.certificates.k8s.io`.
pub const RESOURCE: GroupResource =
    GroupResource::new("certificates.k8s.io", "certificatesigningrequests");

/// The subresource through which a request is approved or denied.
pub const APPROVAL: &str = "approval";
/// The condition of an approved request.
pub const APPROVED: &str = "Approved";
/// The condition of a denied request.
pub const DENIED: &str = "Denied";
/// The condition of a request that the signer failed to issue.
pub const FAILED: &str = "Failed";

/// The shortest certificate lifetime that can be requested.
const SECONDS_MIN: i64 = 600;
/// The valid key usages.
const USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    let approval =
        Subresource { name: APPROVAL, kind: None, verbs: Verb::PART, action: Action::Part };
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![approval, Subresource::status()],
        ..ResourceDefinition::new(RESOURCE, "CertificateSigningRequest", CertificateSigningRequest)
            .short(&["csr"])
            .selectable(vec![Field::path("spec.signerName")])
    }
}

struct CertificateSigningRequest;

impl Rules for CertificateSigningRequest {
    /// Clears the status, so that a request cannot be created already approved.
    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({}));
    }

    fn prepare_update(&self, new: &mut Value, old: &Value) {
        keep(ensure_map(new), old, "spec");
    }

    /// Limits an update to the client's part. An approver writes only conditions and annotations, and a signer cannot
    /// change the approval.
    fn prepare_subresource(&self, part: &str, new: &mut Value, old: &Value) {
        let submitted = list_at(new, &["status", "conditions"]).to_vec();
        let conditions = if part == APPROVAL {
            let mut approved = old.clone();
            keep(metadata_mut(&mut approved), at(new, &["metadata"]), "annotations");
            *new = approved;
            submitted
        } else {
            merge_signer_conditions(submitted, list_at(old, &["status", "conditions"]))
        };
        let status = child_mut(ensure_map(new), "status");
        status.remove("conditions");
        if !conditions.is_empty() {
            status.insert("conditions".to_owned(), conditions.into());
        }
    }

    fn name_errors(&self, name: &str) -> Vec<String> {
        path_segment(name)
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        if str_at(spec, &["request"]).is_none_or(str::is_empty) {
            report.invalid(
                &path.child("request"),
                "",
                "PEM block type must be CERTIFICATE REQUEST",
            );
        }
        validate_usages(report, &path.child("usages"), items(spec, "usages"));
        match str_at(spec, &["signerName"]).unwrap_or_default() {
            legacy @ "kubernetes.io/legacy-unknown" => {
                let detail = "the legacy signerName is not allowed via this API version";
                report.invalid(&path.child("signerName"), legacy, detail);
            }
            name => signer::validate_name(report, &path.child("signerName"), name),
        }
        if i64_at(spec, &["expirationSeconds"]).is_some_and(|seconds| seconds < SECONDS_MIN) {
            let detail = "may not specify a duration less than 600 seconds (10 minutes)";
            report.invalid(
                &path.child("expirationSeconds"),
                spec["expirationSeconds"].clone(),
                detail,
            );
        }
    }

    fn validate_subresource(&self, report: &mut Report, _: &str, object: &Value, old: &Value) {
        let status = Path::Root.child("status");
        let path = status.child("conditions");
        validate_conditions(report, &path, list_at(object, &["status", "conditions"]));
        for kind in [APPROVED, DENIED, FAILED] {
            let count = |object| {
                let conditions = list_at(object, &["status", "conditions"]).iter();
                conditions.filter(|condition| condition["type"] == kind).count()
            };
            if count(object) < count(old) {
                let detail = format!("updates may not remove a condition of type {kind:?}");
                report.forbidden(&path, &detail);
            }
        }
        let certificate = |object| str_at(object, &["status", "certificate"]).unwrap_or_default();
        let new_certificate = certificate(object);
        let old_certificate = certificate(old);
        if old_certificate.is_empty()
            && !new_certificate.is_empty()
            && !super::pem::is_encoded_bundle(new_certificate)
        {
            let detail = "must contain at least one CERTIFICATE PEM block";
            report.invalid(&status.child("certificate"), super::pem::OMITTED, detail);
        }
        if !old_certificate.is_empty() && new_certificate != old_certificate {
            let detail = "updates may not modify existing certificate content";
            report.forbidden(&status.child("certificate"), detail);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            AGE,
            string("SignerName", "Requested signer."),
            string("Requestor", "User who created the request."),
            string("RequestedDuration", "Requested certificate lifetime."),
            string("Condition", "Approval and issuance state."),
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let seconds = i64_at(object, &["spec", "expirationSeconds"]);
        let seconds = seconds.and_then(|seconds| u64::try_from(seconds).ok());
        let lifetime = seconds.map(|seconds| age(Duration::from_secs(seconds)));
        vec![
            name(object),
            age_cell(object, now),
            text(object, &["spec", "signerName"], NONE),
            text(object, &["spec", "username"], ""),
            lifetime.unwrap_or_else(|| NONE.to_owned()).into(),
            format_state(object).into(),
        ]
    }
}

/// Merges the conditions from a signer's status update, which may omit or repeat the approval but cannot change it.
fn merge_signer_conditions(submitted: Vec<Value>, old: &[Value]) -> Vec<Value> {
    let find_same_type = |conditions: &[Value], condition: &Value| {
        conditions.iter().find(|other| other["type"] == condition["type"]).cloned()
    };
    let is_approval =
        |condition: &Value| condition["type"] == APPROVED || condition["type"] == DENIED;
    let omitted = old
        .iter()
        .filter(|stored| is_approval(stored) && find_same_type(&submitted, stored).is_none());
    let mut conditions: Vec<Value> = omitted.cloned().collect();
    for condition in submitted {
        if is_approval(&condition) {
            conditions.extend(find_same_type(old, &condition));
        } else {
            conditions.push(condition);
        }
    }
    conditions
}

/// Formats a request's state for a table, such as `Approved,Issued`.
fn format_state(object: &Value) -> String {
    let has_condition = |kind: &str| condition(object, kind) == Some(true);
    let verdict = match (has_condition(DENIED), has_condition(APPROVED)) {
        (true, _) => DENIED,
        (false, true) => APPROVED,
        (false, false) => "Pending",
    };
    let failed = if has_condition(FAILED) { ",Failed" } else { "" };
    let certificate = str_at(object, &["status", "certificate"]).unwrap_or_default();
    let issued = if certificate.is_empty() { "" } else { ",Issued" };
    format!("{verdict}{failed}{issued}")
}

fn validate_usages(report: &mut Report, path: &Path<'_>, usages: &[Value]) {
    if usages.is_empty() {
        report.required(path, "");
    }
    let mut seen = BTreeSet::new();
    for (index, usage) in usages.iter().enumerate() {
        report.one_of(&path.index(index), usage, &USAGES);
        if !seen.insert(usage.as_str()) {
            report.duplicate(&path.index(index), usage.clone());
        }
    }
}

fn validate_conditions(report: &mut Report, path: &Path<'_>, conditions: &[Value]) {
    let mut seen = BTreeSet::new();
    for (index, condition) in conditions.iter().enumerate() {
        let path = path.index(index);
        let kind = str_at(condition, &["type"]).unwrap_or_default();
        let is_final = [APPROVED, DENIED, FAILED].contains(&kind);
        if kind.is_empty() {
            report.required(&path.child("type"), "");
        }
        match str_at(condition, &["status"]).unwrap_or_default() {
            "" => report.required(&path.child("status"), ""),
            _ if is_final => report.one_of(&path.child("status"), &condition["status"], &["True"]),
            _ => {
                let supported = ["False", "True", "Unknown"];
                report.one_of(&path.child("status"), &condition["status"], &supported);
            }
        }
        let opposite = if kind == APPROVED { DENIED } else { APPROVED };
        if [APPROVED, DENIED].contains(&kind) && seen.contains(opposite) {
            let detail = "Approved and Denied conditions are mutually exclusive";
            report.invalid(&path.child("type"), kind, detail);
        }
        if !seen.insert(kind) {
            report.duplicate(&path.child("type"), kind);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::resource::of;
    use crate::{strategy, validation};

    fn request(spec: &Value, status: &Value) -> Value {
        json!({"metadata": {"name": "jane"}, "spec": spec, "status": status})
    }

    fn good() -> Value {
        json!({"request": "AA==", "signerName": "example.com/sign.er", "usages": ["client auth"]})
    }

    fn approved() -> Value {
        json!({"type": "Approved", "status": "True", "reason": "ByHand"})
    }

    /// Applies a subresource update to a stored request. Returns the result and the validation errors.
    fn write(part: &str, old: &Value, status: &Value) -> (Value, Vec<String>) {
        let definition = &of("CertificateSigningRequest").definition;
        let mut new = request(&json!({"signerName": "another"}), status);
        strategy::prepare_update(definition, &mut new, old, Some(part));
        let causes = validation::update_subresource(definition, part, &new, old);
        (new, causes.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn csr_subresources_update_only_their_own_fields() {
        let old = request(&good(), &json!({}));
        let certificate = json!({"certificate": "AA==", "conditions": [approved()]});
        let (approved_now, causes) = write(APPROVAL, &old, &certificate);
        assert_eq!(causes, Vec::<String>::new());
        let expected = request(&good(), &json!({"conditions": [approved()]}));
        assert_eq!(approved_now, expected, "whoever approves gives no certificate");
        let (signed, _) = write("status", &old, &certificate);
        assert_eq!(signed["status"]["conditions"], Value::Null, "whoever signs does not approve");
        let (signed, _) = write("status", &approved_now, &json!({"certificate": "AA=="}));
        assert_eq!(signed, request(&good(), &certificate));
        assert_eq!(format_state(&signed), "Approved,Issued");
    }

    #[test]
    fn csr_approval_and_certificate_are_immutable() {
        let signed = json!({"certificate": "AA==", "conditions": [approved()]});
        let old = request(&good(), &signed);
        let denied = json!({"type": "Denied", "status": "True"});
        for (part, status, cause) in [
            (
                APPROVAL,
                json!({"conditions": []}),
                r#"status.conditions: Forbidden: updates may not remove a condition of type "Approved""#,
            ),
            (
                APPROVAL,
                json!({"conditions": [approved(), denied]}),
                r#"status.conditions[1].type: Invalid value: "Denied": Approved and Denied conditions are mutually exclusive"#,
            ),
            (
                "status",
                json!({"certificate": "BB=="}),
                "status.certificate: Forbidden: updates may not modify existing certificate content",
            ),
        ] {
            assert_eq!(write(part, &old, &status).1, [cause]);
        }
    }

    #[test]
    fn csr_with_invalid_spec_is_rejected() {
        for (field, value, cause) in [
            ("usages", json!([]), "spec.usages: Required value"),
            ("usages", json!(["any", "any"]), r#"spec.usages[1]: Duplicate value: "any""#),
            ("signerName", json!(""), "spec.signerName: Required value"),
            (
                "signerName",
                json!("me"),
                "spec.signerName: Invalid value: \"me\": must be a fully qualified domain",
            ),
            (
                "signerName",
                json!("me/x"),
                "spec.signerName: Invalid value: \"me\": should be a domain",
            ),
            (
                "signerName",
                json!("a.b/X"),
                "spec.signerName: Invalid value: \"X\": validating label",
            ),
            (
                "expirationSeconds",
                json!(599),
                "spec.expirationSeconds: Invalid value: 599: may not specify",
            ),
        ] {
            let mut spec = good();
            spec[field] = value;
            let definition = &of("CertificateSigningRequest").definition;
            let causes = validation::create(definition, &request(&spec, &json!({})));
            let causes: Vec<String> = causes.iter().map(ToString::to_string).collect();
            assert!(matches!(&causes[..], [one] if one.starts_with(cause)), "{causes:?}");
        }
    }
}
