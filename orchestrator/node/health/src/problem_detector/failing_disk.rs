//! A disk that is dying: it fails the store, or stays far slower than any sound one ([`super::slow_disk`]).
//!
//! Such a machine gives its lead and its seat to others (`podium_controllers::voters`). Then its disk has little to do and looks well, and
//! its program begins anew: so the finding lasts longer than its cause, and is noted where it outlives the program but not the boot.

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
/// In memory.
pub const NOTE: &str = "/run/podium/disk-failing";
/// Seats change hands no more often for one disk, and one that was only busy for a while is forgiven.
const LASTS: Duration = Duration::from_secs(3600);
const ERRORS: &str = "Errors";
const STAYS_SLOW: &str = "StaysSlow";

/// For what the disk has said to the store.
pub fn of_error(error: &str) -> NodeProblem {
    let message = format!("its disk does not take what the store writes: {error}");
    NodeProblem { condition: CONDITION, reason: ERRORS, message }
}

pub(super) fn stays_slow(message: String) -> NodeProblem {
    NodeProblem { condition: CONDITION, reason: STAYS_SLOW, message }
}

/// What was found, and when it was last seen.
#[derive(Debug)]
pub struct DiskFailureState {
    note: PathBuf,
    held: Option<(NodeProblem, Instant)>,
}

impl DiskFailureState {
    /// Goes on with what an earlier program has noted.
    pub fn open(note: PathBuf, now: Instant) -> Self {
        let text = fs::read_to_string(&note).unwrap_or_default();
        let held = text.split_once(' ').map(|(reason, message)| {
            let reason = if reason == ERRORS { ERRORS } else { STAYS_SLOW };
            (NodeProblem { condition: CONDITION, reason, message: message.to_owned() }, now)
        });
        Self { note, held }
    }

    /// What is to be told now.
    pub fn see(&mut self, seen: Option<NodeProblem>, now: Instant) -> Option<NodeProblem> {
        // Without the note it is only forgotten earlier, or later.
        match (seen, &mut self.held) {
            (Some(_), Some((_, last))) => *last = now,
            (Some(seen), None) => {
                let _ = fs::write(&self.note, format!("{} {}", seen.reason, seen.message));
                self.held = Some((seen, now));
            }
            (None, Some((_, last))) if now.saturating_duration_since(*last) >= LASTS => {
                let _ = fs::remove_file(&self.note);
                self.held = None;
            }
            (None, _) => {}
        }
        self.held.as_ref().map(|(finding, _)| finding.clone())
    }
}

/// Puts the condition on a Node unless it is there. For a voter that cannot count on its own store for that.
pub async fn tell(client: &dyn Client, node: &str, finding: &NodeProblem) -> Result<(), ApiError> {
    let key = ObjectKey::new(resources::NODES, "", node);
    let Some(mut object) = client.get(&key).await? else { return Ok(()) };
    let all = object.pointer_mut("/status/conditions").and_then(|it| it.as_array_mut());
    let Some(all) = all.filter(|all| all.iter().all(|it| it["type"] != CONDITION)) else {
        return Ok(());
    };
    let now = format!("{:.0}", Timestamp::now());
    all.push(json!({"type": CONDITION, "status": "True", "reason": finding.reason, "message": finding.message,
        "lastHeartbeatTime": now, "lastTransitionTime": now}));
    client.call(Step::Update { key, subresource: Some("status"), object }).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failing_disk_is_suspected_in_the_same_words_past_a_restart_and_an_hour_beyond_its_cause() {
        let folder = tempfile::tempdir().expect("a folder");
        let (note, began) = (folder.path().join("note"), Instant::now());
        let first = Some(of_error("Input/output error"));
        let mut suspicion = DiskFailureState::open(note.clone(), began);
        assert_eq!(suspicion.see(None, began), None);
        assert_eq!(suspicion.see(first.clone(), began), first);
        let mut suspicion = DiskFailureState::open(note.clone(), began);
        assert_eq!(suspicion.see(Some(stays_slow("slow".into())), began + LASTS), first);
        assert_eq!(suspicion.see(None, began + LASTS * 3 / 2), first);
        assert_eq!(suspicion.see(None, began + LASTS * 2), None);
        assert_eq!(DiskFailureState::open(note, began).see(None, began), None);
    }
}
