//! The API server's handle to one child process that evaluates CEL. Dropping the handle kills the process.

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
use crate::wire::{self, RESPONSE_BYTES_MAX, Request};

/// Limit on the total JSON size of a worker's cached schemas, about a hundred large ones. Above it, the cache is
/// cleared.
const SCHEMA_BYTES_MAX: usize = 16 << 20;
/// A worker that retains more memory than this between requests is replaced. The allocator releases little, and the
/// parser keeps caches.
const RETAINED_BYTES_MAX: u64 = 64 << 20;
/// Time that a worker spends on requests between checks of its memory use. One large request is enough to trigger a
/// check.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The reason a request to a worker failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum WorkerFailure {
    /// The worker exceeded its CPU time limit. The message copies Kubernetes' wording, which clients recognize.
    #[error("operation cancelled: actual cost limit exceeded (too much CPU time)")]
    CpuLimit,
    #[error("operation cancelled: the expression took too much memory or could not be parsed")]
    Crashed,
    #[error("operation cancelled: timed out waiting for the CEL worker process")]
    ResponseTimeout,
    #[error("operation cancelled: the result of the expression is too large")]
    ResultTooLarge,
    #[error("operation cancelled: actual cost limit exceeded (too many authorizer checks)")]
    TooManyChecks,
    #[error("operation cancelled: too many requests are queued for these expressions")]
    QueueTimeout,
    #[error("cannot start a CEL worker process: {0}")]
    SpawnFailed(#[from] io::Error),
}

impl From<WorkerFailure> for EvaluationAborted {
    fn from(failure: WorkerFailure) -> Self {
        Self(failure.to_string())
    }
}

pub(super) struct Process {
    child: Child,
    socket: BufReader<UnixStream>,
    /// The schemas cached by the worker, keyed by memory address. The weak reference keeps another schema from reusing
    /// the address.
    schemas: HashMap<usize, Weak<Value>>,
    schema_bytes: usize,
    busy_since_check: Duration,
}

/// Returns a schema's cache key, which is its memory address.
pub(super) fn cache_key(schema: &Arc<Value>) -> usize {
    Arc::as_ptr(schema).addr()
}

impl Process {
    pub(super) async fn start(arguments: &[OsString], limits: Limits) -> io::Result<Self> {
        let (parent_end, child_end) = std::os::unix::net::UnixStream::pair()?;
        // Discard the output. Otherwise any user who can submit an expression could write crash messages to the
        // console.
        let child = Command::new("/proc/self/exe")
            .args(arguments)
            .env_clear()
            .stdin(OwnedFd::from(child_end))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        parent_end.set_nonblocking(true)?;
        let mut socket = BufReader::new(UnixStream::from_std(parent_end)?);
        socket.write_all(&wire::frame(&limits)).await?;
        Ok(Self {
            child,
            socket,
            schemas: HashMap::new(),
            schema_bytes: 0,
            busy_since_check: Duration::ZERO,
        })
    }

    pub(super) fn id(&self) -> Option<u32> {
        self.child.id()
    }

    pub(super) fn is_alive(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    pub(super) fn has_grown(&mut self) -> bool {
        if self.busy_since_check < MEMORY_CHECK_INTERVAL {
            return false;
        }
        self.busy_since_check = Duration::ZERO;
        self.read_anonymous_kibibytes()
            .is_some_and(|kibibytes| kibibytes << 10 > RETAINED_BYTES_MAX)
    }

    fn read_anonymous_kibibytes(&self) -> Option<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.id()?)).ok()?;
        let (_, rest) = status.split_once("RssAnon:")?;
        rest.split_whitespace().next()?.parse().ok()
    }

    /// Sends a request and returns the response. First uploads `schema` unless the worker has cached it; a full cache
    /// is cleared on both sides. The worker is unusable after an error.
    pub(super) async fn send(
        &mut self,
        request: &[u8],
        schema: Option<&Arc<Value>>,
    ) -> Result<Vec<u8>, WorkerFailure> {
        let started = Instant::now();
        if let Some(schema) = schema
            && !self.schemas.contains_key(&cache_key(schema))
        {
            let number = cache_key(schema);
            let is_cache_full = self.schema_bytes > SCHEMA_BYTES_MAX;
            if is_cache_full {
                self.schemas.clear();
                self.schema_bytes = 0;
            }
            let schema_frame = wire::frame(&Request::Learn {
                number,
                schema: Cow::Borrowed(schema),
                alone: is_cache_full,
            });
            self.exchange(&schema_frame).await?;
            self.schemas.insert(number, Arc::downgrade(schema));
            self.schema_bytes += schema_frame.len();
        }
        let response = self.exchange(request).await;
        self.busy_since_check = self.busy_since_check.saturating_add(started.elapsed());
        response
    }

    /// Writes a request frame and reads the length-prefixed response. An I/O error is taken to mean that the worker has
    /// exited, and its exit signal gives the cause: SIGKILL stands for the CPU time limit.
    async fn exchange(&mut self, request: &[u8]) -> Result<Vec<u8>, WorkerFailure> {
        let socket = &mut self.socket;
        let response = async {
            socket.write_all(request).await?;
            let length = socket.read_u32_le().await? as usize;
            if length > RESPONSE_BYTES_MAX {
                return Ok(Err(WorkerFailure::ResultTooLarge));
            }
            let mut response = vec![0; length];
            socket.read_exact(&mut response).await?;
            io::Result::Ok(Ok(response))
        };
        if let Ok(response) = response.await {
            return response;
        }
        let signal = self.child.wait().await.ok().and_then(|status| status.signal());
        Err(if signal == Some(Signal::SIGKILL as i32) {
            WorkerFailure::CpuLimit
        } else {
            WorkerFailure::Crashed
        })
    }
}
