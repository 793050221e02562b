//! Container lifecycle in the shim.
//!
//! ```text
//! Created ──start──▶ Running ──first process ends──▶ Ending ──group empty, output logged, record on disk──▶ Exited
//!    └────────────────────first process ends───────────▲
//! ```
//!
//! `Ending` is internal: clients see the container as running until its exit record is on disk.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::OwnedFd;

use libcontainer::container::Container as RuntimeContainer;
use podium_shim_protocol::{
    CharDevice, ContainerConfig, ContainerState, ContainerStatus, ExitRecord, Failure, FailureKind,
    Stdio, User, WallTime,
};

use crate::attach::{Attachment, Input};
use crate::cgroup::ManagedCgroup;
use crate::external_runtime::SandboxedContainer;
use crate::failure;
use crate::hotplug::{self, Hotplug, HotplugError};
use crate::log::{Log, Stream};
use crate::uevents::DeviceNumber;

/// The highest signal number (SIGRTMAX). The kernel has 64 signals on every supported architecture.
const SIGNAL_LAST: i32 = 64;

#[derive(Clone, Copy, Debug)]
pub(crate) enum State {
    Created { pid: i32 },
    Running { pid: i32, started_at: WallTime },
    Ending { pid: i32, started_at: Option<WallTime>, end: ProcessExit, finished_at: WallTime },
    Exited(ExitRecord),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProcessExit {
    pub(crate) code: i32,
    pub(crate) signal: Option<i32>,
}

/// A container's state in the runtime that created it.
pub(crate) enum Runtime {
    BuiltIn(Box<RuntimeContainer>),
    External(SandboxedContainer),
}

pub(crate) struct Container {
    /// The number that identifies the container in the poll set.
    pub(crate) number: u64,
    pub(crate) id: String,
    name: String,
    attempt: u32,
    user: User,
    pub(crate) stdio: Stdio,
    pub(crate) state: State,
    created_at: WallTime,
    pub(crate) group: ManagedCgroup,
    pub(crate) runtime: Runtime,
    pub(crate) log: Log,
    pub(crate) outputs: Vec<Output>,
    pub(crate) input: Option<Input>,
    pub(crate) terminal: Option<OwnedFd>,
    /// `None` if the container cannot have devices.
    pub(crate) hotplug: Option<Hotplug>,
    pub(crate) attachments: Vec<Attachment>,
    /// The output so far, while the container awaits its first attached client.
    pub(crate) early_output: Option<Vec<(Stream, Vec<u8>)>>,
    /// Whether output is paused for a slow or awaited client.
    pub(crate) is_output_paused: bool,
}

/// The init process of a new container, which waits to be started.
pub(crate) struct CreatedProcess {
    pub(crate) pid: i32,
    pub(crate) user: User,
    pub(crate) group: ManagedCgroup,
    pub(crate) runtime: Runtime,
}

/// A container output stream that the shim reads.
#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) number: u64,
    pub(crate) stream: Stream,
    pub(crate) fd: OwnedFd,
}

impl Container {
    pub(crate) fn new(
        number: u64,
        config: ContainerConfig,
        CreatedProcess { pid, user, group, runtime }: CreatedProcess,
        log: Log,
        now: WallTime,
    ) -> Self {
        Self {
            number,
            id: config.id,
            name: config.name,
            attempt: config.attempt,
            user,
            stdio: config.stdio,
            state: State::Created { pid },
            created_at: now,
            group,
            runtime,
            log,
            outputs: Vec::new(),
            input: None,
            terminal: None,
            hotplug: None,
            attachments: Vec::new(),
            early_output: config.stdio.awaits_attach.then(Vec::new),
            is_output_paused: false,
        }
    }

    /// The status reported to clients. A container that is `Ending` (its init process has exited, but the exit is not
    /// recorded yet) is reported in its previous state.
    pub(crate) fn status(&self) -> ContainerStatus {
        let state = match self.state {
            State::Created { pid } | State::Ending { pid, started_at: None, .. } => {
                ContainerState::Created { pid }
            }
            State::Running { pid, started_at }
            | State::Ending { pid, started_at: Some(started_at), .. } => {
                ContainerState::Running { pid, started_at }
            }
            State::Exited(record) => ContainerState::Exited(record),
        };
        ContainerStatus {
            id: self.id.clone(),
            name: self.name.clone(),
            attempt: self.attempt,
            state,
            created_at: self.created_at,
            log_bytes_lost: self.log.lost_bytes(),
            user: self.user.clone(),
        }
    }

    /// The PID of the init process, while it may be alive.
    pub(crate) fn init_pid(&self) -> Option<i32> {
        match self.state {
            State::Created { pid } | State::Running { pid, .. } => Some(pid),
            State::Ending { .. } | State::Exited(_) => None,
        }
    }

    pub(crate) fn start(&mut self, now: WallTime) -> Result<(), Failure> {
        let State::Created { pid } = self.state else {
            return Err(failure::new(
                FailureKind::WrongState,
                format!("cannot start container {}: it is not in the created state", self.id),
            ));
        };
        match &mut self.runtime {
            Runtime::BuiltIn(runtime) => {
                runtime.start().map_err(|error| failure::of_runtime(&error))?;
            }
            Runtime::External(runtime) => {
                runtime.start(&self.group).map_err(|error| failure::of_runtime(&error))?;
            }
        }
        self.state = State::Running { pid, started_at: now };
        Ok(())
    }

