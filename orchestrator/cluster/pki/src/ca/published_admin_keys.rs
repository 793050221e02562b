//! The fingerprints of the admitted and revoked admin keys, for workers, which receive only API objects.
//!
//! The leader copies the store's record to an annotation of the cluster's ClusterTrustBundle. The annotation is present
//! even if no key was ever rotated, so that a worker can tell this from a leader that does not publish it.

use podium_api::authentication::admin_keys::Administrators;
use podium_store::View;
use podium_types::{Step, object};
use serde_json::{Value, json};

use super::trust_bundle;

const ANNOTATION: &str = "podium.dev/admin-keys";

/// Returns the store key of the object with the annotation.
#[must_use]
pub fn storage_key() -> String {
    trust_bundle::key().storage_key()
}

/// Returns the published admin keys, unless they are missing or unreadable.
#[must_use]
pub fn load(view: &View) -> Option<Administrators> {
    let bundle: Value = serde_json::from_slice(&view.get(&storage_key())?.value).ok()?;
    serde_json::from_str(object::annotation(&bundle, ANNOTATION)?).ok()
}

/// Returns the write that brings the annotation of an existing ClusterTrustBundle up to date, if one is needed.
pub(super) fn step(view: &View) -> Option<Step> {
    let current = Administrators::load_for_update(view).ok()?;
    if load(view).as_ref() == Some(&current) {
        return None;
    }
    let patch = json!({"metadata": {"annotations": {ANNOTATION: json!(current).to_string()}}});
    Some(Step::Patch { key: trust_bundle::key(), subresource: None, patch })
}
