//! Container streams for `kubectl exec` and `kubectl attach`.

pub(crate) mod detached;
pub(crate) mod port_forward;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use podium_shim_protocol as protocol;
use podium_std_ext::format_chain;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use thiserror::Error;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::unix::pipe;

use crate::interface::BoxFuture;
use crate::shim::{ExecStdio, Shim, ShimError};

/// A terminal's size in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TerminalSize {
    pub columns: u16,
    pub rows: u16,
}

/// Options of an exec or attach request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExecOptions {
    /// Connect stdin.
    pub stdin: bool,
    /// Connect stdout.
    pub stdout: bool,
    /// Connect stderr. Not available with a terminal, which has a single output.
    pub stderr: bool,
    /// Allocate a terminal. For attach, this says whether the container already has one.
    pub tty: bool,
}

/// The exit status of an exec command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExecExit {
    /// The exit code; 128 plus the signal's number if a signal ended it.
    pub code: i32,
}

/// A failed exec, attach or port connection.
#[derive(Debug, Error)]
pub enum StreamError {
    /// This node does not have the pod.
    #[error("pod not found on this node")]
    NoPod,
    /// The pod has no such container.
    #[error("container {0} is not valid for pod {1}")]
    NoContainer(String, String),
    /// The container is not running.
    #[error("container not found (\"{0}\")")]
    NotRunning(String),
    /// The executable is missing from the container or cannot be run. Clients see this as an exit with `code`.
    #[error("{message}")]
    CannotExecute {
        /// The exit code to report: 126 (not executable) or 127 (not found).
        code: i32,
        message: String,
    },
    /// The pod's sandbox is not running.
    #[error("pod {0} has no sandbox")]
    NoSandbox(String),
    /// Connecting to the port on the pod's loopback address failed.
    #[error("failed to connect to localhost:{port} inside the pod's network namespace: {reason}", reason = source.kind())]
    Port { port: u16, source: io::Error },
    /// The pod has no address yet.
    #[error("pod {0} has no IP address")]
    NoAddress(String),
    /// Connecting to the pod IP failed. The message uses Kubernetes' wording.
    #[error("{0}")]
    Address(String),
    /// The client was detached for reading too slowly.
    #[error("detached because the client did not read the container's output in time")]
    SlowClient,
    /// The node is out of file descriptors.
    #[error("cannot create a pipe")]
    Pipe(#[from] io::Error),
    /// The shim request failed.
    #[error("{0}")]
    Shim(String),
}

impl From<ShimError> for StreamError {
    fn from(error: ShimError) -> Self {
        match error.kind() {
            Some(protocol::FailureKind::ExecuteDenied) => {
                Self::CannotExecute { code: 126, message: error.to_string() }
            }
            Some(protocol::FailureKind::CannotExecute) => {
                Self::CannotExecute { code: 127, message: error.to_string() }
            }
            _ => Self::Shim(format_chain(&error)),
        }
    }
}

/// The standard input of a process in a container; dropping it closes the input.
pub type Input = Pin<Box<dyn AsyncWrite + Send>>;
/// The standard output or standard error of a process in a container.
pub type Output = Pin<Box<dyn AsyncRead + Send>>;

/// A process in a container, and the client's ends of its streams. Dropping [`ExecSession::exit`] kills an exec'd
/// process, but only detaches from an attached one.
pub struct ExecSession {
    /// Standard input, if requested.
    pub stdin: Option<Input>,
    /// Standard output or the terminal, if requested.
    pub stdout: Option<Output>,
    /// Standard error, if requested.
    pub stderr: Option<Output>,
    pub resizer: Option<Resizer>,
    /// Resolves on exit. For attach, resolves with code 0 when the container exits.
    pub exit: BoxFuture<'static, Result<ExecExit, StreamError>>,
}

/// Changes the size of a terminal.
#[derive(Clone)]
pub struct Resizer(Resize);

#[derive(Clone)]
enum Resize {
    Master(Arc<AsyncFd<OwnedFd>>),
    Container { shim: Shim, id: String },
}

impl Resizer {
    /// Sets the terminal size. Does nothing if the terminal is closed.
    pub async fn resize(&self, size: TerminalSize) {
        match &self.0 {
            Resize::Master(master) => {
                let size = rustix::termios::Winsize {
                    ws_col: size.columns,
                    ws_row: size.rows,
                    ws_xpixel: 0,
                    ws_ypixel: 0,
                };
                let _gone = rustix::termios::tcsetwinsize(master.get_ref(), size);
            }
            Resize::Container { shim, id } => {
                let size = protocol::TerminalSize { columns: size.columns, rows: size.rows };
                let _gone = shim.resize(id, size).await;
            }
        }
    }
}

/// Runs a command in a container.
pub(crate) async fn exec(
    shim: &Shim,
    id: &str,
    command: Vec<String>,
    options: ExecOptions,
) -> Result<ExecSession, StreamError> {
    if options.tty {
        return exec_on_terminal(shim, id, command, options).await;
    }
    let (client_pipes, stdio) = pipes(options)?;
    let (process, _) = shim.exec(id, command, ExecStdio::Streams(stdio)).await?;
    let exit = Box::pin(async move { Ok(ExecExit { code: process.wait().await?.code }) });
    Ok(ExecSession {
        stdin: client_pipes.stdin,
        stdout: client_pipes.stdout,
        stderr: client_pipes.stderr,
        resizer: None,
        exit,
    })
}

/// Attaches to the stdio of a container's first process.
pub(crate) async fn attach(
    shim: &Shim,
    id: &str,
    options: ExecOptions,
) -> Result<ExecSession, StreamError> {
    let (client_pipes, stdio) =
        pipes(ExecOptions { stderr: options.stderr && !options.tty, ..options })?;
    let stdin_reader = stdio[0].try_clone()?;
    let attachment = shim.attach(id, stdio).await?;
    let resizer =
        options.tty.then(|| Resizer(Resize::Container { shim: shim.clone(), id: id.to_owned() }));
    let (shim, id) = (shim.clone(), id.to_owned());
    let exit = Box::pin(async move {
        attachment.wait().await;
        let status = shim.status().await;
        let is_running = |container: &protocol::ContainerStatus| {
            container.id == id
                && matches!(container.state, protocol::ContainerState::Running { .. })
        };
        // If the client has not closed stdin and the container still runs, the shim has dropped the client for reading
        // too slowly.
        if !has_ended(&stdin_reader)
            && status.is_ok_and(|status| status.containers.iter().any(is_running))
        {
            return Err(StreamError::SlowClient);
        }
        Ok(ExecExit { code: 0 })
    });
    Ok(ExecSession {
        stdin: client_pipes.stdin,
        stdout: client_pipes.stdout,
        stderr: client_pipes.stderr,
        resizer,
        exit,
    })
}

/// Runs a command in a container on a pseudo-terminal, whose master side serves as both stdin and stdout.
async fn exec_on_terminal(
    shim: &Shim,
    id: &str,
    command: Vec<String>,
    options: ExecOptions,
) -> Result<ExecSession, StreamError> {
    let size = protocol::TerminalSize { columns: 80, rows: 24 };
    let (process, master) = shim.exec(id, command, ExecStdio::Terminal(size)).await?;
    let master = master.ok_or(ShimError::Unexpected)?;
    rustix::io::ioctl_fionbio(&master, true).map_err(io::Error::from)?;
    let master = Arc::new(watched(master)?);
    let exit = Box::pin(async move { Ok(ExecExit { code: process.wait().await?.code }) });
    Ok(ExecSession {
        stdin: options.stdin.then(|| Box::pin(Terminal(Arc::clone(&master))) as Input),
        stdout: options.stdout.then(|| Box::pin(Terminal(Arc::clone(&master))) as Output),
        stderr: None,
        resizer: Some(Resizer(Resize::Master(master))),
        exit,
    })
}

/// Registers a descriptor with the async runtime.
#[expect(
    deprecated,
    reason = "the replacement is unsafe because some types close their descriptor early; OwnedFd does not"
)]
fn watched(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::new(fd)
}

