//! Verifies that a worker node owns the IP addresses that it reports. A voter (control-plane machine) connects to each
//! address, and records those that respond with the worker's identity key.
//!
//! Node addresses are privileged: pod traffic to them is not masqueraded, and tunnel traffic from them is accepted.
//! Only verified addresses get these privileges (`Machine::has_proven`). The address from which a worker joins is
//! recorded when it joins. Every voter probes, because reachability may differ between voters. Nothing is probed or
//! written while all addresses are verified.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::future::join_all;
use podium_api::client::{ApiError, SharedClient};
use podium_peer::Peers;
use podium_store::StoreHandle;
use podium_types::kind::resources;
use podium_types::kinds::podium::machine::PROVEN_ADDRESSES;
use podium_types::time::InstantExt as _;
use podium_types::{Machine, ObjectKey, Step, object};
use podium_uplink::informer::{self, Informer};
use podium_uplink::machine_directory;
use tokio::time::{Instant, sleep, sleep_until};

/// Initial backoff for probing an address, doubled each time. Also the minimum interval between probe rounds, however
/// often workers report new addresses.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
/// Maximum backoff for probing an address. Some never respond, such as those behind NAT.
const BACKOFF_MAX: Duration = Duration::from_secs(300);
/// Maximum number of machines probed concurrently.
const MACHINES_MAX: usize = 16;
/// Maximum number of addresses probed per machine, so that a voter cannot be abused as a scanner.
const ADDRESSES_MAX: usize = 8;

/// A machine's reported but unverified addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ClaimedAddresses {
    key: Vec<u8>,
    addresses: Vec<IpAddr>,
    /// Boot ID, so that a rebooted machine is probed immediately.
    boot: Option<String>,
}

/// Unverified addresses and the time of their next probe.
struct PendingCheck {
    unverified: ClaimedAddresses,
    due: Instant,
    wait: Duration,
}

/// Verifies the addresses that workers report, for as long as the node runs.
pub fn verify_addresses(
    state: Arc<dyn StoreHandle>,
    client: SharedClient,
    peers: Arc<Peers>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut machines = Informer::new(state, ObjectKey::prefix(&resources::MACHINES, None));
        let mut pending: BTreeMap<informer::Id, PendingCheck> = BTreeMap::new();
        loop {
            let due = pending.values().map(|check| check.due).min();
            let event = tokio::select! {
                event = machines.next() => event,
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    probe_overdue(&mut pending, &client, &peers).await;
                    continue;
                }
            };
            for (id, machine) in informer::with_deletions::<Machine>(&event, pending.keys()) {
                match machine.as_ref().and_then(find_unverified) {
                    // The same addresses are already pending: keep their backoff.
                    Some(unverified)
                        if pending.get(&id).is_some_and(|check| check.unverified == unverified) => {
                    }
                    Some(unverified) => {
                        pending.insert(
                            id,
                            PendingCheck { unverified, due: Instant::now(), wait: BACKOFF_MIN },
                        );
                    }
                    None => drop(pending.remove(&id)),
                }
            }
        }
    })
}

/// Probes the addresses of the machines whose checks are most overdue.
async fn probe_overdue(
    pending: &mut BTreeMap<informer::Id, PendingCheck>,
    client: &SharedClient,
    peers: &Peers,
) {
    let now = Instant::now();
    let mut due: Vec<_> = pending.iter_mut().filter(|(_, check)| check.due <= now).collect();
    due.sort_by_key(|(_, check)| check.due);
    let probes = due
        .into_iter()
        .take(MACHINES_MAX)
        .map(|((_, name), check)| probe(name, check, client, peers));
    join_all(probes).await;
    sleep(BACKOFF_MIN).await;
}

