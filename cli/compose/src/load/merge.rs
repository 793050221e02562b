//! The merge rules for several files and for `extends`: mappings merge, lists append, and scalars replace.

use crate::document::{Node, Tag, Value};

/// Merges `other` into `base`: mappings merge, lists append and scalars replace. A `!reset` or `!override` tag replaces
/// the whole value. `path` has the keys that lead to both.
pub(super) fn merge(base: &mut Node, other: Node, path: &mut Vec<String>) {
    let keys: Vec<&str> = path.iter().map(String::as_str).collect();
    if other.tag != Tag::None || base.tag == Tag::Reset || is_replaced_whole(&keys, base, &other) {
        *base = other;
        return;
    }
    match (&mut base.value, other.value) {
        (_, Value::Null) => {}
        (Value::Map(map), Value::Map(others)) => {
            for (key, node) in others {
                let Some(earlier) = map.get_mut(&key) else {
                    map.insert(key, node);
                    continue;
                };
                path.push(key);
                merge(earlier, node, path);
                path.pop();
            }
        }
        (Value::List(items), Value::List(others)) => items.extend(others),
        (_, value) => *base = Node { value, ..other },
    }
}

fn is_replaced_whole(path: &[&str], base: &Node, other: &Node) -> bool {
    match path {
        ["services", _, "command" | "entrypoint"]
        | ["services", _, "healthcheck", "test"]
        | ["services", _, "environment" | "ulimits", _]
        | ["networks", _, "ipam", "config"] => true,
        ["services", _, "logging"] => {
            base.get("driver").zip(other.get("driver")).is_some_and(|(left, right)| left != right)
        }
        _ => false,
    }
}

/// Removes the values that have the tag `!reset`.
pub(super) fn remove_resets(node: &mut Node) {
    match &mut node.value {
        Value::Map(map) => {
            map.retain(|_, child| child.tag != Tag::Reset);
            map.values_mut().for_each(remove_resets);
        }
        Value::List(items) => items.retain(|item| item.tag != Tag::Reset),
        _ => {}
    }
}

/// In each list of a service whose items must be unique, lets a later item take the place of an earlier one.
pub(super) fn remove_duplicates(service: &mut Node) {
    for (key, node) in service.entries_mut() {
        // The fields that identify an item. A scalar item is identified by its text.
        let identifying_fields: &[&str] = match key.as_str() {
            "volumes" | "devices" => &["target"],
            "secrets" | "configs" => &["target", "source"],
            "ports" => &["host_ip", "published", "target", "protocol"],
            "cap_add" | "cap_drop" | "dns" | "dns_opt" | "dns_search" | "expose"
            | "extra_hosts" | "links" | "profiles" | "tmpfs" => &[],
            _ => continue,
        };
        let identify = |item: &Node| -> Vec<Option<String>> {
            // Two mounts at one path are duplicates, whatever their sources.
            let has_mount_path = key != "ports" && item.get("target").is_some();
            let fields = if has_mount_path { &["target"] } else { identifying_fields };
            fields.iter().map(|field| item.text_at(field)).chain([item.as_text()]).collect()
        };
        let Value::List(items) = &mut node.value else { continue };
        let mut positions = std::collections::BTreeMap::new();
        for item in std::mem::take(items) {
            let position = *positions.entry(identify(&item)).or_insert(items.len());
            match items.get_mut(position) {
                Some(earlier) => *earlier = item,
                None => items.push(item),
            }
        }
    }
}
