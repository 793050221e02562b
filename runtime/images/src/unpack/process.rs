//! The confined process that unpacks one layer. It sees the lower layers read-only, and can write only to the new
//! layer's directory.
//!
//! Its standard input is one line of JSON and then the layer. Its standard output is the result.

use std::error::Error as _;
use std::io::{self, BufRead as _, Read, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use podium_sandbox::{Mount, Privileges, Sandbox};
use serde::{Deserialize, Serialize};

use super::{UnpackError, UnpackedLayer};
use crate::config::Limits;

/// The first argument of the process.
pub const UNPACK_ROLE: &str = "unpack";
/// Enough for zstd's largest window and a record of each directory.
const MEMORY_BYTES: usize = 512 << 20;
/// A result must fit in the pipe, because the parent reads it only after it has written the layer.
const MESSAGE_CHARS_MAX: usize = 600;
const RESULT_BYTES_MAX: u64 = 4096;

/// The arguments of [`super::unpack`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) compressed_bytes: u64,
    pub(crate) target: PathBuf,
    pub(crate) lower: Vec<PathBuf>,
    pub(crate) limits: Limits,
}

#[derive(Serialize, Deserialize)]
enum Outcome {
    Unpacked(UnpackedLayer),
    TooLarge(String),
    Failed(String),
}

/// Unpacks a layer in a new process. When this returns, the process has exited. Blocks.
pub(crate) fn unpack(
    program: &Path,
    job: &Job,
    mut layer: impl Read,
) -> Result<UnpackedLayer, UnpackError> {
    match run(program, job, &mut layer).map_err(UnpackError::Process)? {
        Outcome::Unpacked(unpacked) => Ok(unpacked),
        Outcome::TooLarge(reason) => Err(UnpackError::TooLarge(reason)),
        Outcome::Failed(message) => Err(UnpackError::Reported(message)),
    }
}

fn run(program: &Path, job: &Job, layer: &mut impl Read) -> io::Result<Outcome> {
    let mut command = podium_sandbox::command(program, UNPACK_ROLE);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let output = communicate(&mut child, job, layer);
    child.kill()?;
    let status = child.wait()?;
    serde_json::from_slice(&output?)
        .map_err(|_| io::Error::other(format!("it ended without a result ({status})")))
}

/// Sends the job and then the layer to the unpack process, and returns its serialized result.
fn communicate(child: &mut Child, job: &Job, layer: &mut impl Read) -> io::Result<Vec<u8>> {
    let (mut stdin, stdout) =
        child.stdin.take().zip(child.stdout.take()).ok_or(io::ErrorKind::BrokenPipe)?;
    writeln!(stdin, "{}", serde_json::to_string(job)?)?;
    // The child stops reading at the first error, which its result describes.
    if let Err(error) = io::copy(layer, &mut stdin)
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        return Err(error);
    }
    drop(stdin);
    let mut output = Vec::new();
    stdout.take(RESULT_BYTES_MAX).read_to_end(&mut output)?;
    Ok(output)
}

/// The entry point of the unpack process. Reads a job and then the layer from stdin, unpacks it in a sandbox that sees
/// only the layer directories, and prints the outcome as JSON.
pub fn serve_unpack() -> io::Result<()> {
    let mut input = io::stdin().lock();
    let mut line = String::new();
    input.read_line(&mut line)?;
    let job: Job = serde_json::from_str(&line)?;

    let target = Path::new("layer");
    let lower: Vec<PathBuf> = (0..job.lower.len()).map(|index| index.to_string().into()).collect();
    let mut mounts = vec![Mount { source: job.target, target: target.into(), is_writable: true }];
    for (source, target) in job.lower.into_iter().zip(lower.clone()) {
        mounts.push(Mount { source, target, is_writable: false });
    }
    Sandbox {
        role: UNPACK_ROLE,
        privileges: Privileges::Files,
        mounts,
        memory_bytes: MEMORY_BYTES,
    }
    .enter()?;

    let outcome = match super::unpack(input, job.compressed_bytes, target, &lower, &job.limits) {
        Ok(unpacked) => Outcome::Unpacked(unpacked),
        Err(UnpackError::TooLarge(reason)) => Outcome::TooLarge(reason),
        Err(error) => {
            let message = error
                .source()
                .map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"));
            Outcome::Failed(message.chars().take(MESSAGE_CHARS_MAX).collect())
        }
    };
    writeln!(io::stdout(), "{}", serde_json::to_string(&outcome)?)
}
