//! The API's side: a session with the pod's node, as the streams that the API knows.

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use podium_api::Status;
use podium_api::machines::{
    BootLog, ImageArchive, ImageBody, LoadedImage, MachineCommand, MetricsEndpoint,
};
use podium_api::streams::{
    Connection, ExecExit, ExecRequest, ExecSession, LogOptions, LogOutput, TerminalSize,
};
use podium_peer::frame::{self, FrameError};
use podium_types::kinds::metrics::summary::{StatsDetail, Summary};
use podium_types::{OsImage, object};
use podium_uplink::worker::Session;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, duplex, split,
};
use tokio::sync::{mpsc, oneshot};

use super::wire::{
    BACKPRESSURE_LIMIT, ClientFrame, FRAME_BYTES, PART_BYTES, PATIENCE, Pod, ServerFrame,
    StreamExit, StreamRequest, StreamResponse,
};

/// A machine's report is a few KiB.
const REPORT_PARTS_MAX: usize = 8;
/// What it uses is a KiB for each pod and each container; a config is no larger.
const USAGE_PARTS_MAX: usize = 64;
/// And fifteen objects.
const OBJECTS_MAX: usize = 20_000;

/// A log of a pod on the node behind `session`.
pub(crate) async fn logs(
    session: impl Session,
    pod: &Value,
    options: LogOptions,
) -> Result<BoxStream<'static, std::io::Result<Bytes>>, Status> {
    let Some(output) = options.output else {
        return Ok(parts(
            open(session, StreamRequest::Logs { pod: name(pod), options: options.into() }).await?,
        ));
    };
    let errors = output == LogOutput::Stderr;
    let ask = StreamRequest::LogsOf { pod: name(pod), options: options.into(), errors };
    Ok(parts(open_newer(session, ask).await?))
}

/// What the machine behind `session` has of a machine's words.
pub(crate) async fn machine_log(
    session: impl Session,
    machine: &str,
    options: BootLog,
) -> Result<BoxStream<'static, std::io::Result<Bytes>>, Status> {
    let ask = StreamRequest::MachineLog { machine: machine.to_owned(), options };
    Ok(parts(open_newer(session, ask).await?))
}

/// The audit log that the machine behind `session` has.
pub(crate) async fn machine_audit(
    session: impl Session,
    machine: &str,
) -> Result<BoxStream<'static, std::io::Result<Bytes>>, Status> {
    Ok(parts(
        open_newer(session, StreamRequest::MachineAudit { machine: machine.to_owned() }).await?,
    ))
}

/// A page of the machine behind `session` for Prometheus. It is passed on as it comes.
pub(crate) async fn machine_metrics(
    session: impl Session,
    machine: &str,
    page: MetricsEndpoint,
) -> Result<BoxStream<'static, std::io::Result<Bytes>>, Status> {
    Ok(parts(
        open_newer(session, StreamRequest::MachineMetrics { machine: machine.to_owned(), page })
            .await?,
    ))
}

/// How the machine behind `session` is.
pub(crate) async fn machine_report(session: impl Session, machine: &str) -> Result<Value, Status> {
    let ask = StreamRequest::MachineReport { machine: machine.to_owned() };
    document(session, ask, REPORT_PARTS_MAX).await
}

/// What the machine behind `session` answers to an administrator.
pub(crate) async fn machine_order(
    session: impl Session,
    machine: &str,
    order: MachineCommand,
) -> Result<Value, Status> {
    document(
        session,
        StreamRequest::MachineOrder { machine: machine.to_owned(), order },
        USAGE_PARTS_MAX,
    )
    .await
}

/// What the machine behind `session` and its pods use.
pub(crate) async fn machine_usage(
    session: impl Session,
    machine: &str,
    depth: StatsDetail,
) -> Result<Summary, Status> {
    document(
        session,
        StreamRequest::MachineUsage { machine: machine.to_owned(), depth },
        USAGE_PARTS_MAX,
    )
    .await
}

async fn document<T: DeserializeOwned>(
    session: impl Session,
    ask: StreamRequest,
    parts_max: usize,
) -> Result<T, Status> {
    let text = parts(open_newer(session, ask).await?).take(parts_max);
    let text: Vec<Bytes> = text.try_collect().await.map_err(Status::internal)?;
    // Two bytes of text would become half a KiB here.
    if text.iter().flatten().filter(|byte| b"{[".contains(byte)).count() > OBJECTS_MAX {
        return Err(Status::internal("the machine's answer has too many parts"));
    }
    serde_json::from_slice(&text.concat()).map_err(Status::internal)
}

/// Hands an image to the machine behind `session`; it is in its slot then. What is refused without it is not read.
pub(crate) async fn machine_image(
    session: impl Session,
    machine: &str,
    image: OsImage,
    bytes: u64,
    body: ImageBody,
) -> Result<(), Status> {
    let ask = StreamRequest::MachineImage { machine: machine.to_owned(), image, bytes };
    hand_over(session, ask, body).await?.accepted()
}

