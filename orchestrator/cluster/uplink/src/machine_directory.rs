//! The cluster's machines, as the store knows them: keys and addresses. Who votes is not in the store's objects, see
//! [`crate::voters`].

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

/// For each machine, the directory stays as it is for this long after it has changed. Many look at all of it then: where 10,000 join,
/// twice a second.
const PAUSE_EACH: Duration = Duration::from_micros(50);

/// With the longest names and two addresses each they are 48 of the 64 KiB that a message of a TLS handshake may have.
const NAMED_MAX: usize = 512;

/// What is known of one machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// Its public identity key (SubjectPublicKeyInfo, DER).
    pub key: Vec<u8>,
    /// Its addresses, the preferred one first.
    pub addresses: Vec<IpAddr>,
    /// Whether it votes, and so serves the API itself.
    pub voter: bool,
}

impl Entry {
    /// Where a machine with these addresses calls it: at its first of a family that both have.
    pub fn address_for(&self, own: &[IpAddr]) -> Option<IpAddr> {
        let is_shared = |it: &IpAddr| own.iter().any(|own| own.is_ipv4() == it.is_ipv4());
        self.addresses.iter().copied().find(is_shared)
    }
}

/// All machines, by name.
pub type MachineDirectory = BTreeMap<String, Entry>;

/// Follows the Machine objects, and who votes; the receiver has what there is now, and then every change.
pub fn follow(store: Arc<dyn StoreHandle>, voters: &Voters) -> watch::Receiver<MachineDirectory> {
    let (sender, receiver) = watch::channel(MachineDirectory::new());
    let mut keys = voters.subscribe();
    tokio::spawn(async move {
        let mut machines = Informer::new(store, ObjectKey::prefix(&resources::MACHINES, None));
        while !sender.is_closed() {
            let first = tokio::select! {
                news = machines.next() => Some(news),
                Ok(()) = keys.changed() => None,
            };
            let has_other_voters = first.is_none();
            let more = std::iter::from_fn(|| machines.next().now_or_never());
            let news: Vec<InformerEvent> = first.into_iter().chain(more).collect();
            let voters = keys.borrow().clone();
            let has_changed = sender.send_if_modified(|known| {
                let mut has_changed = has_other_voters && mark(known, &voters);
                for news in &news {
                    has_changed |= learn(known, news, &voters);
                }
                has_changed
            });
            let count = u32::try_from(sender.borrow().len()).unwrap_or(u32::MAX);
            if has_changed {
                tokio::time::sleep(PAUSE_EACH.saturating_mul(count)).await;
            }
        }
    });
    receiver
}

/// Says whether that has changed anything.
fn mark(known: &mut MachineDirectory, voters: &Keys) -> bool {
    let mut has_changed = false;
    for entry in known.values_mut() {
        let votes = voters.contains(&entry.key);
        has_changed |= std::mem::replace(&mut entry.voter, votes) != votes;
    }
    has_changed
}

/// Likewise; a change costs what its Machine is.
fn learn(known: &mut MachineDirectory, news: &InformerEvent, voters: &Keys) -> bool {
    let events = match news {
        InformerEvent::Changes(events) => events,
        InformerEvent::All(records) => {
            let before = std::mem::take(known);
            for record in records {
                learn_record(known, &record.key, &record.value);
            }
            mark(known, voters);
            return before != *known;
        }
    };
    let mut has_changed = false;
    for event in events {
        let Some(key) = ObjectKey::parse(&event.key) else { continue };
        let now = event.record.as_ref().and_then(|record| member(&record.value));
        let now = now.as_ref().map(entry).map(|it| Entry { voter: voters.contains(&it.key), ..it });
        has_changed |= known.remove(&key.name) != now;
        known.extend(now.map(|now| (key.name, now)));
    }
    has_changed
}

fn learn_record(known: &mut MachineDirectory, key: &str, value: &[u8]) {
    if let (Some(key), Some(machine)) = (ObjectKey::parse(key), member(value)) {
        known.insert(key.name, entry(&machine));
    }
}

/// Who waits for approval is none, and has chosen its name itself.
pub fn member(value: &[u8]) -> Option<Machine> {
    serde_json::from_slice::<Machine>(value).ok().filter(|machine| !machine.spec.waits())
}

/// Whoever was expelled is nobody: it is known by no key.
pub fn entry(machine: &Machine) -> Entry {
    let belongs = machine.spec.voting != Some(VoterEligibility::Expelled);
    let key = machine.spec.identity_key.as_deref().filter(|_| belongs).unwrap_or_default();
    let status = machine.status.as_ref();
    let addresses = status.map(|status| status.addresses.as_slice()).unwrap_or_default();
    Entry {
        key: STANDARD.decode(key).unwrap_or_default(),
        addresses: addresses
            .iter()
            .filter(|address| address.type_ == "InternalIP")
            .filter_map(|address| address.address.parse().ok())
            .collect(),
        voter: false,
    }
}

/// The names of all machines, by their keys, as far as this replica has come.
pub fn names(view: &View) -> BTreeMap<Vec<u8>, String> {
    let mut known = MachineDirectory::new();
    for record in view.range(&ObjectKey::prefix(&resources::MACHINES, None)) {
        learn_record(&mut known, &record.key, &record.value);
    }
    known.into_iter().map(|(name, entry)| (entry.key, name)).collect()
}

/// The machines that the API's certificate names: the voters, and of the others as many as clients take in one.
pub fn named(directory: &MachineDirectory) -> impl Iterator<Item = (&String, &Entry)> {
    let all = directory.iter().enumerate();
    all.filter(|(place, (_, entry))| *place < NAMED_MAX || entry.voter).map(|(_, machine)| machine)
}

/// Where the API is served: the addresses of all voters, with those that this machine has now.
pub fn servers(directory: &MachineDirectory, me: &str, own: &[IpAddr]) -> Vec<IpAddr> {
    let others = directory.iter().filter(|(name, entry)| entry.voter && name.as_str() != me);
    let mut all: Vec<IpAddr> = own.to_vec();
    all.extend(others.flat_map(|(_, entry)| &entry.addresses));
    all.sort_unstable();
    all.dedup();
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use podium_types::object::from_value;
    use serde_json::json;

    #[test]
    fn the_api_is_where_those_are_who_have_voters_keys() {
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
        mark(&mut directory, &Keys::from([vec![1], vec![2]]));
        assert_eq!(directory["n2"].key, [2]);
        let own = [IpAddr::from([10, 77, 0, 11])];
        let expected = [IpAddr::from([10, 77, 0, 11]), IpAddr::from([10, 77, 0, 12])];
        assert_eq!(servers(&directory, "n1", &own), expected);
    }
}
