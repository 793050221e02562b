//! Defaults that depend on the current time.

use futures::future::BoxFuture;
use podium_types::kinds::resources;
use podium_types::object;
use serde_json::Value;

use super::{AdmissionRequest, MutatingPlugin};
use crate::status::Status;

/// Sets the `timeAdded` of device taints and the `lastPhaseTransitionTime` of PersistentVolumes.
#[derive(Debug)]
pub struct DefaultTimes;

impl MutatingPlugin for DefaultTimes {
    /// Sets `timeAdded` on a ResourceSlice's device taints, and `lastPhaseTransitionTime` on a PersistentVolume.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        incoming: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let resource = review.resource.storage_resource();
            if *resource == resources::RESOURCE_SLICES {
                for taint in items_mut(incoming, "/spec/devices")
                    .flat_map(|device| items_mut(device, "/taints"))
                {
                    object::ensure_map(taint)
                        .entry("timeAdded")
                        .or_insert_with(|| review.now.time().into());
                }
            }
            if *resource == resources::PERSISTENT_VOLUMES
                && review.subresource == "status"
                && let Some(old) = review.old
            {
                set_transition_time(&mut incoming["status"], &old["status"], review.now.time());
            }
            Ok(())
        })
    }
}

fn items_mut<'a>(
    owner: &'a mut Value,
    pointer: &'static str,
) -> impl Iterator<Item = &'a mut Value> {
    owner.pointer_mut(pointer).and_then(Value::as_array_mut).into_iter().flatten()
}

fn set_transition_time(new: &mut Value, old: &Value, now: String) {
    const FIELD: &str = "lastPhaseTransitionTime";
    if !new[FIELD].is_null() && new[FIELD] != old[FIELD] {
        return;
    }
    if new["phase"] != old["phase"] {
        new[FIELD] = now.into();
    } else if !old[FIELD].is_null() {
        new[FIELD] = old[FIELD].clone();
    }
}
