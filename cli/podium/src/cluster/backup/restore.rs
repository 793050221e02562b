//! `podium backup restore`: restores a backup into a new, empty cluster.
//!
//! The CLI reads the backup, so the machines need neither the bucket nor the key in advance. Progress is kept in the cluster's store: after
//! an interruption the same command resumes and sends no volume twice.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use clap::Args;
use futures::TryStreamExt as _;
use podium_backup::Reader;
use podium_backup::format::{BackupManifest, Records, Volume};
use podium_backup::restore::{
    FreeSpace, KeyScope, ObjectRewriter, belongs, needs_hold, next_revision, pause, place, set_hold,
};
use podium_backup::wire::{
    self, Phase, RestoreProgress, RestoreRequest, VolumeChunk, VolumeDelivery,
};
use podium_client::conditions::is_ready;
use podium_client::exit::ExitReason;
use podium_client::https::Session;
use podium_peer::frame;
use serde::Serialize;
use serde_json::{Value, json};

use super::path;
use super::source::{Source, runtime};
use crate::cluster::object_restore::{RunArgs, SelectionArgs};
use crate::cluster::objects::{MACHINES, NODES, list, text};
use crate::connect::api::{self, escaped};
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress};

/// Record and byte limits per transaction. They leave room for one more maximum-size record within the store's limit.
const BATCH: (usize, usize) = (500, 1 << 20);
/// Response timeout. A machine sends nothing while it writes a volume.
const LIMIT: Duration = Duration::from_secs(1800);
/// A machine reports its storage capacity within seconds of joining.
const CAPACITY_TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(500);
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
    #[arg(long, value_name = "OLD=NEW", value_delimiter = ',', value_parser = pair)]
    pub(super) place: Vec<(String, String)>,
    /// Skip these damaged volumes. Their claims become Lost.
    #[arg(long, value_name = "HANDLES", value_delimiter = ',')]
    pub(super) without_volumes: Vec<String>,
    /// Use the original cluster's NFS and CSI volumes and announce its addresses. That cluster must be stopped.
    #[arg(long, conflicts_with = "objects")]
    take_over: bool,
    #[command(flatten)]
    at: ClusterArgs,
}

fn pair(text: &str) -> Result<(String, String), &'static str> {
    let (old, new) = text.split_once('=').ok_or("expected OLD_MACHINE=NEW_MACHINE")?;
    Ok((old.to_owned(), new.to_owned()))
}

/// State of one restore.
pub(super) struct Restore<'a> {
    pub(super) api: &'a Api,
    pub(super) reader: Reader<'a>,
    pub(super) runtime: &'a tokio::runtime::Runtime,
    pub(super) root: &'a BackupManifest,
}

pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let Options { selection, run, .. } = options;
    let is_partial = !selection.objects.is_empty();
    if !is_partial && (selection.namespace.is_some() || run.dry_run || !run.skip.is_empty()) {
        return Err(ExitReason::Usage.because(
            "--namespace, --dry-run and --skip need objects to restore, such as namespace/shop",
        ));
    }
    let ((key, shelf), api, runtime) = (options.source.open()?, options.at.api(dir)?, runtime()?);
    if is_partial || run.paused {
        ensure!(
            api.read(&path(wire::KEY))?["partialRestore"] == true,
            "a partial or paused restore needs a cluster with Podium 0.3.0 or later"
        );
    }
    if is_partial {
        return super::partial::run(&api, options);
    }
    let reader = Reader { key: &key, storage: &*shelf };
    let begun: Option<RestoreProgress> = serde_json::from_value(api.read(&path(wire::RESTORE))?)?;
    // Resume with the same backup, even if the bucket now has a newer one.
    let unfinished =
        begun.as_ref().filter(|it| it.phase != Phase::Done).map(|it| it.backup.as_str());
    let mut root =
        runtime.block_on(reader.root(options.source.backup.as_deref().or(unfinished)))?;
    root.volumes.retain(|volume| !options.without_volumes.contains(&volume.handle));
    let (name, mut steps) = (root.name(), Steps::default());
    let restore = Restore { api: &api, reader, runtime: &runtime, root: &root };
    let (identity, is_external) = steps.take("checking the state", || restore.inspect())?;
    let is_held = is_external && !options.take_over;
    ensure!(
        !is_held || api.read(&path(wire::KEY))?["restoreHold"] == true,
        "the backup has NFS or CSI volumes or address pools, and this cluster's version cannot put them on hold; \
         upgrade it, or stop the original cluster and pass --take-over"
    );
    let restoring = steps.take("clearing the cluster", || {
        let places = match begun {
            Some(begun) => begun.places,
            None => restore.places(&options.place.iter().cloned().collect(), false)?,
        };
        restore.begin(places, identity.clone())
    })?;
    if restoring.phase != Phase::Done {
        let moving = ObjectRewriter::new(&root, &restoring.places);
        let rest = (|| {
            steps.take("volumes", || {
                root.volumes.iter().try_for_each(|it| restore.volume(&moving, it))
            })?;
            steps.take("objects", || restore.objects(&moving, is_held, run.paused))?;
            steps.take("identity", || restore.post(&about(wire::END, &name), &identity))
        })();
        rest.context(
            "the restore is incomplete, and no workloads run until it finishes; run the same command again to resume",
        )?;
    }
    let moved =
        restoring.places.iter().map(|(old, new)| format!("The volumes of {old} are on {new}.\n"));
    let words = format!(
        "{}Restored {name}, including its CA: existing kubeconfigs work once they use the new address.\nAny \
         BackupPlan is suspended.{}{}",
        moved.collect::<String>(),
        if is_held { ON_HOLD } else { "" },
        if run.paused { "\nWorkloads are paused until `podium cluster resume`." } else { "" }
    );
    let result =
        json!({"backup": name, "places": restoring.places, "steps": steps.0, "held": is_held});
    output::print_result(&result, words)
}

/// The completed steps and their durations.
#[derive(Default)]
struct Steps(Vec<Value>);

impl Steps {
    fn take<T>(
        &mut self,
        what: &str,
        work: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let begun = Instant::now();
        let done = progress::during(what, work)?;
        let seconds = begun.elapsed().as_secs_f64();
        progress::note(format!("{seconds:6.1} s  {what}"));
        self.0.push(json!({"step": what, "seconds": seconds}));
        Ok(done)
    }
}

fn about(end: &str, what: &str) -> String {
    format!("{}?{}={}", path(end), wire::ABOUT, escaped(what))
}

