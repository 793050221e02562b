//! Places the volumes of a partial restore, and copies each to a new volume.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use podium_backup::format::{BackupManifest, Volume, VolumeKind};
use podium_backup::restore::{FirstReplica, Places, find_place, name_source};
use podium_backup::{gaps, wire};
use podium_restore::{Item, Stage, State, VolumePlan, workload};
use podium_types::kind::resources;
use podium_types::kinds::podium::replicated_volume::{FIRST_COPY, MIN_IN_SYNC};
use podium_types::{ObjectKey, object};
use serde::Serialize;
use serde_json::{Value, json};

use crate::cluster::backup::contents::Backup;
use crate::cluster::backup::delivery::VolumeSender;
use crate::cluster::backup::inspect;
use crate::cluster::backup::placement::{Placer, list_consumers};
use crate::cluster::backup::restore::Options;
use crate::cluster::helper_pod;
use crate::cluster::object_restore::DataSource;
use crate::cluster::objects::{Claim, Node, Storage, list_nodes};
use crate::cluster::volumes::new_storage::{build_affinity, build_storage};
use crate::connect::Api;
use crate::connect::api::{decode, escaped};
use crate::progress;

const ALLOTMENTS: &str = "/apis/podium.dev/v1/allotments";
const REPLICATED_VOLUMES: &str = "/apis/podium.dev/v1/replicatedvolumes";
const NO_SPACE: &str = "A restore erases no volume, neither one that it replaces nor one in the trash. Choose another machine with \
    --place OLD=NEW, or make space: erase the data of a deleted claim with `podium trash purge pvc/NAME -n NAMESPACE`";

/// The spec of a new Allotment.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct NewAllotment<'a> {
    /// A snapshot has no size of its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<u64>,
    block: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    snapshot: bool,
    claim: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    made_for: Option<&'a str>,
    node_name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    disk: &'a str,
}

pub(super) struct VolumeCopier<'a> {
    pub(super) api: &'a Api,
    pub(super) sender: VolumeSender<'a>,
    pub(super) backup: &'a Backup,
    pub(super) arguments: &'a Options,
    /// The machine that receives each volume, by its handle in the backup.
    pub(super) destinations: RefCell<Places>,
}

impl DataSource for VolumeCopier<'_> {
    fn replaces_lost_volumes(&self) -> bool {
        !self.arguments.lost_machine.is_empty()
    }

    /// Rejects stale volumes, and records in `destinations` the machine that receives each volume to be copied.
    fn check(&self, items: &[Item]) -> anyhow::Result<()> {
        let copied = items
            .iter()
            .filter(|item| item.is_pending() && matches!(item.volume, VolumePlan::Create(_)));
        let volumes: Vec<(&Item, &Volume)> =
            copied.filter_map(|item| Some((item, self.backup.find_volume(&item.key)?))).collect();
        self.check_stale(&volumes)?;
        let mut unplaced = Vec::new();
        for (item, volume) in volumes {
            if self.destinations.borrow().contains_key(&volume.handle) {
                continue;
            }
            let earlier = match item.state {
                State::Created => {
                    self.find_earlier_copy(volume, &read_handle(item.live.as_ref())?)?
                }
                _ => None,
            };
            match earlier {
                Some(machine) => {
                    self.destinations.borrow_mut().insert(volume.handle.clone(), machine);
                }
                None => unplaced.push((item, volume)),
            }
        }
        if unplaced.is_empty() { Ok(()) } else { self.place(&unplaced, items) }
    }

    /// Creates the storage for a PersistentVolume, unless an earlier run did.
    fn copy(
        &self,
        item: &Item,
        claim: &Value,
        persistent_volume: Option<&mut Value>,
    ) -> anyhow::Result<()> {
        let persistent_volume = persistent_volume.context("the claim has no PersistentVolume")?;
        let volume =
            self.backup.find_volume(&item.key).context("the backup does not have the volume")?;
        let handle = object::name(persistent_volume).to_owned();
        // The backup's PersistentVolume is changed in place, so that it keeps its other fields.
        persistent_volume["spec"]["csi"]["volumeHandle"] = json!(handle);
        let claim_name = format!("{}/{}", object::namespace(claim), object::name(claim));
        if volume.sort == VolumeKind::Replicated {
            return self.copy_replicated(volume, &handle, &claim_name);
        }
        let spec = NewAllotment {
            bytes: Some(volume.bytes),
            claim: &claim_name,
            made_for: Some(object::uid(claim)),
            ..NewAllotment::default()
        };
        let machine = self.create_allotment(volume, &handle, &handle, spec)?;
        persistent_volume["spec"]["nodeAffinity"] = build_affinity(&machine);
        Ok(())
    }
}

