//! Restores a whole backup into a new, empty cluster.
//!
//! The CLI reads the backup, so the machines need neither the bucket nor the key in advance. Progress is kept in the
//! cluster's store: after an interruption the same command resumes and sends no data twice.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use futures::TryStreamExt as _;
use podium_backup::Reader;
use podium_backup::format::{BackupManifest, Records, Volume};
use podium_backup::gaps::{self, Claims, OtherStorage};
use podium_backup::restore::{
    KeyScope, ObjectRewriter, Places, belongs, find_place, needs_hold, next_revision, pause,
    reserve_claims, set_hold,
};
use podium_backup::wire::{self, Phase, RestoreProgress, RestoreRequest};
use podium_client::exit::ExitReason;
use podium_remedy::remedy;
use podium_restore::{Objects, workload};
use podium_types::kind::resources;
use podium_types::reservation::Reservations;
use podium_types::{GroupResource, ObjectKey, namespace, object, ownership, restore_hold};
use serde_json::{Value, json};

use super::contents::find_volume;
use super::credentials::RestoredKeys;
use super::delivery::{VolumeSender, post, retry};
use super::latest::{self, Purpose};
use super::machines::MachineSettings;
use super::members::{self, Workloads};
use super::placement::{Placement, Placer, list_consumers};
use super::restore::Options;
use super::source::{self, Hold, runtime};
use super::{BackupSupport, inspect, path};
use crate::cluster::objects::Storage;
use crate::connect::Api;
use crate::{output, progress};

/// The objects that decide where the volumes go, and what the machines get back.
const PLANNED: [GroupResource; 7] = [
    resources::PODS,
    resources::STATEFUL_SETS,
    resources::DEPLOYMENTS,
    resources::PERSISTENT_VOLUME_CLAIMS,
    resources::PERSISTENT_VOLUMES,
    resources::NODES,
    resources::MACHINE_CONFIG_PATCHES,
];
/// Limits per transaction. They leave room for one more maximum-size record within the store's limit.
const BATCH_RECORDS: usize = 500;
const BATCH_BYTES: usize = 1 << 20;
const RESTORED_CA: &str =
    ", including its CA: existing kubeconfigs work once they use the new address.";
const KEPT_CA: &str =
    ". This cluster keeps its rotated CA, so users need `podium user kubeconfig NAME`.";
const ON_HOLD: &str = "\nNFS and CSI volumes and address pools are on hold, because the original cluster may still use them.\n\
                       To use them here, stop that cluster and run `podium backup take-over`.";

type Record = <Records as IntoIterator>::Item;

/// State of one restore.
struct Restore<'a> {
    api: &'a Api,
    reader: Reader<'a>,
    runtime: &'a tokio::runtime::Runtime,
    root: &'a BackupManifest,
    options: &'a Options,
    features: &'a BackupSupport,
}

/// What a first pass over the state finds.
#[derive(Default)]
struct Inspection {
    identity: Records,
    needs_hold: bool,
    claims: Claims,
    /// The Namespace `kube-system`.
    system_namespace: Records,
    users: Vec<String>,
    /// Those of [`PLANNED`], the Secrets of config patches, and the metadata of other possible owners.
    objects: Objects,
    /// The keys of the records that `--only-member` leaves out.
    left_out: BTreeSet<String>,
}

