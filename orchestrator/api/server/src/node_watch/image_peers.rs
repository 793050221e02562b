//! Peer lookup for peer-to-peer container image distribution. Trimmed Nodes omit image lists, so workers query a voter on demand.

use podium_store::View;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::object::{self, list_at};
use serde_json::Value;

/// Maximum peers returned. Each one that is busy or cannot serve costs a handshake before the fallback to the registry.
const PEERS_MAX: usize = 3;
/// Maximum Nodes scanned, one or two megabytes per query. All nodes may query for an image that none has.
const SCANNED_NODES_MAX: usize = 512;

/// Returns a few Ready nodes of the asker's architecture that list an image. Starts after `asker` in name order, to spread the load.
#[must_use]
pub fn lenders(view: &View, asker: &str, image: &str) -> Vec<String> {
    let prefix = ObjectKey::prefix(&resources::NODES, None);
    let own = ObjectKey::new(resources::NODES, "", asker).storage_key();
    let earlier = view.range(&prefix).take_while(|it| *it.key < *own);
    let others = view.range_after(&prefix, &own).chain(earlier).take(SCANNED_NODES_MAX);
    // A substring search is much cheaper than parsing hundreds of Nodes.
    let listed = format!("\"{image}\"");
    let having = others.filter(|it| str::from_utf8(&it.value).is_ok_and(|it| it.contains(&listed)));
    let nodes = having.filter_map(|it| serde_json::from_slice::<Value>(&it.value).ok());
    // Another architecture has other layers under the same name.
    let own: Option<Value> = view.get(&own).and_then(|it| serde_json::from_slice(&it.value).ok());
    let wanted = own.as_ref().and_then(architecture);
    let nodes = nodes.filter(|node| wanted.is_none() || architecture(node) == wanted);
    nodes.filter(is_ready).take(PEERS_MAX).map(|node| object::name(&node).to_owned()).collect()
}

fn architecture(node: &Value) -> Option<&str> {
    node["metadata"]["labels"]["kubernetes.io/arch"].as_str()
}

fn is_ready(node: &Value) -> bool {
    list_at(node, &["status", "conditions"])
        .iter()
        .any(|it| it["type"] == "Ready" && it["status"] == "True")
}