struct StdioPipes {
    stdin: Option<Input>,
    stdout: Option<Output>,
    stderr: Option<Output>,
}

/// Whether the writer of a pipe has closed it.
fn has_ended(pipe: &OwnedFd) -> bool {
    let mut polled = [PollFd::new(pipe, PollFlags::empty())];
    poll(&mut polled, Some(&Timespec::default())).is_ok()
        && polled[0].revents().contains(PollFlags::HUP)
}

/// Creates pipes for the requested streams, and opens `/dev/null` for the others. Returns the client's ends, and the
/// process's stdin, stdout and stderr.
fn pipes(options: ExecOptions) -> io::Result<(StdioPipes, [OwnedFd; 3])> {
    let open_null = || -> io::Result<OwnedFd> {
        Ok(File::options().read(true).write(true).open("/dev/null")?.into())
    };
    let open_output = |wanted: bool| -> io::Result<(Option<Output>, OwnedFd)> {
        if !wanted {
            return Ok((None, open_null()?));
        }
        let (reader, writer) = io::pipe()?;
        let reader = pipe::Receiver::from_owned_fd(reader.into())?;
        Ok((Some(Box::pin(reader) as Output), writer.into()))
    };
    let (stdin, process_stdin) = if options.stdin {
        let (reader, writer) = io::pipe()?;
        let writer = pipe::Sender::from_owned_fd(writer.into())?;
        (Some(Box::pin(writer) as Input), reader.into())
    } else {
        (None, open_null()?)
    };
    let (stdout, process_stdout) = open_output(options.stdout)?;
    let (stderr, process_stderr) = open_output(options.stderr)?;
    Ok((StdioPipes { stdin, stdout, stderr }, [process_stdin, process_stdout, process_stderr]))
}

/// The master side of a terminal.
struct Terminal(Arc<AsyncFd<OwnedFd>>);

impl AsyncRead for Terminal {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            let mut guard = ready!(self.0.poll_read_ready(context))?;
            let unfilled = buffer.initialize_unfilled();
            match guard.try_io(|fd| Ok(rustix::io::read(fd.as_fd(), &mut *unfilled)?)) {
                Ok(Ok(count)) => {
                    buffer.advance(count);
                    return Poll::Ready(Ok(()));
                }
                // EIO means that the last process closed the other side of the terminal.
                Ok(Err(error))
                    if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) =>
                {
                    return Poll::Ready(Ok(()));
                }
                Ok(Err(error)) => return Poll::Ready(Err(error)),
                Err(_would_block) => {}
            }
        }
    }
}

impl AsyncWrite for Terminal {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut guard = ready!(self.0.poll_write_ready(context))?;
            match guard.try_io(|fd| Ok(rustix::io::write(fd.as_fd(), bytes)?)) {
                Ok(result) => return Poll::Ready(result),
                Err(_would_block) => {}
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Does nothing: on a terminal, the client signals EOF by typing a character.
    fn poll_shutdown(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
