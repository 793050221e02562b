//! The Ready condition of a Node, read from the local store.

use podium_store::View;
use podium_types::kind::resources;
use podium_types::{ObjectKey, object};
use serde_json::Value;

/// Whether the leader has marked the named Node as Ready.
pub fn is_ready(view: &View, name: &str) -> bool {
    let key = ObjectKey::new(resources::NODES, "", name).storage_key();
    let node = view.get(&key).map(|record| serde_json::from_slice::<Value>(&record.value));
    let Some(Ok(node)) = node else { return false };
    let mut conditions = object::list_at(&node, &["status", "conditions"]).iter();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}
