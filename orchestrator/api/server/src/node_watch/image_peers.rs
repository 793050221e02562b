//! Which nodes may lend an image of containers. No digest says so: a worker asks a voter when it needs one.

use podium_store::View;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::object::{self, list_at};
use serde_json::Value;

/// Each that is busy or has no room for lending is one more handshake before the registry is asked.
const NAMED: usize = 3;
/// All nodes may ask for an image that none has. A megabyte or two of text for each is what a voter can afford.
const LOOKED_AT: usize = 512;

/// A few Ready nodes that list an image: of those that come next after `asker` by name, so that not all ask the same.
#[must_use]
pub fn lenders(view: &View, asker: &str, image: &str) -> Vec<String> {
    let prefix = ObjectKey::prefix(&resources::NODES, None);
    let own = ObjectKey::new(resources::NODES, "", asker).storage_key();
    let earlier = view.range(&prefix).take_while(|it| *it.key < *own);
    let others = view.range_after(&prefix, &own).chain(earlier).take(LOOKED_AT);
    // Searching the text of hundreds is much cheaper than reading it.
    let listed = format!("\"{image}\"");
    let having = others.filter(|it| str::from_utf8(&it.value).is_ok_and(|it| it.contains(&listed)));
    let nodes = having.filter_map(|it| serde_json::from_slice::<Value>(&it.value).ok());
    nodes.filter(is_ready).take(NAMED).map(|node| object::name(&node).to_owned()).collect()
}

fn is_ready(node: &Value) -> bool {
    list_at(node, &["status", "conditions"])
        .iter()
        .any(|it| it["type"] == "Ready" && it["status"] == "True")
}
