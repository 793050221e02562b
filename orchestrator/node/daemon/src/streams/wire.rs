//! Wire format of `podium-streams/1`: one [`StreamRequest`], one [`StreamResponse`], then [`ClientFrame`]s and
//! [`ServerFrame`]s until the stream ends.
//!
//! Messages are framed postcard. A session carries one log, one process or one port connection. Connection and OS image
//! bytes follow the response unframed. The client is authenticated by its key beforehand.

use std::time::Duration;

use jiff::Timestamp;
use podium_api::Status;
use podium_api::machines::{
    BootLog, ImageArchive, Inspection, LoadedImage, MachineCommand, MetricsEndpoint,
};
use podium_api::streams::{ExecExit, ExecRequest, LogOptions, TerminalSize};
use podium_types::OsImage;
use podium_types::kinds::metrics::summary::StatsDetail;
use serde::{Deserialize, Serialize};

use crate::machine_api::image_rejected;

/// Maximum frame size. A frame holds one stream chunk at most; the remainder is for names and arguments.
pub(super) const FRAME_BYTES: usize = 256 * 1024;
/// The read size for streams.
pub(super) const CHUNK_BYTES: usize = 32 * 1024;
/// Timeout for sending a frame or receiving an expected one.
pub(super) const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the other end may take to accept input or output, which a user's process consumes at its own pace. It
/// equals the kubelet's idle timeout for streams.
pub(super) const BACKPRESSURE_LIMIT: Duration = Duration::from_secs(4 * 60 * 60);

/// The first message of a session. The order of variants and fields defines the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum StreamRequest {
    /// Read a container's log.
    Logs { pod: Pod, options: LogParams },
    /// Run a command in a container.
    Exec { pod: Pod, program: ExecParams },
    /// Attach to a container's main process.
    Attach { pod: Pod, program: ExecParams },
    /// Connect to a port on a pod's loopback address.
    Connect { pod: Pod, port: u16 },
    /// Read a machine's log, from the machine itself or from a peer that replicates it.
    MachineLog { machine: String, options: BootLog },
    /// Read the machine's status report as one output chunk.
    MachineReport { machine: String },
    /// Upload an OS image to the inactive boot slot. The client sends the image when the server asks for it, and a
    /// second response follows once it is written.
    MachineImage { machine: String, image: OsImage, bytes: u64 },
    /// Connect to a port on the pod IP.
    Reach { pod: Pod, port: u16 },
    /// Read only the stdout or the stderr entries of a container's log.
    LogsOf { pod: Pod, options: LogParams, errors: bool },
    /// Read the resource usage of the machine and its pods as JSON output.
    MachineUsage { machine: String, depth: StatsDetail },
    /// Run an administrative command. The result is JSON output.
    MachineOrder { machine: String, order: MachineCommand },
    /// Read the machine's audit log files.
    MachineAudit { machine: String },
    /// Upload a container image archive, with the same exchange as for an OS image.
    MachineArchive { machine: String, archive: ImageArchive },
    /// Read a Prometheus endpoint.
    MachineMetrics { machine: String, page: MetricsEndpoint },
    /// Connect to the machine's backup agent.
    MachineBackups { machine: String },
    /// Read a table of the kernel, or capture packets.
    MachineInspection { machine: String, inspection: Inspection },
    /// Like `MachineImage`, with the losses that the administrator accepts.
    MachineImageWithLosses {
        machine: String,
        image: OsImage,
        bytes: u64,
        accepted_losses: Vec<String>,
    },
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
    /// The time of the earliest log entry to return, in nanoseconds since the Unix epoch.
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

/// The server's response to a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum StreamResponse {
    /// The request was accepted. For an upload, the client now sends the file.
    Open,
    /// The request was rejected with this API status.
    Refused { code: u16, message: String },
    /// The OS image was rejected. Each cause is the reason, message and field of a failed check.
    Unfit { message: String, causes: Vec<(String, String, String)> },
    /// The OS image has been written to the inactive boot slot.
    Taken,
    /// The images loaded from the archive.
    Loaded(Vec<LoadedImage>),
}

/// A frame from the client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ClientFrame {
    Input(Vec<u8>),
    InputEnd,
    Size { columns: u16, rows: u16 },
}

/// A frame from the pod's node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ServerFrame {
    Output(Vec<u8>),
    Errors(Vec<u8>),
    /// The final frame.
    Ended(StreamExit),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum StreamExit {
    /// The log was sent completely.
    Complete,
    Code(i32),
    Failed(String),
}

impl From<LogOptions> for LogParams {
    fn from(options: LogOptions) -> Self {
        // Stream selection uses `StreamRequest::LogsOf` instead.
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
    /// Converts a rejection to an API status.
    pub(super) fn accepted(self) -> Result<(), Status> {
        match self {
            Self::Open | Self::Taken | Self::Loaded(_) => Ok(()),
            Self::Refused { code: 400, message } => Err(Status::bad_request(message)),
            Self::Refused { code: 503, message } => Err(Status::service_unavailable(message)),
            Self::Unfit { message, causes } => Err(image_rejected(message, causes)),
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
            StreamExit::Complete => Self::Failed(
                "protocol error: the node ended an exec stream without an exit code".to_owned(),
            ),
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
        podium_formats::Format::new("peer-streams", 4)
            .postcard::<StreamRequest>("request")
            .postcard::<StreamResponse>("response")
            .postcard::<ClientFrame>("input")
            .postcard::<ServerFrame>("output")
            .check();
    }
}
