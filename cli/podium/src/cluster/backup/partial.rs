//! `podium backup restore SOURCE KIND/NAME`: restores a part of a backup into a running cluster. Each volume becomes a new one.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use anyhow::Context as _;
use podium_backup::format::{BackupManifest, Volume, VolumeKind};
use podium_backup::partial::{self, Item, Source};
use podium_backup::restore::{FirstReplica, name_source};
use podium_backup::{gaps, wire};
use podium_types::kind::resources;
use podium_types::kinds::podium::replicated_volume::{FIRST_COPY, MIN_IN_SYNC};
use podium_types::{ObjectKey, object};
use serde_json::{Value, json};

use super::contents::{Backup, PLACE};
use super::delivery::VolumeSender;
use super::inspect;
use super::restore::Options;
use crate::cluster::object_restore::{Client, REPEAT};
use crate::cluster::objects::text;
use crate::connect::Api;
use crate::{progress, secret};

const ALLOTMENTS: &str = "/apis/podium.dev/v1/allotments";
const REPLICATED_VOLUMES: &str = "/apis/podium.dev/v1/replicatedvolumes";

pub(super) fn run(api: &Api, arguments: &Options, can_resume: bool) -> anyhow::Result<()> {
    let backup = Backup::open(&arguments.source)?;
    let mut options = arguments.selection.resolve(&backup.restorable_keys(), PLACE)?;
    inspect::warn_of_unknown(&backup.root, &arguments.without_volumes);
    let named = options.named.clone();
    let selected = partial::select(&backup.objects, &named);
    let mut handles = BTreeMap::new();
    for volume in selected
        .keys()
        .filter(|key| !arguments.run.skip.iter().any(|skipped| skipped.matches(key)))
        .filter_map(|key| backup.find_volume(key))
        .filter(|volume| !arguments.without_volumes.contains(&volume.handle))
    {
        handles.insert(
            volume.handle.clone(),
            format!("pvc-{}", podium_init::os_image::hex(&secret::random()?[..16])),
        );
    }
    let mut stale = gaps::list(&backup.root);
    stale.retain(|gap| handles.contains_key(gap.handle));
    inspect::check_stale(stale, arguments.stale_volumes || arguments.run.dry_run)?;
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
        places: backup
            .root
            .volumes
            .iter()
            .map(|volume| (volume.node.as_str(), OnceCell::new()))
            .collect(),
    };
    let copy_data = |item: &Item, claim: &Value, volume: Option<&mut Value>| {
        volume.map_or(Ok(()), |volume| copier.copy(item, claim, volume))
    };
    if arguments.source.backup.is_none() {
        progress::note(format!(
            "Using the latest backup. To continue after an interruption, add --backup {}.",
            backup.root.name()
        ));
    }
    let items = arguments.run.run(&Client::new(api, &copy_data), &selected, options)?;
    arguments.run.report(&items, json!({"backup": backup.root.name()}), &named, REPEAT)
}

struct VolumeCopier<'a> {
    api: &'a Api,
    sender: VolumeSender<'a>,
    backup: &'a Backup,
    arguments: &'a Options,
    /// The machine that receives the volumes of each old machine. They stay together, because a pod may need several.
    places: BTreeMap<&'a str, OnceCell<String>>,
}

