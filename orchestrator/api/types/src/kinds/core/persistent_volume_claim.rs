//! PersistentVolumeClaim (PVC) defaulting, validation and table columns.

use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::defaults::{set_default, text as text_or};
use crate::object::{self, at, child_mut, ensure_map};
use crate::resource::{ResourceDefinition, Rules, Subresource};
use crate::schema::{MergeMarker, by};
use crate::storage::{self, ACCESS_MODES, CLAIM_PROTECTION, CLASS_BETA};
use crate::table::{self, AGE, Column, NAME, UNSET, age_cell, name, string};
use crate::validation::selector::validate_label_selector;
use crate::validation::{Path, Report, entries, items, resources, text};
use crate::{GroupResource, names, quantity};

/// The API resource `persistentvolumeclaims`.
pub const RESOURCE: GroupResource = GroupResource::new("", "persistentvolumeclaims");

const MERGE: &[MergeMarker] = &[("PersistentVolumeClaimStatus", "conditions", by("type"))];
const RESIZE_STATES: [&str; 5] = [
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];
const ATTRIBUTES: &str = "volumeAttributesClassName";

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        subresources: vec![Subresource::status()],
        returns_deleted: true,
        merge_markers: MERGE,
        ..ResourceDefinition::new(RESOURCE, "PersistentVolumeClaim", Claim).short(&["pvc"])
    }
}

struct Claim;

impl Rules for Claim {
    fn set_defaults(&self, object: &mut Value) {
        let status = child_mut(ensure_map(object), "status");
        text_or(status, "phase", "Pending");
        crate::defaults::round_quantities(status, &["capacity"]);
        let spec = child_mut(ensure_map(object), "spec");
        spec_defaults(spec);
    }

    fn prepare_update(&self, new: &mut Value, _: &Value) {
        sync_data_sources(new);
    }

    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({"phase": "Pending"}));
        object::add_finalizer(object, CLAIM_PROTECTION);
        sync_data_sources(object);
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        validate_spec(report, &Path::Root.child("spec"), &object["spec"]);
        warn_of_class_annotation(report, object);
        resources::warn_of_fractional_bytes(
            report,
            &Path::Root.child("spec.resources"),
            &object["spec"]["resources"],
            &["requests"],
        );
        if let Some(old) = old {
            validate_update(report, object, old);
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        let path = Path::Root.child("status");
        let status = &object["status"];
        for field in ["capacity", "allocatedResources"] {
            for (name, amount) in entries(status, field) {
                require_not_negative(report, &path.child(field).key(name), amount);
            }
        }
        let report = report.ratcheted();
        for field in ["allocatedResources", "allocatedResourceStatuses"] {
            for (name, _) in entries(status, field) {
                let reasons = names::qualified_name(name);
                if reasons.is_empty() && resources::is_native(name) {
                    report.one_of(&path.child(field), &name.into(), &["storage"]);
                }
                report.reasons(&path.child(field), name, reasons);
            }
        }
        for (_, state) in entries(status, "allocatedResourceStatuses") {
            report.one_of(&path.child("allocatedResourceStatuses"), state, &RESIZE_STATES);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Status", "Phase of the claim."),
            string("Volume", "Bound PersistentVolume."),
            string("Capacity", "Capacity of the bound volume."),
            string("Access Modes", "Access modes of the bound volume."),
            string("StorageClass", "StorageClass of the claim."),
            string("VolumeAttributesClass", "VolumeAttributesClass of the claim."),
            AGE,
            string("VolumeMode", "Filesystem or Block.").wide(),
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![
            name(object),
            phase(object),
            table::text(object, &["spec", "volumeName"], ""),
            table::text(object, &["status", "capacity", "storage"], ""),
            short_modes(&object["status"]),
            storage::class_of(object).into(),
            table::text(object, &["spec", ATTRIBUTES], UNSET),
            age_cell(object, now),
            table::text(object, &["spec", "volumeMode"], UNSET),
        ]
    }
}

/// Defaults the spec of a PVC or a PVC template.
pub(crate) fn spec_defaults(spec: &mut Map<String, Value>) {
    set_default(spec, "volumeMode", "Filesystem");
    if let Some(Value::Object(resources)) = spec.get_mut("resources") {
        crate::defaults::round_quantities(resources, &["limits", "requests"]);
    }
}

/// Validates the spec of a PVC or a PVC template.
pub(crate) fn validate_spec(report: &mut Report, path: &Path<'_>, spec: &Value) {
    validate_shared(report, path, spec);
    validate_label_selector(report, &path.child("selector"), &spec["selector"]);
    let request = at(spec, &["resources", "requests", "storage"]);
    validate_size(report, &path.child("resources").key("storage"), request);
    for field in ["dataSource", "dataSourceRef"] {
        if spec[field].is_object() {
            validate_data_source(report, &path.child(field), &spec[field]);
        }
    }
    let source = &spec["dataSource"];
    let reference = &spec["dataSourceRef"];
    let differs = |field: &&str| text(source, field) != text(reference, field);
    if source.is_object()
        && reference.is_object()
        && ["apiGroup", "kind", "name"].iter().any(differs)
    {
        report.invalid(path, source.clone(), "dataSource must match dataSourceRef");
    }
}

