//! ClusterTrustBundle: CA certificates that pods can trust, optionally linked to a signer (KEP-3257).
//!
//! The name of a signer's bundle must start with the signer's name, so that other users cannot take it. This module
//! validates the object; the API server's admission checks that the certificates are CAs.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde_json::Value;

use super::pem;
use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::selector::Field;
use crate::table::{self, Column, NAME, NONE, string};
use crate::validation::{Path, Report, signer, text};
use crate::{GroupResource, names, object};

/// The API resource `clustertrustbundles.certificates.k8s.io`.
pub const RESOURCE: GroupResource =
    GroupResource::new("certificates.k8s.io", "clustertrustbundles");

/// Maximum size of a bundle, as in Kubernetes. A browser's entire root store takes a quarter of it.
const BUNDLE_BYTES: usize = 1024 * 1024;

/// The name prefix of a signer's bundles: `example.com:signer:`.
#[must_use]
pub fn prefix(signer: &str) -> String {
    format!("{}:", signer.replace('/', ":"))
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        unconditional_update: false,
        ..ResourceDefinition::new(RESOURCE, "ClusterTrustBundle", ClusterTrustBundle)
            .selectable(vec![Field::path("spec.signerName")])
    }
}

/// Validates a bundle name independently of its signer.
pub(crate) fn name_reasons(name: &str) -> Vec<String> {
    let parts: Vec<&str> = name.split(':').collect();
    match parts[..] {
        [_] | [_, _, _] => parts.into_iter().flat_map(names::dns_subdomain).collect(),
        _ => vec!["must have the form 'name' or 'example.com:signer-name:name'".to_owned()],
    }
}

struct ClusterTrustBundle;

impl Rules for ClusterTrustBundle {
    fn name_errors(&self, name: &str) -> Vec<String> {
        name_reasons(name)
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = &object["spec"];
        let signer = text(spec, "signerName");
        match old {
            Some(old) => {
                let before = text(&old["spec"], "signerName");
                report.immutable(&path.child("signerName"), &signer.into(), &before.into());
            }
            None => validate_name_prefix(report, object::name(object), signer),
        }
        validate_anchors(report, &path.child("trustBundle"), text(spec, "trustBundle"));
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, string("SignerName", "Signer whose certificates the bundle verifies.")]
    }

    fn cells(&self, object: &Value, _: Timestamp) -> Vec<Value> {
        vec![table::name(object), table::text(object, &["spec", "signerName"], NONE)]
    }
}

/// Checks that the bundle's name matches its signer.
fn validate_name_prefix(report: &mut Report, name: &str, signer: &str) {
    let metadata = Path::Root.child("metadata");
    let spec = Path::Root.child("spec");
    if signer.is_empty() {
        if name.contains(':') {
            report.invalid(
                &metadata.child("name"),
                name,
                "must not contain ':' without a signerName",
            );
        }
        return;
    }
    signer::validate_name(report, &spec.child("signerName"), signer);
    let prefix = prefix(signer);
    if !name.starts_with(&prefix) {
        let detail = format!("must begin with {prefix:?}, which is derived from signerName");
        report.invalid(&metadata.child("name"), name, &detail);
    }
}

/// Requires a PEM bundle of distinct certificates.
fn validate_anchors(report: &mut Report, path: &Path<'_>, bundle: &str) {
    if bundle.len() > BUNDLE_BYTES {
        return report.too_long(path, &format!("may not be more than {BUNDLE_BYTES} bytes"));
    }
    let anchors = match pem::read(bundle) {
        Ok(anchors) if anchors.is_empty() => {
            return report.required(path, "must hold a certificate");
        }
        Ok(anchors) => anchors,
        Err(error) => return report.invalid(path, pem::OMITTED, &error.to_string()),
    };
    let mut seen = BTreeMap::new();
    for (index, anchor) in anchors.iter().enumerate() {
        if let Some(earlier) = seen.insert(anchor, index) {
            return report.invalid(
                path,
                pem::OMITTED,
                &format!("block {index} repeats block {earlier}"),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::resource::of;
    use crate::validation;

    fn bundle(name: &str, signer: &str, anchors: &[u8]) -> Value {
        let anchors = pem::write(anchors.iter().map(|anchor| vec![*anchor]));
        json!({"metadata": {"name": name}, "spec": {"signerName": signer, "trustBundle": anchors}})
    }

    #[test]
    fn trust_bundle_requires_signer_prefix_and_unique_anchors() {
        let definition = &of("ClusterTrustBundle").definition;
        for (bundle, cause) in [
            (bundle("roots", "", &[1, 2]), None),
            (bundle("a.b:c:v1", "a.b/c", &[1]), None),
            (bundle("a.b:c:v1", "", &[1]), Some(("metadata.name", "without a signerName"))),
            (bundle("a.b:cd:v1", "a.b/c", &[1]), Some(("metadata.name", "must begin with"))),
            (bundle("a.b:c:d:e", "a.b/c", &[1]), Some(("metadata.name", "must have the form"))),
            (bundle("a:c:v1", "a/c", &[1]), Some(("spec.signerName", "should be a domain"))),
            (bundle("roots", "", &[]), Some(("spec.trustBundle", "must hold a certificate"))),
            (bundle("roots", "", &[1, 2, 1]), Some(("spec.trustBundle", "2 repeats block 0"))),
        ] {
            match (&validation::create(definition, &bundle)[..], cause) {
                ([], None) => {}
                ([one], Some((field, why))) if one.field == field && one.message.contains(why) => {}
                (causes, _) => panic!("{bundle}: {causes:?}"),
            }
        }
    }

    #[test]
    fn trust_bundle_anchors_are_mutable_but_signer_is_not() {
        let definition = &of("ClusterTrustBundle").definition;
        let old = bundle("a.b:c:v1", "a.b/c", &[1]);
        assert_eq!(validation::update(definition, &bundle("a.b:c:v1", "a.b/c", &[2]), &old), []);
        let causes = validation::update(definition, &bundle("a.b:c:v1", "", &[1]), &old);
        let causes: Vec<String> = causes.iter().map(ToString::to_string).collect();
        assert_eq!(causes, [r#"spec.signerName: Invalid value: "": field is immutable"#]);
    }
}