/// Replaces the cluster's state with the backup's, or resumes an earlier attempt at that.
pub(super) fn run(
    dir: &Path,
    options: &Options,
    api: &Api,
    storage: &source::Storage,
    features: &BackupSupport,
) -> anyhow::Result<()> {
    let runtime = runtime()?;
    let reader = storage.reader();
    let earlier_run: Option<RestoreProgress> =
        serde_json::from_value(api.read(&path(wire::RESTORE))?)?;
    let mut manifest = read_manifest(storage, &runtime, options, earlier_run.as_ref())?;
    let mut steps = Steps::default();
    let mut inspection = steps.run("checking the state", || {
        Restore { api, reader, runtime: &runtime, root: &manifest, options, features }.inspect()
    })?;
    let workloads = Workloads::read(&inspection.objects);
    let other_members = workloads.list_others(&options.only_member)?;
    for warning in workloads.list_warnings(&manifest, &other_members, |_| true) {
        progress::note(format!("podium: warning: {warning}"));
    }
    inspection.left_out =
        members::leave_out(&mut manifest, &mut inspection.objects, &other_members);
    let restore = Restore { api, reader, runtime: &runtime, root: &manifest, options, features };
    let plan = restore.plan(&inspection, earlier_run)?;
    let mut result =
        json!({"backup": manifest.name(), "places": plan.placement.places, "held": plan.is_held});
    let summary = if options.run.dry_run {
        let omissions = if features.checked_restore {
            ""
        } else {
            " This version cannot check that the cluster is unused."
        };
        format!(
            "Nothing was changed. Without --dry-run, this restores {}.{omissions}",
            manifest.name()
        )
    } else {
        let hold = storage.hold(&runtime, manifest.name())?;
        restore
            .execute(dir, &inspection, &plan, &mut steps, &mut result)
            .inspect_err(|_| Hold::keep(hold))?
    };
    result["steps"] = json!(steps.timings);
    // A drill starts no pods.
    let stranded = if options.run.paused { &[][..] } else { &plan.placement.stranded };
    report(&manifest, &inspection.claims, result, &summary, stranded)
}

/// What is decided before the first change.
struct Plan {
    placement: Placement,
    settings: MachineSettings,
    keys: RestoredKeys,
    /// Whether the cluster leaves alone the external storage and addresses that the original may still use.
    is_held: bool,
}

fn format_summary(backup: &str, keys: &RestoredKeys, is_held: bool, is_paused: bool) -> String {
    let ca_note = if keys.has_authority() { RESTORED_CA } else { KEPT_CA };
    let hold_note = if is_held { ON_HOLD } else { "" };
    let pause_note =
        if is_paused { "\nWorkloads are paused until `podium cluster resume`." } else { "" };
    format!("Restored {backup}{ca_note}\nAny BackupPlan is suspended.{hold_note}{pause_note}")
}

/// Reads the backup's manifest, without the volumes that the user has excluded.
fn read_manifest(
    storage: &source::Storage,
    runtime: &tokio::runtime::Runtime,
    options: &Options,
    earlier_run: Option<&RestoreProgress>,
) -> anyhow::Result<BackupManifest> {
    // Resume with the same backup, even if the bucket now has a newer one.
    let unfinished =
        earlier_run.filter(|run| run.phase != Phase::Done).map(|run| run.backup.as_str());
    let name = options.source.backup.as_deref().or(unfinished);
    let mut root =
        latest::read_root(storage.reader(), storage.locate(), runtime, name, &Purpose::RestoreAll)?;
    inspect::warn_of_unknown(&root, &options.without_volumes);
    root.volumes.retain(|volume| !options.without_volumes.contains(&volume.handle));
    root.failed.retain(|(handle, _)| !options.without_volumes.contains(handle));
    inspect::check_stale(gaps::list(&root), options.stale_volumes || options.run.dry_run)?;
    Ok(root)
}

/// Fails if a finished restore differs from the one that is asked for now. Returns whether the cluster is on hold.
fn check_finished(api: &Api, root: &BackupManifest, options: &Options) -> anyhow::Result<bool> {
    let refusal = "nothing was changed, because an earlier run has finished this restore";
    let system = api.read("/api/v1/namespaces/kube-system")?;
    let is_held = restore_hold::is_held(&system);
    let is_paused = object::label(&system, podium_types::pause::NAME).is_some();
    ensure!(is_paused || !options.run.paused, "{refusal}; its workloads are not paused");
    ensure!(!(is_held && options.take_over), "{refusal}; run `podium backup take-over`");
    let mut storage: Vec<Storage> = api.items_as("/apis/podium.dev/v1/allotments")?;
    storage.extend(api.items_as::<Storage>("/apis/podium.dev/v1/replicatedvolumes")?);
    storage.retain(|volume| root.volumes.iter().any(|saved| saved.handle == volume.metadata.name));
    for volume in storage {
        ensure!(
            !volume.is_lost(),
            "{refusal}; the volume of {:?} is Lost: restore pvc/NAME with --replace",
            volume.spec.claim
        );
    }
    Ok(is_held)
}

