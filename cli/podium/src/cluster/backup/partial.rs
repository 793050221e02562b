//! `podium backup restore SOURCE KIND/NAME`: restores a part of a backup into a running cluster. Each volume becomes a
//! new one.

use std::cell::RefCell;
use std::collections::BTreeMap;

use anyhow::Context as _;
use podium_backup::format::{BackupManifest, Volume, VolumeKind};
use podium_backup::restore::{FirstReplica, name_source};
use podium_backup::{gaps, wire};
use podium_restore::{Input, Item, Source, State, VolumePlan, find_key, select};
use podium_types::kind::resources;
use podium_types::kinds::podium::replicated_volume::{FIRST_COPY, MIN_IN_SYNC};
use podium_types::{ObjectKey, object};
use serde::Serialize;
use serde_json::{Value, json};

use super::contents::{Backup, SEARCH_SCOPE};
use super::delivery::VolumeSender;
use super::inspect;
use super::latest::Purpose;
use super::restore::Options;
use crate::cluster::object_restore::{Client, DataSource, add_exit_code};
use crate::cluster::objects::{Claim, Storage, list_nodes};
use crate::cluster::volumes::new_storage::{build_affinity, build_storage};
use crate::connect::Api;
use crate::connect::api::decode;
use crate::{progress, secret};

const ALLOTMENTS: &str = "/apis/podium.dev/v1/allotments";
const REPLICATED_VOLUMES: &str = "/apis/podium.dev/v1/replicatedvolumes";
const NO_SPACE: &str = "A restore erases no volume, neither one that it replaces nor one in the trash. Choose another machine with \
    --place OLD=NEW, or make space: `podium trash purge` erases the data of a deleted claim";

/// Restores the named objects. Each of their volumes is copied under a new, random handle.
pub(super) fn run(api: &Api, arguments: &Options, can_resume: bool) -> anyhow::Result<()> {
    let backup = Backup::open(&arguments.source, &Purpose::restore_into(api)?)?;
    let mut options = arguments.selection.to_options()?;
    let resolve = |selector| {
        find_key(
            backup.restorable_keys(),
            selector,
            arguments.selection.namespace.as_deref(),
            SEARCH_SCOPE,
        )
        .map_err(add_exit_code)
    };
    let named =
        arguments.selection.objects.iter().map(resolve).collect::<anyhow::Result<Vec<_>>>()?;
    inspect::warn_of_unknown(&backup.root, &arguments.without_volumes);
    let mut selection = select(&backup.objects, &named);
    selection.saved_at = jiff::Timestamp::from_second(backup.root.taken).ok();
    let mut handles = BTreeMap::new();
    let volumes = selection.objects.keys().filter_map(|key| backup.find_volume(key));
    for volume in volumes.filter(|volume| !arguments.without_volumes.contains(&volume.handle)) {
        handles.insert(
            volume.handle.clone(),
            format!("pvc-{}", hex::encode(&secret::random()?[..16])),
        );
    }
    options.source = Source::Backup { name: backup.root.name(), handles };
    let copier = VolumeCopier {
        api,
        sender: VolumeSender {
            api,
            reader: backup.reader(),
            runtime: &backup.runtime,
            endpoint: wire::PARTIAL_VOLUME,
            backup: backup.root.name(),
            can_resume,
        },
        backup: &backup,
        arguments,
        destinations: RefCell::default(),
    };
    if arguments.source.backup.is_none() {
        progress::note(format!(
            "Using the latest backup. To continue after an interruption, add --backup {}.",
            backup.root.name()
        ));
    }
    let outcome = arguments.run.restore_objects(
        &Client::new(api, &copier)?,
        Input::Saved(&selection),
        options,
    )?;
    arguments.run.report(&outcome, json!({"backup": backup.root.name()}))
}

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

struct VolumeCopier<'a> {
    api: &'a Api,
    sender: VolumeSender<'a>,
    backup: &'a Backup,
    arguments: &'a Options,
    /// The machine that receives the volumes of each old machine. They stay together, because a pod may need several.
    destinations: RefCell<BTreeMap<String, String>>,
}

impl DataSource for VolumeCopier<'_> {
    /// Rejects stale volumes, and records in `destinations` the machine that receives each volume to be copied. That is
    /// the machine with an earlier copy, the one from `--place`, the one of the replaced volume if it is Ready, or
    /// else one with space.
    fn check(&self, items: &[Item]) -> anyhow::Result<()> {
        let copied = items
            .iter()
            .filter(|item| item.is_pending() && matches!(item.volume, VolumePlan::Create(_)));
        let volumes: Vec<(&Item, &Volume)> =
            copied.filter_map(|item| Some((item, self.backup.find_volume(&item.key)?))).collect();
        let mut stale = gaps::list(&self.backup.root);
        stale.retain(|gap| volumes.iter().any(|(_, volume)| volume.handle == gap.handle));
        inspect::check_stale(stale, self.arguments.stale_volumes || self.arguments.run.dry_run)?;
        let mut destinations = self.destinations.borrow_mut();
        destinations.extend(self.arguments.place.iter().cloned());
        let mut unsent = BackupManifest::default();
        let nodes = list_nodes(self.api)?;
        for (item, volume) in volumes {
            let live: Claim = item.live.as_ref().map(decode).transpose()?.unwrap_or_default();
            let handle = live.spec.volume_name.as_deref().unwrap_or_default();
            if item.state == State::Created
                && let Some(machine) = self.find_earlier_copy(volume, handle)?
            {
                destinations.insert(volume.node.clone(), machine);
                continue;
            }
            // The workload is known to run on the machine of the volume that is replaced.
            if item.state == State::Replace
                && let Some(machine) = self.find_machine(handle)?
                && nodes.iter().any(|node| node.name() == machine && node.is_ready())
            {
                destinations.entry(volume.node.clone()).or_insert(machine);
            }
            unsent.volumes.push(volume.clone());
        }
        let mut requested = destinations.clone();
        requested.retain(|old, _| unsent.volumes.iter().any(|volume| volume.node == *old));
        destinations.extend(
            self.sender
                .place(&unsent, &requested)
                .map_err(|error| anyhow::anyhow!("{error:#}. {NO_SPACE}"))?,
        );
        Ok(())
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

impl VolumeCopier<'_> {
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
            .get(&volume.node)
            .cloned()
            .context("the volume has not been placed")?;
        progress::note(format!(
            "copying {} MiB of {claim} to {machine}",
            volume.data_bytes() >> 20
        ));
        self.sender.send_all(&machine, &[(volume, handle)])?;
        Ok(machine)
    }
}
