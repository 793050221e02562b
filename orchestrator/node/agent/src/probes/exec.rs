//! Exec with captured output, for probes and lifecycle hooks (compare the CRI's `ExecSync`).

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use thiserror::Error;
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;

use crate::shim::{ExecStdio, Shim, ShimError};

/// Maximum command output kept for an Event, as in the kubelet.
const OUTPUT_BYTES_MAX: usize = 10 << 10;

/// The result of a finished command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CapturedOutput {
    pub(crate) code: i32,
    /// The first bytes of the combined stdout and stderr.
    pub(crate) output: String,
}

/// A failure to run a command.
#[derive(Debug, Error)]
pub(crate) enum CaptureError {
    /// The node is out of file descriptors.
    #[error("cannot create a pipe")]
    Pipe(#[from] io::Error),
    /// The shim failed to run the command.
    #[error(transparent)]
    Shim(#[from] ShimError),
}

/// Runs a command to completion. Dropping the future kills it.
pub(crate) async fn capture(
    shim: &Shim,
    id: &str,
    command: Vec<String>,
) -> Result<CapturedOutput, CaptureError> {
    let (output, stdio) = output_pipe()?;
    let (exec, _) = shim.exec(id, command, ExecStdio::Streams(stdio)).await?;
    let (exit, output) = tokio::join!(exec.wait(), read_start(output));
    Ok(CapturedOutput { code: exit?.code, output: String::from_utf8_lossy(&output).into_owned() })
}

/// Creates stdio with stdout and stderr connected to one pipe.
fn output_pipe() -> io::Result<(pipe::Receiver, [OwnedFd; 3])> {
    let (reader, writer) = io::pipe()?;
    let second = writer.try_clone()?;
    let null: OwnedFd = File::open("/dev/null")?.into();
    Ok((pipe::Receiver::from_owned_fd(reader.into())?, [null, writer.into(), second.into()]))
}

/// Reads until EOF and keeps only the start of the output.
async fn read_start(mut output: pipe::Receiver) -> Vec<u8> {
    let mut kept = Vec::new();
    let mut buffer = [0; 4096];
    while let Ok(count) = output.read(&mut buffer).await {
        if count == 0 {
            break;
        }
        let remaining = OUTPUT_BYTES_MAX.saturating_sub(kept.len());
        kept.extend_from_slice(buffer.get(..count.min(remaining)).unwrap_or_default());
    }
    kept
}
