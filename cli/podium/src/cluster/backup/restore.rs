//! `podium backup restore`: restores a backup into a new, empty cluster.
//!
//! The CLI reads the backup, so the machines need neither the bucket nor the key in advance. Progress is kept in the
//! cluster's store: after an interruption the same command resumes and sends no data twice.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use clap::Args;
use futures::TryStreamExt as _;
use podium_backup::Reader;
use podium_backup::format::{BackupManifest, Records, Volume};
use podium_backup::gaps::{self, Claims};
use podium_backup::restore::{
    KeyScope, ObjectRewriter, belongs, needs_hold, next_revision, pause, set_hold,
};
use podium_backup::wire::{self, Phase, RestoreProgress, RestoreRequest};
use podium_client::exit::ExitReason;
use podium_types::kind::resources;
use podium_types::{ObjectKey, namespace, object, restore_hold};
use serde_json::{Value, json};

use super::credentials::RestoredKeys;
use super::delivery::{VolumeSender, post, retry};
use super::latest::{self, Purpose};
use super::source::{Source, runtime};
use super::{BackupSupport, inspect, path};
use crate::cluster::object_restore::{RunArgs, SelectionArgs};
use crate::cluster::objects::Storage;
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress};

/// Limits per transaction. They leave room for one more maximum-size record within the store's limit.
const BATCH_RECORDS: usize = 500;
const BATCH_BYTES: usize = 1 << 20;
const RESTORED_CA: &str =
    ", including its CA: existing kubeconfigs work once they use the new address.";
const KEPT_CA: &str =
    ". This cluster keeps its rotated CA, so users need `podium user kubeconfig`.";
const ON_HOLD: &str = "\nNFS and CSI volumes and address pools are on hold, because the original cluster may still use them.\n\
                       To use them here, stop that cluster and run `podium backup take-over`.";

/// Options of `podium backup restore`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(super) source: Source,
    #[command(flatten)]
    pub(super) selection: SelectionArgs,
    #[command(flatten)]
    pub(super) run: RunArgs,
    /// Restore an old machine's volumes onto a new one, such as `n1=rack4`. By default, volumes are placed by free space.
    #[arg(long, value_name = "OLD=NEW", value_delimiter = ',', value_parser = parse_placement)]
    pub(super) place: Vec<(String, String)>,
    /// Skip these damaged volumes. Their claims become Lost.
    #[arg(long, value_name = "HANDLES", value_delimiter = ',')]
    pub(super) without_volumes: Vec<String>,
    /// Accept volumes whose data was carried over from an older backup.
    #[arg(long, hide_short_help = true)]
    pub(super) stale_volumes: bool,
    /// Use the original cluster's NFS and CSI volumes and announce its addresses. That cluster must be stopped.
    #[arg(long, conflicts_with = "objects")]
    take_over: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

fn parse_placement(text: &str) -> anyhow::Result<(String, String)> {
    let (old, new) = text.split_once('=').context("expected OLD_MACHINE=NEW_MACHINE")?;
    Ok((old.to_owned(), new.to_owned()))
}

/// State of one restore.
struct Restore<'a> {
    api: &'a Api,
    reader: Reader<'a>,
    runtime: &'a tokio::runtime::Runtime,
    root: &'a BackupManifest,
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
}

/// Restores the named objects, or else the whole backup.
pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let Options { selection, run, .. } = options;
    let is_partial = !selection.objects.is_empty();
    if !is_partial
        && (selection.namespace.is_some()
            || selection.empty_volumes
            || run.replace
            || run.dry_run
            || !run.skip.is_empty())
    {
        return Err(ExitReason::Usage.because(
            "--namespace, --empty-volumes, --replace, --dry-run and --skip need objects to restore, such as namespace/shop",
        ));
    }
    let (key, storage) = options.source.open()?;
    let api = options.cluster.api(dir)?;
    let features = BackupSupport::read(&api)?;
    if is_partial || run.paused {
        ensure!(
            features.partial_restore,
            "a partial or paused restore needs a cluster with Podium 0.3.0 or later"
        );
    }
    if is_partial {
        return super::partial::run(&api, options, features.resumable_restore);
    }
    restore_all(dir, options, &api, Reader { key: &key, storage: &*storage }, &features)
}

