//! The options of `podium backup restore`, which restores a [whole](super::whole) backup or a [part](super::partial).

use std::path::Path;

use anyhow::{Context as _, ensure};
use clap::Args;
use podium_client::exit::ExitReason;
use podium_types::ObjectKey;

use super::source::Source;
use super::{BackupSupport, members};
use crate::cluster::object_restore::{RunArgs, SelectionArgs};

/// Options of `podium backup restore`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(super) source: Source,
    #[command(flatten)]
    pub(super) selection: SelectionArgs,
    #[command(flatten)]
    pub(super) run: RunArgs,
    /// Replace every volume whose only copy was on these machines, which are gone for good, and start its pods elsewhere.
    #[arg(long, value_name = "MACHINES", value_delimiter = ',', conflicts_with = "objects")]
    pub(super) lost_machine: Vec<String>,
    /// Restore an old machine's volumes onto a new one, such as `n1=rack4`. By default, volumes go where their pods can run.
    #[arg(long, value_name = "OLD=NEW", value_delimiter = ',', value_parser = parse_placement)]
    pub(super) place: Vec<(String, String)>,
    /// Skip these damaged volumes. Their claims become Lost.
    #[arg(long, value_name = "HANDLES", value_delimiter = ',')]
    pub(super) without_volumes: Vec<String>,
    /// Of a StatefulSet or an operator's workload, restore only the member with this claim. The others start empty.
    #[arg(long, value_name = "NAMESPACE/CLAIM", value_delimiter = ',', value_parser = members::parse_claim, conflicts_with = "lost_machine", hide_short_help = true)]
    pub(super) only_member: Vec<ObjectKey>,
    /// Accept volumes whose data was carried over from an older backup.
    #[arg(long, hide_short_help = true)]
    pub(super) stale_volumes: bool,
    /// Use the original cluster's NFS and CSI volumes and announce its addresses. That cluster must be stopped.
    #[arg(long, conflicts_with_all = ["objects", "lost_machine"])]
    pub(super) take_over: bool,
}

fn parse_placement(text: &str) -> anyhow::Result<(String, String)> {
    let (old, new) = text.split_once('=').context("expected OLD_MACHINE=NEW_MACHINE")?;
    Ok((old.to_owned(), new.to_owned()))
}

pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let Options { selection, run, .. } = options;
    let is_partial = !selection.objects.is_empty() || !options.lost_machine.is_empty();
    if !is_partial
        && (selection.namespace.is_some()
            || selection.empty_volumes
            || run.replace
            || !run.skip.is_empty())
    {
        return Err(ExitReason::Usage.because(
            "--namespace, --empty-volumes, --replace and --skip need objects to restore, such as namespace/shop",
        ));
    }
    let storage = options.source.open(dir)?;
    let api = options.source.cluster.api(dir)?;
    let features = BackupSupport::read(&api)?;
    if is_partial || run.paused {
        ensure!(
            features.partial_restore,
            "a partial or paused restore needs a cluster with Podium 0.3.0 or later"
        );
    }
    if is_partial {
        return super::partial::run(storage, &api, options, features.resumable_restore);
    }
    super::whole::run(dir, options, &api, &storage, &features)
}
