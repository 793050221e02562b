//! Waits until a revocation is enforced everywhere, and names what it has not reached.

use std::time::Duration;

use podium_client::exit::ExitReason;

use super::key_status::KeyStatus;
use super::{POLL_INTERVAL, read_keys};
use crate::connect::Api;
use crate::progress;

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Voters,
    /// The old CA must also be gone from the pods' trust bundles.
    VotersAndPods,
}

/// Waits until the old keys are rejected within `scope`, and returns the cluster's keys. A worker that is off only
/// causes a warning.
pub(super) fn confirm(api: &Api, scope: Scope) -> anyhow::Result<KeyStatus> {
    let mut keys = KeyStatus::default();
    let mut obstacles = Vec::new();
    let poll = || {
        keys = read_keys(api)?;
        obstacles = list_obstacles(&keys, scope);
        if scope == Scope::VotersAndPods && keys.authority.has_stage("Retired") {
            obstacles.push("an earlier CA is still trusted".to_owned());
        }
        Ok(obstacles.is_empty().then_some(()))
    };
    progress::during("waiting until the old keys are refused everywhere", || {
        progress::until(TIMEOUT, POLL_INTERVAL, poll)
    })?;
    if let Some(names) =
        keys.unreached.as_ref().and_then(|unreached| join_names(&unreached.workers))
    {
        progress::note(format!(
            "podium: warning: these workers and their pods get the new keys when they return: {names}"
        ));
    }
    if obstacles.is_empty() {
        return Ok(keys);
    }
    Err(ExitReason::Trouble.because(format!(
        "the rotation is stored, but not complete: {}. The cluster continues it, and `podium key list` shows what remains", obstacles.join("; ")
    )))
}

/// Describes the voters, and if `scope` includes them the pods, that still use the old keys.
pub(super) fn list_obstacles(keys: &KeyStatus, scope: Scope) -> Vec<String> {
    let mut obstacles = Vec::new();
    if let Some(names) = keys.unreached.as_ref().and_then(|unreached| join_names(&unreached.voters))
    {
        obstacles.push(format!(
            "these voters or learners accept the old keys until they reconnect: {names}"
        ));
    }
    for ring in [&keys.authority, &keys.front_proxy] {
        if scope == Scope::VotersAndPods
            && let Some(names) = join_names(&ring.stale)
        {
            obstacles.push(format!(
                "pods read an outdated CA from {names} (check admission policies and webhooks)"
            ));
        }
    }
    obstacles
}

fn join_names(names: &[String]) -> Option<String> {
    (!names.is_empty()).then(|| names.join(", "))
}
