//! Server side of `podium-streams/1`. Serves the streams of local containers and of the machine.

use std::convert::Infallible;
use std::io;

use bytes::Bytes;
use futures::TryFutureExt as _;
use futures::stream::{self, BoxStream, StreamExt as _};
use podium_api::Status;
use podium_api::machines::{ImageBody, MachineStreams, OsImageUpload};
use podium_api::streams::{
    Connection, ExecSession, LogOptions, LogOutput, PodStreams, Reader, TerminalSize, Writer,
};
use podium_peer::frame::{self, FrameError};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};
use tokio::sync::{mpsc, oneshot};

use super::wire::{
    BACKPRESSURE_LIMIT, CHUNK_BYTES, ClientFrame, FRAME_BYTES, FRAME_TIMEOUT, Pod, ServerFrame,
    StreamExit, StreamRequest, StreamResponse,
};

/// Number of output chunks that may be queued. A slow client causes backpressure instead of memory growth.
const QUEUED_CHUNKS: usize = 4;

/// Serves one session. The client has already been authenticated.
pub(crate) async fn serve<S>(
    mut stream: S,
    streams: &dyn PodStreams,
    machine: &dyn MachineStreams,
) -> Result<(), FrameError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    let exec_session = match frame::receive(&mut stream, FRAME_BYTES, FRAME_TIMEOUT).await? {
        StreamRequest::Logs { pod, options } => {
            let log = streams.logs(&to_pod_object(&pod), options.into()).await;
            return respond_with_stream(stream, log).await;
        }
        StreamRequest::LogsOf { pod, options, errors } => {
            let output = if errors { LogOutput::Stderr } else { LogOutput::Stdout };
            let options = LogOptions { output: Some(output), ..options.into() };
            let log = streams.logs(&to_pod_object(&pod), options).await;
            return respond_with_stream(stream, log).await;
        }
        StreamRequest::Connect { pod, port } => {
            let connection = streams.connect(&to_pod_object(&pod), port).await;
            return relay_connection(stream, connection).await;
        }
        StreamRequest::Reach { pod, port } => {
            let connection = streams.connect_to_pod_ip(&to_pod_object(&pod), port).await;
            return relay_connection(stream, connection).await;
        }
        StreamRequest::MachineLog { machine: name, options } => {
            let log = machine.log(&name, options).await;
            return respond_with_stream(stream, log).await;
        }
        StreamRequest::MachineAudit { machine: name } => {
            return respond_with_stream(stream, machine.audit(&name).await).await;
        }
        StreamRequest::MachineMetrics { machine: name, page } => {
            return respond_with_stream(stream, machine.metrics(&name, page).await).await;
        }
        StreamRequest::MachineInspection { machine: name, inspection } => {
            return respond_with_stream(stream, machine.inspect(&name, inspection).await).await;
        }
        StreamRequest::MachineBackups { machine: name } => {
            return relay_connection(stream, machine.backups(&name).await).await;
        }
        StreamRequest::MachineReport { machine: name } => {
            return respond_with_stream(stream, machine.report(&name).await.map(to_json_stream))
                .await;
        }
        StreamRequest::MachineUsage { machine: name, depth } => {
            return respond_with_stream(
                stream,
                machine.usage(&name, depth).await.map(to_json_stream),
            )
            .await;
        }
        StreamRequest::MachineOrder { machine: name, order } => {
            return respond_with_stream(
                stream,
                machine.order(&name, order).await.map(to_json_stream),
            )
            .await;
        }
        StreamRequest::MachineImage { machine: name, image, bytes } => {
            let upload = OsImageUpload { image, accepted_losses: Vec::new() };
            return receive_os_image(stream, machine, &name, upload, bytes).await;
        }
        StreamRequest::MachineImageWithLosses { machine: name, image, bytes, accepted_losses } => {
            let upload = OsImageUpload { image, accepted_losses };
            return receive_os_image(stream, machine, &name, upload, bytes).await;
        }
        StreamRequest::MachineArchive { machine: name, archive } => {
            let bytes = archive.bytes;
            let load =
                |body| machine.load_images(&name, archive, body).map_ok(StreamResponse::Loaded);
            return receive_file(stream, bytes, load).await;
        }
        StreamRequest::Exec { pod, program } => {
            streams.exec(&to_pod_object(&pod), program.into()).await
        }
        StreamRequest::Attach { pod, program } => {
            streams.attach(&to_pod_object(&pod), program.into()).await
        }
    };
    match exec_session {
        Ok(session) => {
            frame::send(&mut stream, &StreamResponse::Open, FRAME_TIMEOUT).await?;
            serve_exec(stream, session).await
        }
        Err(status) => reject(&mut stream, status).await,
    }
}