/// Replaces the cluster's state with the backup's, or resumes an earlier attempt at that. It clears the cluster, and
/// then sends the volumes, the objects and finally the cluster's identity. A cluster on hold leaves alone the external
/// storage and addresses that the original cluster may still use.
fn restore_all(
    dir: &Path,
    options: &Options,
    api: &Api,
    reader: Reader<'_>,
    features: &BackupSupport,
) -> anyhow::Result<()> {
    let run = &options.run;
    let runtime = runtime()?;
    let can_resume = features.resumable_restore;
    let earlier_run: Option<RestoreProgress> =
        serde_json::from_value(api.read(&path(wire::RESTORE))?)?;
    let manifest = read_manifest(reader, &runtime, options, earlier_run.as_ref())?;
    let name = manifest.name();
    let mut steps = Steps::default();
    let restore = Restore { api, reader, runtime: &runtime, root: &manifest };
    let sender = VolumeSender {
        api,
        reader,
        runtime: &runtime,
        endpoint: wire::VOLUME,
        backup: name.clone(),
        can_resume,
    };
    let Inspection { identity, needs_hold, claims, system_namespace, users } =
        steps.run("checking the state", || restore.inspect())?;
    let is_held = needs_hold && !options.take_over;
    ensure!(
        !is_held || features.restore_hold,
        "the backup has NFS or CSI volumes or address pools, and this cluster's version cannot put them on hold; \
         upgrade it, or stop the original cluster and pass --take-over"
    );
    let keys = RestoredKeys::select(identity.clone(), features);
    if earlier_run.is_none() {
        run.confirmation.warn(&[keys.describe(&users)])?;
    }
    let kubeconfigs = options.cluster.kubeconfigs(dir);
    let restore_progress = steps.run("clearing the cluster", || {
        let places = match earlier_run {
            Some(earlier_run) => earlier_run.places,
            None => sender.place(&manifest, &options.place.iter().cloned().collect())?,
        };
        restore.begin(places, identity.clone())
    })?;
    if restore_progress.phase == Phase::Done {
        let result = json!({"backup": name, "places": restore_progress.places, "steps": steps.timings, "held": check_finished(api, &manifest, options)?});
        return report(
            &manifest,
            &claims,
            result,
            &format!("An earlier run has restored {name}. Nothing was changed."),
        );
    }
    let is_paused = restore.settle_pause(run.paused, system_namespace)?;
    let rewriter = ObjectRewriter::new(&manifest, &restore_progress.places, sender.first_replica());
    let outcome = steps
        .run("volumes", || send_volumes(&sender, &manifest, &restore_progress.places))
        .and_then(|()| {
            steps.run("objects", || restore.write_objects(&rewriter, is_held, is_paused))
        })
        .and_then(|()| steps.run("identity", || post(api, wire::END, &name, &identity)));
    outcome.context(
            "the restore is incomplete, and no workloads run until it finishes; run the same command again to resume",
        )?;
    keys.update_kubeconfigs(api, &kubeconfigs).context("the restore is complete, but your kubeconfig lacks its CA: run `podium key rotate kubeconfig --name NAME`")?;
    let summary = format_summary(&name, &restore_progress.places, &keys, is_held, is_paused);
    let result = json!({"backup": name, "places": restore_progress.places, "steps": steps.timings, "held": is_held});
    report(&manifest, &claims, result, &summary)
}

