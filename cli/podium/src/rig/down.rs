//! `podium down`.

use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use podium_local_cluster::layout::Layout;
use podium_local_cluster::native;
use podium_remedy::remedy;
use serde_json::json;

use crate::confirm::Confirmation;
use crate::rig::control::{self, Connection, Event, Request};
use crate::rig::up::SUPERVISOR_LIMIT;
use crate::rig::{self, NameArgs, supervisor_log};
use crate::{kubeconfig_merge, output, progress};

/// Options of `podium down`.
#[derive(Debug, Args)]
pub(crate) struct DownArgs {
    #[command(flatten)]
    name: NameArgs,
    /// Power off without a graceful shutdown.
    #[arg(long)]
    force: bool,
    /// Destructive: also delete the cluster's disks, secrets and merged kubeconfig entries.
    #[arg(long)]
    delete: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// Stops a cluster, and keeps its disks unless `--delete` is given.
pub(crate) fn run(
    dir: &Path,
    DownArgs { name, force, delete, confirmation }: &DownArgs,
) -> anyhow::Result<()> {
    let name = &name.name;
    let layout = Layout::new(dir, name)?;
    if rig::find(dir, name).is_none() && layout.cluster().join("worker.yaml").exists() {
        bail!(
            "{name} is not a local cluster, and {} may hold the only key to remote machines: delete it manually if \
             you are sure",
            layout.cluster().display()
        );
    }
    if !layout.cluster().exists() {
        // Clean-up scripts run this whether or not their cluster has started.
        let summary =
            format!("there is no local cluster {name}; `podium local list` shows those that exist");
        return output::print_result(
            &json!({"cluster": name, "wasUp": false, "deleted": false}),
            summary,
        );
    }
    if *delete {
        confirmation
            .warn(&[format!("this deletes the disks, volumes and keys of cluster {name}")])?;
    }
    let was_up =
        progress::during("shutting down the machines", || stop_supervisor(&layout, *force))?;
    remove_stale_socket(&layout);
    native::clean_up(&layout)?;
    let mut summary = format!("cluster {name} {}", if was_up { "is down" } else { "was not up" });
    if *delete {
        summary += &remove(&layout)?;
    }
    output::print_result(&json!({"cluster": name, "wasUp": was_up, "deleted": delete}), summary)
}

/// Returns whether a supervisor was running.
fn stop_supervisor(layout: &Layout, force: bool) -> anyhow::Result<bool> {
    // The supervisor of an interrupted start may not listen yet.
    let connection = progress::until(SUPERVISOR_LIMIT, Duration::from_millis(10), || {
        let connection = Connection::open(&layout.cluster())?;
        Ok((connection.is_some() || !supervisor_log::is_in_use(layout)?).then_some(connection))
    })?;
    let connection = connection
        .with_context(|| format!("the supervisor of cluster {} does not answer", layout.name()))?;
    let Some(mut connection) = connection else { return Ok(false) };
    // A supervisor that is exiting already, as after an interrupted start, closes the connection without an answer.
    match connection.send(&Request::Down { force }).and_then(|()| connection.receive()) {
        Ok(Some(Event::Failed(reason))) => bail!(reason),
        Ok(Some(Event::Down) | None) | Err(_) => {}
        Ok(Some(other)) => return Err(control::unexpected(&other)),
    }
    // Until it has exited, it holds the ports. One of release 0.4.0 locks no log, but removes the link last.
    let link = control::link(&layout.cluster());
    let exited = progress::until(SUPERVISOR_LIMIT, Duration::from_millis(10), || {
        Ok((!link.is_symlink() && !supervisor_log::is_in_use(layout)?).then_some(()))
    })?;
    // One that was killed meanwhile leaves the link.
    if exited.is_none() && Connection::open(&layout.cluster())?.is_some() {
        bail!("the supervisor of cluster {} has not exited", layout.name());
    }
    Ok(true)
}

/// Removes the control socket of a supervisor that was killed, with its temporary directory.
pub(super) fn remove_stale_socket(layout: &Layout) {
    let link = control::link(&layout.cluster());
    let Ok(socket) = std::fs::read_link(&link) else { return };
    if socket.metadata().is_ok_and(|metadata| metadata.file_type().is_socket()) {
        let _ = std::fs::remove_file(&socket);
        let _ = socket.parent().map(std::fs::remove_dir);
    }
    let _ = std::fs::remove_file(link);
}

/// Deletes a local cluster's files and kubeconfig entries. Returns the lines to append to the summary of `podium down`.
fn remove(layout: &Layout) -> anyhow::Result<String> {
    let mut summary = "\nits disks and secrets are deleted".to_owned();
    match kubeconfig_merge::forget(layout) {
        Ok(files) => {
            summary.extend(
                files.iter().map(|file| format!("\nit was removed from {}", file.display())),
            );
        }
        Err(error) => progress::note(
            remedy!(
                "{error}; retry with `podium kubeconfig --remove --name {name}`",
                error = format!("{error:#}"),
                name = layout.name()
            )
            .to_string(),
        ),
    }
    match progress::during("deleting", || std::fs::remove_dir_all(layout.cluster())) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| layout.cluster().display().to_string())
        }
        _ => Ok(summary),
    }
}