/// A minimal Pod object with the fields that the agent reads.
fn to_pod_object(pod: &Pod) -> Value {
    json!({"metadata": {"namespace": pod.namespace, "name": pod.name, "uid": pod.uid}})
}

async fn reject<S: AsyncWrite + Unpin>(stream: &mut S, status: Status) -> Result<(), FrameError> {
    frame::send(stream, &StreamResponse::from(status), FRAME_TIMEOUT).await
}

/// Relays raw bytes between the session and the connection.
async fn relay_connection<S>(
    mut stream: S,
    connection: Result<Connection, Status>,
) -> Result<(), FrameError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let connection = match connection {
        Ok(connection) => connection,
        Err(status) => return reject(&mut stream, status).await,
    };
    frame::send(&mut stream, &StreamResponse::Open, FRAME_TIMEOUT).await?;
    let mut connection = tokio::io::join(connection.reader, connection.writer);
    Ok(tokio::io::copy_bidirectional(&mut stream, &mut connection).await.map(drop)?)
}

async fn respond_with_stream<S>(
    mut stream: S,
    output: Result<BoxStream<'static, io::Result<Bytes>>, Status>,
) -> Result<(), FrameError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    match output {
        Ok(output) => {
            frame::send(&mut stream, &StreamResponse::Open, FRAME_TIMEOUT).await?;
            send_stream(stream, output).await
        }
        Err(status) => reject(&mut stream, status).await,
    }
}

/// Sends `output` as frames, and then a final frame that says whether it is complete.
async fn send_stream<S, L>(stream: S, mut output: L) -> Result<(), FrameError>
where
    S: AsyncRead + AsyncWrite + Unpin,
    L: futures::Stream<Item = std::io::Result<bytes::Bytes>> + Unpin,
{
    let (mut incoming, mut outgoing) = split(stream);
    let send = async {
        while let Some(chunk) = output.next().await {
            let chunk = match chunk {
                Ok(chunk) => chunk,
                Err(error) => {
                    let end = ServerFrame::Ended(StreamExit::Failed(error.to_string()));
                    return frame::send(&mut outgoing, &end, BACKPRESSURE_LIMIT).await;
                }
            };
            for part in chunk.chunks(CHUNK_BYTES) {
                frame::send(&mut outgoing, &ServerFrame::Output(part.to_vec()), BACKPRESSURE_LIMIT)
                    .await?;
            }
        }
        frame::send(&mut outgoing, &ServerFrame::Ended(StreamExit::Complete), BACKPRESSURE_LIMIT)
            .await
    };
    tokio::select! {
        sent = send => sent,
        // The client sends nothing more, so this read detects a disconnect even while the log is idle.
        _ = incoming.read_u8() => Err(FrameError::Closed),
    }
}

/// Serializes a value as a single-chunk JSON stream.
fn to_json_stream(
    value: impl serde::Serialize,
) -> stream::BoxStream<'static, std::io::Result<Bytes>> {
    let text = serde_json::to_vec(&value).map(Bytes::from).map_err(std::io::Error::other);
    stream::iter([text]).boxed()
}

async fn receive_os_image<S: AsyncRead + AsyncWrite + Unpin>(
    session: S,
    machine: &dyn MachineStreams,
    name: &str,
    upload: OsImageUpload,
    bytes: u64,
) -> Result<(), FrameError> {
    let take =
        |body| machine.take_image(name, upload, bytes, body).map_ok(|()| StreamResponse::Taken);
    receive_file(session, bytes, take).await
}

/// Receives a file, and asks the client to send it only when `take` starts reading. `take` may reject the file before
/// it is complete.
async fn receive_file<S, F>(
    session: S,
    bytes: u64,
    take: impl FnOnce(ImageBody) -> F,
) -> Result<(), FrameError>
where
    F: Future<Output = Result<StreamResponse, Status>>,
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (mut incoming, mut outgoing) = split(session);
    let (chunks, mut queue) = mpsc::channel(QUEUED_CHUNKS);
    let (start_upload, upload_started) = oneshot::channel();
    let mut start_upload = Some(start_upload);
    let body = stream::poll_fn(move |context| {
        if let Some(start_upload) = start_upload.take() {
            // The receiver is local to this function.
            let _ = start_upload.send(());
        }
        queue.poll_recv(context)
    });
    let receive_body = async {
        if upload_started.await.is_ok() {
            let open_sent = frame::send(&mut outgoing, &StreamResponse::Open, FRAME_TIMEOUT).await;
            // Expect no bytes if the session has failed.
            receive(&mut incoming, open_sent.map_or(0, |()| bytes), chunks).await;
        }
        std::future::pending::<Infallible>().await
    };
    let response = tokio::select! {
        taken = take(body.boxed()) => taken.unwrap_or_else(StreamResponse::from),
        never = receive_body => match never {},
    };
    frame::send(&mut outgoing, &response, FRAME_TIMEOUT).await?;
    // Drain the input: closing with unread bytes would reset the connection and lose the response.
    let mut sink = tokio::io::sink();
    let rest = tokio::io::copy(&mut incoming, &mut sink);
    let _ = tokio::time::timeout(FRAME_TIMEOUT, rest).await;
    Ok(())
}

