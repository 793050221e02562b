//! APIService: registers the server for an API group version (API aggregation). Requests are proxied to its Service. An
//! APIService without a Service is local and purely informational.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::defaults::set_default;
use crate::object::{at, bool_at, ensure_map, list_at};
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource};
use crate::schema::{MergeMarker, by};
use crate::table::{AGE, Column, NAME, age_cell, name, string};
use crate::validation::{Path, Report, text};
use crate::{GroupResource, ObjectKey, kinds, names};

/// The API resource `apiservices.apiregistration.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("apiregistration.k8s.io", "apiservices");

/// The condition that reports whether the server responds.
pub const AVAILABLE: &str = "Available";
/// The Available reason and message of a local APIService.
pub const LOCAL: (&str, &str) = ("Local", "Local APIServices are always available");
/// The only built-in group that an aggregated API server may replace. In Kubernetes it is an add-on, whose manifests
/// register it.
pub const REPLACEABLE: &str = "metrics.k8s.io";

const MERGE: &[MergeMarker] = &[("APIServiceStatus", "conditions", by("type"))];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    let mut definition = ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        merge_markers: MERGE,
        unconditional_update: false,
        ..ResourceDefinition::new(RESOURCE, "APIService", ApiService)
    };
    definition.names.categories = vec!["api-extensions".into()];
    definition
}

/// The key of the APIService for a group version.
#[must_use]
pub fn key(group: &str, version: &str) -> ObjectKey {
    ObjectKey::new(RESOURCE, "", format!("{version}.{group}"))
}

/// Whether Podium always serves a group version itself, regardless of registrations, because its components depend on
/// it.
#[must_use]
pub fn is_reserved(group: &str, version: &str) -> bool {
    let mut served = kinds::served().iter();
    group != REPLACEABLE
        && served.any(|resource| resource.kind.group == group && resource.kind.version == version)
}

/// The condition [`AVAILABLE`] of an object.
#[must_use]
pub fn availability(object: &Value) -> Option<&Value> {
    list_at(object, &["status", "conditions"])
        .iter()
        .find(|condition| condition["type"] == AVAILABLE)
}

struct ApiService;

