//! Client side of `podium-streams/1`. Adapts a session with another node to the API server's stream types.

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use podium_api::Status;
use podium_api::machines::{
    BootLog, ImageArchive, ImageBody, Inspection, LoadedImage, MachineCommand, MetricsEndpoint,
    OsImageUpload,
};
use podium_api::streams::{
    Connection, ExecExit, ExecRequest, ExecSession, LogOptions, LogOutput, TerminalSize,
};
use podium_peer::frame::{self, FrameError};
use podium_types::kinds::metrics::summary::{StatsDetail, Summary};
use podium_types::object;
use podium_uplink::worker::Session;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, duplex, split,
};
use tokio::sync::{mpsc, oneshot};

use super::wire::{
    BACKPRESSURE_LIMIT, CHUNK_BYTES, ClientFrame, FRAME_BYTES, FRAME_TIMEOUT, Pod, ServerFrame,
    StreamExit, StreamRequest, StreamResponse,
};

/// Maximum number of chunks in a machine's status report, which is a few KiB.
const REPORT_PARTS_MAX: usize = 8;
/// Maximum number of chunks in a resource usage response, which takes about 1 KiB per pod and per container. A machine
/// config is no larger.
const USAGE_PARTS_MAX: usize = 64;
/// Maximum number of JSON objects and arrays in a response. Resource usage has about fifteen per pod and per container.
const OBJECTS_MAX: usize = 20_000;

/// Streams a pod's log from the remote node.
pub(crate) async fn logs(
    session: impl Session,
    pod: &Value,
    options: LogOptions,
) -> Result<BoxStream<'static, std::io::Result<Bytes>>, Status> {
    let Some(output) = options.output else {
        return Ok(stream_output(
            open(session, StreamRequest::Logs { pod: name(pod), options: options.into() }).await?,
        ));
    };
    let errors = output == LogOutput::Stderr;
    let stream_request = StreamRequest::LogsOf { pod: name(pod), options: options.into(), errors };
    Ok(stream_output(open_if_supported(session, stream_request).await?))
}

/// Streams the log of `machine` as stored on the remote machine.
pub(crate) async fn machine_log(
    session: impl Session,
    machine: &str,
    options: BootLog,
) -> Result<BoxStream<'static, std::io::Result<Bytes>>, Status> {
    let stream_request = StreamRequest::MachineLog { machine: machine.to_owned(), options };
    Ok(stream_output(open_if_supported(session, stream_request).await?))
}

/// Streams the remote machine's audit log.
pub(crate) async fn machine_audit(
    session: impl Session,
    machine: &str,
) -> Result<BoxStream<'static, std::io::Result<Bytes>>, Status> {
    Ok(stream_output(
        open_if_supported(session, StreamRequest::MachineAudit { machine: machine.to_owned() })
            .await?,
    ))
}

/// Streams a Prometheus endpoint of the remote machine without buffering.
pub(crate) async fn machine_metrics(
    session: impl Session,
    machine: &str,
    page: MetricsEndpoint,
) -> Result<BoxStream<'static, std::io::Result<Bytes>>, Status> {
    Ok(stream_output(
        open_if_supported(
            session,
            StreamRequest::MachineMetrics { machine: machine.to_owned(), page },
        )
        .await?,
    ))
}

/// Fetches the remote machine's status report.
pub(crate) async fn machine_report(session: impl Session, machine: &str) -> Result<Value, Status> {
    let stream_request = StreamRequest::MachineReport { machine: machine.to_owned() };
    fetch_json(session, stream_request, REPORT_PARTS_MAX).await
}

/// Sends an administrative command to the remote machine and returns the response.
pub(crate) async fn machine_command(
    session: impl Session,
    machine: &str,
    order: MachineCommand,
) -> Result<Value, Status> {
    fetch_json(
        session,
        StreamRequest::MachineOrder { machine: machine.to_owned(), order },
        USAGE_PARTS_MAX,
    )
    .await
}

/// Fetches the resource usage of the remote machine and its pods.
pub(crate) async fn machine_usage(
    session: impl Session,
    machine: &str,
    depth: StatsDetail,
) -> Result<Summary, Status> {
    fetch_json(
        session,
        StreamRequest::MachineUsage { machine: machine.to_owned(), depth },
        USAGE_PARTS_MAX,
    )
    .await
}