/// Forwards exactly `bytes` bytes from the session to the channel, or the error that interrupts reading.
async fn receive(
    incoming: &mut (impl AsyncRead + Unpin),
    bytes: u64,
    chunks: mpsc::Sender<io::Result<Bytes>>,
) {
    let mut incoming = incoming.take(bytes);
    while incoming.limit() > 0 {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let chunk = match incoming.read_buf(&mut chunk).await {
            Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => Ok(Bytes::from(chunk)),
            Err(error) => Err(error),
        };
        let has_failed = chunk.is_err();
        if chunks.send(chunk).await.is_err() || has_failed {
            return;
        }
    }
}

/// Relays an exec or attach session: input to the process, and its output and exit status to the API server.
async fn serve_exec<S>(stream: S, session: ExecSession) -> Result<(), FrameError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (mut incoming, mut outgoing) = split(stream);
    let (chunks, mut queue) = mpsc::channel::<ServerFrame>(QUEUED_CHUNKS);
    let ExecSession { stdin, stdout, stderr, resize, exit } = session;
    let send_output = async {
        while let Some(chunk) = queue.recv().await {
            frame::send(&mut outgoing, &chunk, BACKPRESSURE_LIMIT).await?;
            if matches!(chunk, ServerFrame::Ended(_)) {
                return Ok(());
            }
        }
        Err(FrameError::Closed)
    };
    let queue_output = async {
        tokio::join!(
            forward(stdout, chunks.clone(), ServerFrame::Output),
            forward(stderr, chunks.clone(), ServerFrame::Errors),
        );
        let end = ServerFrame::Ended(exit.await.into());
        // The receiver is only dropped after the session has ended.
        let _ = chunks.send(end).await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        sent = send_output => sent,
        error = receive_input(&mut incoming, stdin, resize) => Err(error),
        () = queue_output => Ok(()),
    }?;
    // The API server closes first: input that met a closed socket would reset the connection, and discard undelivered
    // output.
    let _ = tokio::time::timeout(
        BACKPRESSURE_LIMIT,
        tokio::io::copy(&mut incoming, &mut tokio::io::sink()),
    )
    .await;
    Ok(())
}

/// Forwards a process's output until EOF.
async fn forward(
    from: Option<Reader>,
    chunks: mpsc::Sender<ServerFrame>,
    to_frame: fn(Vec<u8>) -> ServerFrame,
) {
    let Some(mut from) = from else { return };
    loop {
        let mut bytes = Vec::with_capacity(CHUNK_BYTES);
        match (&mut from).take(CHUNK_BYTES as u64).read_buf(&mut bytes).await {
            Ok(0) | Err(_) => return,
            Ok(_) if chunks.send(to_frame(bytes)).await.is_err() => return,
            Ok(_) => {}
        }
    }
}

/// Handles stdin and resize frames until the client disconnects.
async fn receive_input(
    incoming: &mut (impl AsyncRead + Unpin),
    mut stdin: Option<Writer>,
    resize: Option<mpsc::UnboundedSender<TerminalSize>>,
) -> FrameError {
    loop {
        // No timeout, because interactive input can pause.
        let client_frame = match frame::read(incoming, FRAME_BYTES).await {
            Ok(bytes) => postcard::from_bytes(&bytes),
            Err(error) => return error,
        };
        match client_frame {
            Ok(ClientFrame::Input(bytes)) => {
                let Some(writer) = &mut stdin else { continue };
                // Discard input once the process has closed its stdin.
                if writer.write_all(&bytes).await.is_err() || writer.flush().await.is_err() {
                    stdin = None;
                }
            }
            Ok(ClientFrame::InputEnd) => {
                if let Some(mut writer) = stdin.take() {
                    let _ = writer.shutdown().await;
                }
            }
            Ok(ClientFrame::Size { columns, rows }) => {
                if let Some(resize) = &resize {
                    let _ = resize.send(TerminalSize { columns, rows });
                }
            }
            Err(error) => return error.into(),
        }
    }
}
