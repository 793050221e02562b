//! Admission plugin that clamps future Event timestamps to the server's time. The Event TTL starts at the last
//! occurrence, so a future timestamp would extend it. Past timestamps are left unchanged.

use futures::future::BoxFuture;
use podium_types::kind::resources;
use podium_types::{object, time};
use serde_json::Value;

use super::{AdmissionRequest, MutatingPlugin};
use crate::status::Status;

/// Names of the Event timestamp fields with second precision.
const TIMES: [&str; 2] = ["firstTimestamp", "lastTimestamp"];
/// Paths of the Event timestamp fields with microsecond precision.
const MICRO_TIMES: [&[&str]; 2] = [&["eventTime"], &["series", "lastObservedTime"]];

#[derive(Debug)]
pub struct EventTimes;

impl MutatingPlugin for EventTimes {
    /// Replaces an Event's future timestamps with the server's time.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        event: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if *review.resource.storage_resource() != resources::EVENTS {
                return Ok(());
            }
            let now = review.now;
            let is_ahead = |time: &Value| time::time_of(time).is_some_and(|time| time > now.wall);
            for field in TIMES {
                if is_ahead(&event[field]) {
                    event[field] = now.time().into();
                }
            }
            for path in MICRO_TIMES {
                if is_ahead(object::at(event, path)) {
                    let field = path.iter().fold(&mut *event, |value, name| &mut value[*name]);
                    *field = now.micro_time().into();
                }
            }
            Ok(())
        })
    }
}