    /// Replaces the container's changeable devices, unless it has exited.
    pub(crate) fn set_devices(&mut self, devices: &[CharDevice]) -> Result<(), HotplugError> {
        let hotplug = self.hotplug.as_mut().ok_or(HotplugError::Unsupported)?;
        match self.state {
            State::Created { pid } => hotplug.open(pid)?,
            State::Running { .. } => {}
            State::Ending { .. } | State::Exited(_) => return Ok(()),
        }
        hotplug.set(self.group.path(), devices)
    }

    /// Takes a removed device from the container, if it has it. If the next device already has its number, the
    /// container may have opened that one. The filter does not apply to open files, so the container is then killed.
    pub(crate) fn revoke_device(&mut self, removed: DeviceNumber) {
        let Some(remaining) =
            self.hotplug.as_ref().and_then(|hotplug| hotplug.list_without(removed))
        else {
            return;
        };
        // `node` repeats the change after its own scan, and reports a failure.
        let _ = self.set_devices(&remaining);
        if removed.is_in_use() && hotplug::is_open_in(self.group.path(), removed) {
            // It fails only for a container that has exited.
            let _ = self.kill();
        }
    }

    /// Signals the init process, if it may be alive.
    pub(crate) fn signal(&self, number: i32) -> io::Result<()> {
        match (&self.runtime, self.state) {
            (Runtime::External(runtime), State::Running { .. }) => runtime.signal(number, false),
            _ => self.init_pid().map_or(Ok(()), |pid| signal(pid, number)),
        }
    }

    /// Kills all of the container's processes.
    pub(crate) fn kill(&self) -> Result<(), Failure> {
        let _ = match (&self.runtime, self.state) {
            (Runtime::External(runtime), State::Running { .. }) => {
                runtime.signal(nix::libc::SIGKILL, true)
            }
            // The init process of a privileged container can leave its cgroup.
            _ => self.signal(nix::libc::SIGKILL),
        };
        self.group.kill().map_err(|error| failure::of(FailureKind::System, &error))
    }

    /// Handles the exit of the init process, and kills the container's remaining processes.
    pub(crate) fn on_init_exit(&mut self, end: ProcessExit, now: WallTime) {
        let (pid, started_at) = match self.state {
            State::Created { pid } => (pid, None),
            State::Running { pid, started_at } => (pid, Some(started_at)),
            State::Ending { .. } | State::Exited(_) => return,
        };
        self.state = State::Ending { pid, started_at, end, finished_at: now };
        // Processes can outlive init only in a shared PID namespace. If the kill fails, the cgroup stays populated and
        // no exit is reported.
        let _ = self.group.kill();
        match &mut self.runtime {
            Runtime::BuiltIn(runtime) => crate::hooks::run_poststop(runtime),
            Runtime::External(runtime) => runtime.delete(),
        }
    }

    /// Returns the container's exit record, once its last process has exited.
    pub(crate) fn exit_record(&self) -> Option<ExitRecord> {
        let State::Ending { started_at, end, finished_at, .. } = self.state else { return None };
        if self.group.is_populated() {
            return None;
        }
        let killed = end.signal == Some(nix::sys::signal::Signal::SIGKILL as i32);
        let oom_killed = killed && self.group.oom_kills() > 0;
        Some(ExitRecord { code: end.code, signal: end.signal, oom_killed, started_at, finished_at })
    }

    /// Reads once from a stream and logs the data. Returns false at end-of-file.
    pub(crate) fn pump(&mut self, stream: Stream, buffer: &mut [u8], now: WallTime) -> bool {
        let Some(output) = self.outputs.iter().find(|output| output.stream == stream) else {
            return false;
        };
        let length = loop {
            match rustix::io::read(&output.fd, &mut *buffer) {
                Ok(length) => break length,
                Err(rustix::io::Errno::INTR) => {}
                Err(rustix::io::Errno::AGAIN) => return true,
                // The terminal's other side has closed.
                Err(_) => return false,
            }
        };
        let Some(bytes) = buffer.get(..length).filter(|bytes| !bytes.is_empty()) else {
            return false;
        };
        self.log.write(stream, bytes, now);
        if let Some(early_output) = &mut self.early_output {
            early_output.push((stream, bytes.to_vec()));
        }
        for attachment in &mut self.attachments {
            attachment.copy(stream, bytes);
        }
        true
    }

    /// Whether a stream has data to read or has reached end-of-file.
    pub(crate) fn has_output(&self, stream: Stream) -> bool {
        self.outputs
            .iter()
            .filter(|output| output.stream == stream)
            .any(|output| is_readable(&output.fd))
    }
}

fn is_readable(fd: &OwnedFd) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let mut fds = [PollFd::new(fd, PollFlags::IN)];
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut fds, Some(&now)).is_ok_and(|count| count > 0)
}

/// Splits a wait status into exit code and signal, by shell convention.
pub(crate) fn decode_wait_status(status: rustix::process::WaitStatus) -> Option<ProcessExit> {
    match (status.exit_status(), status.terminating_signal()) {
        (Some(code), _) => Some(ProcessExit { code, signal: None }),
        (None, Some(signal)) => Some(ProcessExit { code: 128 + signal, signal: Some(signal) }),
        (None, None) => None,
    }
}

/// Sends a signal by number, including real-time signals. A missing process is not an error.
fn signal(pid: i32, number: i32) -> io::Result<()> {
    if !(1..=SIGNAL_LAST).contains(&number) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("{number} is not a valid signal number"),
        ));
    }
    // SAFETY: kill(2) takes two numbers and touches no memory of ours.
    if unsafe { nix::libc::kill(pid, number) } == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    if error.raw_os_error() == Some(nix::libc::ESRCH) { Ok(()) } else { Err(error) }
}
