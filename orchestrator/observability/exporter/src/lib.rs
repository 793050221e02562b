//! Sends the logs of this machine and its pods, and the spans of its API, to whom the TelemetryExport names.
//!
//! ```text
//!   files of shims ──┐                     ┌─► otlp ────► a receiver
//!   flight recorder ─┴─► reader ─ a batch ─┤                  ▲
//!                          ▲               └─► syslog ─► …    └── otlp ◄── spans
//!                      bookmarks ◄── when the batch was taken
//! ```
//!
//! The files are the queue. Each receiver has a reader and bookmarks of its own, and one batch in memory.
//!
//! # Invariants
//!
//! - Nobody waits for a receiver but who sends to it.
//! - A bookmark on the disk is never ahead of what was taken, or refused for good. So a line may come twice, and one that is still in
//!   its file is not left out.
//! - Without a TelemetryExport none of this runs.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod config;
mod delivery;
mod otlp;
mod reader;
mod syslog;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use podium_telemetry::spans::Spans;
use serde_json::Value;

pub use config::ExportConfig;
pub use delivery::StatsByReceiver;

/// What the node knows of the cluster.
pub trait Cluster: Send + Sync {
    /// The pod of this name, while there is one.
    fn pod(&self, namespace: &str, name: &str) -> Option<Value>;

    /// The cluster IP of a Service.
    fn service(&self, namespace: &str, name: &str) -> Option<IpAddr>;
}

/// Where things are on the disk.
#[derive(Debug, Clone)]
pub struct LogDirs {
    /// The logs of pods.
    pub pods: PathBuf,
    /// Where they go when their pod is deleted.
    pub deleted_pods: PathBuf,
    /// The flight recorder.
    pub recorder: PathBuf,
    /// How far each receiver has got.
    pub bookmarks: PathBuf,
}

/// See the crate.
pub struct Exporter {
    /// This machine's name.
    pub node: String,
    /// What it reads and writes.
    pub folders: LogDirs,
    /// The authorities of the machine's config, in PEM; they count as public ones.
    pub own_authorities: String,
    /// Whose pods, and whose Services.
    pub cluster: Arc<dyn Cluster>,
    /// Where the API leaves its spans.
    pub spans: Arc<Spans>,
    /// What has come of it.
    pub tallies: StatsByReceiver,
}