/// Describes a finished restore. `new_machines` maps each old machine to the one that now has its volumes.
fn format_summary(
    backup: &str,
    new_machines: &BTreeMap<String, String>,
    keys: &RestoredKeys,
    is_held: bool,
    is_paused: bool,
) -> String {
    let moves: String = new_machines
        .iter()
        .map(|(old, new)| format!("The volumes of {old} are on {new}.\n"))
        .collect();
    let ca_note = if keys.has_authority() { RESTORED_CA } else { KEPT_CA };
    let hold_note = if is_held { ON_HOLD } else { "" };
    let pause_note =
        if is_paused { "\nWorkloads are paused until `podium cluster resume`." } else { "" };
    format!(
        "{moves}Restored {backup}{ca_note}\nAny BackupPlan is suspended.{hold_note}{pause_note}"
    )
}

/// Reads the backup's manifest, without the volumes that the user has excluded.
fn read_manifest(
    reader: Reader<'_>,
    runtime: &tokio::runtime::Runtime,
    options: &Options,
    earlier_run: Option<&RestoreProgress>,
) -> anyhow::Result<BackupManifest> {
    // Resume with the same backup, even if the bucket now has a newer one.
    let unfinished =
        earlier_run.filter(|run| run.phase != Phase::Done).map(|run| run.backup.as_str());
    let name = options.source.backup.as_deref().or(unfinished);
    let mut root = latest::read_root(reader, runtime, name, &Purpose::RestoreAll)?;
    inspect::warn_of_unknown(&root, &options.without_volumes);
    root.volumes.retain(|volume| !options.without_volumes.contains(&volume.handle));
    root.failed.retain(|(handle, _)| !options.without_volumes.contains(handle));
    inspect::check_stale(gaps::list(&root), options.stale_volumes)?;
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

/// Prints the result, and then fails if the backup lacks a volume.
fn report(
    root: &BackupManifest,
    claims: &Claims,
    mut result: Value,
    summary: &str,
) -> anyhow::Result<()> {
    let excluded = claims.list_excluded(root);
    result["failed"] = inspect::encode_gaps(root);
    result["excluded"] = json!(excluded);
    output::print_result(&result, format!("{summary}{}", inspect::format_excluded(&excluded)))?;
    let mut missing = gaps::list(root);
    missing.retain(|gap| gap.carried_from.is_none());
    if missing.is_empty() {
        return Ok(());
    }
    Err(ExitReason::Trouble.because(format!(
        "the backup lacks these volumes, so they are Lost and their pods do not start:{}",
        inspect::format_gaps(&missing)
    )))
}

fn send_volumes(
    sender: &VolumeSender<'_>,
    root: &BackupManifest,
    places: &BTreeMap<String, String>,
) -> anyhow::Result<()> {
    let mut by_machine = BTreeMap::<&str, Vec<(&Volume, &str)>>::new();
    for volume in &root.volumes {
        let machine = places.get(&volume.node).with_context(|| {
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

    fn begin(
        &self,
        places: BTreeMap<String, String>,
        identity: Records,
    ) -> anyhow::Result<RestoreProgress> {
        let revision = next_revision(self.root, jiff::Timestamp::now());
        let backup = self.root.name();
        let settings = self.root.settings.clone();
        let request = RestoreRequest { backup, revision, settings, places, identity };
        Ok(serde_json::from_value(retry(|| post(self.api, wire::RESTORE, "", &request))?)?)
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
        is_held: bool,
        is_paused: bool,
    ) -> anyhow::Result<()> {
        let mut state = self.reader.state(self.root);
        let mut batch = Records::new();
        let mut batch_bytes = 0;
        let mut records_read = 0;
        while let Some(records) = self.runtime.block_on(state.try_next())? {
            records_read += records.len() as u64;
            for (key, value) in
                records.into_iter().filter(|(key, _)| belongs(key) == KeyScope::Objects)
            {
                batch_bytes += key.len() + value.len();
                let rewritten = rewriter.rewrite(key, value)?;
                batch.extend(
                    rewritten
                        .into_iter()
                        .map(|record| if is_paused { pause(record) } else { record })
                        .map(|record| set_hold(record, is_held)),
                );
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
