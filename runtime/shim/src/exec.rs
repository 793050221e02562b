//! Exec into a running container (`kubectl exec`, probes and hooks).
//!
//! libcontainer's tenant builder is not used: it omits the container's seccomp filter and user namespace, so the
//! process would be root on the node.
//!
//! ```text
//! shim ─▶ helper: enters group and namespaces, closes the shim's files, becomes the container's user, loads the filter
//!           └─▶ process, a child of the shim: session, terminal, program
//! ```
//!
//! Only the helper's children are in the container's PID namespace, so the container never sees a process with more
//! privileges than its own.
#![allow(unsafe_code)]

mod overrides;

use std::error::Error;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _, IntoRawFd as _, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use libcontainer::syscall::syscall::create_syscall;
use libcontainer::workload::Executor as _;
use nix::errno::Errno;
use nix::libc;
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::{Gid, Pid};
use oci_spec::runtime::{Process, Spec};
use podium_shim_protocol::exec_overrides::ExecOverrides;
use podium_shim_protocol::{ExecConfig, Failure, FailureKind};
use rustix::process::{PidfdFlags, pidfd_open};

use crate::cgroup::ManagedCgroup;
use crate::container::{Container, Runtime, State};
use crate::create::{self, ContainerDir};
use crate::pause_process::fork;
use crate::pod::{self, Pod};
use crate::seccomp::Filter;
use crate::workload::Workload;
use crate::{failure, terminal};

/// Timeout for a new process to reach execve(2). The container can delay that through its CPU limit or a signal.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A result with an untyped error. Errors pass between processes as text, so their types do not matter.
type Outcome<T = ()> = Result<T, Box<dyn Error>>;

/// A process that was started, and its terminal's master side if it has one.
pub(crate) struct StartedProcess {
    pub(crate) pid: i32,
    pub(crate) terminal: Option<OwnedFd>,
}

/// Starts a process in a running container. `stdio` has three descriptors unless a terminal is requested.
pub(crate) fn start(
    pod: &Pod,
    container: &Container,
    config: &ExecConfig,
    stdio: Vec<OwnedFd>,
) -> Result<StartedProcess, Failure> {
    let State::Running { pid: init_pid, .. } = container.state else {
        let message = format!("container {:?} is not running", container.id);
        return Err(failure::new(FailureKind::WrongState, message));
    };
    if config.args.is_empty() {
        return Err(failure::new(FailureKind::CannotExecute, "no command specified"));
    }
    if config.terminal.is_none() && stdio.len() != 3 {
        let message =
            "exec needs either a terminal or file descriptors for stdin, stdout and stderr";
        return Err(failure::new(FailureKind::InvalidConfig, message));
    }
    if let Runtime::External(sandboxed) = &container.runtime {
        if !ExecOverrides::split(&config.args).is_ok_and(|(overrides, _)| overrides.is_empty()) {
            let message = "the container's runtime cannot change the user, directory or variables of a command";
            return Err(failure::new(FailureKind::InvalidConfig, message));
        }
        return sandboxed
            .exec(config, &container.group, stdio)
            .map_err(|error| failure::of_runtime(&error));
    }
    let started =
        ExecProcess::new(pod, init_pid, &container.group, config).and_then(|exec_process| {
            if config.terminal.is_some() {
                return exec_process.start_with_terminal();
            }
            for end in &stdio {
                create::chown_pipe(end.as_fd(), pod.host_id(exec_process.process.user().uid()))?;
            }
            Ok(StartedProcess {
                pid: exec_process.start([&stdio[0], &stdio[1], &stdio[2]])?,
                terminal: None,
            })
        });
    started.map_err(|error| failure::of_runtime(&*error))
}

/// A process to exec: the container's process spec with a different command line.
struct ExecProcess {
    process: Process,
    /// The container's OCI spec, which includes `process`.
    spec: Spec,
    workload: Workload,
    group: ManagedCgroup,
    /// A descriptor for the container's init process. `namespaces` lists those that it does not share with the shim.
    init: OwnedFd,
    namespaces: CloneFlags,
}

