//! Lookup of the cluster machines' keys and addresses, built from the Machine objects. Whether a machine is a voter
//! (control-plane machine) comes from [`crate::voters`], not from those objects.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::FutureExt as _;
use podium_store::{StoreHandle, View};
use podium_types::kind::resources;
use podium_types::{Machine, ObjectKey, VoterEligibility};
use tokio::sync::watch;

use crate::informer::{Informer, InformerEvent};
use crate::voters::{Keys, Voters};

/// Minimum interval between directory updates, multiplied by the number of machines, because many consumers rescan the
/// directory on each change. With 10,000 machines this allows two updates a second.
const PAUSE_EACH: Duration = Duration::from_micros(50);

/// Maximum number of machines named in the API serving certificate. With the longest names and two addresses each, they
/// take 48 KiB of the 64 KiB TLS handshake message limit.
const NAMED_MAX: usize = 512;

/// One machine's directory entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// Public identity key (SubjectPublicKeyInfo, DER).
    pub key: Vec<u8>,
    /// Addresses, the preferred one first.
    pub addresses: Vec<IpAddr>,
    /// Whether the machine is a voter and so serves the API.
    pub voter: bool,
}

impl Entry {
    /// Returns the entry's first address in an IP family that `own` also has.
    pub fn address_for(&self, own: &[IpAddr]) -> Option<IpAddr> {
        let is_shared =
            |address: &IpAddr| own.iter().any(|local| local.is_ipv4() == address.is_ipv4());
        self.addresses.iter().copied().find(is_shared)
    }
}

/// All machines, by name.
pub type MachineDirectory = BTreeMap<String, Entry>;

/// Watches Machines and the voter set, and publishes the directory.
pub fn follow(store: Arc<dyn StoreHandle>, voters: &Voters) -> watch::Receiver<MachineDirectory> {
    let (sender, receiver) = watch::channel(MachineDirectory::new());
    let mut voter_keys = voters.subscribe();
    podium_tasks::spawn(async move {
        let mut machines = Informer::new(store, ObjectKey::prefix(&resources::MACHINES, None));
        while !sender.is_closed() {
            let first_event = tokio::select! {
                event = machines.next() => Some(event),
                Ok(()) = voter_keys.changed() => None,
            };
            let have_voters_changed = first_event.is_none();
            let queued_events = std::iter::from_fn(|| machines.next().now_or_never());
            let events: Vec<InformerEvent> = first_event.into_iter().chain(queued_events).collect();
            let voters = voter_keys.borrow().clone();
            let has_changed = sender.send_if_modified(|directory| {
                let mut has_changed = have_voters_changed && mark_voters(directory, &voters);
                for event in &events {
                    has_changed |= apply_events(directory, event, &voters);
                }
                has_changed
            });
            let machine_count = u32::try_from(sender.borrow().len()).unwrap_or(u32::MAX);
            // Batch further changes: the pause grows with the size of the directory.
            if has_changed {
                tokio::time::sleep(PAUSE_EACH.saturating_mul(machine_count)).await;
            }
        }
    });
    receiver
}

/// Updates the voter flags. Returns whether any changed.
fn mark_voters(directory: &mut MachineDirectory, voters: &Keys) -> bool {
    let mut has_changed = false;
    for entry in directory.values_mut() {
        let votes = voters.contains(&entry.key);
        has_changed |= std::mem::replace(&mut entry.voter, votes) != votes;
    }
    has_changed
}

/// Applies Machine events, decoding only the changed objects. Returns whether the directory changed.
fn apply_events(directory: &mut MachineDirectory, update: &InformerEvent, voters: &Keys) -> bool {
    let events = match update {
        InformerEvent::Changes(events) => events,
        InformerEvent::All(records) => {
            let before = std::mem::take(directory);
            for record in records {
                insert_record(directory, &record.key, &record.value);
            }
            mark_voters(directory, voters);
            return before != *directory;
        }
    };
    let mut has_changed = false;
    for event in events {
        let Some(key) = ObjectKey::parse(&event.key) else { continue };
        let machine = event.record.as_ref().and_then(|record| member(&record.value));
        let updated = machine
            .as_ref()
            .map(entry)
            .map(|entry| Entry { voter: voters.contains(&entry.key), ..entry });
        has_changed |= directory.remove(&key.name) != updated;
        if let Some(entry) = updated {
            directory.insert(key.name, entry);
        }
    }
    has_changed
}

