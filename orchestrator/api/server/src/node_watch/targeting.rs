//! Determines which nodes an object is assigned to, for example by a pod's `spec.nodeName`, so that the API server
//! streams the object only to those nodes. To support another kind, extend [`KINDS`].

use std::sync::LazyLock;

use podium_store::Record;
use podium_types::canonical::fields;
use podium_types::kind::resources;
use podium_types::kinds::podium::replicated_volume;
use podium_types::{GroupResource, ObjectKey};
use serde_json::Value;

const KINDS: [(GroupResource, NodeTarget); 4] = [
    (resources::PODS, NodeTarget::NodeName),
    (resources::ALLOTMENTS, NodeTarget::NodeName),
    (resources::RESOURCE_SLICES, NodeTarget::NodeName),
    (resources::REPLICATED_VOLUMES, NodeTarget::Copies),
];

static PREFIXES: LazyLock<[(String, NodeTarget); 4]> =
    LazyLock::new(|| KINDS.map(|(resource, target)| (ObjectKey::prefix(&resource, None), target)));

/// The field that assigns an object to nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeTarget {
    /// The object is assigned to the one node in `spec.nodeName`.
    NodeName,
    /// The object is assigned to the node of each volume replica, and to the clients of its export.
    Copies,
}

impl NodeTarget {
    /// Returns the assignment field for a store key, if its kind has one.
    pub(super) fn for_key(key: &str) -> Option<Self> {
        PREFIXES.iter().find(|(prefix, _)| key.starts_with(prefix)).map(|(_, target)| *target)
    }

    /// Returns the store key prefixes of all kinds whose objects are assigned to nodes.
    pub(super) fn prefixes() -> impl Iterator<Item = &'static str> {
        PREFIXES.iter().map(|(prefix, _)| prefix.as_str())
    }

    /// Returns the nodes that an object is assigned to. Avoids decoding pods, since this runs on every pod change.
    pub(super) fn nodes(self, record: &Record) -> Vec<String> {
        let spec = spec(record);
        match self {
            Self::NodeName => {
                let name = field(spec, "nodeName").map(|name| name.trim_matches('"'));
                name.filter(|name| !name.is_empty()).map(str::to_owned).into_iter().collect()
            }
            Self::Copies => {
                // A malformed spec assigns the volume to no node.
                let spec: Value = serde_json::from_str(spec).unwrap_or_default();
                replicated_volume::list_nodes(&spec).into_iter().map(str::to_owned).collect()
            }
        }
    }
}

/// Returns the raw JSON of an object's spec, or an empty string.
pub(super) fn spec(record: &Record) -> &str {
    str::from_utf8(&record.value).ok().and_then(|text| field(text, "spec")).unwrap_or_default()
}

fn field<'a>(object: &'a str, field_name: &str) -> Option<&'a str> {
    fields(object)
        .find(|(name, value)| *name == field_name && *value != "null")
        .map(|(_, value)| value)
}
