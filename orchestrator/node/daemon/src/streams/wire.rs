//! What is said on a `podium-streams/1` session: one [`StreamRequest`], one [`StreamResponse`], then [`ClientFrame`] and [`ServerFrame`] until it ended.
//!
//! Postcard in frames. A session is one log, one program or one connection to a port; a connection's bytes follow the answer as
//! they are, and so do those of an image of the operating system. Who asks has been checked by its key before.

use std::time::Duration;

use jiff::Timestamp;
use podium_api::Status;
use podium_api::machines::{BootLog, ImageArchive, LoadedImage, MachineCommand, MetricsEndpoint};
use podium_api::streams::{ExecExit, ExecRequest, LogOptions, TerminalSize};
use podium_types::OsImage;
use podium_types::kinds::metrics::summary::StatsDetail;
use serde::{Deserialize, Serialize};

use crate::machine_api::unfit;

/// A frame holds at most one part of a stream; the rest is names and arguments.
pub(super) const FRAME_BYTES: usize = 256 * 1024;
/// What is read of a stream at once.
pub(super) const PART_BYTES: usize = 32 * 1024;
/// How long the other end may take for a frame that it owes, and to take one.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);
/// How long the other end may take to accept input or output, which a user's process consumes at its own pace. The kubelet's idle
/// timeout for streams.
pub(super) const BACKPRESSURE_LIMIT: Duration = Duration::from_secs(4 * 60 * 60);

/// What a session is for. The order of variants and fields is the format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum StreamRequest {
    /// What a container has written.
    Logs { pod: Pod, options: LogParams },
    /// A program in a container.
    Exec { pod: Pod, program: ExecParams },
    /// A container's own program.
    Attach { pod: Pod, program: ExecParams },
    /// A port of a pod.
    Connect { pod: Pod, port: u16 },
    /// What a machine has said. Others are asked too, for what they have of it.
    MachineLog { machine: String, options: BootLog },
    /// How the machine is, as one part of output.
    MachineReport { machine: String },
    /// An image for its other slot. It is sent when it is asked for, and answered once more when it is there.
    MachineImage { machine: String, image: OsImage, bytes: u64 },
    /// A port at the pod's own address.
    Reach { pod: Pod, port: u16 },
    /// What a container has written to one of its outputs.
    LogsOf { pod: Pod, options: LogParams, errors: bool },
    /// What the machine and its pods use, as output in JSON.
    MachineUsage { machine: String, depth: StatsDetail },
    /// What an administrator wants of the machine; its answer is output in JSON.
    MachineOrder { machine: String, order: MachineCommand },
    /// The files of the audit log that the machine has, as output.
    MachineAudit { machine: String },
    /// Images for its containers. The archive is sent as an image for its other slot is.
    MachineArchive { machine: String, archive: ImageArchive },
    /// A page for Prometheus, as output.
    MachineMetrics { machine: String, page: MetricsEndpoint },
    /// A connection to its part in backups.
    MachineBackups { machine: String },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Pod {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) uid: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogParams {
    container: String,
    follow: bool,
    previous: bool,
    /// Nanoseconds since 1970.
    since: Option<i128>,
    tail_lines: Option<u64>,
    timestamps: bool,
    limit_bytes: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ExecParams {
    container: String,
    command: Vec<String>,
    stdin: bool,
    stdout: bool,
    stderr: bool,
    tty: bool,
}

/// Whether the session goes on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum StreamResponse {
    /// It does. Of an image: it is to be sent.
    Open,
    /// As the API says it.
    Refused { code: u16, message: String },
    /// The checks that an image has failed: reason, message and field of each.
    Unfit { message: String, causes: Vec<(String, String, String)> },
    /// The image is in its slot.
    Taken,
    /// These were in the archive.
    Loaded(Vec<LoadedImage>),
}

/// From who asks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ClientFrame {
    Input(Vec<u8>),
    InputEnd,
    Size { columns: u16, rows: u16 },
}

/// From the pod's node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ServerFrame {
    Output(Vec<u8>),
    Errors(Vec<u8>),
    /// Nothing comes after it.
    Ended(StreamExit),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum StreamExit {
    /// Of a log.
    Complete,
    Code(i32),
    Failed(String),
}

impl From<LogOptions> for LogParams {
    fn from(options: LogOptions) -> Self {
        // One output is asked for in another way.
        let LogOptions {
            container,
            follow,
            previous,
            since,
            tail_lines,
            timestamps,
            limit_bytes,
            output: _,
        } = options;
        let since = since.map(Timestamp::as_nanosecond);
        Self { container, follow, previous, since, tail_lines, timestamps, limit_bytes }
    }
}

impl From<LogParams> for LogOptions {
    fn from(logs: LogParams) -> Self {
        let LogParams { container, follow, previous, since, tail_lines, timestamps, limit_bytes } =
            logs;
        let since = since.and_then(|since| Timestamp::from_nanosecond(since).ok());
        let output = None;
        Self { container, follow, previous, since, tail_lines, timestamps, limit_bytes, output }
    }
}

impl From<ExecRequest> for ExecParams {
    fn from(request: ExecRequest) -> Self {
        let ExecRequest { container, command, stdin, stdout, stderr, tty } = request;
        Self { container, command, stdin, stdout, stderr, tty }
    }
}

impl From<ExecParams> for ExecRequest {
    fn from(program: ExecParams) -> Self {
        let ExecParams { container, command, stdin, stdout, stderr, tty } = program;
        Self { container, command, stdin, stdout, stderr, tty }
    }
}

impl From<Status> for StreamResponse {
    fn from(status: Status) -> Self {
        match status.code {
            422 => Self::Unfit { message: status.message, causes: status.details.causes },
            code => Self::Refused { code, message: status.message },
        }
    }
}

impl StreamResponse {
    /// The refusal as the API gives it on.
    pub(super) fn accepted(self) -> Result<(), Status> {
        match self {
            Self::Open | Self::Taken | Self::Loaded(_) => Ok(()),
            Self::Refused { code: 400, message } => Err(Status::bad_request(message)),
            Self::Refused { code: 503, message } => Err(Status::service_unavailable(message)),
            Self::Unfit { message, causes } => Err(unfit(message, causes)),
            Self::Refused { message, .. } => Err(Status::internal(message)),
        }
    }
}

impl From<ExecExit> for StreamExit {
    fn from(exit: ExecExit) -> Self {
        match exit {
            ExecExit::Code(code) => Self::Code(code),
            ExecExit::Failed(message) => Self::Failed(message),
        }
    }
}

impl From<StreamExit> for ExecExit {
    fn from(end: StreamExit) -> Self {
        match end {
            StreamExit::Code(code) => Self::Code(code),
            StreamExit::Failed(message) => Self::Failed(message),
            StreamExit::Complete => Self::Failed("the node answered about a log".to_owned()),
        }
    }
}

impl From<TerminalSize> for ClientFrame {
    fn from(size: TerminalSize) -> Self {
        Self::Size { columns: size.columns, rows: size.rows }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_streams_format_matches_its_fixtures() {
        podium_formats::Format::new("peer-streams", 1)
            .postcard::<StreamRequest>("request")
            .postcard::<StreamResponse>("response")
            .postcard::<ClientFrame>("input")
            .postcard::<ServerFrame>("output")
            .check();
    }
}
