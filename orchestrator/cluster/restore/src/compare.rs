//! Decides whether an existing object is the requested version. [`crate::volumes`] does that for the data of claims.

use std::collections::BTreeSet;

use podium_types::kind::resources;
use podium_types::kinds::podium::address_pool::PUBLISHED;
use podium_types::object;
use serde_json::{Value, json};

use crate::item::is_terminating;
use crate::rewrite::{self, ANNOTATIONS, remove_fields};
use crate::{IMPORTED_FROM, Item, Mark, Stage, State, addresses};

/// Annotations that say how an object was written, not what it is.
const BOOKKEEPING: [&str; 5] = [
    PUBLISHED,
    IMPORTED_FROM,
    "kubectl.kubernetes.io/last-applied-configuration",
    "deployment.kubernetes.io/revision",
    "deprecated.daemonset.template.generation",
];

/// Returns the state of an item whose name is taken by `live`. The restore's mark, an annotation, shows whether a run
/// has created `live` from this item, and whether it has completed it.
pub(crate) fn classify(item: &Item, live: &Value) -> State {
    if is_terminating(live) {
        return State::Terminating;
    }
    if has_other_values(item, live) || item.has_outdated_job() {
        return describe_obstacle(item, live);
    }
    let mark = item.mark.find_on(live);
    // A claim that had no volume has no data either.
    let is_same =
        || item.is_history() || item.is_claim() || has_same_content(item, live, mark.is_some());
    match &mark {
        Some(mark) if !mark.is_complete => State::Created,
        Some(_) if is_same() => State::Restored,
        // A new, blank ServiceAccount is no obstacle: it receives the saved settings.
        None if is_blank_account(live) && object::uid(live) != item.mark.uid => State::Planned,
        None if !item.has_volume() && is_same() => State::Unchanged,
        Some(_) | None => describe_obstacle(item, live),
    }
}

/// Returns the state of an item whose name is taken by another object or version.
pub(crate) fn describe_obstacle(item: &Item, live: &Value) -> State {
    State::Exists {
        origin: Mark::read(live).map(|mark| mark.origin),
        has_other_data: item.has_volume()
            || has_other_values(item, live)
            || is_other_policy(item, live)
            || item.has_outdated_job(),
    }
}

/// Whether `live` may admit other clients than the requested version does.
pub(crate) fn is_other_policy(item: &Item, live: &Value) -> bool {
    if item.is_import() && item.key.resource == resources::INGRESSES {
        let [requested, present] = extract_contents(item, live, false);
        return !contains(&present["spec"], &requested["spec"])
            || !is_equal(
                &requested["metadata"]["annotations"],
                &present["metadata"]["annotations"],
            );
    }
    item.key.resource == resources::NETWORK_POLICIES
        && !is_equal(&item.object["spec"], &live["spec"])
}

/// Whether `live` is a Secret or ConfigMap with other data than the requested version.
pub(crate) fn has_other_values(item: &Item, live: &Value) -> bool {
    let differs = |field: &str| {
        let [requested, present] = [&item.object, live]
            .map(|object| object[field].as_object().filter(|values| !values.is_empty()));
        requested != present
    };
    item.has_values() && (differs("data") || differs("binaryData"))
}

fn has_same_content(item: &Item, live: &Value, has_same_mark: bool) -> bool {
    let [requested, present] = extract_contents(item, live, has_same_mark);
    // If the generation is unchanged, any additional spec fields are API server defaults.
    let is_unedited = has_same_mark
        && object::generation(live) == object::generation(&item.object).max(1)
        && is_equal(&requested["metadata"], &present["metadata"]);
    contains(&present, &requested) && (is_unedited || contains(&requested, &present))
}

/// Lists the fields of a custom object that the response to its write lacks. An update ignores the status.
pub(crate) fn list_dropped_fields(item: &Item, stored: &Value, has_status: bool) -> Vec<String> {
    if item.stage() != Stage::Custom {
        return Vec::new();
    }
    let fields = item.object.as_object().into_iter().flatten();
    let written =
        fields.filter(|(name, _)| *name != "metadata" && (has_status || *name != "status"));
    written.flat_map(|(name, value)| list_missing(name, value, &stored[name])).collect()
}

