//! Field manager step of the pipeline, which updates `metadata.managedFields` on writes.
//!
//! The client owns the fields in its request and their defaults. Allocated addresses and fields changed by admission have no owner. Writes
//! by Podium's own components are tracked per subresource instead of per field, which is much cheaper ([`compact_managers`]). If a user
//! clears the managed fields, tracking stays off until the next server-side apply.

use podium_types::object;
use podium_types::resource::ResourceDefinition;
use podium_types::trash::RESTORED_FROM;
use serde_json::{Map, Value};

use super::{Pipeline, Target, WriteOptions};
use crate::authentication::{MASTERS, NODE_PREFIX, User};
use crate::patch::{FieldManager, Managers, compact_managers, differ};

const FIELD: &str = "managedFields";

/// Field ownership of an object being written.
pub(super) enum Owners {
    /// `managedFields` entries that are ready to store.
    Noted(Option<Value>),
    /// Parsed `managedFields` entries, to be stored in the most compact lossless form.
    Known(Managers),
}

impl Owners {
    /// Expands compact `managedFields` after an admission plugin mutated the object. Compact entries would also own the fields that the
    /// plugin added.
    pub(super) fn of_mutated(
        self,
        user: &User,
        definition: &ResourceDefinition,
        stored: &Value,
    ) -> Self {
        match self {
            Self::Noted(Some(_)) if !user.is_cluster() => {
                Self::Known(compact_managers::managers_of(definition, stored))
            }
            owners => owners,
        }
    }

    /// Writes the entries into the final object.
    pub(super) fn note(self, definition: &ResourceDefinition, object: &mut Value) {
        let noted = match self {
            Self::Noted(noted) => noted,
            Self::Known(managers) => compact_managers::to_stored(definition, &managers, object),
        };
        note(object, noted);
    }
}

/// Sets an object's managed fields.
pub(super) fn note(object: &mut Value, noted: Option<Value>) {
    object::set_metadata(object, FIELD, noted);
}

/// Removes and returns client-supplied managed fields.
pub(super) fn take(object: &mut Value) -> Option<Value> {
    object::metadata_mut(object).remove(FIELD)
}

/// Sets the expanded `managedFields` of `stored` on `present`, the object as clients see it.
pub(super) fn expand(definition: &ResourceDefinition, stored: &Value, present: &mut Value) {
    let managers = compact_managers::managers_of(definition, stored);
    note(present, managers.to_json(definition.forms[0].kind.api_version()));
}

/// Restores the stored `managedFields` if only their timestamps changed. This happens when an applied value is dropped or replaced by the
/// default again.
pub(super) fn keep_times_if_unchanged(object: &mut Value, stored: &Value) {
    let untimed = |object: &Value| {
        let mut entries = object::list_at(object, &["metadata", FIELD]).to_vec();
        for entry in &mut entries {
            object::map_of(entry).remove("time");
        }
        entries.sort_by_cached_key(Value::to_string);
        entries
    };
    if noted(object) != noted(stored)
        && !differ(stored, object)
        && untimed(object) == untimed(stored)
    {
        note(object, noted(stored).cloned());
    }
}

/// Returns an object's raw managed fields.
pub(super) fn noted(object: &Value) -> Option<&Value> {
    object.get("metadata")?.get(FIELD)
}

/// Returns the field manager name. Internal components use their Kubernetes names.
pub(super) fn name<'a>(user: &'a User, options: &'a WriteOptions) -> &'a str {
    match options.manager.as_str() {
        "" if user.name.starts_with(NODE_PREFIX) && user.is_cluster() => "kubelet",
        "" if user.is_cluster() => "kube-controller-manager",
        "" => "unknown",
        name => name,
    }
}

