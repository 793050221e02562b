//! Waits until a revocation is enforced everywhere, and names what it has not reached.

use std::time::Duration;

use podium_client::exit::ExitReason;
use serde_json::Value;

use super::{PAUSE, read_keys};
use crate::cluster::objects::list;
use crate::connect::Api;
use crate::progress;

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Voters,
    /// The old CA must also be gone from the pods' trust bundles.
    VotersAndPods,
}

/// Returns the cluster's keys. A worker that is off only causes a warning.
pub(super) fn confirm(api: &Api, scope: Scope) -> anyhow::Result<Value> {
    let mut keys = Value::Null;
    let mut obstacles = Vec::new();
    let poll = || {
        keys = read_keys(api)?;
        obstacles = list_obstacles(&keys, scope);
        if scope == Scope::VotersAndPods
            && list(&keys, "/authority/keys").iter().any(|key| key["stage"] == "Retired")
        {
            obstacles.push("an earlier CA is still trusted".to_owned());
        }
        Ok(obstacles.is_empty().then_some(()))
    };
    progress::during("waiting until the old keys are refused everywhere", || {
        progress::until(TIMEOUT, PAUSE, poll)
    })?;
    if let Some(names) = join_names(&keys, "/unreached/workers") {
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

pub(super) fn list_obstacles(keys: &Value, scope: Scope) -> Vec<String> {
    let mut obstacles = Vec::new();
    if let Some(names) = join_names(keys, "/unreached/voters") {
        obstacles.push(format!("these voters accept the old keys until they reconnect: {names}"));
    }
    for pointer in ["/authority/stale", "/frontProxy/stale"] {
        if scope == Scope::VotersAndPods
            && let Some(names) = join_names(keys, pointer)
        {
            obstacles.push(format!(
                "pods read an outdated CA from {names} (check admission policies and webhooks)"
            ));
        }
    }
    obstacles
}

fn join_names(keys: &Value, pointer: &str) -> Option<String> {
    let names: Vec<&str> = list(keys, pointer).iter().filter_map(Value::as_str).collect();
    (!names.is_empty()).then(|| names.join(", "))
}