/// The same of an archive with images for its containers.
pub(crate) async fn machine_archive(
    session: impl Session,
    machine: &str,
    archive: ImageArchive,
    body: ImageBody,
) -> Result<Vec<LoadedImage>, Status> {
    let ask = StreamRequest::MachineArchive { machine: machine.to_owned(), archive };
    match hand_over(session, ask, body).await? {
        StreamResponse::Loaded(images) => Ok(images),
        other => other.accepted().and(Err(Status::internal("the machine names no images"))),
    }
}

/// Sends a file if it is wanted, and gives the last answer.
async fn hand_over(
    mut session: impl Session,
    ask: StreamRequest,
    mut body: ImageBody,
) -> Result<StreamResponse, Status> {
    frame::say(&mut session, &ask, PATIENCE).await.map_err(newer)?;
    match patient_answer(&mut session).await? {
        StreamResponse::Open => {}
        answer => return Ok(answer),
    }
    let (mut incoming, mut outgoing) = split(session);
    let send = async {
        while let Some(part) = body.next().await {
            let part = match part {
                Ok(part) => part,
                Err(error) => return error,
            };
            // Who has refused it reads no more, and says why.
            if outgoing.write_all(&part).await.is_err() {
                break;
            }
        }
        let _ = outgoing.flush().await;
        std::future::pending().await
    };
    tokio::select! {
        answer = patient_answer(&mut incoming) => answer,
        error = send => Err(Status::bad_request(format!("the image does not come whole: {error}"))),
    }
}

/// Without a time limit: another image may come first, and a slow disk takes minutes.
async fn patient_answer(incoming: &mut (impl AsyncRead + Unpin)) -> Result<StreamResponse, Status> {
    let answer = frame::read(incoming, FRAME_BYTES).await.map_err(newer)?;
    postcard::from_bytes(&answer).map_err(|error| newer(error.into()))
}

/// What comes after the answer about a log, up to its end.
fn parts(session: impl Session) -> BoxStream<'static, std::io::Result<Bytes>> {
    let parts = stream::unfold(Some(session), |session| async move {
        let mut session = session?;
        // No time limit: a log that is followed may be quiet for days.
        let part = frame::read(&mut session, FRAME_BYTES).await.and_then(decode);
        match part {
            Ok(ServerFrame::Output(bytes) | ServerFrame::Errors(bytes)) => {
                Some((Ok(Bytes::from(bytes)), Some(session)))
            }
            Ok(ServerFrame::Ended(StreamExit::Complete)) => None,
            Ok(ServerFrame::Ended(StreamExit::Failed(reason))) => {
                Some((Err(std::io::Error::other(reason)), None))
            }
            Ok(ServerFrame::Ended(StreamExit::Code(_))) => {
                Some((Err(std::io::Error::other("the node answered about a program")), None))
            }
            Err(error) => Some((Err(std::io::Error::other(error)), None)),
        }
    });
    parts.boxed()
}

/// Runs a program in a pod on the node behind `session`.
pub(crate) async fn exec(
    session: impl Session,
    pod: &Value,
    request: ExecRequest,
) -> Result<ExecSession, Status> {
    let ask = StreamRequest::Exec { pod: name(pod), program: request.clone().into() };
    Ok(carried(open(session, ask).await?, &request))
}

/// Joins the streams of a pod's own program on the node behind `session`.
pub(crate) async fn attach(
    session: impl Session,
    pod: &Value,
    request: ExecRequest,
) -> Result<ExecSession, Status> {
    let ask = StreamRequest::Attach { pod: name(pod), program: request.clone().into() };
    Ok(carried(open(session, ask).await?, &request))
}

/// Connects to a port of a pod on the node behind `session`, which is the connection from then on.
pub(crate) async fn connect(
    session: impl Session,
    pod: &Value,
    port: u16,
) -> Result<Connection, Status> {
    let (reader, writer) =
        split(open(session, StreamRequest::Connect { pod: name(pod), port }).await?);
    Ok(Connection { reader: Box::pin(reader), writer: Box::pin(writer) })
}

/// The same at the pod's own address.
pub(crate) async fn reach(
    session: impl Session,
    pod: &Value,
    port: u16,
) -> Result<Connection, Status> {
    let (reader, writer) =
        split(open_newer(session, StreamRequest::Reach { pod: name(pod), port }).await?);
    Ok(Connection { reader: Box::pin(reader), writer: Box::pin(writer) })
}

/// Connects to the part that the machine behind `session` has in backups.
pub(crate) async fn machine_backups(
    session: impl Session,
    machine: &str,
) -> Result<Connection, Status> {
    let ask = StreamRequest::MachineBackups { machine: machine.to_owned() };
    let (reader, writer) = split(open_newer(session, ask).await?);
    Ok(Connection { reader: Box::pin(reader), writer: Box::pin(writer) })
}

