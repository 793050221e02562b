//! Peer lookup for peer-to-peer container image distribution. Trimmed Nodes omit image lists, so workers query a voter
//! on demand.

use podium_store::View;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::object::{self, list_at};
use serde_json::Value;

/// Maximum peers returned. Each one that is busy or cannot serve costs a handshake before the fallback to the registry.
const PEERS_MAX: usize = 3;
/// Maximum Nodes scanned, one or two megabytes per query. All nodes may query for an image that none has.
const SCANNED_NODES_MAX: usize = 512;

/// Returns a few Ready nodes of the asker's architecture that list an image. Starts after `asker` in name order, to
/// spread the load.
#[must_use]
pub fn lenders(view: &View, asker: &str, image: &str) -> Vec<String> {
    let prefix = ObjectKey::prefix(&resources::NODES, None);
    let own_key = ObjectKey::new(resources::NODES, "", asker).storage_key();
    let earlier = view.range(&prefix).take_while(|record| *record.key < *own_key);
    let others = view.range_after(&prefix, &own_key).chain(earlier).take(SCANNED_NODES_MAX);
    // A substring search is much cheaper than parsing hundreds of Nodes.
    let quoted_image = format!("\"{image}\"");
    let holders = others.filter(|record| {
        str::from_utf8(&record.value).is_ok_and(|text| text.contains(&quoted_image))
    });
    let nodes = holders.filter_map(|record| serde_json::from_slice::<Value>(&record.value).ok());
    // Another architecture has other layers under the same name.
    let own_node: Option<Value> =
        view.get(&own_key).and_then(|record| serde_json::from_slice(&record.value).ok());
    let own_architecture = own_node.as_ref().and_then(architecture);
    let nodes =
        nodes.filter(|node| own_architecture.is_none() || architecture(node) == own_architecture);
    nodes.filter(is_ready).take(PEERS_MAX).map(|node| object::name(&node).to_owned()).collect()
}

fn architecture(node: &Value) -> Option<&str> {
    node["metadata"]["labels"]["kubernetes.io/arch"].as_str()
}

fn is_ready(node: &Value) -> bool {
    list_at(node, &["status", "conditions"])
        .iter()
        .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}
