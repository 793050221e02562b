//! Pod subresources that update part of the spec (resize and ephemeralcontainers), each with its own permissions.
//! Changes to other fields are ignored.

use serde_json::{Value, json};

use super::{EPHEMERAL_CONTAINERS, RESIZE};
use crate::kind::Kind;
use crate::object::{self, child_mut, ensure_map};
use crate::schema::without_zeros;
use crate::strategy::keep;
use crate::validation::{items, text};

/// Replaces the submitted pod with the stored pod plus the subresource's changes.
pub(super) fn prepare(part: &str, new: &mut Value, old: &Value) {
    if part == "status" {
        complete_status(&mut new["status"], &old["status"]);
    }
    if part != EPHEMERAL_CONTAINERS && part != RESIZE {
        return;
    }
    let mut changed = old.clone();
    let spec = child_mut(ensure_map(&mut changed), "spec");
    if part == RESIZE {
        for list in ["containers", "initContainers"] {
            let submitted = items(&new["spec"], list);
            let stored = items(&old["spec"], list);
            if submitted != stored {
                spec.insert(
                    list.to_owned(),
                    submitted.iter().map(|container| resize_container(container, stored)).collect(),
                );
            }
        }
        keep(spec, &new["spec"], "resources");
    } else {
        keep(spec, &new["spec"], "ephemeralContainers");
    }
    if normalized_spec(&changed) == normalized_spec(old) {
        new.clone_from(old);
        return;
    }
    let generation = object::generation(old).max(1).saturating_add(1);
    object::set_metadata(&mut changed, "generation", Some(generation.into()));
    *new = changed;
}

/// The pod's spec without zero values, which clients may send or omit.
pub(super) fn normalized_spec(pod: &Value) -> Value {
    let kind = Kind::built_in("", "v1", "Pod");
    without_zeros(&kind.schema, pod)["spec"].clone()
}

/// Returns the stored container with the submitted resources. An unknown container is passed through for validation to
/// reject.
fn resize_container(submitted: &Value, stored: &[Value]) -> Value {
    let mut container = stored
        .iter()
        .find(|container| container["name"] == submitted["name"])
        .unwrap_or(submitted)
        .clone();
    for field in ["resources", "resizePolicy"] {
        keep(ensure_map(&mut container), submitted, field);
    }
    container
}

/// Keeps the stored QoS class if the client omits it. If the client sends only one of `podIP` and `podIPs`, derives the
/// other.
fn complete_status(status: &mut Value, old: &Value) {
    if text(status, "qosClass").is_empty() {
        keep(ensure_map(status), old, "qosClass");
    }
    match (text(status, "podIP"), text(&status["podIPs"][0], "ip")) {
        ("", "") => {}
        ("", first) => status["podIP"] = json!(first),
        (address, "") => status["podIPs"] = json!([{"ip": address}]),
        _ => {}
    }
}
