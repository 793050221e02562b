//! Helpers that read an API object from a snapshot of the store and decode its JSON.

use podium_store::View;
use podium_types::ObjectKey;
use serde_json::Value;

/// Finds the objects of a view.
pub(crate) fn lookup(view: &View) -> impl Fn(&ObjectKey) -> Option<Value> {
    |key| serde_json::from_slice(&view.get(&key.storage_key())?.value).ok()
}