impl Restore<'_> {
    /// Returns the identity records, and whether any object needs the restore hold.
    /// Reads the whole state, so that a damaged backup is found before the cluster is cleared.
    fn inspect(&self) -> anyhow::Result<(Records, bool)> {
        let mut is_external = false;
        let (mut state, mut identity) = (self.reader.state(self.root), Records::new());
        while let Some(records) = self.runtime.block_on(state.try_next())? {
            is_external = is_external || records.iter().any(needs_hold);
            identity.extend(records.into_iter().filter(|it| belongs(&it.0) == KeyScope::Identity));
        }
        Ok((identity, is_external))
    }

    pub(super) fn places(
        &self,
        wished: &BTreeMap<String, String>,
        only_ready: bool,
    ) -> anyhow::Result<BTreeMap<String, String>> {
        let mut rooms = FreeSpace::new();
        if !self.root.volumes.is_empty() {
            progress::until(CAPACITY_TIMEOUT, PAUSE, || {
                let mut machines = self.api.items(MACHINES)?;
                if only_ready {
                    let nodes = self.api.items(NODES)?;
                    machines.retain(|machine| {
                        nodes.iter().any(|node| {
                            node["metadata"]["name"] == machine["metadata"]["name"]
                                && is_ready(node)
                        })
                    });
                }
                let members = machines.iter().filter(|it| !it["spec"]["identityKey"].is_null());
                let disk = |it: &Value| {
                    (text(it, "/disk").to_owned(), it["bytes"].as_u64().unwrap_or_default())
                };
                let room = |it: &Value| {
                    (
                        text(it, "/metadata/name").to_owned(),
                        list(it, "/status/room").iter().map(disk).collect(),
                    )
                };
                rooms = members.map(room).collect();
                Ok(rooms.values().all(|disks| !disks.is_empty()).then_some(()))
            })?;
        }
        place(self.root, rooms, wished).map_err(|why| anyhow!(why))
    }

    fn begin(
        &self,
        places: BTreeMap<String, String>,
        identity: Records,
    ) -> anyhow::Result<RestoreProgress> {
        let revision = next_revision(self.root, jiff::Timestamp::now());
        let (backup, settings) = (self.root.name(), self.root.settings.clone());
        let beginning = RestoreRequest { backup, revision, settings, places, identity };
        Ok(serde_json::from_value(self.post(&path(wire::RESTORE), &beginning)?)?)
    }

    fn volume(&self, moving: &ObjectRewriter<'_>, volume: &Volume) -> anyhow::Result<()> {
        let handle = &volume.handle;
        let (machine, file) = moving.file(volume).with_context(|| {
            format!("the volume {handle} was excluded when this restore started")
        })?;
        self.send_volume(wire::VOLUME, volume, machine, file)
    }

    pub(super) fn send_volume(
        &self,
        endpoint: &str,
        volume: &Volume,
        machine: &str,
        file: wire::File,
    ) -> anyhow::Result<()> {
        let handle = &volume.handle;
        let delivery =
            VolumeDelivery { backup: self.root.name(), machine: machine.to_owned(), file };
        let path = about(endpoint, &serde_json::to_string(&delivery)?);
        let send = || {
            // The machine declines the body if it already has the volume.
            let headers = "Transfer-Encoding: chunked\r\nExpect: 100-continue\r\n";
            let mut session = self.api.begin("POST", &path, headers, Some(LIMIT))?;
            let mut answer = session.answer()?;
            if answer.status == 100 {
                let mut parts = self.reader.parts(volume);
                while let Some((at, data)) = self.runtime.block_on(parts.try_next())? {
                    self.say(&mut session, &VolumeChunk::Bytes(at, data.into()))?;
                }
                self.say(&mut session, &VolumeChunk::End)?;
                session.send_raw(b"0\r\n\r\n")?;
                answer = session.answer()?;
            }
            api::json(&answer).map(drop)
        };
        send().with_context(|| format!("restore the volume {handle} to {machine}"))
    }

    /// Sends one frame as an HTTP chunk.
    fn say(&self, session: &mut Session, piece: &VolumeChunk) -> anyhow::Result<()> {
        let mut bytes = Vec::new();
        self.runtime.block_on(frame::send(&mut bytes, piece, LIMIT))?;
        session.send_raw(&[format!("{:x}\r\n", bytes.len()).as_bytes(), &bytes, b"\r\n"].concat())
    }

    fn objects(
        &self,
        moving: &ObjectRewriter<'_>,
        is_held: bool,
        is_paused: bool,
    ) -> anyhow::Result<()> {
        let (mut state, path) =
            (self.reader.state(self.root), about(wire::RECORDS, &self.root.name()));
        let (mut batch, mut bytes, mut read) = (Records::new(), 0, 0);
        while let Some(records) = self.runtime.block_on(state.try_next())? {
            read += records.len() as u64;
            for (key, value) in records.into_iter().filter(|it| belongs(&it.0) == KeyScope::Objects)
            {
                bytes += key.len() + value.len();
                let rewritten = moving.rewrite(key, value)?;
                batch.extend(
                    rewritten
                        .into_iter()
                        .map(|record| if is_paused { pause(record) } else { record })
                        .map(|it| set_hold(it, is_held)),
                );
                if batch.len() >= BATCH.0 || bytes >= BATCH.1 {
                    self.post(&path, &std::mem::take(&mut batch))?;
                    bytes = 0;
                }
            }
        }
        ensure!(
            read == self.root.records,
            "the backup is incomplete: it has {read} of {} records",
            self.root.records
        );
        self.post(&path, &batch).map(drop)
    }

    fn post(&self, path: &str, body: &impl Serialize) -> anyhow::Result<Value> {
        let body = postcard::to_stdvec(body)?;
        api::json(&self.api.request("POST", path, "application/octet-stream", &body)?)
    }
}
