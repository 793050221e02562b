//! The part that `podium undelete`, `podium backup restore KIND/NAME`, `podium cluster import` and `podium volume move`
//! share: shows the plan, asks, restores and reports.

mod client;
pub(super) mod discovery;
pub(super) mod report;
mod requests;

use anyhow::Context as _;
use clap::Args;
use futures::FutureExt as _;
use podium_client::exit::ExitReason;
use podium_restore::trash::Leftover;
use podium_restore::{Input, Options, Outcome, RestoreError, Selector, State, restore};

use crate::confirm::Confirmation;
use crate::progress;
pub(super) use client::{Client, DataSource, NoData};

#[derive(Debug, Args)]
pub(super) struct SelectionArgs {
    /// Objects to restore, such as `namespace/shop` or `pvc/data`, with their contents and dependents.
    #[arg(id = "objects", value_name = "KIND/NAME")]
    pub(super) objects: Vec<Selector>,
    /// Namespace of the objects. Needed if several namespaces have a match.
    #[arg(long, short)]
    pub(super) namespace: Option<String>,
    /// Restore one object or namespace under this name.
    #[arg(long = "as", value_name = "NAME", requires = "objects")]
    new_name: Option<String>,
    /// Give a claim whose data is not available a new, empty volume.
    #[arg(long, hide_short_help = true)]
    pub(super) empty_volumes: bool,
}

#[derive(Debug, Clone, Args)]
pub(super) struct RunArgs {
    /// Move objects in the way to the trash, and restart the pods that use them.
    #[arg(long)]
    pub(super) replace: bool,
    /// Leave out these objects.
    #[arg(long, value_name = "KIND/NAME", value_delimiter = ',')]
    pub(super) skip: Vec<Selector>,
    /// Start no pods and suspend CronJobs until `podium cluster resume`.
    #[arg(long)]
    pub(super) paused: bool,
    /// Show what would be created, and change nothing.
    #[arg(long)]
    pub(super) dry_run: bool,
    #[command(flatten)]
    pub(super) confirmation: Confirmation,
}

impl SelectionArgs {
    pub(super) fn to_options(&self) -> anyhow::Result<Options> {
        if self.new_name.is_some() && self.objects.len() > 1 {
            return Err(ExitReason::Usage.because("--as takes a single object"));
        }
        Ok(Options {
            new_name: self.new_name.clone(),
            empty_volumes: self.empty_volumes,
            ..Options::default()
        })
    }
}

impl RunArgs {
    /// Restores the objects, and returns their final states, or the plan of a dry run.
    pub(super) fn restore_objects(
        &self,
        client: &Client<'_>,
        input: Input<'_>,
        options: Options,
    ) -> anyhow::Result<Outcome> {
        let options = Options {
            paused: self.paused,
            replace: self.replace,
            skip: self.skip.clone(),
            ..options
        };
        if self.dry_run {
            return plan(client, input, &options);
        }
        client.show_next_plan();
        if !self.confirmation.is_given() {
            let Outcome { items, leftovers, .. } = plan(client, input, &options)?;
            let obsolete = leftovers
                .iter()
                .filter(|leftover| matches!(leftover, Leftover::Obsolete { is_removed: true, .. }));
            let replaced =
                items.iter().filter(|item| item.state == State::Replace).count() + obsolete.count();
            let pending = items.iter().filter(|item| item.is_pending()).count();
            if replaced > 0 {
                self.confirmation.require(&format!(
        "Move {replaced} objects to the trash, restart their pods, and restore {pending} objects?"
    ))?;
            } else if pending > 0 {
                self.confirmation.require(&format!("Create {pending} objects?"))?;
            }
        }
        let result = progress::during("restoring", || finish(restore(client, input, &options)));
        if client.has_written() {
            result.context("the restore has not finished; run the same command again to continue")
        } else {
            result
        }
    }
}

pub(super) fn plan(
    client: &Client<'_>,
    input: Input<'_>,
    options: &Options,
) -> anyhow::Result<Outcome> {
    let options = Options { dry_run: true, ..options.clone() };
    progress::during("comparing with the cluster", || finish(restore(client, input, &options)))
}

/// Runs a future that uses only [`Client`], whose requests block.
pub(super) fn finish<T>(
    future: impl Future<Output = Result<T, RestoreError>>,
) -> anyhow::Result<T> {
    future.now_or_never().context("a blocking request did not complete")?.map_err(add_exit_code)
}

/// Converts a restore error into one that carries the CLI's exit code.
pub(super) fn add_exit_code(error: RestoreError) -> anyhow::Error {
    let reason = match error {
        RestoreError::NotFound { .. } | RestoreError::Rejected { code: 404, .. } => {
            ExitReason::NotFound
        }
        RestoreError::AmbiguousName { .. }
        | RestoreError::AmbiguousId(_)
        | RestoreError::AmbiguousDeletion { .. } => ExitReason::Usage,
        RestoreError::Rejected { code: 401 | 403, .. } => ExitReason::Denied,
        RestoreError::Rejected { code: 503, .. } => ExitReason::Trouble,
        RestoreError::StillDeleting(_) => ExitReason::Late,
        _ => ExitReason::Failed,
    };
    reason.because(error.to_string())
}