impl ExecProcess {
    /// Derives the process from the container's stored spec and seccomp filter.
    fn new(pod: &Pod, init_pid: i32, group: &ManagedCgroup, config: &ExecConfig) -> Outcome<Self> {
        let folder = ContainerDir::new(pod, &config.container);
        let mut spec: Spec = serde_json::from_slice(&std::fs::read(folder.specification())?)?;
        let mut process = spec.process().clone().ok_or("the container has no process")?;
        let (overrides, command) = ExecOverrides::split(&config.args)?;
        overrides::apply(&overrides, init_pid, &mut process)?;
        process.set_args(Some(command.to_vec())).set_terminal(Some(config.terminal.is_some()));
        let mut env = process.env().clone().unwrap_or_default();
        if config.terminal.is_some() && !env.iter().any(|variable| variable.starts_with("TERM=")) {
            env.push("TERM=xterm".to_owned());
        }
        process.set_env(Some(env));
        spec.set_process(Some(process.clone()));
        let filter = match Filter::read(&folder.filter()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            filter => Some(filter?),
        };
        let mut namespaces =
            CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWCGROUP | CloneFlags::CLONE_NEWPID;
        namespaces.set(CloneFlags::CLONE_NEWUSER, pod.users.is_some());
        let init_pid = rustix::process::Pid::from_raw(init_pid).ok_or(Errno::ESRCH)?;
        Ok(Self {
            process,
            spec,
            workload: Workload::new(filter, config.terminal),
            group: group.clone(),
            init: pidfd_open(init_pid, PidfdFlags::empty())?,
            namespaces,
        })
    }

    /// Starts the process with a terminal. Until it has opened the terminal, its standard streams are the socket over
    /// which it sends the master side.
    fn start_with_terminal(&self) -> Outcome<StartedProcess> {
        let (socket, child_end) = UnixStream::pair()?;
        let pid = self.start([&OwnedFd::from(child_end); 3])?;
        Ok(StartedProcess { pid, terminal: Some(terminal::receive(&socket)?) })
    }

    /// Forks the helper, which forks the process. Returns its PID once it has executed the command.
    fn start(&self, stdio: [&OwnedFd; 3]) -> Outcome<i32> {
        let (pid_reader, pid_writer) = UnixStream::pair()?;
        let (error_reader, mut error_writer) = UnixStream::pair()?;
        let Some(helper) = fork(CloneFlags::empty())? else {
            let entered = self.enter(stdio, [pid_writer.as_raw_fd(), error_writer.as_raw_fd()]);
            if let Err(error) = entered.and_then(|()| self.spawn(pid_writer)) {
                let _ = error_writer.write_all(failure::chain(&*error).as_bytes());
            }
            std::process::exit(0)
        };
        drop((pid_writer, error_writer));
        let helper = Pid::from_raw(helper);
        let pid_text = read_from_child(&pid_reader, helper, START_TIMEOUT)?;
        // The container could briefly have written to the socket, so accept only the PID of a child of the shim.
        let peek = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
        let pid = pid_text.parse().ok().filter(|pid| *pid > 0).map(Pid::from_raw);
        let pid = pid.filter(|pid| waitid(Id::Pid(*pid), peek) != Err(Errno::ECHILD));
        // A successful execve(2) closes the socket without a message.
        let error_text = read_from_child(&error_reader, pid.unwrap_or(helper), START_TIMEOUT)?;
        if !error_text.is_empty() {
            return Err(error_text.into());
        }
        Ok(pid.ok_or("the exec process was killed before it started the command")?.as_raw())
    }