/// Returns the pods that will need a machine again. An owner may have both the pod on a lost machine and its successor,
/// so only its newest counts.
fn list_lasting_pods<'a>(pods: impl Iterator<Item = &'a Value>) -> Vec<&'a Value> {
    let is_lasting =
        |pod: &&Value| object::label(pod, helper_pod::LABEL).is_none() && workload::is_lasting(pod);
    let mut pods: Vec<&Value> = pods.filter(is_lasting).collect();
    pods.sort_by_key(|pod| object::creation_timestamp(pod));
    let by_owner = pods.into_iter().map(|pod| {
        let owner = object::controller_of(pod).map_or(object::name(pod), |owner| owner.name);
        // The ReplicaSets of a Deployment differ only in this suffix.
        let revision = object::label(pod, "pod-template-hash").unwrap_or_default();
        (owner.strip_suffix(revision).unwrap_or(owner), pod)
    });
    by_owner.collect::<BTreeMap<_, _>>().into_values().collect()
}

fn read_handle(claim: Option<&Value>) -> anyhow::Result<String> {
    let claim: Claim = claim.map(decode).transpose()?.unwrap_or_default();
    Ok(claim.spec.volume_name.unwrap_or_default())
}

impl VolumeCopier<'_> {
    /// Every backup after the loss of a machine has only older data of its volumes, whose age has been shown. It is
    /// still refused if the volumes of one pod are from different times.
    fn check_stale(&self, volumes: &[(&Item, &Volume)]) -> anyhow::Result<()> {
        let is_from_one_instant = |(item, volume): &(&Item, &Volume)| {
            let companions = workload::list_companions(&self.backup.objects, &item.key);
            companions
                .iter()
                .filter_map(|claim| self.backup.find_volume(claim))
                .all(|other| other.taken == volume.taken)
        };
        if !self.arguments.lost_machine.is_empty() && volumes.iter().all(is_from_one_instant) {
            return Ok(());
        }
        let mut stale = gaps::list(&self.backup.root);
        stale.retain(|gap| volumes.iter().any(|(_, volume)| volume.handle == gap.handle));
        inspect::check_stale(stale, self.arguments.stale_volumes || self.arguments.run.dry_run)
    }

    /// Chooses a machine for each volume: the one from `--place`, the one that has the volumes of its pod now, or one on
    /// which the scheduler would run that pod.
    fn place(&self, volumes: &[(&Item, &Volume)], items: &[Item]) -> anyhow::Result<()> {
        let manifest = BackupManifest {
            volumes: volumes.iter().map(|(_, it)| (*it).clone()).collect(),
            ..BackupManifest::default()
        };
        let space = self.sender.measure_space(&manifest)?;
        let mut nodes = list_nodes(self.api)?;
        nodes.retain(|node| space.contains_key(node.name()) && !node.spec.unschedulable);
        let mut requested = Places::new();
        let (mut settled, mut unproven) = (Vec::new(), Vec::new());
        let mut pods = BTreeMap::new();
        for &(item, volume) in volumes {
            let mut flags = self.arguments.place.iter();
            let by_flag = flags
                .find(|(old, _)| [&volume.node, &volume.handle].contains(&old))
                .map(|(_, new)| new.clone());
            if let Some(machine) = by_flag
                .map_or_else(|| self.find_present_machine(item, &nodes), |it| Ok(Some(it)))?
            {
                requested.insert(volume.handle.clone(), machine);
                settled.push((item.new_key(), volume));
            } else {
                unproven.push((item.new_key(), item, volume));
            }
        }
        for namespace in
            unproven.iter().map(|(key, ..)| key.namespace.as_str()).collect::<BTreeSet<_>>()
        {
            pods.insert(
                namespace,
                self.api.items(&format!("/api/v1/namespaces/{}/pods", escaped(namespace)))?,
            );
        }
        let list_users = |claim: &ObjectKey| {
            let is_user = |object: &&Value| workload::uses(object, claim);
            let restored =
                items.iter().filter(|item| item.is_pending() && item.stage() == Stage::Workloads);
            let restored = restored.filter(|item| {
                ["Pod", "StatefulSet", "Deployment"].contains(&object::text(&item.object, "kind"))
            });
            let mut users: Vec<&Value> =
                restored.map(|item| &item.object).filter(is_user).collect();
            if users.is_empty() {
                users = list_lasting_pods(pods[claim.namespace.as_str()].iter().filter(is_user));
            }
            if users.is_empty() {
                users = workload::list_users(&self.backup.objects, claim);
            }
            users
        };
        // A pod that has its node is in the simulation already.
        let lacks_pod = |claim: &ObjectKey| {
            let has_node = |pod: &Value| {
                workload::uses(pod, claim)
                    && workload::is_lasting(pod)
                    && pod["spec"]["nodeName"].is_string()
            };
            pods.get(claim.namespace.as_str()).is_some_and(|pods| !pods.iter().any(has_node))
        };
        let neighbours = settled
            .iter()
            .filter(|(claim, _)| lacks_pod(claim))
            .map(|(key, volume)| (key, *volume));
        let claims: Vec<_> =
            unproven.iter().map(|(key, _, volume)| (key, *volume)).chain(neighbours).collect();
        let mut consumers = list_consumers(&claims, list_users);
        for consumer in &mut consumers {
            consumer.is_settled =
                consumer.volumes.iter().all(|volume| requested.contains_key(&volume.handle));
        }
        let first_replica = self.sender.first_replica();
        let placer =
            Placer { api: self.api, manifest: &manifest, space, first_replica, node_patches: &[] };
        let placement = placer
            .choose(&requested, &consumers)
            .map_err(|error| anyhow::anyhow!("{error:#}. {NO_SPACE}"))?;
        let old_machine = unproven.first().map_or("OLD", |(.., volume)| &volume.node);
        ensure!(
            placement.stranded.is_empty(),
            "a volume must be on the machine of its pod, and these pods can run on none:\n  {}\n\
             Add or label a machine, or correct the workload, and repeat the command. --skip pvc/NAME leaves a claim out, and \
             --place {old_machine}=MACHINE chooses a machine anyway.",
            placement.stranded.join("\n  ")
        );
        for (item, volume) in volumes {
            let machine =
                find_place(&placement.places, volume).context("the volume has not been placed")?;
            let claim = item.new_key();
            progress::note(format!(
                "The volume of {}/{} goes to {machine}.",
                claim.namespace, claim.name
            ));
            self.destinations.borrow_mut().insert(volume.handle.clone(), machine.to_owned());
        }
        Ok(())
    }

    /// Finds the machine, among `nodes`, that has an intact local volume of an item's claim or of another claim of its
    /// pod. The pod is known to run there.
    fn find_present_machine(&self, item: &Item, nodes: &[Node]) -> anyhow::Result<Option<String>> {
        let mut handles = vec![read_handle(item.live.as_ref())?];
        if item.new_key() == item.key {
            for claim in workload::list_companions(&self.backup.objects, &item.key) {
                if let Some(machine) = self
                    .backup
                    .find_volume(&claim)
                    .and_then(|it| self.destinations.borrow().get(&it.handle).cloned())
                {
                    return Ok(Some(machine));
                }
                let path = format!(
                    "/api/v1/namespaces/{}/persistentvolumeclaims/{}",
                    claim.namespace, claim.name
                );
                handles.push(read_handle(self.api.find(&path)?.as_ref())?);
            }
        }
        for handle in handles.iter().filter(|handle| !handle.is_empty()) {
            let allotment = self.api.find_as::<Storage>(&format!("{ALLOTMENTS}/{handle}"))?;
            let machine = allotment
                .filter(|allotment| !allotment.is_lost())
                .map(|allotment| allotment.spec.node_name);
            if machine.as_ref().is_some_and(|name| nodes.iter().any(|node| node.name() == name)) {
                return Ok(machine);
            }
        }
        Ok(None)
    }

    /// Finds the machine of a local volume.
    fn find_machine(&self, handle: &str) -> anyhow::Result<Option<String>> {
        let allotment = if handle.is_empty() {
            None
        } else {
            self.api.find_as::<Storage>(&format!("{ALLOTMENTS}/{handle}"))?
        };
        Ok(allotment.map(|allotment| allotment.spec.node_name))
    }

    /// Finds the machine to which an earlier run has sent all or a part of a volume.
    fn find_earlier_copy(&self, volume: &Volume, handle: &str) -> anyhow::Result<Option<String>> {
        if let Some(replicated) =
            self.api.find_as::<Storage>(&format!("{REPLICATED_VOLUMES}/{handle}"))?
        {
            let first_replica = replicated.spec.copies.into_iter().next().unwrap_or_default();
            return Ok(Some(first_replica.node_name));
        }
        match self.find_machine(handle)? {
            None => self.sender.find_earlier_transfer(volume, handle),
            machine => Ok(machine),
        }
    }

    /// Uploads the first replica and creates the ReplicatedVolume. A temporary snapshot, if one is needed, is erased
    /// once that replica has been cloned from it.
    fn copy_replicated(&self, volume: &Volume, handle: &str, claim: &str) -> anyhow::Result<()> {
        let snapshot = name_source(handle);
        if self.api.find(&format!("{REPLICATED_VOLUMES}/{handle}"))?.is_none() {
            let machine = match self.sender.first_replica() {
                FirstReplica::Written => self.upload(volume, handle, claim)?,
                FirstReplica::Cloned => {
                    let snapshot_spec =
                        NewAllotment { snapshot: true, claim, ..NewAllotment::default() };
                    self.create_allotment(volume, handle, &snapshot, snapshot_spec)?
                }
            };
            let original = self
                .backup
                .objects
                .get(&ObjectKey::new(resources::REPLICATED_VOLUMES, "", &volume.handle))
                .context("the backup does not have the ReplicatedVolume")?;
            let original: Storage = decode(original)?;
            let spec = json!({
                "bytes": volume.bytes, "block": volume.block, "claim": claim, "replicas": original.spec.replicas,
                "copies": [{"id": FIRST_COPY, "nodeName": machine, "disk": volume.disk}],
                "lastCopy": FIRST_COPY, "source": snapshot,
            });
            let mut replicated = build_storage("ReplicatedVolume", handle, &spec);
            object::set_annotation(
                &mut replicated,
                MIN_IN_SYNC,
                original.metadata.annotation(MIN_IN_SYNC),
            );
            self.api.send("POST", REPLICATED_VOLUMES, &replicated)?;
        }
        let path = format!("{ALLOTMENTS}/{snapshot}");
        if self.api.find(&path)?.is_some() {
            self.api.send("DELETE", &path, &Value::Null)?;
        }
        Ok(())
    }

    /// Sends the data to a machine under `handle`, and creates the Allotment `name` from `spec`, unless it exists.
    /// The mode and the disk are those of `volume`. Returns the Allotment's machine.
    fn create_allotment(
        &self,
        volume: &Volume,
        handle: &str,
        name: &str,
        spec: NewAllotment<'_>,
    ) -> anyhow::Result<String> {
        if let Some(machine) = self.find_machine(name)? {
            return Ok(machine);
        }
        let machine = self.upload(volume, handle, spec.claim)?;
        let spec =
            NewAllotment { block: volume.block, node_name: &machine, disk: &volume.disk, ..spec };
        let mut allotment = build_storage("Allotment", name, &json!(spec));
        object::set_label(&mut allotment, wire::LABEL, spec.snapshot.then_some(""));
        self.api.send("POST", ALLOTMENTS, &allotment)?;
        Ok(machine)
    }

    /// Sends the data to a machine, and returns the machine.
    fn upload(&self, volume: &Volume, handle: &str, claim: &str) -> anyhow::Result<String> {
        let machine = self
            .destinations
            .borrow()
            .get(&volume.handle)
            .cloned()
            .context("the volume has not been placed")?;
        progress::note(format!(
            "copying {} MiB of {claim} to {machine}",
            volume.data_bytes().div_ceil(1 << 20)
        ));
        self.sender.send_all(&machine, &[(volume, handle)])?;
        Ok(machine)
    }
}
