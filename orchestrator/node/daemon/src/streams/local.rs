//! Adapter from the local agent's container streams to the API server's interface.

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt as _};
use podium_agent::{Agent, ExecOptions, LogError, LogOrigin, StreamError};
use podium_api::Status;
use podium_api::streams::{
    Connection, ExecExit, ExecRequest, ExecSession, LogOptions, LogOutput, PodStreams, TerminalSize,
};
use podium_types::object;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::sync::mpsc;

/// Serves logs, exec and port forwarding for this node's containers, through the agent.
pub(crate) struct Streams(pub(crate) Agent);

impl PodStreams for Streams {
    fn logs<'a>(
        &'a self,
        pod: &'a Value,
        options: LogOptions,
    ) -> BoxFuture<'a, Result<BoxStream<'static, std::io::Result<Bytes>>, Status>> {
        Box::pin(async move {
            let agent_options = podium_agent::LogOptions {
                follow: options.follow,
                previous: options.previous,
                since: options.since,
                tail_lines: options.tail_lines,
                limit_bytes: options.limit_bytes,
                timestamps: options.timestamps,
                stream: options.output.map(|output| match output {
                    LogOutput::Stdout => LogOrigin::Stdout,
                    LogOutput::Stderr => LogOrigin::Stderr,
                }),
            };
            let (namespace, name) = (object::namespace(pod), object::name(pod));
            // A pod without a UID stands for a deleted pod of this name.
            let opened = if object::uid(pod).is_empty() {
                self.0.deleted_logs(namespace, name, &options.container, agent_options).await
            } else {
                self.0.logs(namespace, name, &options.container, agent_options).await
            };
            let stream = opened.map_err(|error| log_status(&error))?;
            Ok(stream.map(|part| part.map_err(std::io::Error::other)).boxed())
        })
    }

    fn exec<'a>(
        &'a self,
        pod: &'a Value,
        request: ExecRequest,
    ) -> BoxFuture<'a, Result<ExecSession, Status>> {
        Box::pin(async move {
            let namespace = object::namespace(pod);
            let name = object::name(pod);
            let options = options(&request);
            let started =
                self.0.exec(namespace, name, &request.container, request.command, options).await;
            match started {
                Ok(session) => Ok(to_api_session(session)),
                Err(StreamError::CannotExecute { code, message }) => Ok(failed(code, message)),
                Err(error) => Err(stream_status(&error)),
            }
        })
    }

    fn attach<'a>(
        &'a self,
        pod: &'a Value,
        request: ExecRequest,
    ) -> BoxFuture<'a, Result<ExecSession, Status>> {
        Box::pin(async move {
            let options = options(&request);
            let attached = self
                .0
                .attach(object::namespace(pod), object::name(pod), &request.container, options)
                .await;
            attached.map(to_api_session).map_err(|error| stream_status(&error))
        })
    }

    fn connect<'a>(
        &'a self,
        pod: &'a Value,
        port: u16,
    ) -> BoxFuture<'a, Result<Connection, Status>> {
        Box::pin(async move {
            let connected = self.0.connect(object::namespace(pod), object::name(pod), port).await;
            connected.map(connection).map_err(|error| stream_status(&error))
        })
    }

    fn connect_to_pod_ip<'a>(
        &'a self,
        pod: &'a Value,
        port: u16,
    ) -> BoxFuture<'a, Result<Connection, Status>> {
        Box::pin(async move {
            let reached =
                self.0.connect_to_pod_ip(object::namespace(pod), object::name(pod), port).await;
            reached.map(connection).map_err(|error| stream_status(&error))
        })
    }
}

fn connection(stream: TcpStream) -> Connection {
    let (reader, writer) = stream.into_split();
    Connection { reader: Box::pin(reader), writer: Box::pin(writer) }
}

fn options(request: &ExecRequest) -> ExecOptions {
    ExecOptions {
        stdin: request.stdin,
        stdout: request.stdout,
        stderr: request.stderr,
        tty: request.tty,
    }
}

fn to_api_session(session: podium_agent::ExecSession) -> ExecSession {
    let resize = session.resizer.map(|resizer| {
        let (sizes, mut resize_requests) = mpsc::unbounded_channel::<TerminalSize>();
        podium_tasks::spawn(async move {
            while let Some(size) = resize_requests.recv().await {
                let size = podium_agent::TerminalSize { columns: size.columns, rows: size.rows };
                resizer.resize(size).await;
            }
        });
        sizes
    });
    let exit = session.exit;
    ExecSession {
        stdin: session.stdin,
        stdout: session.stdout,
        stderr: session.stderr,
        resize,
        exit: Box::pin(async move {
            match exit.await {
                Ok(exit) => ExecExit::Code(exit.code),
                Err(error) => ExecExit::Failed(error.to_string()),
            }
        }),
    }
}

/// Builds a session for a command that could not be executed. The client sees the message and the exit code.
fn failed(code: i32, message: String) -> ExecSession {
    let error_output = std::io::Cursor::new(format!("{message}\n").into_bytes());
    ExecSession {
        stdin: None,
        stdout: None,
        stderr: Some(Box::pin(error_output)),
        resize: None,
        exit: Box::pin(std::future::ready(ExecExit::Code(code))),
    }
}

fn log_status(error: &LogError) -> Status {
    match error {
        LogError::NoPod
        | LogError::NoContainer(..)
        | LogError::WhichContainer(..)
        | LogError::NotStarted(..)
        | LogError::NoPrevious(..) => Status::bad_request(error.to_string()),
        LogError::Io { .. } => Status::internal(error),
    }
}

fn stream_status(error: &StreamError) -> Status {
    match error {
        StreamError::NoPod
        | StreamError::NoContainer(..)
        | StreamError::NoSandbox(..)
        | StreamError::NoAddress(..)
        | StreamError::Address(..)
        | StreamError::Port { .. } => Status::bad_request(error.to_string()),
        _ => Status::internal(error),
    }
}
