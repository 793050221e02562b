//! Preparation of the next image's boot assessment: the record of the boot phases that may fail on it.

use std::fs;
use std::io;
use std::path::Path;

use anyhow::Context as _;
use podium_init::os_image::{Manifest, ToleratedFailures};
use podium_init::protocol::{Client, PhaseOutcome};
use podium_node_common::{atomic_file, init_client};
use podium_tasks::spawn_blocking;
use podium_types::OsOrder;

use crate::losses::list_tolerated_phases;
use crate::preflight::PreflightInputs;

/// Writes the record for the ordered image, which has this manifest. A rollback gets none, so that a failing phase
/// cannot keep the machine on the image that the administrator wants to leave.
pub(crate) async fn record(
    order: &OsOrder,
    manifest: &Manifest,
    machine: &PreflightInputs,
) -> anyhow::Result<()> {
    let boot_trace = init_client::query(Client::status).await?.phases;
    let failed = boot_trace.into_iter().filter(|phase| phase.outcome == PhaseOutcome::Failed);
    let losses = machine.find_losses(manifest);
    let phases =
        list_tolerated_phases(failed.map(|phase| phase.name), &losses, &order.accepted_losses);
    let build = manifest.build.filter(|_| !machine.is_rollback(&order.image));
    let text = build.map(|build| ToleratedFailures { build, phases }.to_text());
    // An empty file replaces the record of an earlier upgrade.
    let text = text.unwrap_or_default();
    let written = spawn_blocking(move || write(Path::new(ToleratedFailures::PATH), &text)).await?;
    written.context(ToleratedFailures::PATH)
}

fn write(path: &Path, text: &str) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    atomic_file::replace(path, text.as_bytes())
}
