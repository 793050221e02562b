//! DeviceClass (Dynamic Resource Allocation, DRA): a named set of similar devices, from which ResourceClaims request
//! devices.

use serde_json::Value;

use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::validation::{Path, Report, text};
use crate::{GroupResource, names};

/// The API resource `deviceclasses.resource.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("resource.k8s.io", "deviceclasses");

/// Kubernetes' length limit for most lists in the `resource.k8s.io` group.
pub(super) const LIST_MAX: usize = 32;
/// Kubernetes' size limit for a CEL expression and for a driver's opaque data.
const DATA_BYTES_MAX: usize = 10 << 10;

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        has_generation: true,
        returns_deleted: true,
        ..ResourceDefinition::new(RESOURCE, "DeviceClass", DeviceClass)
    }
}

struct DeviceClass;

impl Rules for DeviceClass {
    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = &object["spec"];
        validate_selectors(report, &path, spec);
        report.max_items(&path, spec, "config", LIST_MAX);
        report.check_each(&path, spec, "config", validate_configuration);
        if let Some(name) = spec["extendedResourceName"].as_str() {
            let is_extended = name.contains('/')
                && !name.contains("kubernetes.io/")
                && !name.starts_with("requests.");
            if !is_extended || !names::qualified_name(&format!("requests.{name}")).is_empty() {
                report.invalid(
                    &path.child("extendedResourceName"),
                    name,
                    "must be a valid extended resource name",
                );
            }
        }
    }
}

/// Requires a CEL expression in each selector of a class or a request.
pub(super) fn validate_selectors(report: &mut Report, path: &Path<'_>, owner: &Value) {
    report.max_items(path, owner, "selectors", LIST_MAX);
    report.check_each(path, owner, "selectors", |report, path, selector| {
        let path = path.child("cel");
        let cel = &selector["cel"];
        if cel.is_null() {
            report.required(&path, "");
        } else if text(cel, "expression").is_empty() {
            report.invalid(&path.child("expression"), "", "must not be empty");
        }
        report.max_bytes(&path, cel, "expression", DATA_BYTES_MAX);
    });
}

/// Validates a driver configuration in a class, a claim or an allocation.
pub(super) fn validate_configuration(report: &mut Report, path: &Path<'_>, config: &Value) {
    let path = path.child("opaque");
    let Some(opaque) = config.get("opaque") else { return report.required(&path, "") };
    validate_driver(report, &path, opaque);
    validate_opaque_data(report, &path.child("parameters"), &opaque["parameters"]);
}

pub(super) fn validate_opaque_data(report: &mut Report, path: &Path<'_>, data: &Value) {
    if data.is_null() {
        report.required(path, "");
    } else if !data.is_object() {
        report.invalid(path, "<value omitted>", "must be a valid JSON object");
    } else if data.to_string().len() > DATA_BYTES_MAX {
        report.too_long(path, &format!("may not be more than {DATA_BYTES_MAX} bytes"));
    }
}

/// Validates the field `driver` of `owner`.
pub(super) fn validate_driver(report: &mut Report, path: &Path<'_>, owner: &Value) {
    report.driver_name(path, owner, "driver");
}
