//! Field manager step of the pipeline, which updates `metadata.managedFields` on writes.
//!
//! The client owns the fields in its request and their defaults. Allocated addresses and fields changed by admission
//! have no owner. Writes by Podium's own components are tracked per subresource instead of per field, which is much
//! cheaper ([`compact_managers`]). If a user clears the managed fields, tracking stays off until the next server-side
//! apply.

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
    Serialized(Option<Value>),
    /// Parsed `managedFields` entries, to be stored in the most compact lossless form.
    Parsed(Managers),
}

impl Owners {
    /// Expands compact `managedFields` after an admission plugin mutated the object. Compact entries would also own the
    /// fields that the plugin added.
    pub(super) fn expand_after_mutation(
        self,
        user: &User,
        definition: &ResourceDefinition,
        stored: &Value,
    ) -> Self {
        match self {
            Self::Serialized(Some(_)) if !user.is_cluster() => {
                Self::Parsed(compact_managers::managers_of(definition, stored))
            }
            owners => owners,
        }
    }

    /// Writes the entries into the final object.
    pub(super) fn write_to(self, definition: &ResourceDefinition, object: &mut Value) {
        let entries = match self {
            Self::Serialized(entries) => entries,
            Self::Parsed(managers) => compact_managers::to_stored(definition, &managers, object),
        };
        set(object, entries);
    }
}

/// Sets an object's managed fields.
pub(super) fn set(object: &mut Value, entries: Option<Value>) {
    object::set_metadata(object, FIELD, entries);
}

/// Removes and returns client-supplied managed fields.
pub(super) fn take(object: &mut Value) -> Option<Value> {
    object::metadata_mut(object).remove(FIELD)
}

/// Sets the expanded `managedFields` of `stored` on `served`, the object as clients see it.
pub(super) fn expand(definition: &ResourceDefinition, stored: &Value, served: &mut Value) {
    let managers = compact_managers::managers_of(definition, stored);
    set(served, managers.to_json(definition.versions[0].kind.api_version()));
}

/// Restores the stored `managedFields` if only their timestamps changed. This happens when an applied value is dropped
/// or replaced by the default again.
pub(super) fn keep_times_if_unchanged(object: &mut Value, stored: &Value) {
    let entries_without_times = |object: &Value| {
        let mut entries = object::list_at(object, &["metadata", FIELD]).to_vec();
        for entry in &mut entries {
            object::ensure_map(entry).remove("time");
        }
        entries.sort_by_cached_key(Value::to_string);
        entries
    };
    if get(object) != get(stored)
        && !differ(stored, object)
        && entries_without_times(object) == entries_without_times(stored)
    {
        set(object, get(stored).cloned());
    }
}

/// Returns an object's raw managed fields.
pub(super) fn get(object: &Value) -> Option<&Value> {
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
    /// Keeps the valid `managedFields` entries that a client sent with a new object, without the fields that this
    /// create request writes.
    pub(super) fn adopt_managers(
        &self,
        user: &User,
        options: &WriteOptions,
        definition: &ResourceDefinition,
        client_entries: &Value,
        object: &mut Value,
    ) {
        if options.restores {
            // The trash and backups have the entries in their stored form, which may be compact.
            set(object, Some(client_entries.clone()));
            let managers = compact_managers::managers_of(definition, object);
            return Owners::Parsed(managers).write_to(definition, object);
        }
        let kind = &definition.versions[0].kind;
        let Some(mut managers) = Managers::read(kind.api_version(), client_entries)
            .filter(|managers| !managers.is_empty())
        else {
            return;
        };
        let time = self.now().time();
        let mut before = Map::new();
        // A create request cannot write a status subresource, so those fields keep their managers.
        if definition.has_status()
            && let Some(status) = object.get("status")
        {
            before.insert("status".to_owned(), status.clone());
        }
        let author = FieldManager { name: name(user, options), part: "", time: &time };
        managers.record_update(kind, &author, &before.into(), object);
        set(object, managers.to_json(kind.api_version()));
    }

    /// Returns the managers of a new object. `requested` is the defaulted request and `object` the result.
    pub(super) fn compute_new_owners(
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

    /// Returns the managers after a change from `stored` to `object`. `client_entries` holds client-supplied managed
    /// fields. A compact entry lists no fields: its manager owns the whole object, or the whole status.
    /// `Serialized(None)` turns tracking off.
    pub(super) fn compute_changed_owners(
        &self,
        user: &User,
        target: &Target<'_>,
        options: &WriteOptions,
        client_entries: Option<Value>,
        (stored, object): (&Value, &Value),
    ) -> Owners {
        let definition = &target.resource.definition;
        let stored_entries = get(stored);
        let time = self.now().time();
        let author = FieldManager {
            name: name(user, options),
            part: target.subresource_name(),
            time: &time,
        };
        // A status update can change annotations, which a compact status entry cannot own.
        let annotations = |object| object::at(object, &["metadata", "annotations"]);
        if user.is_cluster()
            && let Some(stored_entries) = stored_entries
            && (author.part.is_empty() || annotations(stored) == annotations(object))
            && let Some(entries) =
                compact_managers::update_in_place(stored_entries, &author, || {
                    differ(stored, object)
                })
        {
            return Owners::Serialized(Some(entries));
        }
        // Client-supplied managed fields apply only on the main resource.
        let may_set_entries = author.part.is_empty() && !user.is_cluster();
        let client_entries = match client_entries {
            Some(entries) if may_set_entries && Some(&entries) != stored_entries => Some(entries),
            _ => None,
        };
        if client_entries.as_ref().is_some_and(is_reset) {
            return Owners::Serialized(None);
        }
        let kind = &definition.versions[0].kind;
        let is_restore = user.is_in_group(MASTERS)
            && object::annotation(stored, RESTORED_FROM)
                != object::annotation(object, RESTORED_FROM);
        let client_managers = client_entries.and_then(|client_entries| {
            if !is_restore {
                return Managers::read(kind.api_version(), &client_entries);
            }
            // The trash and backups have the entries in their stored form, which may be compact.
            let mut original = object.clone();
            set(&mut original, Some(client_entries));
            Some(compact_managers::managers_of(definition, &original))
        });
        let client_managers = client_managers.filter(|managers| !managers.is_empty());
        if client_managers.is_none() && !differ(stored, object) {
            return Owners::Serialized(stored_entries.cloned());
        }
        let mut managers =
            client_managers.unwrap_or_else(|| compact_managers::managers_of(definition, stored));
        // An object without managers stays untracked until the next server-side apply.
        if managers.is_empty() {
            return Owners::Serialized(None);
        }
        managers.record_update(kind, &author, stored, object);
        Owners::Parsed(managers)
    }
}

/// Returns true if the client clears the managed fields, with no entries or one empty entry.
fn is_reset(client_entries: &Value) -> bool {
    match client_entries.as_array().map(Vec::as_slice) {
        Some([]) => true,
        Some([only]) => only.as_object().is_some_and(Map::is_empty),
        _ => false,
    }
}

/// Returns by how many bytes an object grows, excluding managed fields.
pub(super) fn growth(new_bytes: &[u8], old_bytes: &[u8], new: &Value, old: &Value) -> usize {
    let total_growth = new_bytes.len().saturating_sub(old_bytes.len());
    if total_growth == 0 {
        return 0;
    }
    let measure_entries = |object| get(object).map_or(0, |entries| entries.to_string().len());
    total_growth.saturating_sub(measure_entries(new).saturating_sub(measure_entries(old)))
}