async fn fetch_json<T: DeserializeOwned>(
    session: impl Session,
    stream_request: StreamRequest,
    chunks_max: usize,
) -> Result<T, Status> {
    let text = stream_output(open_if_supported(session, stream_request).await?).take(chunks_max);
    let text: Vec<Bytes> = text.try_collect().await.map_err(Status::internal)?;
    // Limit amplification: two bytes of JSON can decode to half a KiB.
    if text.iter().flatten().filter(|byte| b"{[".contains(byte)).count() > OBJECTS_MAX {
        return Err(Status::internal("the machine's response has too many JSON objects"));
    }
    serde_json::from_slice(&text.concat()).map_err(Status::internal)
}

/// Uploads an OS image to the remote machine's boot slot. The body is not read if the request is rejected up front.
pub(crate) async fn machine_image(
    session: impl Session,
    machine: &str,
    OsImageUpload { image, accepted_losses }: OsImageUpload,
    bytes: u64,
    body: ImageBody,
) -> Result<(), Status> {
    let machine = machine.to_owned();
    // Version 0.4.0 knows only the first form.
    let stream_request = match accepted_losses.is_empty() {
        true => StreamRequest::MachineImage { machine, image, bytes },
        false => StreamRequest::MachineImageWithLosses { machine, image, bytes, accepted_losses },
    };
    upload(session, stream_request, body).await?.accepted()
}

/// Uploads a container image archive to the remote machine.
pub(crate) async fn machine_archive(
    session: impl Session,
    machine: &str,
    archive: ImageArchive,
    body: ImageBody,
) -> Result<Vec<LoadedImage>, Status> {
    let stream_request = StreamRequest::MachineArchive { machine: machine.to_owned(), archive };
    match upload(session, stream_request, body).await? {
        StreamResponse::Loaded(images) => Ok(images),
        other => other
            .accepted()
            .and(Err(Status::internal("the machine's response does not list the loaded images"))),
    }
}

/// Uploads a file if the server requests it, and returns the final response.
async fn upload(
    mut session: impl Session,
    stream_request: StreamRequest,
    mut body: ImageBody,
) -> Result<StreamResponse, Status> {
    frame::send(&mut session, &stream_request, FRAME_TIMEOUT)
        .await
        .map_err(to_unavailable_status)?;
    match await_response(&mut session).await? {
        StreamResponse::Open => {}
        response => return Ok(response),
    }
    let (mut incoming, mut outgoing) = split(session);
    let send = async {
        while let Some(chunk) = body.next().await {
            let chunk = match chunk {
                Ok(chunk) => chunk,
                Err(error) => return error,
            };
            // A server that rejects the upload stops reading and sends the reason.
            if outgoing.write_all(&chunk).await.is_err() {
                break;
            }
        }
        let _ = outgoing.flush().await;
        std::future::pending().await
    };
    tokio::select! {
        response = await_response(&mut incoming) => response,
        error = send => Err(Status::bad_request(format!("the image upload is incomplete: {error}"))),
    }
}

/// Waits for a response without a timeout: another upload may be ahead, and a slow disk takes minutes.
async fn await_response(incoming: &mut (impl AsyncRead + Unpin)) -> Result<StreamResponse, Status> {
    let response = frame::read(incoming, FRAME_BYTES).await.map_err(to_unavailable_status)?;
    postcard::from_bytes(&response).map_err(|error| to_unavailable_status(error.into()))
}

/// Streams the output frames that follow the response to a log request.
fn stream_output(session: impl Session) -> BoxStream<'static, std::io::Result<Bytes>> {
    let chunks = stream::unfold(Some(session), |session| async move {
        let mut session = session?;
        // No time limit: a log that is followed may be quiet for days.
        let chunk = frame::read(&mut session, FRAME_BYTES).await.and_then(decode);
        match chunk {
            Ok(ServerFrame::Output(bytes) | ServerFrame::Errors(bytes)) => {
                Some((Ok(Bytes::from(bytes)), Some(session)))
            }
            Ok(ServerFrame::Ended(StreamExit::Complete)) => None,
            Ok(ServerFrame::Ended(StreamExit::Failed(reason))) => {
                Some((Err(std::io::Error::other(reason)), None))
            }
            Ok(ServerFrame::Ended(StreamExit::Code(_))) => Some((
                Err(std::io::Error::other(
                    "protocol error: the node sent an exit code on a log stream",
                )),
                None,
            )),
            Err(error) => Some((Err(std::io::Error::other(error)), None)),
        }
    });
    chunks.boxed()
}

