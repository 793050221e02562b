//! The parts that all kinds share: metadata, timestamps, references and conditions.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use jiff::Timestamp;
use podium_types::object;
use podium_types::time::parse_time;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::decode::{deserialize_view, read_field, read_map};
use crate::{Decode, FieldError};

/// The type of the condition that says whether a pod, Node or Machine is ready.
pub const READY: &str = "Ready";

/// An object with a spec and a status.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Object<Spec, Status> {
    pub kind: String,
    pub metadata: Metadata,
    pub spec: Spec,
    pub status: Status,
}

/// An object of any kind, of which only the metadata is read.
pub type PartialObject = Object<IgnoredAny, IgnoredAny>;

/// A timestamp field. It is empty if its text is no time.
#[derive(Debug, Default, Clone, Copy, PartialEq)]
pub struct Time(Option<Timestamp>);

/// The conditions in a status.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Conditions(Vec<Condition>);

views! {
    struct Metadata {
        name: String,
        namespace: String,
        uid: String,
        generation: Option<i64>,
        labels: BTreeMap<String, String>,
        annotations: BTreeMap<String, String>,
        owner_references: Vec<OwnerReference>,
        creation_timestamp: Time,
        deletion_timestamp: Option<Time>,
    }

    struct OwnerReference {
        api_version: String,
        kind: String,
        name: String,
        uid: String,
        controller: bool,
        block_owner_deletion: bool,
    }

    /// An entry of `metadata.managedFields`.
    struct ManagedFieldsEntry {
        manager: String,
        subresource: String,
        time: Time,
    }

    /// A reference, list entry or metadata of which only the name is needed.
    #[derive(Serialize)]
    struct Named {
        name: String,
    }

    /// The role or a subject of a binding, or the target of an autoscaler.
    struct Reference {
        kind: String,
        name: String,
        namespace: Option<String>,
    }

    /// A reference to one particular object.
    struct ObjectReference {
        api_version: String,
        kind: String,
        namespace: String,
        name: String,
        uid: String,
        field_path: String,
    }

    struct Condition {
        r#type: String,
        status: String,
        reason: String,
        message: String,
        last_transition_time: Time,
    }

    /// A status of which only the conditions are needed.
    struct ConditionsStatus {
        conditions: Conditions,
    }

    /// A status of which only the phase is needed.
    struct PhaseStatus {
        phase: String,
    }
}

impl<Spec: Decode + Default, Status: Decode + Default> Decode for Object<Spec, Status> {
    fn read(json: &Value, error: &mut Option<FieldError>) -> Option<Self> {
        read_map(json, error)?;
        Some(Self {
            kind: read_field(json, "kind", error),
            metadata: read_field(json, "metadata", error),
            spec: read_field(json, "spec", error),
            status: read_field(json, "status", error),
        })
    }
}

impl<'de, Spec: Decode + Default, Status: Decode + Default> Deserialize<'de>
    for Object<Spec, Status>
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserialize_view(deserializer)
    }
}

impl<Spec, Status> Object<Spec, Status> {
    pub fn name(&self) -> &str {
        &self.metadata.name
    }

    pub fn namespace(&self) -> &str {
        &self.metadata.namespace
    }

    pub fn uid(&self) -> &str {
        &self.metadata.uid
    }

    pub fn creation_timestamp(&self) -> Option<Timestamp> {
        self.metadata.creation_timestamp.get()
    }

    pub fn deletion_timestamp(&self) -> Option<Timestamp> {
        self.metadata.deletion_timestamp?.get()
    }
}

impl Metadata {
    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels.get(key).map(String::as_str)
    }

    pub fn annotation(&self, key: &str) -> Option<&str> {
        self.annotations.get(key).map(String::as_str)
    }

    pub fn is_owned_by(&self, kind: &str, name: &str) -> bool {
        self.owner_references.iter().any(|owner| owner.kind == kind && owner.name == name)
    }

    /// Returns the owner that manages the object.
    pub fn controller(&self) -> Option<object::OwnerReference<'_>> {
        let owner = self.owner_references.iter().find(|owner| owner.controller)?;
        Some(object::OwnerReference {
            api_version: &owner.api_version,
            kind: &owner.kind,
            name: &owner.name,
            uid: &owner.uid,
            controller: true,
            block_owner_deletion: owner.block_owner_deletion,
        })
    }

    pub fn is_terminating(&self) -> bool {
        self.deletion_timestamp.is_some()
    }

    /// Returns `NAMESPACE/NAME`.
    pub fn qualified_name(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }
}

impl ObjectReference {
    /// Returns the API group, which is empty for the core group, and the version.
    pub fn split_api_version(&self) -> (&str, &str) {
        self.api_version.split_once('/').unwrap_or(("", &self.api_version))
    }
}

impl Time {
    pub fn get(self) -> Option<Timestamp> {
        self.0
    }
}

impl Decode for Time {
    fn read(json: &Value, error: &mut Option<FieldError>) -> Option<Self> {
        String::read(json, error).map(|text| Self(parse_time(&text)))
    }
}

impl Decode for Conditions {
    fn read(json: &Value, error: &mut Option<FieldError>) -> Option<Self> {
        Vec::read(json, error).map(Self)
    }
}

impl Conditions {
    pub fn iter(&self) -> impl Iterator<Item = &Condition> {
        self.0.iter()
    }

    pub fn find(&self, r#type: &str) -> Option<&Condition> {
        self.iter().find(|condition| condition.r#type == r#type)
    }

    /// Returns the condition of a type, or one whose fields are all empty.
    pub fn get(&self, r#type: &str) -> &Condition {
        static ABSENT: LazyLock<Condition> = LazyLock::new(Condition::default);
        self.find(r#type).unwrap_or(&ABSENT)
    }

    pub fn find_true(&self, r#type: &str) -> Option<&Condition> {
        self.find(r#type).filter(|condition| condition.is_true())
    }

    pub fn is_true(&self, r#type: &str) -> bool {
        self.get(r#type).is_true()
    }

    pub fn ready(&self) -> &Condition {
        self.get(READY)
    }

    pub fn has_reason(&self, reason: &str) -> bool {
        self.iter().any(|condition| condition.reason == reason)
    }
}

impl Condition {
    pub fn is_true(&self) -> bool {
        self.status == "True"
    }

    pub fn is_false(&self) -> bool {
        self.status == "False"
    }

    pub fn is_unknown(&self) -> bool {
        self.status == "Unknown"
    }

    pub fn transition_time(&self) -> Option<Timestamp> {
        self.last_transition_time.get()
    }
}
