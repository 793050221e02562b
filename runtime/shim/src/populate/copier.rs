//! The child process that populates a container's volumes, so that the shim serves requests meanwhile.
//!
//! It mounts the image in a mount namespace of its own, so it needs nothing of the container and outlasts a request.

use std::error::Error;
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sched::CloneFlags;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use podium_shim_protocol::{ContainerConfig, Failure, FailureKind, InitialContent, Population};
use rustix::mount::{MountPropagationFlags, mount_change};

use super::Source;
use crate::container::ProcessExit;
use crate::exec::close_all_but;
use crate::mount_points::{KERNEL_MOUNTS, MountTree};
use crate::pause_process::fork;
use crate::pod::Pod;
use crate::{failure, staging};

/// A copy that takes longer is killed, and the next start begins again.
const TIME_LIMIT: Duration = Duration::from_secs(3600);
/// The length of an error message that fits the socket's buffer, which is read only after the exit.
const MESSAGE_BYTES_MAX: usize = 4096;

pub(crate) struct Copier {
    pub(crate) pid: i32,
    deadline: Instant,
    /// Receives the child's error message.
    errors: UnixStream,
}

impl Copier {
    pub(crate) fn start(pod: &Pod, config: &ContainerConfig) -> io::Result<Self> {
        let (errors, mut child_end) = UnixStream::pair()?;
        let Some(pid) = fork(CloneFlags::CLONE_NEWNS)? else {
            let result = isolate(&child_end).map_err(describe("cannot start the copy"));
            let result = result.and_then(|()| populate_all(pod, config));
            if let Err(Failure { message, .. }) = &result {
                // The exit code reports the failure anyway.
                let length = message.floor_char_boundary(MESSAGE_BYTES_MAX);
                let _ = child_end.write_all(&message.as_bytes()[..length]);
            }
            std::process::exit(result.is_err().into())
        };
        Ok(Self { pid, deadline: Instant::now() + TIME_LIMIT, errors })
    }

    pub(crate) fn is_late(&self, now: Instant) -> bool {
        now >= self.deadline
    }

    /// The PID is still the child's, because the shim drops a copier when it reaps it.
    pub(crate) fn kill(&self) {
        let _ = kill(Pid::from_raw(self.pid), Signal::SIGKILL);
    }

    /// Returns the result of a child that has been reaped.
    pub(crate) fn into_result(self, exit: ProcessExit, now: Instant) -> Result<(), Failure> {
        let message = match exit.signal {
            None if exit.code == 0 => return Ok(()),
            None => io::read_to_string(self.errors).unwrap_or_else(|error| failure::chain(&error)),
            Some(_) if self.is_late(now) => {
                format!("cannot populate the volumes within {} minutes", TIME_LIMIT.as_secs() / 60)
            }
            Some(signal) => format!("cannot populate the volumes: signal {signal} ended the copy"),
        };
        Err(failure::new(FailureKind::System, message))
    }
}

/// Detaches the child from the shim's clients and streams. It still follows the node's unmounts, so it keeps no other
/// pod's volume busy.
fn isolate(errors: &UnixStream) -> io::Result<()> {
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    close_all_but([errors.as_raw_fd(); 2])?;
    Ok(mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?)
}

fn populate_all(pod: &Pod, config: &ContainerConfig) -> Result<(), Failure> {
    let root = staging::stack(&config.layers, &pod.dir.join("populate"), None)
        .map_err(describe("cannot mount the image"))?;
    let image = MountTree::new(&root, &pod.shm).map_err(describe("cannot open the image"))?;
    for Population { volume, path, content } in &config.populations {
        let context = format!("cannot populate volume {volume:?}");
        let source = match content {
            InitialContent::Archive(directory) => Source::Archive(directory.into()),
            InitialContent::Image(directory) => {
                let resolved = image.resolve(Path::new(directory)).map_err(describe(&context))?;
                // These paths are not resolved in the image, where a symlink could lead to the node's files.
                if KERNEL_MOUNTS.iter().any(|mount| resolved.starts_with(mount)) {
                    continue;
                }
                let directory: PathBuf = root.iter().chain(resolved.iter().skip(1)).collect();
                Source::Directory(directory)
            }
        };
        super::populate(Path::new(path), &source).map_err(describe(&context))?;
    }
    Ok(())
}

fn describe<E: Error>(context: &str) -> impl FnOnce(E) -> Failure {
    move |error| failure::with_context(FailureKind::System, context, &error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_that_is_killed_at_its_deadline_reports_the_limit() {
        let deadline = Instant::now() + TIME_LIMIT;
        let message_at = |now| {
            let (errors, _) = UnixStream::pair().expect("a socket");
            let killed = ProcessExit { code: 137, signal: Some(9) };
            Copier { pid: 0, deadline, errors }.into_result(killed, now).unwrap_err().message
        };
        assert_eq!(message_at(deadline), "cannot populate the volumes within 60 minutes");
        assert!(message_at(Instant::now()).ends_with("signal 9 ended the copy"));
    }
}
