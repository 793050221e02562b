//! The object that an API request returns, in the requested API version. It wraps the stored bytes, and parses them
//! only if the caller needs the JSON tree.

use std::sync::Arc;

use bytes::Bytes;
use podium_store::{Record, Revision};
use podium_types::{Resource, canonical, object};
use serde_json::Value;

use super::splice;

/// An object in its served version, parsed only on demand.
#[derive(Debug, Clone)]
pub struct ServedObject {
    resource: Arc<Resource>,
    form: Form,
}

#[derive(Debug, Clone)]
enum Form {
    /// A stored record and the resourceVersion to report.
    Stored(Arc<Record>, Revision),
    /// An object built in memory.
    InMemory(Arc<Value>),
}

impl ServedObject {
    /// Wraps a store record, reporting its own revision as the resourceVersion.
    #[must_use]
    pub(crate) fn record(resource: Arc<Resource>, record: Arc<Record>) -> Self {
        let revision = record.mod_revision;
        Self { resource, form: Form::Stored(record, revision) }
    }

    /// Wraps the last state of a record that was deleted, or stopped matching a watch's selectors, at `revision`.
    pub(super) fn at(resource: Arc<Resource>, record: Arc<Record>, revision: Revision) -> Self {
        Self { resource, form: Form::Stored(record, revision) }
    }

    /// Wraps an in-memory object that is already in the requested API version.
    #[must_use]
    pub fn from_value(resource: Arc<Resource>, object: Value) -> Self {
        Self { resource, form: Form::InMemory(Arc::new(object)) }
    }

    #[must_use]
    pub fn resource(&self) -> &Arc<Resource> {
        &self.resource
    }

    /// Returns the record and the resourceVersion, unless the object was built in memory.
    pub(crate) fn stored(&self) -> Option<(&Arc<Record>, Revision)> {
        match &self.form {
            Form::Stored(record, revision) => Some((record, *revision)),
            Form::InMemory(_) => None,
        }
    }

    /// Returns the Status that a write returned instead of an object.
    pub(crate) fn as_status(&self) -> Option<&Value> {
        match &self.form {
            Form::InMemory(value) if value["kind"] == "Status" => Some(value),
            Form::InMemory(_) | Form::Stored(..) => None,
        }
    }

    /// Returns the stored size, or 0 for an object built in memory.
    #[must_use]
    pub fn stored_bytes(&self) -> usize {
        match &self.form {
            Form::Stored(record, _) => record.value.len(),
            Form::InMemory(_) => 0,
        }
    }

    /// Parses the object for internal use; its managed fields may be in compact form. The result is empty if the stored
    /// bytes are not JSON.
    #[must_use]
    pub fn value(&self) -> Value {
        match &self.form {
            Form::InMemory(value) => Value::clone(value),
            Form::Stored(record, revision) => {
                let mut stored = parse(record);
                object::set_resource_version(&mut stored, Some(revision.0));
                match self.resource.conversion() {
                    Some(conversion) => (conversion.from_storage)(&stored),
                    None => stored,
                }
            }
        }
    }

    /// Serializes the object for nodes. Its managed fields may be in compact form, without field lists.
    #[must_use]
    pub fn brief_json(&self) -> Bytes {
        if let (Form::Stored(record, revision), None) = (&self.form, self.resource.conversion())
            && let Some(bytes) = splice::in_brief(&record.value, revision.0)
        {
            return bytes.into();
        }
        self.value().to_string().into()
    }

    /// Serializes the object for clients. Avoids parsing if no conversion is needed.
    #[must_use]
    pub fn json(&self) -> Bytes {
        if let (Form::Stored(record, revision), None) = (&self.form, self.resource.conversion())
            && let Some(bytes) = splice::served(&record.value, Some(revision.0), &self.resource)
        {
            return bytes.into();
        }
        let text = match &self.form {
            Form::InMemory(value) => canonical::encode_value(value),
            Form::Stored(..) => canonical::encode_value(&self.value()),
        };
        splice::served(&text, None, &self.resource).unwrap_or(text).into()
    }

    /// Serializes the object's metadata for clients.
    #[must_use]
    pub fn metadata_json(&self) -> Bytes {
        let whole = self.json();
        splice::metadata(&whole).map_or(Bytes::from_static(b"null"), |part| whole.slice_ref(part))
    }
}

/// The stored object, without a resourceVersion.
pub(super) fn parse(record: &Record) -> Value {
    crate::stored::parse(record)
}