impl Rules for ApiService {
    fn set_defaults(&self, object: &mut Value) {
        if let Some(Value::Object(service)) = object.pointer_mut("/spec/service") {
            set_default(service, "port", 443);
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        let mut status = json!({});
        if at(object, &["spec", "service"]).is_null() {
            status["conditions"] = json!([{
                "type": AVAILABLE, "status": "True", "reason": LOCAL.0, "message": LOCAL.1,
                "lastTransitionTime": at(object, &["metadata", "creationTimestamp"]),
            }]);
        }
        ensure_map(object).insert("status".to_owned(), status);
    }

    fn name_errors(&self, name: &str) -> Vec<String> {
        names::path_segment(name)
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = &object["spec"];
        let group = text(spec, "group");
        let version = text(spec, "version");
        let expected_name = key(group, version).name;
        for field in ["name", "generateName"] {
            if let Some(name) =
                object["metadata"][field].as_str().filter(|name| *name != expected_name)
            {
                let detail = format!("must be spec.version+\".\"+spec.group: {expected_name:?}");
                report.invalid(&Path::Root.child("metadata").child(field), name, &detail);
            }
        }
        if !group.is_empty() {
            report.reasons(&path.child("group"), group, names::dns_subdomain(group));
        } else if version != "v1" {
            report.required(&path.child("group"), "only v1 may have an empty group");
        }
        report.reasons(&path.child("version"), version, names::dns_1035_label(version));
        for (field, max) in [("groupPriorityMinimum", 20_000), ("versionPriority", 1000)] {
            let priority = spec[field].as_i64().unwrap_or_default();
            if !(1..=max).contains(&priority) {
                let detail = format!("must be positive and less than {max}");
                report.invalid(&path.child(field), priority, &detail);
            }
        }
        // With another name, the group or version is a mistake that is reported above.
        let is_named = object["metadata"]["name"] == *expected_name;
        if is_named && !spec["service"].is_null() && is_reserved(group, version) {
            let detail = "this version of this group is served by Podium itself";
            report.forbidden(&path.child("service"), detail);
        }
        validate_server(report, &path, spec);
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        let path = Path::Root.child("status");
        let path = path.child("conditions");
        for (index, condition) in list_at(object, &["status", "conditions"]).iter().enumerate() {
            let status = text(condition, "status").into();
            let supported = ["True", "False", "Unknown"];
            report.one_of(&path.index(index).child("status"), &status, &supported);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Service", "Service to which requests are proxied."),
            string("Available", "Whether the API is available."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let service = match at(object, &["spec", "service"]) {
            Value::Null => "Local".to_owned(),
            service => format!("{}/{}", text(service, "namespace"), text(service, "name")),
        };
        let available = match availability(object)
            .map(|condition| (text(condition, "status"), text(condition, "reason")))
        {
            None => "Unknown".to_owned(),
            Some((status @ "True", _) | (status, "")) => status.to_owned(),
            Some((status, reason)) => format!("{status} ({reason})"),
        };
        vec![name(object), service.into(), available.into(), age_cell(object, now)]
    }
}

/// Validates the Service reference and the TLS settings.
fn validate_server(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let has_bundle = !text(spec, "caBundle").is_empty();
    let skips_verification = bool_at(spec, &["insecureSkipTLSVerify"]);
    let service = &spec["service"];
    let skip_path = path.child("insecureSkipTLSVerify");
    if service.is_null() {
        if has_bundle {
            report.forbidden(&path.child("caBundle"), "local APIs may not have a caBundle");
        }
        if skips_verification {
            report.invalid(&skip_path, true, "local APIs may not have insecureSkipTLSVerify");
        }
        return;
    }
    if has_bundle && skips_verification {
        report.invalid(&skip_path, true, "may not be true if caBundle is present");
    }
    let path = path.child("service");
    for field in ["namespace", "name"] {
        report.name(&path.child(field), &service[field], names::dns_label);
    }
    let port = service["port"].as_i64().unwrap_or_default();
    for reason in names::port_number(port) {
        report.invalid(&path.child("port"), port, &format!("port is not valid: {reason}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn invalid_fields(name: &str, change: &Value) -> Vec<String> {
        let (version, group) = name.split_once('.').expect("a dot");
        let mut object = json!({"metadata": {"name": name}, "spec": {
            "group": group, "version": version, "groupPriorityMinimum": 100, "versionPriority": 1,
            "service": {"namespace": "a", "name": "b"},
        }});
        ensure_map(&mut object["spec"]).extend(change.as_object().cloned().unwrap_or_default());
        ApiService.set_defaults(&mut object);
        let causes = crate::validation::create(&definition(), &object);
        causes.into_iter().map(|cause| cause.field).collect()
    }

    #[test]
    fn api_service_validation_names_the_invalid_field() {
        let local = json!({"service": null, "caBundle": "AA=="});
        let both = json!({"insecureSkipTLSVerify": true, "caBundle": "AA=="});
        let port = json!({"service": {"namespace": "a", "name": "b", "port": 0}});
        for (change, field) in [
            (json!({"version": "v2"}), "metadata.name"),
            (json!({"groupPriorityMinimum": 20_001}), "spec.groupPriorityMinimum"),
            (json!({"versionPriority": 0}), "spec.versionPriority"),
            (json!({"service": {"name": "b"}}), "spec.service.namespace"),
            (port, "spec.service.port"),
            (local, "spec.caBundle"),
            (both, "spec.insecureSkipTLSVerify"),
        ] {
            assert_eq!(invalid_fields("v1.example.com", &change), [field]);
        }
    }

    #[test]
    fn metrics_is_the_only_replaceable_built_in_group() {
        for name in ["v1.", "v1.apps", "v1.apiregistration.k8s.io"] {
            assert_eq!(invalid_fields(name, &Value::Null), ["spec.service"], "{name}");
            assert!(invalid_fields(name, &json!({"service": null})).is_empty(), "{name}");
        }
        for name in ["v1beta1.metrics.k8s.io", "v9.apps", "v1.example.com"] {
            assert!(invalid_fields(name, &Value::Null).is_empty(), "{name}");
        }
    }
}
