//! Machine subresource backend for the API server: logs, status reports, image uploads and config changes.
//!
//! A voter's API server calls [`Machines`], which dispatches to this machine ([`local`]) or to another over
//! `podium-streams/1` ([`crate::streams`]). The log of an unreachable machine is fetched from the peers that replicate
//! it (`podium_node_telemetry::crash_log`).

mod capture;
pub(crate) mod commands;
mod connectivity;
mod host_files;
mod image_import;
mod inspection;
pub(crate) mod local;

use std::future::ready;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt as _};
use podium_api::Status;
use podium_api::machines::{
    BootLog, ImageArchive, ImageBody, Inspection, LoadedImage, MachineCommand, MachineStreams,
    MetricsEndpoint, OsImageUpload,
};
use podium_api::streams::Connection;
use podium_node_common::peer_session;
use podium_node_telemetry::crash_log::replica_candidates;
use podium_peer::{Peers, Protocol};
use podium_types::kinds::metrics::summary::{StatsDetail, Summary};
use podium_uplink::machine_directory::MachineDirectory;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsStream;

use crate::streams::remote;

/// Number of peers to query for a machine's replicated log: the two that hold its replicas, and the next two in case of
/// a failure or membership change.
const LOG_HOLDERS_MAX: usize = 4;

/// Timeout for usage and metrics requests. They take milliseconds, and a caller that queries many machines waits for
/// the slowest.
const STATS_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for usage requests with a disk scan, which takes seconds per pod with many files.
const DISK_SCAN_TIMEOUT: Duration = Duration::from_secs(60);

/// Routes machine API requests to the local machine or to any other machine of the cluster.
pub(crate) struct Machines {
    /// This machine's name.
    pub(crate) name: String,
    /// The machine API of the local machine.
    pub(crate) local: Arc<dyn MachineStreams>,
    /// Connections to the other machines.
    pub(crate) peers: Arc<Peers>,
    /// The other machines' identity keys.
    pub(crate) directory: watch::Receiver<MachineDirectory>,
}

impl Machines {
    async fn open(&self, machine: &str) -> Result<TlsStream<TcpStream>, Status> {
        let opened =
            peer_session::open(&self.peers, &self.directory, machine, Protocol::Streams).await;
        opened.map_err(|reason| {
            Status::service_unavailable(format!("{machine} cannot be reached: {reason}"))
        })
    }

    /// Fetches a machine's log from `holder`, which is that machine or a peer that replicates its log.
    async fn log_at(
        &self,
        holder: &str,
        machine: &str,
        options: BootLog,
    ) -> Result<BoxStream<'static, io::Result<Bytes>>, Status> {
        if holder == self.name {
            self.local.log(machine, options).await
        } else {
            remote::machine_log(self.open(holder).await?, machine, options).await
        }
    }
}

