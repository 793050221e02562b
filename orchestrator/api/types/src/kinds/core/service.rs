//! The Service resource: subresources, update strategy and table columns.

mod allocated;
mod columns;
mod defaults;
mod external;
mod ip_families;
mod validation;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::GroupResource;
use crate::names;
use crate::object::ensure_map;
use crate::resource::{Action, ResourceDefinition, Rules, Subresource};
use crate::schema::{MergeMarker, by};
use crate::selector::Field;
use crate::table::{AGE, Column, NAME, string};
use crate::validation::Report;

pub use external::{SOURCE_RANGES, needs_health_port, source_range};
pub(crate) use validation::validate_port_or_name;

/// The API resource `services`.
pub const RESOURCE: GroupResource = GroupResource::new("", "services");

const MERGE: &[MergeMarker] =
    &[("ServiceSpec", "ports", by("port")), ("ServiceStatus", "conditions", by("type"))];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        subresources: vec![Subresource::proxy(Action::ServiceProxy), Subresource::status()],
        returns_deleted: true,
        merge_markers: MERGE,
        ..ResourceDefinition::new(RESOURCE, "Service", Service)
            .short(&["svc"])
            .with_all_category()
            .selectable(vec![Field::path("spec.clusterIP"), Field::path("spec.type")])
    }
}

struct Service;

impl Rules for Service {
    fn set_defaults(&self, object: &mut Value) {
        defaults::set_defaults(object);
        external::default_modes(object);
    }

    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({"loadBalancer": {}}));
    }

    fn prepare_update(&self, new: &mut Value, old: &Value) {
        allocated::keep_allocated(new, old);
        external::drop_unused_fields(new, old);
    }

    /// The cloud controller manager sets and removes its finalizer through the status subresource.
    fn metadata_of_status(&self) -> &'static [&'static str] {
        &["annotations", "finalizers"]
    }

    fn name_errors(&self, name: &str) -> Vec<String> {
        names::dns_label(name)
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        validation::validate_service(report, object);
        external::validate(report, object, old);
        ip_families::validate(report, object, old);
        if let Some(old) = old {
            validation::validate_update(report, object, old);
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        external::validate_status(report, object);
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Type", "Type of the Service."),
            string("Cluster-IP", "Cluster IP of the Service."),
            string("External-IP", "External addresses of the Service."),
            string("Port(s)", "Ports, with their node ports and protocols."),
            AGE,
            string("Selector", "Label selector for the Service's pods.").wide(),
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        columns::cells(object, now)
    }
}
