//! One child, as its parent sees it. It is killed when this is dropped.

use std::borrow::Cow;
use std::collections::HashMap;
use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;
use std::sync::{Arc, Weak};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::Instant;

use crate::Limits;
use crate::expressions::EvaluationAborted;
use crate::wire::{self, ANSWER_BYTES_MAX, Request};

/// Of the schemas that a child knows, as JSON: a hundred large ones. Beyond it, it forgets all.
const SCHEMA_BYTES_MAX: usize = 16 << 20;
/// A child that keeps more than this between requests is replaced: the allocator gives little back, and the parser remembers.
const KEPT_BYTES_MAX: u64 = 64 << 20;
/// Its memory is looked at whenever it has worked for so long, which it has after a large request.
const WEIGHED_EVERY: Duration = Duration::from_millis(50);

/// Why no answer came.
#[derive(Debug, thiserror::Error)]
pub(super) enum WorkerFailure {
    /// Clients know this by Kubernetes' words.
    #[error("operation cancelled: actual cost limit exceeded (too much time of a processor)")]
    Slow,
    #[error("operation cancelled: the expression took too much memory, or could not be read")]
    Crashed,
    #[error("operation cancelled: the process that runs expressions did not answer in time")]
    Silent,
    #[error("operation cancelled: the result of the expression is too large")]
    Wordy,
    #[error("operation cancelled: actual cost limit exceeded (too many checks of the authorizer)")]
    Inquisitive,
    #[error("operation cancelled: too many requests wait for these expressions")]
    Crowded,
    #[error("the process that runs expressions could not be started: {0}")]
    Unborn(#[from] io::Error),
}

impl From<WorkerFailure> for EvaluationAborted {
    fn from(end: WorkerFailure) -> Self {
        Self(end.to_string())
    }
}

pub(super) struct Process {
    child: Child,
    socket: BufReader<UnixStream>,
    /// Those that it knows. While one is held here, no other can get its number.
    schemas: HashMap<usize, Weak<Value>>,
    schema_bytes: usize,
    unweighed: Duration,
}

/// A schema is known by where it is.
pub(super) fn number_of(schema: &Arc<Value>) -> usize {
    Arc::as_ptr(schema).addr()
}

impl Process {
    pub(super) async fn start(arguments: &[OsString], limits: Limits) -> io::Result<Self> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        // What it would say when it dies, anybody who may write an expression could put on the console.
        let child = Command::new("/proc/self/exe")
            .args(arguments)
            .env_clear()
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        ours.set_nonblocking(true)?;
        let mut socket = BufReader::new(UnixStream::from_std(ours)?);
        socket.write_all(&wire::frame(&limits)).await?;
        Ok(Self {
            child,
            socket,
            schemas: HashMap::new(),
            schema_bytes: 0,
            unweighed: Duration::ZERO,
        })
    }

    pub(super) fn id(&self) -> Option<u32> {
        self.child.id()
    }

    pub(super) fn is_alive(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    pub(super) fn has_grown(&mut self) -> bool {
        if self.unweighed < WEIGHED_EVERY {
            return false;
        }
        self.unweighed = Duration::ZERO;
        let kibibytes = || {
            let status = std::fs::read_to_string(format!("/proc/{}/status", self.id()?)).ok()?;
            status.split_once("RssAnon:")?.1.split_whitespace().next()?.parse::<u64>().ok()
        };
        kibibytes().is_some_and(|it| it << 10 > KEPT_BYTES_MAX)
    }

    /// After an error the child is of no more use.
    pub(super) async fn ask(
        &mut self,
        request: &[u8],
        schema: Option<&Arc<Value>>,
    ) -> Result<Vec<u8>, WorkerFailure> {
        let began = Instant::now();
        if let Some(schema) = schema.filter(|it| !self.schemas.contains_key(&number_of(it))) {
            let (number, alone) = (number_of(schema), self.schema_bytes > SCHEMA_BYTES_MAX);
            if alone {
                self.schemas.clear();
                self.schema_bytes = 0;
            }
            let lesson =
                wire::frame(&Request::Learn { number, schema: Cow::Borrowed(schema), alone });
            self.exchange(&lesson).await?;
            self.schemas.insert(number, Arc::downgrade(schema));
            self.schema_bytes += lesson.len();
        }
        let answer = self.exchange(request).await;
        self.unweighed = self.unweighed.saturating_add(began.elapsed());
        answer
    }

    async fn exchange(&mut self, request: &[u8]) -> Result<Vec<u8>, WorkerFailure> {
        let socket = &mut self.socket;
        let answer = async {
            socket.write_all(request).await?;
            let length = socket.read_u32_le().await? as usize;
            if length > ANSWER_BYTES_MAX {
                return Ok(Err(WorkerFailure::Wordy));
            }
            let mut answer = vec![0; length];
            socket.read_exact(&mut answer).await?;
            io::Result::Ok(Ok(answer))
        };
        if let Ok(answer) = answer.await {
            return answer;
        }
        let signal = self.child.wait().await.ok().and_then(|status| status.signal());
        Err(if signal == Some(Signal::SIGKILL as i32) {
            WorkerFailure::Slow
        } else {
            WorkerFailure::Crashed
        })
    }
}
