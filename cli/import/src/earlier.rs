//! Compares an import with what the destination has from earlier ones. Does no I/O.

use podium_restore::{IMPORTED_FROM, Objects};
use podium_types::kind::resources;
use podium_types::object::{items, text};
use podium_types::{ObjectKey, object, trash};
use serde_json::Value;

use crate::findings::{Findings, Verdict};
use crate::source::Contents;

/// Compares the destination's `existing` objects with this import, and reports those that only the destination has.
/// Annotates the imported objects with the source cluster's ID, and returns the objects of earlier imports that the
/// source no longer has.
pub(crate) fn compare(
    contents: &mut Contents,
    existing: &Objects,
    findings: &mut Findings,
) -> Objects {
    let source_id =
        contents.find(&ObjectKey::of_namespace("kube-system")).map_or("", object::uid).to_owned();
    let mut obsolete = Objects::new();
    for (key, live) in existing {
        if contents.objects.contains_key(key) || !is_independent(key, live) {
            continue;
        }
        let is_in_chosen_namespace = contents.has_namespace(&key.namespace);
        let grants_to_chosen = items(live, "subjects")
            .iter()
            .any(|subject| contents.has_namespace(text(subject, "namespace")));
        if !is_in_chosen_namespace && !grants_to_chosen {
            continue;
        }
        if object::annotation(live, IMPORTED_FROM) != Some(&source_id) {
            findings.add(Verdict::OnlyHere, key, "it stays, and concerns the imported namespaces");
        } else if let Some(binding) = contents.others.remove(key) {
            // It may have lost a subject in the source.
            contents.objects.insert(key.clone(), binding);
        } else {
            findings.add(Verdict::OnlyHere, key, "the source has deleted it since an earlier import; --replace moves it to the trash");
            obsolete.insert(key.clone(), live.clone());
        }
    }
    for object in contents.objects.values_mut() {
        object::set_annotation(object, IMPORTED_FROM, Some(&source_id));
    }
    obsolete
}

/// Whether no controller creates or removes an object. Controllers copy annotations to their dependents.
fn is_independent(key: &ObjectKey, live: &Value) -> bool {
    let is_claim = key.resource == resources::PERSISTENT_VOLUME_CLAIMS;
    trash::is_restorable(&key.resource, live)
        && object::deletion_timestamp(live).is_none()
        && (is_claim || object::controller_of(live).is_none())
}
