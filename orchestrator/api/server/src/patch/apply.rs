//! Server-side apply: an object becomes what somebody says of it, as far as nobody else says otherwise.
//!
//! ```text
//!   what is said ─► merged into the object ─► less what they said before and nobody owns ─► who else owned what changed?
//!                                                                                nobody, or `force` ◄─┘└─► conflicts
//! ```

use podium_types::resource::ResourceDefinition;
use podium_types::schema::{Cursor, FieldValidation, check};
use podium_types::{Kind, object};
use serde_json::Value;

use super::compare::Changes;
use super::field_set::FieldSet;
use super::field_set::serialize::{ManagerOperation, tell};
use super::managers::{Entry, FieldManager, Managers};
use super::merge::{merge, prune};

/// What `kubectl apply` without `--server-side` notes in objects: what it has said last.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The manager that goes over from the one way to the other.
const KUBECTL: &str = "kubectl";
/// Who owns what was there before anything was noted.
const BEFORE_FIRST: &str = "before-first-apply";

/// What somebody says of an object.
#[derive(Debug, Clone, Copy)]
pub struct ApplyRequest<'a> {
    /// Who.
    pub author: FieldManager<'a>,
    /// The object, as far as they care for it.
    pub said: &'a Value,
    /// Whether they take what others own.
    pub force: bool,
}

/// Fields that others own and want otherwise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    /// `"m1"`, `"m1" using v1`.
    pub manager: String,
    /// `.data.k`
    pub field: String,
}

/// What the object becomes, and who owns what of it then. All objects are in their stored form.
///
/// # Errors
/// The conflicts, if there are any and they are not to be forced.
pub fn apply(
    definition: &ResourceDefinition,
    live: &Value,
    managers: &Managers,
    saying: &ApplyRequest<'_>,
) -> Result<(Value, Managers), Vec<Conflict>> {
    let kind = &definition.forms[0].kind;
    let before = managers.is_empty().then(|| before_first(definition, live, &saying.author));
    let managers = before.as_ref().unwrap_or(managers);
    let (mut applied, managers) = match put(kind, live, managers, saying, &FieldSet::default()) {
        Err(_) if saying.author.name == KUBECTL => {
            // What it has said in the other way, and is still so, is its own.
            let own = last_applied(kind, live).unwrap_or_default();
            put(kind, live, managers, saying, &own)?
        }
        done => done?,
    };
    if saying.author.name == KUBECTL
        && object::annotation(&applied, LAST_APPLIED).is_some_and(|text| !text.is_empty())
    {
        let mut said = saying.said.clone();
        if let Some(Value::Object(annotations)) = said.pointer_mut("/metadata/annotations") {
            annotations.remove(LAST_APPLIED);
        }
        object::set_annotation(&mut applied, LAST_APPLIED, Some(&format!("{said}\n")));
    }
    Ok((applied, managers))
}

/// Who owns what of an object that is made by being applied.
#[must_use]
pub fn owner_of_new(
    definition: &ResourceDefinition,
    author: &FieldManager<'_>,
    said: &Value,
) -> Managers {
    let entry = Entry::new(author, true, fields_of(&definition.forms[0].kind, said));
    Managers(vec![entry].into_iter().filter(|entry| !entry.fields.is_empty()).collect())
}

/// Of an object about which nothing was noted, all that is there belongs to nobody in particular.
fn before_first(
    definition: &ResourceDefinition,
    live: &Value,
    author: &FieldManager<'_>,
) -> Managers {
    let (kind, apart) = (&definition.forms[0].kind, definition.has_status());
    let told = tell(kind, apart, ManagerOperation::Written, live).unwrap_or_default();
    let told = if author.part == "status" { told.status } else { told.main };
    let author = FieldManager { name: BEFORE_FIRST, ..*author };
    Managers(vec![Entry::new(&author, false, FieldSet::of_told(&told))])
}

/// What somebody owns who says this. An object in memory has no error.
fn fields_of(kind: &Kind, said: &Value) -> FieldSet {
    let told = tell(kind, false, ManagerOperation::Said, said);
    told.map(|told| FieldSet::of_told(&told.main)).unwrap_or_default()
}

/// The same, where conflicts about the fields in `own` are none.
fn put(
    kind: &Kind,
    live: &Value,
    managers: &Managers,
    saying: &ApplyRequest<'_>,
    own: &FieldSet,
) -> Result<(Value, Managers), Vec<Conflict>> {
    let ApplyRequest { author, said, force } = saying;
    let mut managers = managers.clone();
    let fields = fields_of(kind, said);
    let last = managers.applied_by(author);

    let place = Cursor::root(&kind.schema);
    let mut applied = merge(place, live, said);
    if let Some(last) = &last {
        let mut owned = fields.clone();
        managers.0.iter().for_each(|entry| owned.unite(&entry.fields));
        // Metadata that nobody owns is still the object's.
        owned.put("f:metadata".to_owned(), FieldSet::this());
        prune(place, &mut applied, &last.fields, &owned);
        // What is said to be empty has gone with what it held.
        applied = merge(place, &applied, said);
    }

    let changes = Changes::of(kind, live, &applied);
    let mut conflicts = Vec::new();
    for entry in managers.0.iter().filter(|entry| entry.manager != super::IMAGE_MANAGER) {
        let mut common = entry.fields.common(&changes.written);
        common.subtract(own);
        let manager = entry.shown(kind.api_version());
        let conflict = |field| Conflict { manager: manager.clone(), field };
        conflicts.extend(common.paths().into_iter().map(conflict));
    }
    if !force && !conflicts.is_empty() {
        return Err(conflicts);
    }
    managers.take(&changes);
    let entry = match last {
        Some(last) if last.fields == fields && changes.is_empty() => last,
        _ => Entry::new(author, true, fields),
    };
    if !entry.fields.is_empty() {
        managers.0.push(entry);
    }
    Ok((applied, managers))
}

/// The fields that kubectl has applied from its side, as far as they are still as it said.
fn last_applied(kind: &Kind, live: &Value) -> Option<FieldSet> {
    let text = object::annotation(live, LAST_APPLIED)?;
    let said: Value = serde_json::from_str(text).ok()?;
    if said["apiVersion"] != *kind.api_version() {
        return None;
    }
    let said = check(kind, said, FieldValidation::Ignore).ok()?.object;
    let mut fields = fields_of(kind, &said);
    let since = Changes::of(kind, &said, live);
    fields.subtract(&since.written);
    fields.forget(&since.gone);
    Some(fields)
}

#[cfg(test)]
mod tests;