/// Prints the result, and then fails if a pod will not start on the backup's data.
fn report(
    root: &BackupManifest,
    claims: &Claims,
    mut result: Value,
    summary: &str,
    stranded: &[String],
) -> anyhow::Result<()> {
    result["failed"] = inspect::encode_gaps(root);
    result["stranded"] = json!(stranded);
    let omissions = inspect::describe_omissions(root, claims, &mut result);
    output::print_result(&result, format!("{summary}{omissions}"))?;
    let mut problems = Vec::new();
    let mut missing = gaps::list(root);
    missing.retain(|gap| gap.carried_from.is_none());
    if !missing.is_empty() {
        let names = inspect::format_gaps(&missing);
        problems.push(format!(
            "the backup lacks these volumes, so they are Lost and their pods do not start:{names}"
        ));
    }
    for claim in list_directory_claims(claims).keys() {
        let ObjectKey { namespace, name, .. } = claim;
        problems.push(remedy!(
            "the pods of {namespace}/{name} wait for its files; put them in place, for example with `podium volume cp DIRECTORY {name}:/ -n {namespace}`, and run `podium cluster resume -n {namespace} --force`",
            namespace,
            name
        ).to_string());
    }
    if !stranded.is_empty() {
        problems.push(format!(
            "these pods cannot run on the machines of their volumes; once another machine fits, `podium volume move CLAIM -n NAMESPACE --to-machine MACHINE` takes the volumes there:\n  {}",
            stranded.join("\n  ")
        ));
    }
    if problems.is_empty() { Ok(()) } else { Err(ExitReason::Trouble.because(problems.join("\n"))) }
}

/// Returns the reservations of the claims whose files were in directories of the old machines.
fn list_directory_claims(claims: &Claims) -> Reservations {
    let names = claims
        .list_on(OtherStorage::Directory)
        .into_iter()
        .filter_map(|claim| claim.split_once('/'));
    names
        .map(|(namespace, name)| {
            (ObjectKey::new(resources::PERSISTENT_VOLUME_CLAIMS, namespace, name), String::new())
        })
        .collect()
}

fn send_volumes(
    sender: &VolumeSender<'_>,
    root: &BackupManifest,
    places: &BTreeMap<String, String>,
) -> anyhow::Result<()> {
    let mut by_machine = BTreeMap::<&str, Vec<(&Volume, &str)>>::new();
    for volume in &root.volumes {
        let machine = find_place(places, volume).with_context(|| {
            format!("the volume {} was excluded when this restore started", volume.handle)
        })?;
        by_machine.entry(machine).or_default().push((volume, &volume.handle));
    }
    by_machine.iter().try_for_each(|(machine, volumes)| sender.send_all(machine, volumes))
}

/// The completed steps and their durations.
#[derive(Default)]
struct Steps {
    timings: Vec<Value>,
}

impl Steps {
    fn run<T>(
        &mut self,
        step: &str,
        work: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let started = Instant::now();
        let result = progress::during(step, work)?;
        let seconds = started.elapsed().as_secs_f64();
        progress::note(format!("{seconds:6.1} s  {step}"));
        self.timings.push(json!({"step": step, "seconds": seconds}));
        Ok(result)
    }
}