fn name(pod: &Value) -> Pod {
    Pod {
        namespace: object::namespace(pod).to_owned(),
        name: object::name(pod).to_owned(),
        uid: object::uid(pod).to_owned(),
    }
}

async fn open<S: Session>(mut session: S, ask: StreamRequest) -> Result<S, Status> {
    let answer = asked(&mut session, &ask).await.map_err(|error| {
        Status::service_unavailable(format!("the pod's node does not answer: {error}"))
    })?;
    answer.accepted().map(|()| session)
}

/// The same for what older versions of Podium do not know.
async fn open_newer<S: Session>(mut session: S, ask: StreamRequest) -> Result<S, Status> {
    asked(&mut session, &ask).await.map_err(newer)?.accepted().map(|()| session)
}

async fn asked(
    session: &mut impl Session,
    ask: &StreamRequest,
) -> Result<StreamResponse, FrameError> {
    frame::say(session, ask, PATIENCE).await?;
    frame::hear(session, FRAME_BYTES, PATIENCE).await
}

fn newer(error: FrameError) -> Status {
    Status::service_unavailable(match error {
        FrameError::Closed => {
            "the machine ends the session; its version of Podium may be too old for this".to_owned()
        }
        error => format!("the machine does not answer: {error}"),
    })
}

fn decode(bytes: Vec<u8>) -> Result<ServerFrame, FrameError> {
    Ok(postcard::from_bytes(&bytes)?)
}

/// The ends that the carrying task holds.
struct StreamPipes {
    input: Option<DuplexStream>,
    output: Option<DuplexStream>,
    errors: Option<DuplexStream>,
    sizes: mpsc::UnboundedReceiver<TerminalSize>,
    exit: oneshot::Sender<ExecExit>,
}

/// The session as streams; a task carries between the two, and ends with either.
fn carried(session: impl Session, request: &ExecRequest) -> ExecSession {
    let pipe = |wanted: bool| wanted.then(|| duplex(PART_BYTES)).unzip();
    let (stdin, input) = pipe(request.stdin);
    let (stdout, output) = pipe(request.stdout);
    let (stderr, errors) = pipe(request.stderr && !request.tty);
    let (resize, sizes) = mpsc::unbounded_channel();
    let (exit, exited) = oneshot::channel();
    tokio::spawn(carry(session, StreamPipes { input, output, errors, sizes, exit }));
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

async fn carry(session: impl Session, ends: StreamPipes) {
    let StreamPipes { input, mut output, mut errors, sizes, mut exit } = ends;
    let (mut incoming, mut outgoing) = split(session);
    let hear = async {
        loop {
            match frame::read(&mut incoming, FRAME_BYTES).await.and_then(decode)? {
                ServerFrame::Output(bytes) => pass(&mut output, &bytes).await,
                ServerFrame::Errors(bytes) => pass(&mut errors, &bytes).await,
                ServerFrame::Ended(end) => return Ok::<StreamExit, FrameError>(end),
            }
        }
    };
    let heard = tokio::select! {
        heard = hear => heard,
        error = say(&mut outgoing, input, sizes) => Err(error),
        // The client is gone.
        () = exit.closed() => return,
    };
    // All output stands in the pipes; their ends are closed before the exit is told.
    drop((output, errors));
    let told = heard.map_or_else(
        |error| ExecExit::Failed(format!("the connection to the pod's node broke: {error}")),
        ExecExit::from,
    );
    let _ = exit.send(told);
}

/// Hands a part to the client; one that does not want it any more does without.
async fn pass(to: &mut Option<DuplexStream>, bytes: &[u8]) {
    if let Some(pipe) = to
        && pipe.write_all(bytes).await.is_err()
    {
        *to = None;
    }
}

/// Sends input and sizes; returns only when the connection is broken.
async fn say(
    outgoing: &mut (impl AsyncWrite + Unpin),
    mut input: Option<DuplexStream>,
    mut sizes: mpsc::UnboundedReceiver<TerminalSize>,
) -> FrameError {
    let mut sized = true;
    loop {
        let up = tokio::select! {
            size = sizes.recv(), if sized => match size {
                Some(size) => ClientFrame::from(size),
                None => {
                    sized = false;
                    continue;
                }
            },
            bytes = next(&mut input), if input.is_some() => match bytes {
                Some(bytes) => ClientFrame::Input(bytes),
                None => {
                    input = None;
                    ClientFrame::InputEnd
                }
            },
            else => return std::future::pending().await,
        };
        if let Err(error) = frame::say(outgoing, &up, BACKPRESSURE_LIMIT).await {
            return error;
        }
    }
}

async fn next(input: &mut Option<DuplexStream>) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(PART_BYTES);
    let read = input.as_mut()?.read_buf(&mut bytes).await;
    read.is_ok_and(|count| count > 0).then_some(bytes)
}

#[cfg(test)]
mod tests;
