//! The store as the gateway's controller reads it, for admission and diagnoses.

use podium_gateway_routes::Cluster;
use podium_store::{Record, View};
use podium_types::gateway::parse_definition_name;
use podium_types::kind::resources::CUSTOM_RESOURCE_DEFINITIONS;
use podium_types::{GroupResource, ObjectKey, object};
use serde_json::Value;

pub(crate) struct GatewayView<'a>(pub(crate) &'a View);

impl Cluster for GatewayView<'_> {
    fn list(&self, resource: &GroupResource, namespace: Option<&str>) -> Vec<Value> {
        let prefix = ObjectKey::prefix(resource, namespace);
        self.0.range(&prefix).map(|record| parse_with_version(record)).collect()
    }

    fn get(&self, key: &ObjectKey) -> Option<Value> {
        Some(parse_with_version(self.0.get(&key.storage_key())?))
    }

    fn list_custom_resources(&self) -> Vec<GroupResource> {
        let prefix = ObjectKey::prefix(&CUSTOM_RESOURCE_DEFINITIONS, Some(""));
        let names = self.0.range(&prefix).filter_map(|record| record.key.strip_prefix(&prefix));
        names.filter_map(parse_definition_name).collect()
    }

    /// Endpoints do not affect the route table.
    fn slices(&self, _: &ObjectKey) -> Vec<Value> {
        Vec::new()
    }
}

/// The planned status updates are conditional on the resourceVersion, which a stored object lacks.
fn parse_with_version(record: &Record) -> Value {
    let mut object = crate::stored::parse(record);
    let version = record.mod_revision.0.to_string();
    object::set_metadata(&mut object, "resourceVersion", Some(version.into()));
    object
}