/// Validates the fields common to PVCs and PersistentVolumes.
pub(super) fn validate_shared(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let list = path.child("accessModes");
    let modes = items(spec, "accessModes");
    if modes.is_empty() {
        report.required(&list, "at least 1 access mode is required");
    }
    for mode in modes {
        report.one_of(&list, mode, &ACCESS_MODES.map(|(mode, _)| mode));
    }
    let is_for_one_pod = |mode: &Value| mode == "ReadWriteOncePod";
    if modes.iter().any(is_for_one_pod) && !modes.iter().all(is_for_one_pod) {
        report.forbidden(&list, "may not use ReadWriteOncePod with other access modes");
    }
    report.one_of(&path.child("volumeMode"), &spec["volumeMode"], &["Block", "Filesystem"]);
    for field in ["storageClassName", ATTRIBUTES] {
        let class = text(spec, field);
        if !class.is_empty() {
            report.reasons(&path.child(field), class, names::dns_subdomain(class));
        }
    }
}

pub(super) fn warn_of_class_annotation(report: &mut Report, object: &Value) {
    if object::annotation(object, CLASS_BETA).is_some() {
        report.warn(
            &Path::Root.child("metadata.annotations").key(CLASS_BETA),
            r#"deprecated since v1.8; use "storageClassName" attribute instead"#,
        );
    }
}

/// Requires a positive storage quantity.
pub(super) fn validate_size(report: &mut Report, path: &Path<'_>, amount: &Value) {
    match quantity::from_value(amount) {
        None => report.required(path, ""),
        Some(size) if size.is_negative() || size.is_zero() => {
            report.invalid(path, amount.clone(), "must be greater than zero");
        }
        Some(_) => {}
    }
}

/// Rejects a negative quantity, if one is set.
pub(crate) fn require_not_negative(report: &mut Report, path: &Path<'_>, amount: &Value) {
    if quantity::from_value(amount).is_some_and(crate::Quantity::is_negative) {
        report.invalid(path, amount.clone(), "must be greater than or equal to 0");
    }
}

fn validate_data_source(report: &mut Report, path: &Path<'_>, source: &Value) {
    report.name(&path.child("name"), &source["name"], names::path_segment);
    report.name(&path.child("kind"), &source["kind"], |_| Vec::new());
    if !text(source, "apiGroup").is_empty() {
        report.ratcheted().syntax(
            &path.child("apiGroup"),
            &source["apiGroup"],
            names::dns_subdomain,
        );
    }
    if text(source, "apiGroup").is_empty() && source["kind"] != "PersistentVolumeClaim" {
        let detail = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
        report.invalid(path, source["kind"].clone(), detail);
    }
    if !text(source, "namespace").is_empty() {
        report.reject_unimplemented(&path.child("namespace"));
    }
}

/// Validates an update. The volume and class can be set once, size and attributes can change while bound, and
/// everything else is immutable.
fn validate_update(report: &mut Report, new: &Value, old: &Value) {
    let path = Path::Root.child("spec");
    let is_bound = old["status"]["phase"] == "Bound";
    let immutable_part = |claim: &Value| {
        let mut spec = claim["spec"].clone();
        let fields = ensure_map(&mut spec);
        if text(&old["spec"], "volumeName").is_empty() {
            fields.remove("volumeName");
        }
        if old["spec"]["storageClassName"].is_null() {
            fields.remove("storageClassName");
        }
        if is_bound {
            fields.remove(ATTRIBUTES);
            child_mut(child_mut(fields, "resources"), "requests").remove("storage");
        }
        spec
    };
    if immutable_part(new) != immutable_part(old) {
        let detail = "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";
        report.forbidden(&path, detail);
    }
    // After a failed expansion, the request may be lowered as long as it stays above the actual capacity.
    let capacity = quantity::from_value(at(old, &["status", "capacity", "storage"]));
    let requested = storage::requested(new);
    let is_too_small = capacity
        .map_or(is_bound || requested <= quantity::Quantity::ZERO, |capacity| {
            requested <= capacity
        });
    if requested < storage::requested(old) && is_too_small {
        let resources = path.child("resources");
        let detail = "field can not be less than status.capacity";
        report.forbidden(&resources.child("requests").child("storage"), detail);
    }
    let has_attributes_class = !text(&old["status"], "currentVolumeAttributesClassName").is_empty();
    let names_class = |claim: &Value| !text(&claim["spec"], ATTRIBUTES).is_empty();
    if has_attributes_class && names_class(old) && !names_class(new) {
        report.forbidden(&path.child(ATTRIBUTES), "may not be removed once a class is applied");
    }
    let beta_class = |claim| at(claim, &["metadata", "annotations", CLASS_BETA]);
    let metadata = Path::Root.child("metadata");
    report.immutable(
        &metadata.child("annotations").key(CLASS_BETA),
        beta_class(new),
        beta_class(old),
    );
}

/// The phase of a claim or a volume, as tables show it.
pub(super) fn phase(object: &Value) -> Value {
    match object::deletion_timestamp(object) {
        Some(_) => "Terminating".into(),
        None => table::text(object, &["status", "phase"], ""),
    }
}

/// Abbreviates access modes for a table, such as `RWO,RWX`.
pub(super) fn short_modes(holder: &Value) -> Value {
    let modes = items(holder, "accessModes");
    let short = ACCESS_MODES.iter().filter(|(mode, _)| modes.iter().any(|listed| listed == mode));
    short.map(|(_, short)| *short).collect::<Vec<_>>().join(",").into()
}

/// Keeps `dataSource` and `dataSourceRef` equal, for clients that read only one.
fn sync_data_sources(claim: &mut Value) {
    let spec = child_mut(ensure_map(claim), "spec");
    let source = spec.get("dataSource").or_else(|| spec.get("dataSourceRef")).cloned();
    if let Some(source) =
        source.filter(|source| source.is_object() && source["namespace"].is_null())
    {
        set_default(spec, "dataSource", source.clone());
        set_default(spec, "dataSourceRef", source);
    }
}
