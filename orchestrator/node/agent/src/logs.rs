//! Container log reader for `kubectl logs`.
//!
//! A log is `<pod log directory>/<container>/<attempt>.log` in the CRI format, with rotated files `.1`, `.2` and so on.
//! The shim writes and rotates them. A follower keeps its file open, so rotation loses nothing: at EOF of a rotated
//! file it continues with the newer files.

pub(crate) mod attempts;
pub(crate) mod deleted_pods;
pub(crate) mod entry;
mod files;
mod format;
pub(crate) mod symlinks;

use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use jiff::Timestamp;
use thiserror::Error;
use tokio::fs::File;
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc;

use format::{Format, Progress};

/// Polling interval when following a log. 100 ms is imperceptible at a terminal and costs one empty `read`.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Log selection and formatting options (`PodLogOptions`).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogOptions {
    /// Stream new output until the container exits.
    pub follow: bool,
    /// Read the log of the previous container instance.
    pub previous: bool,
    /// Return only entries from this time on.
    pub since: Option<Timestamp>,
    /// Start this many entries before the end.
    pub tail_lines: Option<u64>,
    /// Stop after this many bytes.
    pub limit_bytes: Option<u64>,
    /// Prefix each line with its timestamp.
    pub timestamps: bool,
    /// Return only entries from this stream. `None` selects both stdout and stderr.
    pub stream: Option<LogOrigin>,
}

/// The output stream of a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogOrigin {
    /// Standard output, or the terminal.
    Stdout,
    /// Standard error.
    Stderr,
}

/// A failure to read a container log.
#[derive(Debug, Error)]
pub enum LogError {
    /// This node does not have the pod.
    #[error("pod not found on this node")]
    NoPod,
    /// The pod has no such container.
    #[error("container {0} is not valid for pod {1}")]
    NoContainer(String, String),
    /// The deleted pod has logs of several containers, and the request did not name one of them.
    #[error("a container name must be specified for deleted pod {0}, choose one of: [{1}]")]
    WhichContainer(String, String),
    /// The container has not started yet. The last field is its waiting reason.
    #[error("container \"{0}\" in pod \"{1}\" is waiting to start: {2}")]
    NotStarted(String, String, String),
    /// The container has no previous instance, or that instance's log was removed.
    #[error("previous terminated container \"{0}\" in pod \"{1}\" not found")]
    NoPrevious(String, String),
    /// Reading the file failed.
    #[error("cannot read the log {}", path.display())]
    Io {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
}

/// A stream of log bytes. Dropping it stops the reader.
#[derive(Debug)]
pub struct LogStream(mpsc::Receiver<Result<Bytes, LogError>>);

impl LogStream {
    pub(crate) fn empty() -> Self {
        Self(mpsc::channel(1).1)
    }
}

impl Stream for LogStream {
    type Item = Result<Bytes, LogError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_recv(context)
    }
}

/// Opens a log. `ended` reports whether the container has exited, after which nothing more is written.
pub(crate) fn open(
    log: PathBuf,
    options: LogOptions,
    ended: Arc<dyn Fn() -> bool + Send + Sync>,
) -> LogStream {
    let (sender, receiver) = mpsc::channel(16);
    podium_tasks::spawn(async move {
        let mut reader =
            Reader { log, follow: options.follow, format: Format::new(&options), sender, ended };
        if let Err(error) = reader.run(options.tail_lines).await {
            // The send only fails if the client has disconnected.
            let _gone = reader.sender.send(Err(error)).await;
        }
    });
    LogStream(receiver)
}

struct Reader {
    log: PathBuf,
    follow: bool,
    format: Format,
    sender: mpsc::Sender<Result<Bytes, LogError>>,
    ended: Arc<dyn Fn() -> bool + Send + Sync>,
}

/// Whether to continue reading.
enum Flow {
    Continue,
    Stop,
}

impl Reader {
    /// Sends the log, or its last `tail` entries, going through its rotated files from oldest to newest.
    async fn run(&mut self, tail: Option<u64>) -> Result<(), LogError> {
        let log = self.log.clone();
        let first_part =
            blocking(move || files::begin(&log, tail)).await.map_err(failed(&self.log))?;
        let Some(mut part) = first_part else {
            return self.wait_for_first_file().await;
        };
        loop {
            let identity = part.identity;
            let mut file = File::from_std(part.file);
            if let Flow::Stop = self.copy(&mut file, identity).await? {
                return Ok(());
            }
            let log = self.log.clone();
            match blocking(move || files::find_next_file(&log, identity))
                .await
                .map_err(failed(&self.log))?
            {
                Some(next_part) => part = next_part,
                None => return Ok(()),
            }
        }
    }

    /// Waits for the first log file, which is missing if the container has not written anything yet.
    async fn wait_for_first_file(&mut self) -> Result<(), LogError> {
        while self.follow {
            if self.log.try_exists().map_err(failed(&self.log))? {
                return Box::pin(self.run(None)).await;
            }
            if (self.ended)() {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Copies a file up to EOF. When following, continues until the file is rotated. Returns `Continue` if the reader
    /// should go on with the next file.
    async fn copy(
        &mut self,
        file: &mut File,
        identity: files::FileIdentity,
    ) -> Result<Flow, LogError> {
        let mut buffer = vec![0; 64 << 10];
        let mut unsent = Vec::new();
        loop {
            // Check before reading, so that output written just before the exit is not lost.
            let ended = (self.ended)();
            let replaced = files::is_replaced(&self.log, identity).map_err(failed(&self.log))?;
            let count = file.read(&mut buffer).await.map_err(failed(&self.log))?;
            if count > 0 {
                unsent.extend_from_slice(buffer.get(..count).unwrap_or_default());
                if let Flow::Stop = self.send_entries(&mut unsent).await {
                    return Ok(Flow::Stop);
                }
            } else if replaced {
                return Ok(Flow::Continue);
            } else if !self.follow || ended {
                return Ok(Flow::Stop);
            } else {
                tokio::select! {
                    () = self.sender.closed() => return Ok(Flow::Stop),
                    () = tokio::time::sleep(POLL_INTERVAL) => {}
                }
            }
        }
    }

    /// Sends the complete entries in the buffer and keeps the remainder.
    async fn send_entries(&mut self, kept: &mut Vec<u8>) -> Flow {
        let Some(end) = kept.iter().rposition(|byte| *byte == b'\n') else { return Flow::Continue };
        let whole: Vec<u8> = kept.drain(..=end).collect();
        let mut out = Vec::with_capacity(whole.len());
        let progress = self.format.write(&whole, &mut out);
        if !out.is_empty() && self.sender.send(Ok(Bytes::from(out))).await.is_err() {
            return Flow::Stop;
        }
        match progress {
            Progress::More => Flow::Continue,
            Progress::LimitReached => Flow::Stop,
        }
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> std::io::Result<T> {
    podium_tasks::spawn_blocking(work)
        .await
        .unwrap_or_else(|error| Err(std::io::Error::other(error)))
}

fn failed(path: &Path) -> impl FnOnce(std::io::Error) -> LogError {
    let path = path.to_owned();
    move |source| LogError::Io { path, source }
}

#[cfg(test)]
mod tests;