impl Pipeline {
    /// Keeps the valid `managedFields` entries that a client sent with a new object, without the fields that this create request writes.
    pub(super) fn adopt_managers(
        &self,
        user: &User,
        options: &WriteOptions,
        definition: &ResourceDefinition,
        sent: &Value,
        object: &mut Value,
    ) {
        if options.restores {
            // The trash and backups have the entries in their stored form, which may be compact.
            note(object, Some(sent.clone()));
            let managers = compact_managers::managers_of(definition, object);
            return Owners::Known(managers).note(definition, object);
        }
        let kind = &definition.forms[0].kind;
        let Some(mut managers) =
            Managers::read(kind.api_version(), sent).filter(|it| !it.is_empty())
        else {
            return;
        };
        let (time, mut before) = (self.now().time(), Map::new());
        if let Some(status) = object.get("status").filter(|_| definition.has_status()) {
            before.insert("status".to_owned(), status.clone());
        }
        let author = FieldManager { name: name(user, options), part: "", time: &time };
        managers.record_update(kind, &author, &before.into(), object);
        note(object, managers.to_json(kind.api_version()));
    }

    /// Returns the managers of a new object. `requested` is the defaulted request and `object` the result.
    pub(super) fn owners_of_new(
        &self,
        user: &User,
        options: &WriteOptions,
        definition: &ResourceDefinition,
        (requested, object): (&Value, &Value),
    ) -> Option<Value> {
        let name = name(user, options);
        if user.is_cluster() {
            return Some(compact_managers::made_by(name));
        }
        let created = object::str_at(object, &["metadata", "creationTimestamp"]);
        let author = FieldManager { name, part: "", time: created.unwrap_or_default() };
        compact_managers::stored_for_new(definition, &author, requested, object)
    }

    /// Returns the managers after a change from `stored` to `object`. `sent` holds client-supplied managed fields.
    pub(super) fn owners_of_change(
        &self,
        user: &User,
        target: &Target<'_>,
        options: &WriteOptions,
        sent: Option<Value>,
        (stored, object): (&Value, &Value),
    ) -> Owners {
        let definition = &target.resource.definition;
        let (present, time) = (noted(stored), self.now().time());
        let author = FieldManager {
            name: name(user, options),
            part: target.subresource_name(),
            time: &time,
        };
        // A status update can change annotations, which a compact status entry cannot own.
        let annotations = |object| object::at(object, &["metadata", "annotations"]);
        if user.is_cluster()
            && let Some(present) = present
            && (author.part.is_empty() || annotations(stored) == annotations(object))
            && let Some(touched) =
                compact_managers::touched(present, &author, || differ(stored, object))
        {
            return Owners::Noted(Some(touched));
        }
        // Client-supplied managed fields apply only on the main resource.
        let sent = sent
            .filter(|sent| author.part.is_empty() && !user.is_cluster() && Some(sent) != present);
        if sent.as_ref().is_some_and(is_reset) {
            return Owners::Noted(None);
        }
        let kind = &definition.forms[0].kind;
        let is_restore = user.is_in(MASTERS)
            && object::annotation(stored, RESTORED_FROM)
                != object::annotation(object, RESTORED_FROM);
        let said = sent.and_then(|sent| {
            if !is_restore {
                return Managers::read(kind.api_version(), &sent);
            }
            // The trash and backups have the entries in their stored form, which may be compact.
            let mut original = object.clone();
            note(&mut original, Some(sent));
            Some(compact_managers::managers_of(definition, &original))
        });
        let said = said.filter(|managers| !managers.is_empty());
        if said.is_none() && !differ(stored, object) {
            return Owners::Noted(present.cloned());
        }
        let mut managers =
            said.unwrap_or_else(|| compact_managers::managers_of(definition, stored));
        if managers.is_empty() {
            return Owners::Noted(None);
        }
        managers.record_update(kind, &author, stored, object);
        Owners::Known(managers)
    }
}

/// Returns true if the client clears the managed fields, with no entries or one empty entry.
fn is_reset(sent: &Value) -> bool {
    match sent.as_array().map(Vec::as_slice) {
        Some([]) => true,
        Some([only]) => only.as_object().is_some_and(Map::is_empty),
        _ => false,
    }
}

/// Returns by how many bytes an object grows, excluding managed fields.
pub(super) fn growth(encoded: &[u8], before: &[u8], draft: &Value, stored: &Value) -> usize {
    let more = encoded.len().saturating_sub(before.len());
    let notes = |object| noted(object).map_or(0, |noted| noted.to_string().len());
    if more == 0 { 0 } else { more.saturating_sub(notes(draft).saturating_sub(notes(stored))) }
}
