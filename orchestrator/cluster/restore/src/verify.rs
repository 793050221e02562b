//! Compares the result of a restore with a new observation of the cluster. Does no I/O.

use std::collections::BTreeMap;

use podium_types::kind::resources;
use podium_types::storage::is_bound_to;
use podium_types::{object, trash};
use serde_json::Value;

use crate::compare::{describe_obstacle, has_other_values};
use crate::item::is_terminating;
use crate::observe::Observation;
use crate::select::volume_key;
use crate::volumes::read_claim_ref;
use crate::{Item, Objects, RestoreError, State, VolumePlan, addresses};

/// Corrects the state of each item that another actor has removed or replaced meanwhile.
pub(crate) fn verify(items: &mut [Item], observed: &Observation) {
    // Jobs, pods and revisions also end by themselves.
    let is_lasting = |item: &Item| {
        !item.is_history() && ![resources::JOBS, resources::PODS].contains(&item.key.resource)
    };
    for item in items.iter_mut().filter(|item| item.is_in_place() && is_lasting(item)) {
        let live = observed.objects.get(&item.new_key()).filter(|live| !is_terminating(live));
        if item.has_operator() && live.is_none_or(|live| has_other_values(item, live)) {
            item.accept_change_by_owner();
            continue;
        }
        let Some(live) = live else {
            item.state = State::Failed(RestoreError::Removed);
            continue;
        };
        if has_other_values(item, live)
            || item.filled_claim_uid.as_ref().is_some_and(|uid| uid != object::uid(live))
        {
            item.state = describe_obstacle(item, live);
            item.notes.push(
                "another client has changed it during the restore, and must be stopped first"
                    .to_owned(),
            );
        } else if item.volume != VolumePlan::None && !has_volume(item, live, observed) {
            item.state = State::Failed(RestoreError::NoData);
        } else if !item.dropped_fields.is_empty() {
            item.state = State::Failed(RestoreError::DroppedFields(format!(
                "{:.256}",
                item.dropped_fields.join(", ")
            )));
        }
    }
}

fn has_volume(item: &Item, claim: &Value, observed: &Observation) -> bool {
    let Some(volume) = volume_key(&item.key, claim).and_then(|key| observed.objects.get(&key))
    else {
        return false;
    };
    let exists =
        |storage| observed.objects.get(&storage).is_some_and(|storage| !is_terminating(storage));
    is_bound_to(volume, claim) && trash::find_storage(volume).is_none_or(exists)
}

/// Whether a Service has yet to get a load balancer address.
pub(crate) fn awaits_address(item: &Item, observed: &Observation) -> bool {
    find_service(item, observed).is_some_and(|live| {
        addresses::list_load_balancer_ips(live).is_empty()
            && !addresses::list_load_balancer_ips(&item.original).is_empty()
    })
}

pub(crate) fn note_address_changes(item: &mut Item, observed: &Observation) {
    if let Some(live) = find_service(item, observed) {
        item.notes.extend(addresses::describe_changes(&item.original, live));
    }
}

fn find_service<'a>(item: &Item, observed: &'a Observation) -> Option<&'a Value> {
    if item.key.resource == resources::SERVICES && item.new_key() == item.key {
        observed.objects.get(&item.key)
    } else {
        None
    }
}

/// Returns the IDs of the deletions that can leave the trash without any loss.
pub(crate) fn list_undone<'a>(
    deletions: &'a BTreeMap<String, Objects>,
    items: &[Item],
) -> Vec<&'a str> {
    let by_uid: BTreeMap<&str, &Item> =
        items.iter().map(|item| (item.mark.uid.as_str(), item)).collect();

    deletions
        .iter()
        .filter(|(_, objects)| objects.values().all(|saved| is_restored(saved, &by_uid)))
        .map(|(id, _)| id.as_str())
        .collect()
}

/// Whether nothing of a saved object is left only in the trash. A PersistentVolume is restored with its claim.
fn is_restored(saved: &Value, items_by_uid: &BTreeMap<&str, &Item>) -> bool {
    if let Some(item) = items_by_uid.get(object::uid(saved)) {
        // Only the trash has the status of an object that another actor has recreated.
        return item.is_in_place() && !item.lacks_status && !item.was_changed_by_owner;
    }
    let Some(claim) = read_claim_ref(saved).and_then(|reference| items_by_uid.get(&*reference.uid))
    else {
        return false;
    };
    claim.state == State::Unchanged
        || (claim.state == State::Restored && claim.volume != VolumePlan::None)
}
