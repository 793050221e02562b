//! Failing disk detection: the disk returns errors to the store, or stays far slower than a healthy disk
//! ([`super::slow_disk`]).
//!
//! An affected machine gives up Raft leadership and leaves the control plane (`podium_controllers::machines::voters`).
//! Its node process then restarts, and its disk looks healthy because it is idle. The condition therefore stays set
//! after the symptoms end, and is saved in a file that survives a restart but not a reboot.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use podium_api::client::{ApiError, Client};
use podium_types::kind::resources;
use podium_types::{ObjectKey, Step};
use serde_json::json;

use super::NodeProblem;

/// The type of the Node's condition.
pub const CONDITION: &str = "DiskFailing";
/// The file that preserves a disk failure across process restarts. It is on tmpfs.
pub const STATE_FILE: &str = "/run/podium/disk-failing";
/// How long the condition stays set after the last observed failure. This limits how often one disk causes a change of
/// voters, and lets a temporarily busy disk recover.
const HOLD_TIME: Duration = Duration::from_secs(3600);
const ERRORS: &str = "Errors";
const STAYS_SLOW: &str = "StaysSlow";

/// Returns the node problem to report for an I/O error of the store.
pub fn of_error(error: &str) -> NodeProblem {
    let message = format!("the store cannot write to the node's disk: {error}");
    NodeProblem { condition: CONDITION, reason: ERRORS, message }
}

pub(super) fn stays_slow(message: String) -> NodeProblem {
    NodeProblem { condition: CONDITION, reason: STAYS_SLOW, message }
}

/// The current disk failure and when it was last observed.
#[derive(Debug)]
pub struct DiskFailureState {
    state_file: PathBuf,
    failure: Option<(NodeProblem, Instant)>,
}

impl DiskFailureState {
    /// Loads the state saved by an earlier process.
    pub fn open(state_file: PathBuf, now: Instant) -> Self {
        let text = fs::read_to_string(&state_file).unwrap_or_default();
        let failure = text.split_once(' ').map(|(reason, message)| {
            let reason = if reason == ERRORS { ERRORS } else { STAYS_SLOW };
            (NodeProblem { condition: CONDITION, reason, message: message.to_owned() }, now)
        });
        Self { state_file, failure }
    }

    /// Processes an observation and returns the problem to report.
    pub fn observe(&mut self, observed: Option<NodeProblem>, now: Instant) -> Option<NodeProblem> {
        // File errors are ignored: they only make the condition clear earlier or later.
        match (observed, &mut self.failure) {
            (Some(_), Some((_, last_seen_at))) => *last_seen_at = now,
            (Some(observed), None) => {
                let _ = fs::write(
                    &self.state_file,
                    format!("{} {}", observed.reason, observed.message),
                );
                self.failure = Some((observed, now));
            }
            (None, Some((_, last_seen_at)))
                if now.saturating_duration_since(*last_seen_at) >= HOLD_TIME =>
            {
                let _ = fs::remove_file(&self.state_file);
                self.failure = None;
            }
            (None, _) => {}
        }
        self.failure.as_ref().map(|(problem, _)| problem.clone())
    }
}

/// Adds the disk failure condition to a Node if it is missing. Used by a control-plane machine that cannot rely on its
/// own store.
pub async fn add_condition(
    client: &dyn Client,
    node: &str,
    problem: &NodeProblem,
) -> Result<(), ApiError> {
    let key = ObjectKey::new(resources::NODES, "", node);
    let Some(mut object) = client.get(&key).await? else { return Ok(()) };
    let conditions =
        object.pointer_mut("/status/conditions").and_then(serde_json::Value::as_array_mut);
    let Some(conditions) = conditions else { return Ok(()) };
    if conditions.iter().any(|condition| condition["type"] == CONDITION) {
        return Ok(());
    }
    let now = format!("{:.0}", Timestamp::now());
    conditions.push(json!({"type": CONDITION, "status": "True", "reason": problem.reason, "message": problem.message,
        "lastHeartbeatTime": now, "lastTransitionTime": now}));
    client.call(Step::Update { key, subresource: Some("status"), object }).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_failure_survives_restart_and_clears_after_an_hour() {
        let folder = tempfile::tempdir().expect("a folder");
        let (state_file, began) = (folder.path().join("note"), Instant::now());
        let first = Some(of_error("Input/output error"));
        let mut suspicion = DiskFailureState::open(state_file.clone(), began);
        assert_eq!(suspicion.observe(None, began), None);
        assert_eq!(suspicion.observe(first.clone(), began), first);
        let mut suspicion = DiskFailureState::open(state_file.clone(), began);
        assert_eq!(suspicion.observe(Some(stays_slow("slow".into())), began + HOLD_TIME), first);
        assert_eq!(suspicion.observe(None, began + HOLD_TIME * 3 / 2), first);
        assert_eq!(suspicion.observe(None, began + HOLD_TIME * 2), None);
        assert_eq!(DiskFailureState::open(state_file, began).observe(None, began), None);
    }
}
