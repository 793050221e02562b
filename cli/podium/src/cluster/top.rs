//! `podium top`: shows problems and node and pod resource usage, live on a terminal and once otherwise.
//!
//! [`snapshot`] queries the cluster, [`render`] renders it without I/O, and [`live`] drives the terminal.

use std::io::IsTerminal as _;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use crate::connect::ClusterArgs;
use crate::duration;
use crate::output;
use snapshot::{ClusterSnapshot, SortOrder};

mod live;
mod render;
mod snapshot;

/// Options of `podium top`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Show only this namespace. Defaults to all namespaces, or the context's if you cannot list all.
    #[arg(long, short)]
    namespace: Option<String>,
    #[command(flatten)]
    _all: super::AllNamespaces,
    /// Sort key. Unhealthy objects are always listed first.
    #[arg(long, value_enum, default_value = "cpu")]
    sort: SortOrder,
    /// Refresh interval. Defaults to 2s.
    #[arg(long, value_name = "DURATION", default_value = "2", hide_default_value = true)]
    #[arg(value_parser = duration::parse_with_default_unit(duration::SECOND, 1..=duration::HOUR))]
    interval: Duration,
    /// Print once and exit, even on a terminal.
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let api = options.cluster.api(dir)?;
    let namespace = options.namespace.clone();
    let mut snapshot = ClusterSnapshot::read(&api, namespace.as_deref())?;
    let is_interactive = std::io::stdout().is_terminal()
        && std::io::stdin().is_terminal()
        && std::env::var_os("TERM").is_none_or(|term| term != "dumb");
    if is_interactive && !options.once && !output::is_structured() {
        let refresh = move || ClusterSnapshot::read(&api, namespace.as_deref());
        return live::show(snapshot, options.sort, options.interval, refresh);
    }
    snapshot.sort(options.sort);
    output::print_result(&json!(snapshot), render::render_all(&snapshot).join("\n"))
}