impl VolumeCopier<'_> {
    /// Creates the storage for a PersistentVolume, unless an earlier run did.
    fn copy(
        &self,
        item: &Item,
        claim: &Value,
        persistent_volume: &mut Value,
    ) -> anyhow::Result<()> {
        let volume =
            self.backup.find_volume(&item.key).context("the backup does not have the volume")?;
        let handle = object::name(persistent_volume).to_owned();
        persistent_volume["spec"]["csi"]["volumeHandle"] = json!(handle);
        let mut spec = json!({"bytes": volume.bytes, "block": volume.block, "claim": format!("{}/{}", object::namespace(claim), object::name(claim))});
        if volume.sort == VolumeKind::Replicated {
            return self.copy_replicated(volume, &handle, spec);
        }
        spec["madeFor"] = json!(object::uid(claim));
        let machine = self.create_allotment(volume, &handle, &handle, spec)?;
        let requirement =
            json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [machine]});
        persistent_volume["spec"]["nodeAffinity"] =
            json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [requirement]}]}});
        Ok(())
    }

    /// A temporary snapshot, if one is needed, is erased once the first replica has been cloned from it.
    fn copy_replicated(
        &self,
        volume: &Volume,
        handle: &str,
        mut spec: Value,
    ) -> anyhow::Result<()> {
        let snapshot = name_source(handle);
        if self.api.find(&format!("{REPLICATED_VOLUMES}/{handle}"))?.is_none() {
            let machine = match self.sender.first_replica() {
                FirstReplica::Written => self.upload(volume, handle, &spec)?,
                FirstReplica::Cloned => {
                    let snapshot_spec =
                        json!({"snapshot": true, "block": volume.block, "claim": spec["claim"]});
                    self.create_allotment(volume, handle, &snapshot, snapshot_spec)?
                }
            };
            let original = self
                .backup
                .objects
                .get(&ObjectKey::new(resources::REPLICATED_VOLUMES, "", &volume.handle))
                .context("the backup does not have the ReplicatedVolume")?;
            spec["replicas"] = original["spec"]["replicas"].clone();
            spec["copies"] = json!([{"id": FIRST_COPY, "nodeName": machine, "disk": volume.disk}]);
            spec["lastCopy"] = json!(FIRST_COPY);
            spec["source"] = json!(snapshot);
            let mut replicated = build_storage("ReplicatedVolume", handle, &spec);
            object::set_annotation(
                &mut replicated,
                MIN_IN_SYNC,
                object::annotation(original, MIN_IN_SYNC),
            );
            self.api.send("POST", REPLICATED_VOLUMES, &replicated)?;
        }
        let path = format!("{ALLOTMENTS}/{snapshot}");
        if self.api.find(&path)?.is_some() {
            self.api.send("DELETE", &path, &Value::Null)?;
        }
        Ok(())
    }

    /// Sends the data to a machine and creates its Allotment. Returns the machine.
    fn create_allotment(
        &self,
        volume: &Volume,
        handle: &str,
        name: &str,
        mut spec: Value,
    ) -> anyhow::Result<String> {
        let place = &self.places[volume.node.as_str()];
        if let Some(allotment) = self.api.find(&format!("{ALLOTMENTS}/{name}"))? {
            let machine = text(&allotment, "/spec/nodeName").to_owned();
            place.get_or_init(|| machine.clone());
            return Ok(machine);
        }
        let machine = self.upload(volume, handle, &spec)?;
        let snapshot = spec["snapshot"] == true;
        spec["nodeName"] = json!(machine);
        if !volume.disk.is_empty() {
            spec["disk"] = json!(volume.disk);
        }
        let mut allotment = build_storage("Allotment", name, &spec);
        object::set_label(&mut allotment, wire::LABEL, snapshot.then_some(""));
        self.api.send("POST", ALLOTMENTS, &allotment)?;
        Ok(machine)
    }

    /// Sends the data to a machine, and returns the machine.
    fn upload(&self, volume: &Volume, handle: &str, spec: &Value) -> anyhow::Result<String> {
        let place = &self.places[volume.node.as_str()];
        let machine = match self.sender.find_earlier_transfer(volume, handle)? {
            Some(machine) => machine,
            None => {
                let requested = self
                    .arguments
                    .place
                    .iter()
                    .find(|(old, _)| *old == volume.node)
                    .map(|(_, new)| new)
                    .or(place.get());
                let wished =
                    requested.map(|new| (volume.node.clone(), new.clone())).into_iter().collect();
                let root =
                    BackupManifest { volumes: vec![volume.clone()], ..BackupManifest::default() };
                self.sender
                    .place(&root, &wished)?
                    .remove(&volume.node)
                    .context("no machine has space for the volume")?
            }
        };
        place.get_or_init(|| machine.clone());
        progress::note(format!(
            "copying {} MiB of {} to {machine}",
            volume.data_bytes() >> 20,
            text(spec, "/claim")
        ));
        self.sender.send_all(&machine, &[(volume, handle)])?;
        Ok(machine)
    }
}

fn build_storage(kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "podium.dev/v1", "kind": kind, "metadata": {"name": name, "finalizers": ["podium.dev/bytes"]}, "spec": spec})
}
