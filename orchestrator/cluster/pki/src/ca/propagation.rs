//! Which machines a key rotation or an expulsion has reached. Each voter reports the keys that it enforces in its
//! Machine.

use std::sync::Arc;

use podium_api::authentication::{admin_keys, tokens};
use podium_api::{key_watch, revocations};
use podium_store::{StoreHandle, View};
use podium_types::kinds::podium::machine::is_expelled;
use podium_types::object;
use podium_types::version_gate::Version;
use serde::Serialize;
use serde_json::Value;
use tokio::sync::watch;

use super::{CLUSTER, front_proxy};

const KEYS: [&str; 4] = [admin_keys::KEY, CLUSTER.key, front_proxy::PURPOSE.key, tokens::KEY];

#[derive(Debug, Default, Serialize)]
pub(super) struct Unreached {
    /// Voters and learners that still accept earlier keys. A quorum recovery from one would bring those back.
    voters: Vec<String>,
    /// Workers that are not Ready.
    workers: Vec<String>,
    /// Expelled machines that are still members.
    expelled: Vec<String>,
}

/// Publishes the value of a voter's `status.keyRevision`.
pub fn follow_key_revision(store: Arc<dyn StoreHandle>) -> watch::Receiver<Option<u64>> {
    let (sender, receiver) = watch::channel(read_key_revision(&store.local()));
    tokio::spawn(async move {
        loop {
            let revision = store.local().revision();
            sender.send_replace(read_key_revision(&store.local()));
            key_watch::of(&*store, &KEYS, revision).await;
        }
    });
    receiver
}

/// Lists the machines that may still accept replaced keys: those that have not caught up with the latest key change,
/// and expelled machines that are still Raft members.
pub(super) fn list_unreached(store: &dyn StoreHandle, view: &View) -> Unreached {
    let mut unreached = Unreached::default();
    let machines = revocations::list_machines(view);
    let membership = store.status().membership;
    // A member whose Machine was deleted cannot report its key revision.
    for member in membership.members.values() {
        if !machines.iter().any(|machine| revocations::has_identity(machine, &member.public_key)) {
            unreached.voters.extend(revocations::find_removed_name(view, &member.public_key));
        }
    }
    for machine in machines.iter().filter(|machine| machine["spec"]["identityKey"].is_string()) {
        let name = object::name(machine);
        let is_member = revocations::is_member(store, machine);
        let is_current = match read_reported_revision(machine) {
            Some(revision) if is_member => Some(revision) >= read_key_revision(view),
            _ => revocations::is_node_ready(view, name),
        };
        if is_expelled(machine) {
            if is_member {
                unreached.expelled.push(name.to_owned());
            }
        } else if !is_current {
            let list = if is_member { &mut unreached.voters } else { &mut unreached.workers };
            list.push(name.to_owned());
        }
    }
    unreached
}

/// Workers, and voters before 0.4.0, report no revision.
fn read_reported_revision(machine: &Value) -> Option<u64> {
    let status = &machine["status"];
    if !status["version"].as_str().is_none_or(Version::has_shutdown_and_key_status) {
        return None;
    }
    status["keyRevision"].as_u64()
}

fn read_key_revision(view: &View) -> Option<u64> {
    KEYS.iter().filter_map(|key| view.get(key)).map(|record| record.mod_revision.0).max()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn revision_from_before_a_rollback_is_ignored() {
        let read = |version| {
            read_reported_revision(&json!({"status": {"version": version, "keyRevision": 7}}))
        };
        assert_eq!(["0.4.0", "0.3.0"].map(read), [Some(7), None]);
    }
}
