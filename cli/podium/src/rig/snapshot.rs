//! `podium local snapshot`: saves and restores running local clusters.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use podium_client::exit::ExitReason;
use podium_local_cluster::layout::Layout;
use podium_local_cluster::snapshot::{self, LoadOptions};
use podium_local_cluster::{Cluster, Snapshot};
use serde_json::json;

use crate::rig::control::{self, Event, Request};
use crate::rig::network::{Access, Network};
use crate::rig::{NameArgs, up};
use crate::{cluster_name, output, progress};

/// Subcommands of `podium local snapshot`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Snapshot a cluster's machines, disks and network. Pauses it for a few seconds.
    Save(SaveArgs),
    /// Start a new local cluster from a snapshot.
    Load(LoadArgs),
    /// List snapshots.
    List,
    /// Destructive: delete a snapshot. Clusters started from it are unaffected.
    Remove {
        /// Its name.
        #[arg(value_parser = cluster_name)]
        snapshot: String,
    },
}

/// Options of `podium local snapshot save`.
#[derive(Debug, Args)]
pub(crate) struct SaveArgs {
    #[command(flatten)]
    name: NameArgs,
    /// The snapshot's name.
    #[arg(value_parser = cluster_name)]
    snapshot: String,
}

/// Options of `podium local snapshot load`.
#[derive(Debug, Args)]
pub(crate) struct LoadArgs {
    #[command(flatten)]
    pub(crate) name: NameArgs,
    /// The snapshot's name.
    #[arg(value_parser = cluster_name)]
    snapshot: String,
    /// Directory of the OS image that the snapshot booted. Defaults to `image` under `--dir`, then to the installed image.
    #[arg(long)]
    image: Option<PathBuf>,
    /// Port on 127.0.0.1 for the API, forwarded to any available machine. 0 picks a free port.
    #[arg(long, default_value_t = 0)]
    port: u16,
    #[command(flatten)]
    network: Network,
    /// Merge the cluster into your kubeconfig as the current context, until `podium down --delete`.
    #[arg(long)]
    merge: bool,
}

impl LoadArgs {
    /// Restores the cluster and resumes its machines.
    pub(crate) fn start(&self, layout: Layout) -> anyhow::Result<Cluster> {
        let snapshot = Snapshot::open(&layout.snapshots().join(&self.snapshot))?;
        let image = layout.image(self.image.as_deref())?;
        let Access { outbound, outside, .. } =
            if snapshot.was_online() { self.network.access() } else { Access::default() };
        snapshot.load(&LoadOptions {
            outbound,
            outside,
            api_port: self.port,
            ..LoadOptions::new(layout, image)
        })
    }

    fn to_arguments(&self) -> Vec<OsString> {
        let mut arguments: Vec<OsString> = vec!["load".into(), self.snapshot.clone().into()];
        arguments.extend(["--name".into(), self.name.name.clone().into()]);
        arguments.extend(["--port".into(), self.port.to_string().into()]);
        arguments.extend(self.network.arguments());
        if let Some(image) = &self.image {
            arguments.extend(["--image".into(), image.into()]);
        }
        arguments
    }
}

pub(crate) fn run(dir: &Path, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Save(save) => save_cluster(&Layout::new(dir, &save.name.name)?, &save.snapshot),
        Command::Load(load) => {
            let layout = Layout::new(dir, &load.name.name)?;
            let was_online = Snapshot::open(&layout.snapshots().join(&load.snapshot))?.was_online();
            let started = up::start(
                dir,
                &layout,
                load.to_arguments(),
                None,
                load.network.offline || !was_online,
            )?;
            up::print_access(dir, &layout, &started, load.merge)
        }
        Command::List => list(&Layout::new(dir, "")?.snapshots()),
        Command::Remove { snapshot } => remove(&Layout::new(dir, "")?.snapshots(), &snapshot),
    }
}

fn save_cluster(layout: &Layout, name: &str) -> anyhow::Result<()> {
    let started = Instant::now();
    let folder = layout.snapshots().join(name);
    let request = Request::Save { folder: folder.clone() };
    match progress::during("saving", || control::send_request(layout, &request))? {
        Event::Done => {}
        other => return Err(control::unexpected(&other)),
    }
    let bytes = Snapshot::open(&folder)?.size_bytes()?;
    let summary = format!(
        "{name} is saved: {} MiB in {:.1}s\n\n  podium local snapshot load {name} --name {}-again",
        bytes >> 20,
        started.elapsed().as_secs_f64(),
        layout.name()
    );
    output::print_result(&json!({"name": name, "bytes": bytes}), summary)
}

fn list(folder: &Path) -> anyhow::Result<()> {
    let mut entries = Vec::new();
    let mut table = format!("{:20} {:>8} {:>8}  SAVED\n", "NAME", "MACHINES", "MIB");
    for (name, opened) in snapshot::list(folder)? {
        match opened {
            Ok(snapshot) => {
                let machines = snapshot.machines();
                let bytes = snapshot.size_bytes()?;
                let saved = snapshot.saved_at();
                entries.push(
                    json!({"name": name, "machines": machines, "bytes": bytes, "saved": saved}),
                );
                let saved = saved.strftime("%Y-%m-%d %H:%M:%S UTC");
                table += &format!("{name:20} {machines:>8} {:>8}  {saved}\n", bytes >> 20);
            }
            Err(error) => {
                entries.push(json!({"name": name, "error": format!("{error:#}")}));
                table += &format!("{name:20} cannot be read: {error:#}\n");
            }
        }
    }
    output::print_result(&json!({"snapshots": entries}), table)
}

fn remove(snapshots: &Path, name: &str) -> anyhow::Result<()> {
    let folder = snapshots.join(name);
    if !folder.exists() {
        let message = format!(
            "there is no snapshot {name}; `podium local snapshot list` shows the existing snapshots"
        );
        return Err(ExitReason::NotFound.because(message));
    }
    progress::note(format!(
        "podium: warning: this deletes the saved machines and disks of snapshot {name}"
    ));
    progress::during("deleting", || std::fs::remove_dir_all(&folder))
        .with_context(|| format!("remove {}", folder.display()))?;
    output::print_result(&json!({"name": name}), "")
}
