//! Records refused joins as Events, so that they are visible without the machine's console.

use podium_types::kind::resources;
use podium_types::kinds::podium::machine::JOIN_REFUSED;
use podium_types::namespace::SYSTEM;
use podium_types::{ObjectKey, object, time};
use serde_json::json;

use super::{JoinAttempt, JoinError, WAITING_MAX, join_user};
use crate::pipeline::{DeleteOptions, Pipeline, WriteOptions};
use crate::status::Status;
use crate::stored_objects::lookup;

/// A refused machine retries every few seconds, and must not cause a write each time.
const RENEWAL_SECONDS: u64 = 60;

impl Pipeline {
    /// Creates or renews the Event for a refused join, or deletes it once the machine is no longer refused.
    pub(super) async fn report_join(
        &self,
        attempt: &JoinAttempt,
        error: Option<&JoinError>,
    ) -> Result<(), Status> {
        let key =
            ObjectKey::new(resources::EVENTS, SYSTEM, format!("{JOIN_REFUSED}{}", attempt.name));
        let target = self.target(&key)?;
        let view = self.store.local();
        let previous = lookup(&view)(&key);
        let error = match error {
            None | Some(JoinError::PendingApproval { .. }) if previous.is_some() => {
                return self
                    .delete(&join_user(), &target, &DeleteOptions::default())
                    .await
                    .map(drop);
            }
            None | Some(JoinError::PendingApproval { .. }) => return Ok(()),
            // A server error is not a refusal.
            Some(JoinError::Refused(status)) if status.code >= 500 => return Ok(()),
            Some(error) => error,
        };
        let now = self.now();
        // Limit how often an Event is renewed, and how many machines get one.
        let is_due = match &previous {
            Some(event) => time::time_of(&event["lastTimestamp"]).is_none_or(|last| {
                now.wall.as_second().abs_diff(last.as_second()) >= RENEWAL_SECONDS
            }),
            None => view.range(&target.key_of(JOIN_REFUSED)).count() < WAITING_MAX,
        };
        if !is_due {
            return Ok(());
        }
        let mut event = previous.unwrap_or_else(|| json!({
            "apiVersion": "v1", "kind": "Event", "metadata": {"name": key.name, "namespace": SYSTEM},
            "involvedObject": {"apiVersion": "podium.dev/v1", "kind": "Machine", "name": attempt.name, "namespace": SYSTEM},
            "type": "Warning", "reason": "JoinRefused", "source": {"component": "join-server"}, "firstTimestamp": now.time(),
        }));
        event["message"] = json!(format!("from {}: {error}", attempt.address));
        event["lastTimestamp"] = json!(now.time());
        event["count"] =
            json!(object::i64_at(&event, &["count"]).unwrap_or_default().saturating_add(1));
        self.put(&join_user(), &target, event.into(), &WriteOptions::default()).await.map(drop)
    }
}