fn insert_record(directory: &mut MachineDirectory, key: &str, value: &[u8]) {
    if let (Some(key), Some(machine)) = (ObjectKey::parse(key), member(value)) {
        directory.insert(key.name, entry(&machine));
    }
}

/// Parses a Machine. Returns `None` for one that is pending approval, because it has chosen its own name.
pub fn member(value: &[u8]) -> Option<Machine> {
    serde_json::from_slice::<Machine>(value).ok().filter(|machine| !machine.spec.is_pending())
}

/// Builds a directory entry. An expelled (permanently banned) machine gets no key, so it cannot authenticate.
pub fn entry(machine: &Machine) -> Entry {
    let is_expelled = machine.spec.voting == Some(VoterEligibility::Expelled);
    let key =
        if is_expelled { "" } else { machine.spec.identity_key.as_deref().unwrap_or_default() };
    let status = machine.status.as_ref();
    let addresses = status.map(|status| status.addresses.as_slice()).unwrap_or_default();
    Entry {
        // A key that is not base64 becomes empty, which authenticates nobody.
        key: STANDARD.decode(key).unwrap_or_default(),
        addresses: addresses
            .iter()
            .filter(|address| address.type_ == "InternalIP")
            .filter_map(|address| address.address.parse().ok())
            .collect(),
        voter: false,
    }
}

/// Returns machine names by key, from this view.
pub fn names(view: &View) -> BTreeMap<Vec<u8>, String> {
    let mut directory = MachineDirectory::new();
    for record in view.range(&ObjectKey::prefix(&resources::MACHINES, None)) {
        insert_record(&mut directory, &record.key, &record.value);
    }
    directory.into_iter().map(|(name, entry)| (entry.key, name)).collect()
}

/// Returns the machines to list in the API serving certificate: all voters, and as many others as clients accept.
pub fn named(directory: &MachineDirectory) -> impl Iterator<Item = (&String, &Entry)> {
    let machines = directory.iter().enumerate();
    machines
        .filter(|(index, (_, entry))| *index < NAMED_MAX || entry.voter)
        .map(|(_, machine)| machine)
}

/// Returns the API server addresses: those of the other voters, and this machine's current ones.
pub fn servers(directory: &MachineDirectory, me: &str, own: &[IpAddr]) -> Vec<IpAddr> {
    let others = directory.iter().filter(|(name, entry)| entry.voter && name.as_str() != me);
    let mut addresses: Vec<IpAddr> = own.to_vec();
    addresses.extend(others.flat_map(|(_, entry)| &entry.addresses));
    addresses.sort_unstable();
    addresses.dedup();
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;
    use podium_types::object::from_value;
    use serde_json::json;

    #[test]
    fn api_addresses_come_from_machines_with_voter_keys() {
        let machine = |address: &str, key: &[u8]| -> Entry {
            let object = json!({"metadata": {"name": "n"}, "spec": {"identityKey": STANDARD.encode(key)},
                "status": {"voter": true, "addresses": [
                    {"type": "InternalIP", "address": address}, {"type": "Hostname", "address": "n"}]}});
            entry(&from_value(&object).expect("a machine"))
        };
        let mut directory = MachineDirectory::from([
            ("n1".to_owned(), machine("10.77.0.99", &[1])),
            ("n2".to_owned(), machine("10.77.0.12", &[2])),
            ("n3".to_owned(), machine("10.77.0.13", &[3])),
            ("n4".to_owned(), machine("10.77.0.14", &[])),
        ]);
        mark_voters(&mut directory, &Keys::from([vec![1], vec![2]]));
        assert_eq!(directory["n2"].key, [2]);
        let own = [IpAddr::from([10, 77, 0, 11])];
        let expected = [IpAddr::from([10, 77, 0, 11]), IpAddr::from([10, 77, 0, 12])];
        assert_eq!(servers(&directory, "n1", &own), expected);
    }
}
