//! Typed views of the objects that diagnoses read. A view has only the fields that some check uses.
//!
//! The complete types of `podium_types` reject a whole object for one field that does not fit. A diagnosis must still
//! work on such an object, so a view reads a field that is missing, null or of another type as its default.

/// Defines views. Their fields have the JSON names in camel case, and are visible in the crate.
macro_rules! views {
    ($($(#[$doc:meta])* struct $name:ident { $($(#[$attribute:meta])* $field:ident: $type:ty,)+ })+) => {$(
        $(#[$doc])*
        #[derive(Debug, Default, serde::Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub(crate) struct $name {$(
            $(#[$attribute])*
            #[serde(deserialize_with = "crate::objects::deserialize_or_default")]
            pub(crate) $field: $type,
        )+}

        impl From<serde_json::Value> for $name {
            fn from(json: serde_json::Value) -> Self {
                crate::objects::decode(&json)
            }
        }
    )+};
}

pub(crate) mod access;
pub(crate) mod cluster;
pub(crate) mod network;
pub(crate) mod pod;
pub(crate) mod storage;
pub(crate) mod workload;

use std::sync::LazyLock;

use jiff::Timestamp;
use podium_types::object::{self, OwnerReference};
use podium_types::time::parse_time;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// An object with a spec and a status.
#[derive(Debug, Default)]
pub(crate) struct Object<Spec, Status> {
    /// The whole object, for the functions that diagnoses share with the components that act on it.
    pub(crate) json: Value,
    pub(crate) spec: Spec,
    pub(crate) status: Status,
}

/// A timestamp field.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Time(Option<Timestamp>);

/// The conditions in a status.
#[derive(Debug, Default, Deserialize)]
#[serde(transparent)]
pub(crate) struct Conditions(Vec<Condition>);

views! {
    struct Condition {
        #[serde(rename = "type")]
        kind: String,
        status: String,
        reason: String,
        message: String,
        last_transition_time: Time,
    }

    /// A status of which only the conditions are needed.
    struct ConditionsStatus {
        conditions: Conditions,
    }

    /// A reference, list entry or metadata of which only the name is needed.
    struct Named {
        name: String,
    }

    struct Event {
        #[serde(rename = "type")]
        kind: String,
        reason: String,
        message: String,
        involved_object: InvolvedObject,
        source: EventSource,
        reporting_component: String,
        first_timestamp: Time,
        last_timestamp: Time,
        event_time: Time,
        series: EventSeries,
    }

    struct InvolvedObject {
        api_version: String,
        kind: String,
        namespace: String,
        name: String,
        uid: String,
        field_path: String,
    }

    struct EventSource {
        component: String,
    }

    struct EventSeries {
        last_observed_time: Time,
    }

    /// An entry of `metadata.managedFields`.
    struct ManagedFieldsEntry {
        manager: String,
        subresource: String,
        time: Time,
    }
}

/// Reads a view. Only a value that is not a JSON object fails, and that has none of the view's fields.
pub(crate) fn decode<View: DeserializeOwned + Default>(json: &Value) -> View {
    View::deserialize(json).unwrap_or_default()
}

/// Continuing after an error is safe only because views are read from a [`Value`], never from a stream.
fn deserialize_or_default<'de, D, Field>(deserializer: D) -> Result<Field, D::Error>
where
    D: Deserializer<'de>,
    Field: Deserialize<'de> + Default,
{
    Ok(Field::deserialize(deserializer).unwrap_or_default())
}

impl<Spec, Status> From<Value> for Object<Spec, Status>
where
    Spec: DeserializeOwned + Default,
    Status: DeserializeOwned + Default,
{
    fn from(json: Value) -> Self {
        Self { spec: decode(&json["spec"]), status: decode(&json["status"]), json }
    }
}

impl<Spec, Status> Object<Spec, Status> {
    pub(crate) fn name(&self) -> &str {
        object::name(&self.json)
    }

    pub(crate) fn namespace(&self) -> &str {
        object::namespace(&self.json)
    }

    pub(crate) fn uid(&self) -> &str {
        object::uid(&self.json)
    }

    pub(crate) fn creation_timestamp(&self) -> Option<Timestamp> {
        object::creation_timestamp(&self.json)
    }

    pub(crate) fn deletion_timestamp(&self) -> Option<Timestamp> {
        object::deletion_timestamp(&self.json)
    }

    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        object::label(&self.json, key)
    }

    pub(crate) fn annotation(&self, key: &str) -> Option<&str> {
        object::annotation(&self.json, key)
    }

    pub(crate) fn controller(&self) -> Option<OwnerReference<'_>> {
        object::controller_of(&self.json)
    }

    pub(crate) fn managed_fields(&self) -> Vec<ManagedFieldsEntry> {
        decode(object::at(&self.json, &["metadata", "managedFields"]))
    }
}

impl Time {
    pub(crate) fn get(self) -> Option<Timestamp> {
        self.0
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&str>::deserialize(deserializer).map(|text| Self(parse_time(text)))
    }
}

impl Conditions {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Condition> {
        self.0.iter()
    }

    pub(crate) fn find(&self, kind: &str) -> Option<&Condition> {
        self.iter().find(|condition| condition.kind == kind)
    }

    /// Returns the condition of a type, or one whose fields are all empty.
    pub(crate) fn get(&self, kind: &str) -> &Condition {
        static ABSENT: LazyLock<Condition> = LazyLock::new(Condition::default);
        self.find(kind).unwrap_or(&ABSENT)
    }

    pub(crate) fn find_true(&self, kind: &str) -> Option<&Condition> {
        self.find(kind).filter(|condition| condition.is_true())
    }

    pub(crate) fn is_true(&self, kind: &str) -> bool {
        self.get(kind).is_true()
    }
}

impl Condition {
    pub(crate) fn is_true(&self) -> bool {
        self.status == "True"
    }

    pub(crate) fn is_false(&self) -> bool {
        self.status == "False"
    }

    pub(crate) fn is_unknown(&self) -> bool {
        self.status == "Unknown"
    }

    pub(crate) fn transition_time(&self) -> Option<Timestamp> {
        self.last_transition_time.get()
    }
}

impl Event {
    pub(crate) fn parse(stored: &[u8]) -> Option<Self> {
        serde_json::from_slice::<Value>(stored).ok().map(Self::from)
    }
}

impl InvolvedObject {
    /// Returns the API group, which is empty for the core group, and the version.
    pub(crate) fn split_api_version(&self) -> (&str, &str) {
        self.api_version.split_once('/').unwrap_or(("", &self.api_version))
    }
}

#[cfg(test)]
mod tests {
    use podium_types::time::LATEST;
    use serde_json::json;

    use super::pod::Pod;

    #[test]
    fn field_that_does_not_fit_leaves_the_others_readable() {
        let condition = json!({"type": "Ready", "status": "True", "message": null, "lastTransitionTime": "9999-12-31T23:59:59Z"});
        let pod = Pod::from(json!({
            "spec": {"containers": null, "hostNetwork": "yes", "nodeName": "n1", "unknown": 1},
            "status": {"conditions": [condition], "startTime": 5},
        }));
        assert!(pod.spec.containers.is_empty() && !pod.spec.host_network);
        assert_eq!(pod.spec.node_name, "n1");
        assert_eq!(pod.status.start_time.get(), None);
        assert_eq!(pod.find_ready_time(), Some(LATEST));
    }
}