impl Restore<'_> {
    fn build_sender(&self) -> VolumeSender<'_> {
        let Self { api, reader, runtime, root, features, .. } = *self;
        VolumeSender {
            api,
            reader,
            runtime,
            endpoint: wire::VOLUME,
            backup: root.name(),
            can_resume: features.resumable_restore,
        }
    }

    /// Decides all that the restore will do, and shows it. An `earlier_run` has already placed the volumes.
    fn plan(
        &self,
        inspection: &Inspection,
        earlier_run: Option<RestoreProgress>,
    ) -> anyhow::Result<Plan> {
        let Self { api, root, options, features, .. } = *self;
        let is_held = inspection.needs_hold && !options.take_over;
        ensure!(
            !is_held || features.restore_hold,
            "the backup has NFS or CSI volumes or address pools, and this cluster's version cannot put them on hold; \
             upgrade it, or stop the original cluster and pass --take-over"
        );
        if features.checked_restore {
            retry(|| post(api, wire::CHECK, "", &self.build_request(Places::new(), inspection)))?;
        }
        let keys = RestoredKeys::select(inspection.identity.clone(), features);
        let settings = MachineSettings::plan(api, &inspection.objects, features.checked_restore)?;
        if let Some(RestoreProgress { places, .. }) = earlier_run {
            return Ok(Plan {
                placement: Placement { places, stranded: Vec::new() },
                settings,
                keys,
                is_held,
            });
        }
        let saved = &inspection.objects;
        let claims: Vec<_> =
            saved.keys().filter_map(|key| Some((key, find_volume(root, saved, key)?))).collect();
        let sender = self.build_sender();
        let (space, first_replica) = (sender.measure_space(root)?, sender.first_replica());
        let placer =
            Placer { api, manifest: root, space, first_replica, node_patches: &settings.nodes };
        let consumers = list_consumers(&claims, |claim| workload::list_users(saved, claim));
        let placement = placer.choose(&options.place.iter().cloned().collect(), &consumers)?;
        if !claims.is_empty() {
            let rows = claims.iter().map(|(claim, volume)| {
                let machine = find_place(&placement.places, volume).unwrap_or_default().to_owned();
                let taken = jiff::Timestamp::from_second(volume.taken).unwrap_or_default();
                [
                    claim.namespace.clone(),
                    claim.name.clone(),
                    taken.to_string(),
                    volume.node.clone(),
                    machine,
                ]
            });
            progress::note(
                output::format_rows(
                    ["NAMESPACE", "CLAIM", "DATA AS OF", "WAS ON", "GOES TO"],
                    rows,
                )
                .trim_end(),
            );
        }
        settings.notes.iter().for_each(progress::note);
        let mut warnings: Vec<String> =
            placement.stranded.iter().map(|pod| format!("no machine fits the pod {pod}")).collect();
        warnings.push(keys.describe(&inspection.users));
        if !options.run.dry_run {
            options.run.confirmation.warn(&warnings)?;
        }
        Ok(Plan { placement, settings, keys, is_held })
    }

    /// Clears the cluster, and then sends the volumes, the objects and finally the cluster's identity. Returns the
    /// summary.
    fn execute(
        &self,
        dir: &Path,
        inspection: &Inspection,
        plan: &Plan,
        steps: &mut Steps,
        result: &mut Value,
    ) -> anyhow::Result<String> {
        let Self { api, root, options, .. } = *self;
        let name = root.name();
        let kubeconfigs = options.source.cluster.kubeconfigs(dir);
        let request = self.build_request(plan.placement.places.clone(), inspection);
        let begun = steps
            .run("clearing the cluster", || retry(|| post(api, wire::RESTORE, "", &request)))?;
        let RestoreProgress { phase, places, .. } = serde_json::from_value(begun)?;
        if phase == Phase::Done {
            result["held"] = json!(check_finished(api, root, options)?);
            return Ok(format!("An earlier run has restored {name}. Nothing was changed."));
        }
        let is_paused =
            self.settle_pause(options.run.paused, inspection.system_namespace.clone())?;
        let sender = self.build_sender();
        let rewriter = ObjectRewriter::new(root, &places, sender.first_replica());
        let reserved = list_directory_claims(&inspection.claims);
        let adapt = |record| {
            set_hold(
                reserve_claims(if is_paused { pause(record) } else { record }, &reserved),
                plan.is_held,
            )
        };
        let mut fill = || {
            // No restored webhook can be called yet.
            plan.settings.label_nodes(api)?;
            steps.run("volumes", || send_volumes(&sender, root, &places))?;
            steps.run("objects", || self.write_objects(&rewriter, &inspection.left_out, adapt))?;
            for records in plan.settings.encode_patches().chunks(BATCH_RECORDS) {
                self.post_records(&records.to_vec())?;
            }
            steps.run("identity", || post(api, wire::END, &name, &inspection.identity))
        };
        fill().context("the restore is incomplete, and no workloads run until it finishes; run the same command again to resume")?;
        plan.keys
            .update_kubeconfigs(api, &kubeconfigs)
            .with_context(|| {
            remedy!(
                "the restore is complete, but your kubeconfig lacks its CA: run `podium key rotate kubeconfig --name {name} \
                 --endpoint {address}`",
                name = api.context().name,
                address = api.url().trim_start_matches("https://")
            )
        })?;
        Ok(format_summary(&name, &plan.keys, plan.is_held, is_paused))
    }

    /// Reads the backup's whole state, so that damage is found before the cluster is cleared. Collects the cluster's
    /// identity records, the claims, the users, and whether any object must be put on hold.
    fn inspect(&self) -> anyhow::Result<Inspection> {
        let mut inspection = Inspection::default();
        let user_key_prefix = ObjectKey::new(resources::PEOPLE, "", "").storage_key();
        let system_key = ObjectKey::of_namespace(namespace::SYSTEM).storage_key();
        let mut state = self.reader.state(self.root);
        while let Some(records) = self.runtime.block_on(state.try_next())? {
            inspection.needs_hold = inspection.needs_hold || records.iter().any(needs_hold);
            inspection.claims.add(&records);
            inspection
                .objects
                .extend(records.iter().filter_map(|(key, value)| parse_planned(key, value)));
            inspection.users.extend(
                records
                    .iter()
                    .filter_map(|(key, _)| key.strip_prefix(&user_key_prefix))
                    .map(str::to_owned),
            );
            if let Some(record) = records.iter().find(|(key, _)| *key == system_key) {
                inspection.system_namespace.push(record.clone());
            }
            inspection
                .identity
                .extend(records.into_iter().filter(|(key, _)| belongs(key) == KeyScope::Identity));
        }
        Ok(inspection)
    }

    fn build_request(&self, places: Places, inspection: &Inspection) -> RestoreRequest {
        RestoreRequest {
            backup: self.root.name(),
            revision: next_revision(self.root, jiff::Timestamp::now()),
            settings: self.root.settings.clone(),
            places,
            identity: inspection.identity.clone(),
        }
    }

    /// Returns whether this run or an interrupted one has asked for paused workloads. The label of `kube-system`
    /// records that.
    fn settle_pause(&self, is_requested: bool, system: Records) -> anyhow::Result<bool> {
        if is_requested {
            let paused: Records = system.into_iter().map(podium_backup::restore::pause).collect();
            return retry(|| post(self.api, wire::RECORDS, &self.root.name(), &paused))
                .map(|_| true);
        }
        let system = retry(|| self.api.find("/api/v1/namespaces/kube-system"))?.unwrap_or_default();
        Ok(object::label(&system, podium_types::pause::NAME).is_some())
    }

    /// Rewrites the backup's API objects for this cluster, and sends them in batches.
    fn write_objects(
        &self,
        rewriter: &ObjectRewriter<'_>,
        left_out: &BTreeSet<String>,
        adapt: impl Fn(Record) -> Record,
    ) -> anyhow::Result<()> {
        let mut state = self.reader.state(self.root);
        let mut batch = Records::new();
        let mut batch_bytes = 0;
        let mut records_read = 0;
        while let Some(records) = self.runtime.block_on(state.try_next())? {
            records_read += records.len() as u64;
            for (key, value) in records
                .into_iter()
                .filter(|(key, _)| belongs(key) == KeyScope::Objects && !left_out.contains(key))
            {
                batch_bytes += key.len() + value.len();
                let rewritten = rewriter.rewrite(key, value)?;
                batch.extend(rewritten.into_iter().map(&adapt));
                if batch.len() >= BATCH_RECORDS || batch_bytes >= BATCH_BYTES {
                    self.post_records(&std::mem::take(&mut batch))?;
                    batch_bytes = 0;
                }
            }
        }
        ensure!(
            records_read == self.root.records,
            "the backup is incomplete: it has {records_read} of {} records",
            self.root.records
        );
        self.post_records(&batch)
    }

    fn post_records(&self, records: &Records) -> anyhow::Result<()> {
        retry(|| post(self.api, wire::RECORDS, &self.root.name(), records)).map(drop)
    }
}

/// Parses a record if the plan needs it. The rewriter reports one that is invalid.
fn parse_planned(key: &str, value: &[u8]) -> Option<(ObjectKey, Value)> {
    let key = ObjectKey::parse(key)?;
    let may_be_patch = key.resource == resources::SECRETS && key.namespace == namespace::SYSTEM;
    let object = if PLANNED.contains(&key.resource) || may_be_patch {
        serde_json::from_slice(value).ok()?
    } else if ownership::is_needed(&key.resource) {
        ownership::reduce(&key.resource, serde_json::from_slice(value).ok()?)
    } else {
        return None;
    };
    Some((key, object))
}
