//! Server-side apply (SSA).
//!
//! ```text
//!   applied configuration ─► merge into the live object ─► prune previously applied, now unowned fields
//!                         ─► changed fields that other managers own are conflicts, unless `force` is set
//! ```

use podium_types::resource::ResourceDefinition;
use podium_types::schema::{Cursor, FieldValidation, check};
use podium_types::{Kind, object};
use serde_json::Value;

use super::compare::Changes;
use super::field_set::FieldSet;
use super::field_set::serialize::{ManagerOperation, serialize_field_sets};
use super::managers::{Entry, FieldManager, Managers};
use super::merge::{merge, prune};

/// Annotation in which client-side `kubectl apply` stores its last configuration.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The field manager that can migrate from client-side to server-side apply.
const KUBECTL: &str = "kubectl";
/// The manager assigned to fields that predate ownership tracking.
const BEFORE_FIRST: &str = "before-first-apply";

/// An apply request.
#[derive(Debug, Clone, Copy)]
pub struct ApplyRequest<'a> {
    /// The field manager.
    pub author: FieldManager<'a>,
    /// The applied configuration (a partial object).
    pub configuration: &'a Value,
    /// Whether to take ownership of conflicting fields.
    pub force: bool,
}

/// A field that another manager owns with a different value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    /// The owning manager, formatted for the error message: `"m1"` or `"m1" using v1`.
    pub manager: String,
    /// The field's path, such as `.data.k`.
    pub field: String,
}

/// Returns the applied object and its new managers. All objects are in storage version.
///
/// # Errors
/// Returns the conflicts, unless the apply is forced.
pub fn apply(
    definition: &ResourceDefinition,
    live: &Value,
    managers: &Managers,
    request: &ApplyRequest<'_>,
) -> Result<(Value, Managers), Vec<Conflict>> {
    let kind = &definition.versions[0].kind;
    let placeholder =
        managers.is_empty().then(|| build_placeholder_managers(definition, live, &request.author));
    let managers = placeholder.as_ref().unwrap_or(managers);
    let (mut applied, managers) =
        match apply_configuration(kind, live, managers, request, &FieldSet::default()) {
            Err(_) if request.author.name == KUBECTL => {
                // kubectl owns the unchanged fields of its last client-side apply.
                let client_side_fields = last_applied(kind, live).unwrap_or_default();
                apply_configuration(kind, live, managers, request, &client_side_fields)?
            }
            result => result?,
        };
    // Keep the annotation of client-side apply current, so that the user can switch back to it.
    if request.author.name == KUBECTL
        && object::annotation(&applied, LAST_APPLIED).is_some_and(|text| !text.is_empty())
    {
        let mut configuration = request.configuration.clone();
        if let Some(Value::Object(annotations)) = configuration.pointer_mut("/metadata/annotations")
        {
            annotations.remove(LAST_APPLIED);
        }
        object::set_annotation(&mut applied, LAST_APPLIED, Some(&format!("{configuration}\n")));
    }
    Ok((applied, managers))
}

/// Returns the managers of an object created by apply.
#[must_use]
pub fn owner_of_new(
    definition: &ResourceDefinition,
    author: &FieldManager<'_>,
    configuration: &Value,
) -> Managers {
    let entry = Entry::new(author, true, fields_of(&definition.versions[0].kind, configuration));
    Managers(vec![entry].into_iter().filter(|entry| !entry.fields.is_empty()).collect())
}

/// Assigns all fields of an object without `managedFields` to a placeholder manager.
fn build_placeholder_managers(
    definition: &ResourceDefinition,
    live: &Value,
    author: &FieldManager<'_>,
) -> Managers {
    let kind = &definition.versions[0].kind;
    let has_status_subresource = definition.has_status();
    let field_sets =
        serialize_field_sets(kind, has_status_subresource, ManagerOperation::Written, live)
            .unwrap_or_default();
    let field_sets = if author.part == "status" { field_sets.status } else { field_sets.main };
    let author = FieldManager { name: BEFORE_FIRST, ..*author };
    Managers(vec![Entry::new(&author, false, FieldSet::from_generated(&field_sets))])
}

/// Returns the field set of an applied configuration. Traversing an in-memory value cannot fail.
fn fields_of(kind: &Kind, configuration: &Value) -> FieldSet {
    let field_sets = serialize_field_sets(kind, false, ManagerOperation::Applied, configuration);
    field_sets.map(|field_sets| FieldSet::from_generated(&field_sets.main)).unwrap_or_default()
}

/// Applies a configuration, ignoring conflicts on the fields in `exempt`.
fn apply_configuration(
    kind: &Kind,
    live: &Value,
    managers: &Managers,
    request: &ApplyRequest<'_>,
    exempt: &FieldSet,
) -> Result<(Value, Managers), Vec<Conflict>> {
    let ApplyRequest { author, configuration, force } = request;
    let mut managers = managers.clone();
    let fields = fields_of(kind, configuration);
    let previous = managers.take_apply_entry(author);

    let cursor = Cursor::root(&kind.schema);
    let mut applied = merge(cursor, live, configuration);
    if let Some(previous) = &previous {
        // Remove the fields that this manager no longer applies, unless another manager owns them.
        let mut owned = fields.clone();
        for entry in &managers.0 {
            owned.unite(&entry.fields);
        }
        // Keep `metadata` even if no manager owns it.
        owned.put("f:metadata".to_owned(), FieldSet::member());
        prune(cursor, &mut applied, &previous.fields, &owned);
        // Pruning also removed containers that were applied as empty, so merge again.
        applied = merge(cursor, &applied, configuration);
    }

    let changes = Changes::between(kind, live, &applied);
    let mut conflicts = Vec::new();
    // Fields of objects bundled with the OS image can be taken over without a conflict.
    for entry in managers.0.iter().filter(|entry| entry.manager != super::IMAGE_MANAGER) {
        let mut contested = entry.fields.common(&changes.written);
        contested.subtract(exempt);
        let manager = entry.display(kind.api_version());
        let conflict = |field| Conflict { manager: manager.clone(), field };
        conflicts.extend(contested.paths().into_iter().map(conflict));
    }
    if !force && !conflicts.is_empty() {
        return Err(conflicts);
    }
    managers.disown(&changes);
    let is_apply = true;
    let mut entry = Entry::new(author, is_apply, fields);
    if changes.is_empty() {
        // The time is that of the manager's last change to the object.
        entry.time = previous.map(|entry| entry.time).unwrap_or_default();
    }
    if !entry.fields.is_empty() {
        managers.0.push(entry);
    }
    Ok((applied, managers))
}

/// Returns the fields of the last client-side apply that are still unchanged.
fn last_applied(kind: &Kind, live: &Value) -> Option<FieldSet> {
    let text = object::annotation(live, LAST_APPLIED)?;
    let configuration: Value = serde_json::from_str(text).ok()?;
    if configuration["apiVersion"] != *kind.api_version() {
        return None;
    }
    let configuration = check(kind, configuration, FieldValidation::Ignore).ok()?.object;
    let mut fields = fields_of(kind, &configuration);
    let later_changes = Changes::between(kind, &configuration, live);
    fields.subtract(&later_changes.written);
    fields.forget(&later_changes.removed);
    Some(fields)
}

#[cfg(test)]
mod tests;