/// Runs a command in a pod on the remote node.
pub(crate) async fn exec(
    session: impl Session,
    pod: &Value,
    request: ExecRequest,
) -> Result<ExecSession, Status> {
    let stream_request = StreamRequest::Exec { pod: name(pod), program: request.clone().into() };
    Ok(exec_session(open(session, stream_request).await?, &request))
}

/// Attaches to a container on the remote node.
pub(crate) async fn attach(
    session: impl Session,
    pod: &Value,
    request: ExecRequest,
) -> Result<ExecSession, Status> {
    let stream_request = StreamRequest::Attach { pod: name(pod), program: request.clone().into() };
    Ok(exec_session(open(session, stream_request).await?, &request))
}

/// Connects to a pod's port on the remote node. The session then carries the raw connection.
pub(crate) async fn connect(
    session: impl Session,
    pod: &Value,
    port: u16,
) -> Result<Connection, Status> {
    let (reader, writer) =
        split(open(session, StreamRequest::Connect { pod: name(pod), port }).await?);
    Ok(Connection { reader: Box::pin(reader), writer: Box::pin(writer) })
}

/// Connects to a port on the pod IP on the remote node.
pub(crate) async fn reach(
    session: impl Session,
    pod: &Value,
    port: u16,
) -> Result<Connection, Status> {
    let (reader, writer) =
        split(open_if_supported(session, StreamRequest::Reach { pod: name(pod), port }).await?);
    Ok(Connection { reader: Box::pin(reader), writer: Box::pin(writer) })
}

pub(crate) async fn inspect_machine(
    session: impl Session,
    machine: &str,
    inspection: Inspection,
) -> Result<BoxStream<'static, std::io::Result<Bytes>>, Status> {
    let request = StreamRequest::MachineInspection { machine: machine.to_owned(), inspection };
    Ok(stream_output(open_if_supported(session, request).await?))
}

/// Connects to the remote machine's backup agent.
pub(crate) async fn machine_backups(
    session: impl Session,
    machine: &str,
) -> Result<Connection, Status> {
    let stream_request = StreamRequest::MachineBackups { machine: machine.to_owned() };
    let (reader, writer) = split(open_if_supported(session, stream_request).await?);
    Ok(Connection { reader: Box::pin(reader), writer: Box::pin(writer) })
}

fn name(pod: &Value) -> Pod {
    Pod {
        namespace: object::namespace(pod).to_owned(),
        name: object::name(pod).to_owned(),
        uid: object::uid(pod).to_owned(),
    }
}

async fn open<S: Session>(mut session: S, stream_request: StreamRequest) -> Result<S, Status> {
    let response = round_trip(&mut session, &stream_request).await.map_err(|error| {
        Status::service_unavailable(format!("the pod's node does not answer: {error}"))
    })?;
    response.accepted().map(|()| session)
}

/// Opens a stream with a request that the remote machine may not support, if it runs an older Podium version.
async fn open_if_supported<S: Session>(
    mut session: S,
    stream_request: StreamRequest,
) -> Result<S, Status> {
    round_trip(&mut session, &stream_request)
        .await
        .map_err(to_unavailable_status)?
        .accepted()
        .map(|()| session)
}

async fn round_trip(
    session: &mut impl Session,
    stream_request: &StreamRequest,
) -> Result<StreamResponse, FrameError> {
    frame::send(session, stream_request, FRAME_TIMEOUT).await?;
    frame::receive(session, FRAME_BYTES, FRAME_TIMEOUT).await
}

fn to_unavailable_status(error: FrameError) -> Status {
    Status::service_unavailable(match error {
        FrameError::Closed => {
            "the machine closed the session; its version of Podium may be too old for this request"
                .to_owned()
        }
        error => format!("the machine does not answer: {error}"),
    })
}

fn decode(bytes: Vec<u8>) -> Result<ServerFrame, FrameError> {
    Ok(postcard::from_bytes(&bytes)?)
}

