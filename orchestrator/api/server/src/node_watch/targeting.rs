//! Objects that go to the nodes that they name. A further kind of them is a row of [`KINDS`].

use std::sync::LazyLock;

use podium_store::Record;
use podium_types::canonical::fields;
use podium_types::kind::resources;
use podium_types::object::{list_at, str_at};
use podium_types::{GroupResource, ObjectKey};
use serde_json::Value;

const KINDS: [(GroupResource, NodeTarget); 3] = [
    (resources::PODS, NodeTarget::NodeName),
    (resources::ALLOTMENTS, NodeTarget::NodeName),
    (resources::REPLICATED_VOLUMES, NodeTarget::Copies),
];

static PREFIXES: LazyLock<[(String, NodeTarget); 3]> = LazyLock::new(|| {
    KINDS.map(|(resource, address)| (ObjectKey::prefix(&resource, None), address))
});

/// Where an object names its nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeTarget {
    /// One, in `spec.nodeName`.
    NodeName,
    /// One for each of `spec.copies`.
    Copies,
}

impl NodeTarget {
    /// Of the object under this key, if it has one.
    pub(super) fn of(key: &str) -> Option<Self> {
        PREFIXES.iter().find(|(prefix, _)| key.starts_with(prefix)).map(|(_, address)| *address)
    }

    /// Of the keys of all that have one.
    pub(super) fn prefixes() -> impl Iterator<Item = &'static str> {
        PREFIXES.iter().map(|(prefix, _)| prefix.as_str())
    }

    /// The nodes that an object names. Every change of every pod comes by here, so a pod is not decoded.
    pub(super) fn nodes(self, record: &Record) -> Vec<String> {
        let spec = spec(record);
        match self {
            Self::NodeName => {
                let name = field(spec, "nodeName").map(|name| name.trim_matches('"'));
                name.filter(|name| !name.is_empty()).map(str::to_owned).into_iter().collect()
            }
            Self::Copies => {
                let spec: Value = serde_json::from_str(spec).unwrap_or_default();
                let copies = list_at(&spec, &["copies"]).iter();
                copies.filter_map(|copy| str_at(copy, &["nodeName"])).map(str::to_owned).collect()
            }
        }
    }
}

/// An object's spec as it is written; empty if it has none.
pub(super) fn spec(record: &Record) -> &str {
    str::from_utf8(&record.value).ok().and_then(|text| field(text, "spec")).unwrap_or_default()
}

fn field<'a>(object: &'a str, wanted: &str) -> Option<&'a str> {
    fields(object).find(|(name, value)| *name == wanted && *value != "null").map(|(_, value)| value)
}
