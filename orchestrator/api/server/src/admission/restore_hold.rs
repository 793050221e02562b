//! Admission plugin that enforces the restore hold ([`podium_types::restore_hold`]). After a restore from backup, the
//! hold keeps the cluster from using external storage and IP addresses, because the original cluster may still be using
//! them.
//!
//! The plugin also puts new objects on hold, because a recreated PVC could be provisioned onto a directory that the
//! original cluster uses.

use futures::future::BoxFuture;
use podium_types::kind::resources;
use podium_types::{ObjectKey, namespace, restore_hold};
use serde_json::Value;

use super::{AdmissionRequest, MutatingPlugin};
use crate::status::Status;

/// Admission plugin for a cluster that is on hold after a restore. Puts new objects that use external storage or
/// addresses on hold, and keeps updates from removing an object's hold.
#[derive(Debug)]
pub struct RestoreHold;

impl MutatingPlugin for RestoreHold {
    /// While the cluster is on hold, puts the hold on a new or already held object that uses external storage or
    /// addresses.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        let resource = review.resource.storage_resource();
        let is_cluster_held = || {
            let key = ObjectKey::new(resources::NAMESPACES, "", namespace::SYSTEM).storage_key();
            let stored = review
                .state
                .get(&key)
                .and_then(|record| serde_json::from_slice(&record.value).ok());
            stored.is_some_and(|namespace: Value| restore_hold::is_held(&namespace))
        };
        if review.subresource.is_empty()
            && review.old.is_none_or(restore_hold::is_held)
            && restore_hold::is_external(resource, object)
            && is_cluster_held()
        {
            restore_hold::hold(resource, object);
        }
        Box::pin(async { Ok(()) })
    }
}