/// The pipe ends owned by the relay task.
struct StreamPipes {
    input: Option<DuplexStream>,
    output: Option<DuplexStream>,
    errors: Option<DuplexStream>,
    sizes: mpsc::UnboundedReceiver<TerminalSize>,
    exit: oneshot::Sender<ExecExit>,
}

/// Exposes the session as stdio streams. A task relays data until either side closes.
fn exec_session(session: impl Session, request: &ExecRequest) -> ExecSession {
    // Each pipe has the client's end and the relay's end. Both are `None` for a stream that is not requested.
    let open_pipe = |is_requested: bool| is_requested.then(|| duplex(CHUNK_BYTES)).unzip();
    let (stdin, input) = open_pipe(request.stdin);
    let (stdout, output) = open_pipe(request.stdout);
    let (stderr, errors) = open_pipe(request.stderr && !request.tty);
    let (resize, sizes) = mpsc::unbounded_channel();
    let (exit, exited) = oneshot::channel();
    podium_tasks::spawn(relay(session, StreamPipes { input, output, errors, sizes, exit }));
    ExecSession {
        stdin: stdin.map(|stdin| Box::pin(stdin) as _),
        stdout: stdout.map(|stdout| Box::pin(stdout) as _),
        stderr: stderr.map(|stderr| Box::pin(stderr) as _),
        resize: request.tty.then_some(resize),
        exit: Box::pin(async move {
            let lost = || ExecExit::Failed("the connection to the pod's node broke".to_owned());
            exited.await.unwrap_or_else(|_| lost())
        }),
    }
}

/// Relays an exec or attach session between the remote node and the client's pipes, and reports how it ended.
async fn relay(session: impl Session, pipes: StreamPipes) {
    let StreamPipes { input, mut output, mut errors, sizes, mut exit } = pipes;
    let (mut incoming, mut outgoing) = split(session);
    let receive_output = async {
        loop {
            match frame::read(&mut incoming, FRAME_BYTES).await.and_then(decode)? {
                ServerFrame::Output(bytes) => write_output(&mut output, &bytes).await,
                ServerFrame::Errors(bytes) => write_output(&mut errors, &bytes).await,
                ServerFrame::Ended(end) => return Ok::<StreamExit, FrameError>(end),
            }
        }
    };
    let outcome = tokio::select! {
        outcome = receive_output => outcome,
        error = send_input(&mut outgoing, input, sizes) => Err(error),
        // The client is gone.
        () = exit.closed() => return,
    };
    // All output is in the pipes. Close them before reporting the exit.
    drop((output, errors));
    let exit_status = outcome.map_or_else(
        |error| ExecExit::Failed(format!("the connection to the pod's node broke: {error}")),
        ExecExit::from,
    );
    let _ = exit.send(exit_status);
}

/// Writes a chunk to the client, and discards further output once the client closes the pipe.
async fn write_output(to: &mut Option<DuplexStream>, bytes: &[u8]) {
    if let Some(pipe) = to
        && pipe.write_all(bytes).await.is_err()
    {
        *to = None;
    }
}

/// Sends stdin and terminal sizes. Returns only when the connection fails.
async fn send_input(
    outgoing: &mut (impl AsyncWrite + Unpin),
    mut input: Option<DuplexStream>,
    mut sizes: mpsc::UnboundedReceiver<TerminalSize>,
) -> FrameError {
    let mut accepts_sizes = true;
    loop {
        let client_frame = tokio::select! {
            size = sizes.recv(), if accepts_sizes => match size {
                Some(size) => ClientFrame::from(size),
                None => {
                    accepts_sizes = false;
                    continue;
                }
            },
            bytes = read_input(&mut input), if input.is_some() => match bytes {
                Some(bytes) => ClientFrame::Input(bytes),
                None => {
                    input = None;
                    ClientFrame::InputEnd
                }
            },
            else => return std::future::pending().await,
        };
        if let Err(error) = frame::send(outgoing, &client_frame, BACKPRESSURE_LIMIT).await {
            return error;
        }
    }
}

async fn read_input(input: &mut Option<DuplexStream>) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(CHUNK_BYTES);
    let read = input.as_mut()?.read_buf(&mut bytes).await;
    read.is_ok_and(|count| count > 0).then_some(bytes)
}

#[cfg(test)]
mod tests;
