//! Serves node Leases with an up-to-date `renewTime`. Podium keeps node heartbeats in memory instead of writing them to
//! the store, so the time of the latest heartbeat is filled in when a Lease is read.
//!
//! Watches report only stored changes, so they do not show Lease renewals.

use std::sync::Arc;

use podium_types::kind::resources;
use podium_types::{Resource, namespace, object};
use serde_json::Value;

use super::{Pipeline, ServedObject};

impl Pipeline {
    /// Sets a node Lease's renew time to the last heartbeat. Other objects are unchanged.
    pub(super) fn set_renew_time(
        &self,
        resource: &Arc<Resource>,
        served: ServedObject,
    ) -> ServedObject {
        let Some(heartbeats) = &self.heartbeats else { return served };
        if *resource.storage_resource() != resources::LEASES {
            return served;
        }
        let mut lease = served.value();
        if object::namespace(&lease) != namespace::NODE_LEASES {
            return served;
        }
        let Some(last_heartbeat) = heartbeats.last(object::name(&lease)) else { return served };
        if let Some(spec) = lease.get_mut("spec").and_then(Value::as_object_mut) {
            spec.insert("renewTime".to_owned(), format!("{last_heartbeat:.6}").into());
        }
        ServedObject::from_value(Arc::clone(resource), lease)
    }
}