impl MachineStreams for Machines {
    /// Reads the machine's log, or a peer's replica of it if the machine is unreachable.
    fn log<'a>(
        &'a self,
        machine: &'a str,
        options: BootLog,
    ) -> BoxFuture<'a, Result<BoxStream<'static, io::Result<Bytes>>, Status>> {
        Box::pin(async move {
            let unavailable = match self.log_at(machine, machine, options).await {
                Err(status) if status.code == 503 => status,
                result => return result,
            };
            let holders: Vec<String> = replica_candidates(machine, &self.directory.borrow())
                .take(LOG_HOLDERS_MAX)
                .map(str::to_owned)
                .collect();
            for holder in holders {
                if let Ok(log) = self.log_at(&holder, machine, options).await {
                    let notice =
                        format!("-- {}; this is what {holder} has of it\n", unavailable.message);
                    return Ok(stream::once(ready(Ok(Bytes::from(notice)))).chain(log).boxed());
                }
            }
            Err(unavailable)
        })
    }

    fn audit<'a>(
        &'a self,
        machine: &'a str,
    ) -> BoxFuture<'a, Result<BoxStream<'static, io::Result<Bytes>>, Status>> {
        Box::pin(async move {
            if machine == self.name {
                return self.local.audit(machine).await;
            }
            remote::machine_audit(self.open(machine).await?, machine).await
        })
    }

    fn inspect<'a>(
        &'a self,
        machine: &'a str,
        inspection: Inspection,
    ) -> BoxFuture<'a, Result<BoxStream<'static, io::Result<Bytes>>, Status>> {
        Box::pin(async move {
            if machine == self.name {
                return self.local.inspect(machine, inspection).await;
            }
            remote::inspect_machine(self.open(machine).await?, machine, inspection).await
        })
    }

    fn report<'a>(&'a self, machine: &'a str) -> BoxFuture<'a, Result<Value, Status>> {
        Box::pin(async move {
            if machine == self.name {
                return self.local.report(machine).await;
            }
            remote::machine_report(self.open(machine).await?, machine).await
        })
    }

    fn order<'a>(
        &'a self,
        machine: &'a str,
        order: MachineCommand,
    ) -> BoxFuture<'a, Result<Value, Status>> {
        Box::pin(async move {
            if machine == self.name {
                return self.local.order(machine, order).await;
            }
            remote::machine_command(self.open(machine).await?, machine, order).await
        })
    }

    fn backups<'a>(&'a self, machine: &'a str) -> BoxFuture<'a, Result<Connection, Status>> {
        Box::pin(async move {
            if machine == self.name {
                return self.local.backups(machine).await;
            }
            remote::machine_backups(self.open(machine).await?, machine).await
        })
    }

    fn usage<'a>(
        &'a self,
        machine: &'a str,
        depth: StatsDetail,
    ) -> BoxFuture<'a, Result<Summary, Status>> {
        Box::pin(async move {
            if machine == self.name {
                return self.local.usage(machine, depth).await;
            }
            let fetch =
                async { remote::machine_usage(self.open(machine).await?, machine, depth).await };
            let timed_out = || {
                Status::service_unavailable(format!(
                    "timed out fetching resource usage from {machine}"
                ))
            };
            let limit = if depth == StatsDetail::Load { STATS_TIMEOUT } else { DISK_SCAN_TIMEOUT };
            tokio::time::timeout(limit, fetch).await.map_err(|_| timed_out())?
        })
    }

    fn load_images<'a>(
        &'a self,
        machine: &'a str,
        archive: ImageArchive,
        body: ImageBody,
    ) -> BoxFuture<'a, Result<Vec<LoadedImage>, Status>> {
        Box::pin(async move {
            if machine == self.name {
                return self.local.load_images(machine, archive, body).await;
            }
            remote::machine_archive(self.open(machine).await?, machine, archive, body).await
        })
    }

    fn metrics<'a>(
        &'a self,
        machine: &'a str,
        endpoint: MetricsEndpoint,
    ) -> BoxFuture<'a, Result<BoxStream<'static, io::Result<Bytes>>, Status>> {
        Box::pin(async move {
            if machine == self.name {
                return self.local.metrics(machine, endpoint).await;
            }
            let fetch = async {
                remote::machine_metrics(self.open(machine).await?, machine, endpoint).await
            };
            let timed_out = || {
                Status::service_unavailable(format!("timed out fetching metrics from {machine}"))
            };
            tokio::time::timeout(STATS_TIMEOUT, fetch).await.map_err(|_| timed_out())?
        })
    }

    fn take_image<'a>(
        &'a self,
        machine: &'a str,
        upload: OsImageUpload,
        bytes: u64,
        body: ImageBody,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if machine == self.name {
                return self.local.take_image(machine, upload, bytes, body).await;
            }
            remote::machine_image(self.open(machine).await?, machine, upload, bytes, body).await
        })
    }
}

/// The 422 status for a rejected image, with the reason, message and field of each cause.
pub(crate) fn image_rejected(message: String, causes: Vec<(String, String, String)>) -> Status {
    let mut status = Status::bad_request(message);
    (status.code, status.reason, status.details.causes) = (422, "Invalid", causes);
    status
}
