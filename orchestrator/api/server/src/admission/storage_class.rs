//! Admission plugin for PersistentVolumeClaims (DefaultStorageClass and PersistentVolumeClaimResize). Assigns the
//! default StorageClass, and allows expansion only if the class does.

use std::cmp::Reverse;

use futures::future::BoxFuture;
use podium_store::View;
use podium_types::kind::resources;
use podium_types::{ObjectKey, object, storage};
use serde_json::{Value, json};

use super::{AdmissionRequest, MutatingPlugin, ValidatingPlugin};
use crate::status::Status;

#[derive(Debug)]
pub struct StorageClassAdmission;

impl MutatingPlugin for StorageClassAdmission {
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        claim: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if review.creates(&resources::PERSISTENT_VOLUME_CLAIMS)
                && !storage::specifies_class(claim)
                && let Some(class) = default_class(review.state)
            {
                let spec = object::child_mut(object::ensure_map(claim), "spec");
                spec.insert("storageClassName".to_owned(), json!(object::name(&class)));
            }
            Ok(())
        })
    }
}

impl ValidatingPlugin for StorageClassAdmission {
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        claim: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let grows = *review.resource.storage_resource() == resources::PERSISTENT_VOLUME_CLAIMS
                && review
                    .old
                    .is_some_and(|old| storage::requested(claim) > storage::requested(old));
            if !grows || allows_expansion(review.state, storage::class_of(claim)) {
                return Ok(());
            }
            let detail = "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize";
            Err(Status::forbidden(&review.resource.names, object::name(claim), detail))
        })
    }
}

/// Returns the newest StorageClass that is marked as default.
fn default_class(state: &View) -> Option<Value> {
    let prefix = ObjectKey::prefix(&resources::STORAGE_CLASSES, None);
    let classes =
        state.range(&prefix).filter_map(|record| serde_json::from_slice(&record.value).ok());
    classes
        .filter(storage::is_default)
        .min_by_key(|class| Reverse(object::creation_timestamp(class)))
}

fn allows_expansion(state: &View, class: &str) -> bool {
    let key = ObjectKey::new(resources::STORAGE_CLASSES, "", class).storage_key();
    let class =
        state.get(&key).and_then(|record| serde_json::from_slice::<Value>(&record.value).ok());
    class.is_some_and(|class| object::bool_at(&class, &["allowVolumeExpansion"]))
}
