//! What is asked of the machines themselves: what they said, how they are, and to take a new image or config. The API
//! asks, the node answers for its own machine and passes the question on to others.

use std::io;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use podium_types::OsImage;
use podium_types::kinds::metrics::summary::{StatsDetail, Summary};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::status::Status;
use crate::streams::Connection;

/// What is asked of a machine beside its objects: subresources of Machine. The API has asked the authorizer before it calls.
pub trait MachineStreams: Send + Sync {
    /// `machines/<name>/log`. Of a machine that does not answer, what others have of it.
    fn log<'a>(
        &'a self,
        machine: &'a str,
        options: BootLog,
    ) -> BoxFuture<'a, Result<BoxStream<'static, io::Result<Bytes>>, Status>>;

    /// `machines/<name>/audit`: what [`crate::audit::files::read`] finds there.
    fn audit<'a>(
        &'a self,
        machine: &'a str,
    ) -> BoxFuture<'a, Result<BoxStream<'static, io::Result<Bytes>>, Status>>;

    /// `machines/<name>/report`: `podium_init::protocol::Status` as JSON, which holds no secret.
    fn report<'a>(&'a self, machine: &'a str) -> BoxFuture<'a, Result<Value, Status>>;

    /// What a machine and its pods use. One that does not say soon is given up.
    fn usage<'a>(
        &'a self,
        machine: &'a str,
        depth: StatsDetail,
    ) -> BoxFuture<'a, Result<Summary, Status>>;

    /// One of a machine's pages for Prometheus.
    fn metrics<'a>(
        &'a self,
        machine: &'a str,
        _page: MetricsEndpoint,
    ) -> BoxFuture<'a, Result<BoxStream<'static, io::Result<Bytes>>, Status>> {
        Box::pin(async move { Err(Status::nothing_there(format!("{machine} has no metrics"))) })
    }

    /// `machines/<name>/image`, POST: checks an image and puts it into the machine's other slot. 422 with a cause for each refusal
    /// ([`Status::refused_image`]). What can be refused without the image is refused before `body` is read: a client that waits to be
    /// asked for it sends nothing then.
    fn take_image<'a>(
        &'a self,
        machine: &'a str,
        image: OsImage,
        bytes: u64,
        body: ImageBody,
    ) -> BoxFuture<'a, Result<(), Status>>;

    /// `machines/<name>/containerimages`, POST: takes the images of an archive, and says which they are. 400 with the machine's reason
    /// for one that it does not take; for one that it has no room for, before `body` is read.
    fn load_images<'a>(
        &'a self,
        machine: &'a str,
        archive: ImageArchive,
        body: ImageBody,
    ) -> BoxFuture<'a, Result<Vec<LoadedImage>, Status>>;

    /// A session with the machine about one volume of a backup, or its copy of the state. No request of the API leads here.
    fn backups<'a>(&'a self, machine: &'a str) -> BoxFuture<'a, Result<Connection, Status>> {
        Box::pin(async move { Err(Status::nothing_there(format!("{machine} keeps no backups"))) })
    }

    /// `machines/<name>/config` and `reset`. 400 with the machine's reason for what it does not do.
    fn order<'a>(
        &'a self,
        machine: &'a str,
        order: MachineCommand,
    ) -> BoxFuture<'a, Result<Value, Status>>;
}

/// Whose names the metrics of a machine have. The order of variants is a format between machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetricsEndpoint {
    /// `metrics`: kubelet's.
    Agent,
    /// `metrics/cadvisor`: cAdvisor's.
    Containers,
    /// `metrics/node`: node-exporter's.
    Machine,
    /// `metrics/dns`: CoreDNS'.
    Names,
    /// `metrics/gateway`: of the requests that have come for Ingresses and Gateways.
    Gateway,
    /// `logs/gateway.log`: the last of them, a line each. No metrics, and not for all who may read those.
    GatewayLog,
}

/// What an administrator wants of a machine. The order of variants and fields is a format between machines.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineCommand {
    /// Its config with all secrets, and what it does not reach by it.
    ShowConfig,
    /// To run with another config for a while. The answer has the fields that differ.
    TryConfig {
        /// YAML.
        text: String,
        /// After so long it goes back, unless it is told to keep it.
        seconds: u32,
        /// Only to say whether it would.
        dry_run: bool,
    },
    /// To keep the config that it tries.
    KeepConfig {
        /// Which, as the answer to [`MachineCommand::TryConfig`] has called it.
        digest: String,
    },
    /// To forget something, and to reboot.
    Reset {
        /// `images`, `state` or `all`.
        what: String,
    },
    /// The images of containers that were loaded.
    ShowImages,
    /// To keep one of them no longer than any other.
    UnloadImage {
        /// As a pod names it.
        name: String,
    },
    /// What its filter has dropped lately.
    ShowDrops,
}

impl std::fmt::Debug for MachineCommand {
    /// Without the config, which has secrets.
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::ShowConfig => write!(out, "show"),
            Self::TryConfig { text, seconds, dry_run } => {
                write!(out, "try {} bytes for {seconds} s, dry: {dry_run}", text.len())
            }
            Self::KeepConfig { digest } => write!(out, "keep {digest}"),
            Self::Reset { what } => write!(out, "reset {what}"),
            Self::ShowDrops => write!(out, "show drops"),
            Self::ShowImages => write!(out, "show images"),
            Self::UnloadImage { name } => write!(out, "unload {name}"),
        }
    }
}

/// A file with images of containers, as `docker save` writes it. The order of fields is a format between machines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageArchive {
    /// How long it is.
    pub bytes: u64,
    /// What its only image is to be called, instead of what the file says.
    pub name: Option<String>,
}

/// An image that has come in such a file. The order of fields is a format between machines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadedImage {
    /// In full: `docker.io/library/app:1`.
    pub name: String,
    /// What a pod's `imageID` shows.
    pub digest: String,
    /// What it took in the file.
    pub bytes: u64,
}

/// An image, as it comes.
pub type ImageBody = BoxStream<'static, io::Result<Bytes>>;

/// Which part of what a machine has said.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootLog {
    /// 0: since it booted; -1: the boot before, and so on.
    pub boot: i32,
    /// Go on as lines come.
    pub follow: bool,
    /// Only this many lines from the end.
    pub tail_lines: Option<u64>,
}