    /// Gives the forked helper process the container's namespaces and credentials, and closes all files except its
    /// standard streams and `kept`.
    fn enter(&self, [stdin, stdout, stderr]: [&OwnedFd; 3], kept: [RawFd; 2]) -> Outcome {
        let process = &self.process;
        let user = process.user();
        let kernel = create_syscall();
        self.group.enter()?;
        if let Some(adjustment) = process.oom_score_adj() {
            pod::set_oom_score(adjustment);
        }
        rustix::stdio::dup2_stdin(stdin)?;
        rustix::stdio::dup2_stdout(stdout)?;
        rustix::stdio::dup2_stderr(stderr)?;
        setns(&self.init, self.namespaces)?;
        close_all_but(kept)?;
        let groups = user.additional_gids().iter().flatten().copied().map(Gid::from_raw);
        nix::unistd::setgroups(&groups.collect::<Vec<_>>())?;
        kernel.set_id(user.uid().into(), user.gid().into())?;
        // The container controls this path, and magic links in `/proc` could escape it.
        crate::confined_root::ConfinedRoot::open("/".as_ref())?
            .change_directory(process.cwd())
            .map_err(|error| format!("cannot change to workingDir {:?}: {error}", process.cwd()))?;
        let capabilities = process
            .capabilities()
            .as_ref()
            .ok_or("the process spec has no capabilities section")?;
        libcontainer::capabilities::drop_privileges(capabilities, &*kernel)?;
        if process.no_new_privileges() == Some(true) {
            nix::sys::prctl::set_no_new_privs()?;
        }
        nix::sys::prctl::set_dumpable(false)?;
        Ok(self.workload.validate(&self.spec)?)
    }

    /// Runs in the helper process: forks the process that execs the command, and writes its PID to `pid_writer`.
    fn spawn(&self, mut pid_writer: UnixStream) -> Outcome {
        if let Some(pid) = fork(CloneFlags::CLONE_PARENT)? {
            return Ok(pid_writer.write_all(pid.to_string().as_bytes())?);
        }
        drop(pid_writer);
        rustix::process::setsid()?;
        if self.process.terminal() == Some(true) {
            let socket = rustix::io::dup(io::stdin())?.into_raw_fd();
            libcontainer::tty::setup_console(&*create_syscall(), socket, false)?;
        }
        Ok(self.workload.exec(&self.spec)?)
    }
}

/// Reads from a child until it exits or execs. The child is killed on timeout.
fn read_from_child(stream: &UnixStream, child: Pid, timeout: Duration) -> io::Result<String> {
    const BYTES_MAX: u64 = 64 << 10;
    stream.set_read_timeout(Some(timeout))?;
    io::read_to_string(stream.take(BYTES_MAX)).map_err(|error| {
        let _ = kill(child, Signal::SIGKILL);
        if error.kind() != io::ErrorKind::WouldBlock {
            return error;
        }
        let message = format!(
            "the command did not start within {timeout:?}; the container's CPU limit may be too low"
        );
        io::Error::new(io::ErrorKind::TimedOut, message)
    })
}

/// Closes a forked child's descriptors, except the standard streams and these.
pub(crate) fn close_all_but([left, right]: [RawFd; 2]) -> io::Result<()> {
    let low = left.min(right);
    let high = left.max(right);
    for (first, last) in [(3, low - 1), (low + 1, high - 1), (high + 1, RawFd::MAX)] {
        if first <= last {
            // SAFETY: the helper never returns to the code that owns these descriptors.
            Errno::result(unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) })?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;

    use super::*;

    #[test]
    fn child_that_does_not_start_is_killed_with_a_timeout_error() -> Outcome {
        let (ours, _theirs) = UnixStream::pair()?;
        let mut child = Command::new("sleep").arg("600").spawn()?;
        let pid = Pid::from_raw(child.id().try_into()?);
        let result = read_from_child(&ours, pid, Duration::from_millis(1));
        assert_eq!(child.wait()?.signal(), Some(libc::SIGKILL));
        assert_eq!(result.map_err(|error| error.kind()), Err(io::ErrorKind::TimedOut));
        Ok(())
    }
}