/// Lists the paths of the fields that `requested` has and `present` lacks. Both values are at `path`.
pub(crate) fn list_missing(path: &str, requested: &Value, present: &Value) -> Vec<String> {
    match (requested, present) {
        // An empty value can have a meaning, as in `selfSigned: {}`. A whole spec or status that is empty has none.
        (empty, Value::Null) if path.contains('.') && [json!({}), json!([])].contains(empty) => {
            vec![path.to_owned()]
        }
        (Value::Object(fields), _) => fields
            .iter()
            .flat_map(|(name, value)| {
                list_missing(&format!("{path}.{name}"), value, &present[name])
            })
            .collect(),
        (Value::Array(items), _) => items
            .iter()
            .enumerate()
            .flat_map(|(index, value)| {
                list_missing(&format!("{path}[{index}]"), value, &present[index])
            })
            .collect(),
        (value, Value::Null) if !value.is_null() => vec![path.to_owned()],
        _ => Vec::new(),
    }
}

/// Names the first fields in which the object in the way differs.
pub(crate) fn describe_differences(item: &Item) -> Option<String> {
    const FIELDS_MAX: usize = 4;
    let [requested, present] = extract_contents(item, item.live.as_ref()?, false);
    let mut paths = Vec::new();
    for field in list_different_fields(&requested, &present) {
        let nested = list_different_fields(&requested[field], &present[field]);
        if nested.is_empty() {
            paths.push(field.to_owned());
        }
        paths.extend(nested.iter().map(|name| format!("{field}.{name}")));
    }
    let rest = if paths.len() > FIELDS_MAX { " and more" } else { "" };
    paths.truncate(FIELDS_MAX);
    (!paths.is_empty()).then(|| format!("the two versions differ in {}{rest}", paths.join(", ")))
}

fn list_different_fields<'a>(left: &'a Value, right: &'a Value) -> BTreeSet<&'a str> {
    let fields = [left, right].into_iter().filter_map(Value::as_object).flatten();
    fields
        .map(|(name, _)| name.as_str())
        .filter(|name| !is_equal(&left[name], &right[name]))
        .collect()
}

/// Returns the requested and the present object, without what does not count as a difference.
fn extract_contents(item: &Item, live: &Value, has_same_mark: bool) -> [Value; 2] {
    [&item.object, live].map(|object| {
        let mut content = rewrite::strip(&item.key.resource, object);
        remove_fields(&mut content, "/metadata", &["finalizers"]);
        remove_fields(&mut content, ANNOTATIONS, &BOOKKEEPING);
        object::metadata_mut(&mut content).retain(|_, value| *value != json!({}));
        if item.key.resource == resources::SERVICES && (has_same_mark || item.is_import()) {
            addresses::release_cluster_ips(&mut content);
            addresses::release_node_ports(&mut content);
        }
        content
    })
}

fn is_equal(left: &Value, right: &Value) -> bool {
    contains(left, right) && contains(right, left)
}

/// Whether `whole` has every field of `part`. The API server fills in zero values that the store omits.
fn contains(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (Value::Object(_), Value::Object(fields)) => fields.iter().all(|(name, value)| {
            let is_filled_in = whole[name].is_null()
                && ["resources", "metadata", "status", "spec"].contains(&name.as_str())
                && *value == json!({});
            is_filled_in || contains(&whole[name], value)
        }),
        (Value::Array(all), Value::Array(items)) => {
            all.len() == items.len()
                && all.iter().zip(items).all(|(whole, part)| contains(whole, part))
        }
        (Value::Null, Value::Array(items)) => items.is_empty(),
        _ => whole == part,
    }
}

/// Whether `live` is the ServiceAccount that the cluster has created in a new namespace. It has no settings to
/// overwrite.
fn is_blank_account(live: &Value) -> bool {
    let mut content = live.clone();
    rewrite::clean_metadata(&mut content);
    content
        == json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default", "namespace": object::namespace(live)}})
}
