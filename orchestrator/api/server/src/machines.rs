//! Interface through which the API server reaches machines, to read their logs and status and to change their images
//! and config. The `node` daemon handles requests for its own machine, and forwards the others to the target machine.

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

/// The parameters of an OS image upload.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OsImageUpload {
    pub image: OsImage,
    /// The losses for which the machine does not refuse the image, as in a ClusterUpgrade.
    pub accepted_losses: Vec<String>,
}

/// Backend of the Machine subresources. Requests are already authorized.
pub trait MachineStreams: Send + Sync {
    /// `machines/<name>/log`. If the machine is unreachable, returns the copy that its peers hold.
    fn log<'a>(
        &'a self,
        machine: &'a str,
        options: BootLog,
    ) -> BoxFuture<'a, Result<BoxStream<'static, io::Result<Bytes>>, Status>>;

    /// `machines/<name>/audit`: the output of [`crate::audit::files::read`] on that machine.
    fn audit<'a>(
        &'a self,
        machine: &'a str,
    ) -> BoxFuture<'a, Result<BoxStream<'static, io::Result<Bytes>>, Status>>;

    /// `machines/<name>/report`: `podium_init::protocol::Status` as JSON, which holds no secret.
    fn report<'a>(&'a self, machine: &'a str) -> BoxFuture<'a, Result<Value, Status>>;

    /// Returns the resource usage of a machine and its pods, with a short timeout.
    fn usage<'a>(
        &'a self,
        machine: &'a str,
        depth: StatsDetail,
    ) -> BoxFuture<'a, Result<Summary, Status>>;

    /// Returns one of a machine's Prometheus endpoints.
    fn metrics<'a>(
        &'a self,
        machine: &'a str,
        _page: MetricsEndpoint,
    ) -> BoxFuture<'a, Result<BoxStream<'static, io::Result<Bytes>>, Status>> {
        Box::pin(async move {
            Err(Status::path_not_found(format!("metrics are not available for machine {machine}")))
        })
    }

    /// POST `machines/<name>/image`: verifies an OS image and writes it to the inactive slot. Fails with 422 and one
    /// cause per problem ([`Status::refused_image`]). Checks that do not need the image run before `body` is read, so a
    /// client that expects `100 Continue` uploads nothing.
    fn take_image<'a>(
        &'a self,
        machine: &'a str,
        upload: OsImageUpload,
        bytes: u64,
        body: ImageBody,
    ) -> BoxFuture<'a, Result<(), Status>>;

    /// POST `machines/<name>/containerimages`: loads an image archive and returns its images. Fails with 400 and the
    /// machine's reason. Lack of disk space is detected before `body` is read.
    fn load_images<'a>(
        &'a self,
        machine: &'a str,
        archive: ImageArchive,
        body: ImageBody,
    ) -> BoxFuture<'a, Result<Vec<LoadedImage>, Status>>;

    /// `machines/<name>/inspect` and `capture`.
    fn inspect<'a>(
        &'a self,
        machine: &'a str,
        _inspection: Inspection,
    ) -> BoxFuture<'a, Result<BoxStream<'static, io::Result<Bytes>>, Status>> {
        Box::pin(async move {
            Err(Status::path_not_found(format!("machine {machine} cannot be inspected")))
        })
    }

    /// Opens a backup session for one volume or for the machine's copy of the cluster state. Not exposed through the
    /// API.
    fn backups<'a>(&'a self, machine: &'a str) -> BoxFuture<'a, Result<Connection, Status>> {
        Box::pin(async move {
            Err(Status::path_not_found(format!("backups are not available on machine {machine}")))
        })
    }

    /// `machines/<name>/config` and `reset`. Fails with 400 and the machine's reason if it rejects the command.
    fn order<'a>(
        &'a self,
        machine: &'a str,
        order: MachineCommand,
    ) -> BoxFuture<'a, Result<Value, Status>>;
}

/// A look into a machine's kernel. Variant and field order is part of the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Inspection {
    /// The table with this name, as JSON with `columns` and `rows`.
    Table(String),
    /// Packets in pcap format, until the time or the count is reached.
    Capture {
        link: Option<String>,
        host: Option<String>,
        port: Option<u16>,
        seconds: u32,
        count: u32,
    },
}

/// A machine's metrics endpoints. The variant order is part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetricsEndpoint {
    /// `metrics`: kubelet-compatible metrics.
    Agent,
    /// `metrics/cadvisor`: cAdvisor-compatible metrics.
    Containers,
    /// `metrics/node`: node-exporter-compatible metrics.
    Machine,
    /// `metrics/dns`: CoreDNS-compatible metrics.
    Names,
    /// `metrics/gateway`: Ingress and Gateway request metrics.
    Gateway,
    /// `logs/gateway.log`: the recent access log. Permission to read metrics does not cover it.
    GatewayLog,
}

/// An administrator's command to a machine. Variant and field order is part of the wire format.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineCommand {
    /// Return the machine config, including secrets, and a list of what the machine cannot reach under that config.
    ShowConfig,
    /// Apply a machine config provisionally; it is rolled back unless confirmed. The response lists the changed fields.
    TryConfig {
        /// The machine config, as YAML.
        text: String,
        /// Time until rollback, unless the config is confirmed.
        seconds: u32,
        /// Validate without applying.
        dry_run: bool,
    },
    /// Confirm the provisionally applied config, so that it is not rolled back.
    KeepConfig {
        /// The digest returned by [`MachineCommand::TryConfig`].
        digest: String,
    },
    /// Wipe data and reboot.
    Reset {
        /// The data to wipe: `images`, `state` or `all`.
        what: String,
    },
    /// List the loaded container images.
    ShowImages,
    /// Unpin a loaded image so that it can be garbage-collected.
    UnloadImage {
        /// The image reference, as in a pod spec.
        name: String,
    },
    /// List packets that the packet filter dropped recently.
    ShowDrops,
    /// Return a voter's quorum report, after a recovery without the `lost` voters if they are given.
    Recover { lost: Option<String> },
}

impl std::fmt::Debug for MachineCommand {
    /// Omits the config, which contains secrets.
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::ShowConfig => write!(out, "show"),
            Self::TryConfig { text, seconds, dry_run } => {
                write!(out, "try {} bytes for {seconds} s, dry: {dry_run}", text.len())
            }
            Self::KeepConfig { digest } => write!(out, "keep {digest}"),
            Self::Reset { what } => write!(out, "reset {what}"),
            Self::ShowDrops => write!(out, "show drops"),
            Self::Recover { lost } => write!(out, "recover without {lost:?}"),
            Self::ShowImages => write!(out, "show images"),
            Self::UnloadImage { name } => write!(out, "unload {name}"),
        }
    }
}

/// A container image archive, as written by `docker save`. Field order is part of the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageArchive {
    /// Archive size.
    pub bytes: u64,
    /// Overrides the name of the archive's only image.
    pub name: Option<String>,
}

/// An image loaded from an archive. Field order is part of the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadedImage {
    /// Fully qualified name, such as `docker.io/library/app:1`.
    pub name: String,
    /// The digest shown in a pod's `imageID`.
    pub digest: String,
    /// Size within the archive.
    pub bytes: u64,
}

/// A streamed image upload.
pub type ImageBody = BoxStream<'static, io::Result<Bytes>>;

/// Options for reading a machine's log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootLog {
    /// 0 is the current boot, -1 the previous one, and so on.
    pub boot: i32,
    /// Stream new lines.
    pub follow: bool,
    /// Return only this many lines from the end of the log.
    pub tail_lines: Option<u64>,
}
