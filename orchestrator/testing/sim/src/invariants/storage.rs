//! Volume invariants: no volume is bound twice, deleted while claimed, or mounted on two nodes. All simulated PVCs are single-writer.

use std::collections::BTreeMap;

use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::object::{list_at, uid};
use podium_types::storage::{claims_of, is_bound_to};
use serde_json::Value;

use super::{Change, is_deleting, number, text};

type Objects = BTreeMap<ObjectKey, Value>;

#[derive(Default)]
pub(super) struct Storage {
    /// PVC UID by volume UID.
    owners: BTreeMap<String, String>,
    /// The scheduled pods that used a PVC when it was deleted, by PVC UID.
    users: BTreeMap<String, Vec<(ObjectKey, String)>>,
    /// The node that may mount each volume, until it reports the unmount.
    open: BTreeMap<String, String>,
}

impl Storage {
    pub(super) fn judge(&mut self, change: &Change<'_>, objects: &Objects) -> Result<(), String> {
        match &*change.key.resource.resource {
            "persistentvolumes" => self.volume(change, objects),
            "persistentvolumeclaims" => self.claim(change, objects),
            "volumeattachments" => attachment(change, objects),
            "allotments" => allotment(change, objects),
            "nodes" => self.node(change),
            _ => Ok(()),
        }
    }

    fn volume(&self, change: &Change<'_>, objects: &Objects) -> Result<(), String> {
        let Some(owner) = change.before.and_then(|it| self.owners.get(uid(it))) else {
            return Ok(());
        };
        let name = &change.key.name;
        match change.after {
            Some(after) if text(after, "/spec/claimRef/uid") != owner => {
                Err(format!("volume {name} has the bytes of claim {owner} and is given to another"))
            }
            None if objects.values().any(|it| uid(it) == owner) => {
                Err(format!("volume {name} is lost: its claim {owner} is still there"))
            }
            _ => Ok(()),
        }
    }

    fn claim(&mut self, change: &Change<'_>, objects: &Objects) -> Result<(), String> {
        let key = change.key;
        let Some(claim) = change.after else {
            let users = change.before.and_then(|it| self.users.remove(uid(it))).unwrap_or_default();
            let runs = |pod: &Value| number(pod, "/metadata/deletionGracePeriodSeconds") != Some(0);
            let stays = |(pod, had): &&(ObjectKey, String)| {
                objects.get(pod).is_some_and(|it| uid(it) == had && runs(it))
            };
            return users
                .iter()
                .find(stays)
                .map_or(Ok(()), |(pod, _)| Err(format!("{key} is gone while {pod} has it")));
        };
        if is_deleting(claim) && !self.users.contains_key(uid(claim)) {
            let has_it = |pod: &Value| {
                !text(pod, "/spec/nodeName").is_empty() && claims_of(pod).contains(&key.name)
            };
            let pods =
                objects.iter().filter(|(pod, it)| pod.resource == resources::PODS && has_it(it));
            self.users.insert(
                uid(claim).to_owned(),
                pods.map(|(pod, it)| (pod.clone(), uid(it).to_owned())).collect(),
            );
        }
        let name = text(claim, "/spec/volumeName");
        let volume = objects.get(&ObjectKey::new(resources::PERSISTENT_VOLUMES, "", name));
        match volume.filter(|volume| is_bound_to(volume, claim)) {
            Some(volume) => drop(self.owners.insert(uid(volume).to_owned(), uid(claim).to_owned())),
            None if text(claim, "/status/phase") == "Pending" => {}
            None => return Err(format!("{key} has lost its volume {name}")),
        }
        Ok(())
    }

    fn node(&mut self, change: &Change<'_>) -> Result<(), String> {
        let (Some(after), node) = (change.after, &change.key.name) else { return Ok(()) };
        let is_used =
            |name: &str| list_at(after, &["status", "volumesInUse"]).iter().any(|it| it == name);
        let listed: Vec<&str> = list_at(after, &["status", "volumesAttached"])
            .iter()
            .map(|it| text(it, "/name"))
            .collect();
        self.open.retain(|name, holder| holder != node || is_used(name));
        if let Some((name, _)) = self
            .open
            .iter()
            .find(|(name, holder)| *holder == node && !listed.contains(&name.as_str()))
        {
            return Err(format!("{name} is taken from node {node}, which has it open"));
        }
        for name in listed.into_iter().filter(|name| is_used(name)) {
            let holder = self.open.entry(name.to_owned()).or_insert_with(|| node.clone());
            if holder != node {
                return Err(format!("{name} is let to node {node}, and {holder} has it open"));
            }
        }
        Ok(())
    }
}

/// Returns the PVC or live VolumeSnapshotContent that uses this Allotment.
pub(crate) fn holder<'a>(objects: &'a Objects, name: &str) -> Option<&'a ObjectKey> {
    let found = objects.iter().find(|(key, it)| match &*key.resource.resource {
        "persistentvolumeclaims" => text(it, "/spec/volumeName") == name,
        "volumesnapshotcontents" => text(it, "/status/snapshotHandle") == name && !is_deleting(it),
        _ => false,
    });
    found.map(|(key, _)| key)
}

fn allotment(change: &Change<'_>, objects: &Objects) -> Result<(), String> {
    let ends = change.after.is_none_or(|it| it["spec"]["erase"] == true);
    match holder(objects, &change.key.name) {
        Some(holder) if ends => Err(format!("the bytes of {holder} are erased, and it is there")),
        Some(_) | None => Ok(()),
    }
}

fn attachment(change: &Change<'_>, objects: &Objects) -> Result<(), String> {
    let (None, Some(new)) = (change.before, change.after) else { return Ok(()) };
    let mut others =
        objects.iter().filter(|(key, _)| key.resource == change.key.resource && *key != change.key);
    match others.find(|(_, other)| other["spec"]["source"] == new["spec"]["source"]) {
        Some((_, other)) => {
            Err(format!("one volume has two attachments: {} and {}", other["spec"], new["spec"]))
        }
        None => Ok(()),
    }
}
