//! The parts of a pod's spec that have paths, and so rights, of their own. Whatever else is sent there stays as it is stored.

use serde_json::Value;

use super::{EPHEMERAL_CONTAINERS, RESIZE};
use crate::kind::Kind;
use crate::object::{self, child_mut, map_of};
use crate::schema::without_zeros;
use crate::strategy::keep;
use crate::validation::items;

/// Makes of what was sent the stored pod with this part changed.
pub(super) fn prepare(part: &str, new: &mut Value, old: &Value) {
    if part != EPHEMERAL_CONTAINERS && part != RESIZE {
        return;
    }
    let mut changed = old.clone();
    let spec = child_mut(map_of(&mut changed), "spec");
    if part == RESIZE {
        for list in ["containers", "initContainers"] {
            let (sent, stored) = (items(&new["spec"], list), items(&old["spec"], list));
            if sent != stored {
                spec.insert(list.to_owned(), sent.iter().map(|it| resized(it, stored)).collect());
            }
        }
        keep(spec, &new["spec"], "resources");
    } else {
        keep(spec, &new["spec"], "ephemeralContainers");
    }
    if said(&changed) == said(old) {
        new.clone_from(old);
        return;
    }
    let generation = object::generation(old).max(1).saturating_add(1);
    object::set_metadata(&mut changed, "generation", Some(generation.into()));
    *new = changed;
}

/// The spec of a pod, without what clients may say or leave out as they like.
pub(super) fn said(pod: &Value) -> Value {
    let kind = Kind::built_in("", "v1", "Pod");
    without_zeros(&kind.schema, pod)["spec"].clone()
}

/// The stored container with the size that was sent. One that the pod does not have is left for validation to refuse.
fn resized(sent: &Value, stored: &[Value]) -> Value {
    let mut container = stored.iter().find(|it| it["name"] == sent["name"]).unwrap_or(sent).clone();
    for field in ["resources", "resizePolicy"] {
        keep(map_of(&mut container), sent, field);
    }
    container
}
