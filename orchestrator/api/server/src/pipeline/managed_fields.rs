//! `metadata.managedFields` of what is written: who says that it is theirs.
//!
//! Whose a field is follows from what was asked for, not from what the server adds to it: defaults are the client's, addresses and what
//! admission sets are nobody's. What the cluster itself writes is told apart from that no more finely than by the part, which costs next
//! to nothing ([`compact_managers`]). An object whose managers were taken away by a user has none until it is applied.

use podium_types::object;
use podium_types::resource::ResourceDefinition;
use serde_json::{Map, Value};

use super::{Pipeline, Target, WriteOptions};
use crate::authentication::{NODE_PREFIX, User};
use crate::patch::{FieldManager, Managers, compact_managers, differ};

const FIELD: &str = "managedFields";

/// Who owns what of an object that is being written.
pub(super) enum Owners {
    /// As it is to stand in the object.
    Noted(Option<Value>),
    /// To be noted in the shortest way that says it.
    Known(Managers),
}

impl Owners {
    /// Those of an object that admission has changed: a note in brief that was kept would give what it added to somebody.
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

    /// Notes them in the finished object.
    pub(super) fn note(self, definition: &ResourceDefinition, object: &mut Value) {
        let noted = match self {
            Self::Noted(noted) => noted,
            Self::Known(managers) => compact_managers::noted(definition, &managers, object),
        };
        note(object, noted);
    }
}

/// Makes an object say who its managers are.
pub(super) fn note(object: &mut Value, noted: Option<Value>) {
    object::set_metadata(object, FIELD, noted);
}

/// Takes out what a client says of managers.
pub(super) fn take(object: &mut Value) -> Option<Value> {
    object::metadata_mut(object).remove(FIELD)
}

/// Makes what a client sees of a stored object say in full who its managers are.
pub(super) fn tell(definition: &ResourceDefinition, stored: &Value, present: &mut Value) {
    let managers = compact_managers::managers_of(definition, stored);
    note(present, managers.to_json(definition.forms[0].kind.api_version()));
}

/// What stands in an object.
pub(super) fn noted(object: &Value) -> Option<&Value> {
    object.get("metadata")?.get(FIELD)
}

/// Who writes, by what they call themselves; the parts of the cluster are called as Kubernetes calls them.
pub(super) fn name<'a>(user: &'a User, options: &'a WriteOptions) -> &'a str {
    match options.manager.as_str() {
        "" if user.name.starts_with(NODE_PREFIX) && user.is_cluster() => "kubelet",
        "" if user.is_cluster() => "kube-controller-manager",
        "" => "unknown",
        name => name,
    }
}

impl Pipeline {
    /// The managers of a new object: `asked` is what the client wrote, with defaults, `object` what has become of it.
    pub(super) fn owners_of_new(
        &self,
        user: &User,
        options: &WriteOptions,
        definition: &ResourceDefinition,
        (asked, object): (&Value, &Value),
    ) -> Option<Value> {
        let name = name(user, options);
        if user.is_cluster() {
            return Some(compact_managers::made_by(name));
        }
        let created = object::str_at(object, &["metadata", "creationTimestamp"]);
        let author = FieldManager { name, part: "", time: created.unwrap_or_default() };
        compact_managers::noted_of_new(definition, &author, asked, object)
    }

    /// The managers behind a change from `stored` to `object`; `sent` is what the client says that they are.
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
        let author =
            FieldManager { name: name(user, options), part: target.part_name(), time: &time };
        if user.is_cluster()
            && let Some(present) = present
            && let Some(touched) =
                compact_managers::touched(present, &author, || differ(stored, object))
        {
            return Owners::Noted(Some(touched));
        }
        // Only the object itself takes word of managers.
        let sent = sent
            .filter(|sent| author.part.is_empty() && !user.is_cluster() && Some(sent) != present);
        if sent.as_ref().is_some_and(is_reset) {
            return Owners::Noted(None);
        }
        let kind = &definition.forms[0].kind;
        let said = sent.and_then(|sent| Managers::read(kind.api_version(), &sent));
        let said = said.filter(|managers| !managers.is_empty());
        if said.is_none() && !differ(stored, object) {
            return Owners::Noted(present.cloned());
        }
        let mut managers =
            said.unwrap_or_else(|| compact_managers::managers_of(definition, stored));
        if managers.is_empty() {
            return Owners::Noted(None);
        }
        managers.note(kind, &author, stored, object);
        Owners::Known(managers)
    }
}

/// Whether this is how clients take managers away: no entries, or one that says nothing.
fn is_reset(sent: &Value) -> bool {
    match sent.as_array().map(Vec::as_slice) {
        Some([]) => true,
        Some([only]) => only.as_object().is_some_and(Map::is_empty),
        _ => false,
    }
}

/// By how many bytes an object has grown; what is noted of its managers is not counted.
pub(super) fn growth(encoded: &[u8], before: &[u8], draft: &Value, stored: &Value) -> usize {
    let more = encoded.len().saturating_sub(before.len());
    let notes = |object| noted(object).map_or(0, |noted| noted.to_string().len());
    if more == 0 { 0 } else { more.saturating_sub(notes(draft).saturating_sub(notes(stored))) }
}