/// Probes one machine's addresses, records those that respond, and schedules the next probe.
async fn probe(name: &str, check: &mut PendingCheck, client: &SharedClient, peers: &Peers) {
    let ClaimedAddresses { key, addresses, .. } = &check.unverified;
    let calls =
        addresses.iter().map(async |address| peers.is_at(key, *address).await.then_some(*address));
    let reached = join_all(calls).await.into_iter().flatten().collect();
    if let Err(refusal) = record(client, name, key, &reached).await {
        tracing::debug!(machine = %name, %refusal, "cannot record a worker's verified addresses; will retry");
    }
    check.due = Instant::now().saturating_add(check.wait);
    check.wait = BACKOFF_MAX.min(check.wait.saturating_mul(2));
}

/// Adds the addresses at which the machine was reached to its annotation of proven addresses. Does nothing if the
/// Machine is gone or no longer has the identity key `key`.
async fn record(
    client: &SharedClient,
    name: &str,
    key: &[u8],
    reached: &BTreeSet<IpAddr>,
) -> Result<(), ApiError> {
    let path = ObjectKey::new(resources::MACHINES, "", name);
    let Some(mut object) = client.get(&path).await? else { return Ok(()) };
    let machine = podium_types::from_value::<Machine>(&object).ok();
    let machine_with_key = machine.filter(|machine| machine_directory::entry(machine).key == key);
    let Some(proven) = machine_with_key.and_then(|machine| format_proven(&machine, reached)) else {
        return Ok(());
    };
    object::set_annotation(&mut object, PROVEN_ADDRESSES, Some(&proven));
    client.call(Step::Update { key: path, subresource: None, object }).await.map(drop)
}

fn find_unverified(machine: &Machine) -> Option<ClaimedAddresses> {
    let key = machine_directory::entry(machine).key;
    let claimed = machine.claimed_addresses();
    let proven = machine.proven_addresses().unwrap_or_default();
    let addresses: Vec<IpAddr> = claimed.difference(&proven).copied().take(ADDRESSES_MAX).collect();
    let boot = machine.status.as_ref().and_then(|status| status.boot_id.clone());
    let needs_probe = !machine.is_voter() && !key.is_empty() && !addresses.is_empty();
    needs_probe.then_some(ClaimedAddresses { key, addresses, boot })
}

/// Returns the Machine's new annotation of verified addresses after `reached` responded, or `None` if it needs no
/// update. Addresses that are no longer reported are dropped.
fn format_proven(machine: &Machine, reached: &BTreeSet<IpAddr>) -> Option<String> {
    let before = machine.proven_addresses();
    if before.as_ref().is_some_and(|before| reached.is_subset(before)) {
        return None;
    }
    let before = before.unwrap_or_default();
    let claimed = machine.claimed_addresses();
    let kept = before.union(reached).filter(|address| claimed.contains(address));
    Some(kept.map(IpAddr::to_string).collect::<Vec<_>>().join(","))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn worker(annotations: &Value) -> Machine {
        let machine = json!({
            "metadata": {"name": "n4", "annotations": annotations},
            "spec": {"identityKey": "CQ==", "endpoint": "10.0.0.4:51820"},
            "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.9"}]},
        });
        podium_types::from_value(&machine).expect("a machine")
    }

    #[test]
    fn only_addresses_where_worker_responds_are_recorded() {
        let (own, foreign) = (IpAddr::from([10, 0, 0, 4]), IpAddr::from([192, 0, 2, 9]));
        let (older, nowhere) = (worker(&json!({})), BTreeSet::new());
        assert_eq!(find_unverified(&older).expect("nothing is proven").addresses, [own, foreign]);
        assert_eq!(
            format_proven(&older, &nowhere).as_deref(),
            Some(""),
            "it is believed no longer"
        );
        let moved = worker(&json!({PROVEN_ADDRESSES: "10.0.0.3"}));
        assert_eq!(format_proven(&moved, &[own].into()).as_deref(), Some("10.0.0.4"));
        let settled = worker(&json!({PROVEN_ADDRESSES: "10.0.0.4"}));
        assert_eq!(find_unverified(&settled).expect("one is not its own").addresses, [foreign]);
        assert_eq!(format_proven(&settled, &nowhere), None);
        assert_eq!(
            find_unverified(&worker(&json!({PROVEN_ADDRESSES: "10.0.0.4, 192.0.2.9"}))),
            None
        );
    }
}
