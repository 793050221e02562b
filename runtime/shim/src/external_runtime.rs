//! Pods that run in a sandboxing OCI runtime from an image extension, such as gVisor's `runsc` (compare
//! containerd-shim-runsc).
//!
//! The shim still owns the pod's namespaces, root file systems, volumes and logs. It drives the runtime through the OCI
//! command line, and groups containers with the CRI's annotations. The sandbox starts with the first container, when
//! the pod has its network.
//!
//! A sandboxed process is not a process of the node. Each container therefore has a [`monitor`], which exits with the
//! container's code and takes the place of its init process for the rest of the shim.

mod command;
mod exec;
mod spec;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command, ExitCode, Stdio};
use std::rc::Rc;

use podium_shim_protocol::{ContainerConfig, paths};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use serde_json::Value;

use crate::cgroup::ManagedCgroup;
use crate::pod::Pod;
use crate::workload::prepare_child;
use command::CommandLine;
pub(crate) use spec::{adapt, unsupported_in_container, unsupported_in_pod};

/// The ID of the sandbox's root container, and the name of its cgroup.
pub(crate) const SANDBOX: &str = "sandbox";

/// The external OCI runtime, such as gVisor, that runs a pod's containers instead of libcontainer.
#[derive(Debug)]
pub(crate) struct ExternalRuntime {
    cli: CommandLine,
    sandbox_pid: Cell<Option<i32>>,
    /// The running exec sessions, by the PID of their `exec` command.
    sessions: RefCell<BTreeMap<i32, exec::Session>>,
    session_count: Cell<u64>,
}

/// A container in the external runtime's sandbox.
pub(crate) struct SandboxedContainer {
    runtime: Rc<ExternalRuntime>,
    id: String,
    bundle: PathBuf,
    /// The container's standard streams, held until the runtime takes them at the start. `None` for a container with a
    /// terminal.
    stdio: Option<[OwnedFd; 3]>,
    /// The standard input of the monitor process. Closing it makes the monitor start waiting for the container's exit.
    monitor: Option<ChildStdin>,
}

impl ExternalRuntime {
    /// Returns the runtime that the agent chose for the pod in `dir`, or `None` for the built-in one.
    pub(crate) fn open(dir: &Path) -> io::Result<Option<Rc<Self>>> {
        match fs::symlink_metadata(paths::runtime(dir)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            metadata => metadata?,
        };
        let cli = CommandLine::read(dir)?;
        // An earlier shim of this pod may have left its state.
        let _ = fs::remove_dir_all(&cli.state);
        fs::create_dir(&cli.state)?;
        Ok(Some(Rc::new(Self {
            cli,
            sandbox_pid: Cell::default(),
            sessions: RefCell::default(),
            session_count: Cell::default(),
        })))
    }

    /// Handles the exit of a child of the shim. Returns true if that was the sandbox, without which the pod needs a new
    /// shim.
    pub(crate) fn child_exited(&self, pid: i32, was_killed: bool) -> bool {
        if let Some(session) = self.sessions.borrow_mut().remove(&pid) {
            session.close(&self.cli, was_killed);
        }
        self.sandbox_pid.get() == Some(pid)
    }

    /// Creates a container whose bundle is complete. Returns it with the PID of the monitor process that waits for its
    /// exit.
    pub(crate) fn create(
        self: &Rc<Self>,
        pod: &Pod,
        config: &ContainerConfig,
        group: &ManagedCgroup,
        (stdio, console): (Option<[OwnedFd; 3]>, Option<&Path>),
    ) -> io::Result<(i32, SandboxedContainer)> {
        if self.sandbox_pid.get().is_none() {
            self.start_sandbox(pod, config.resources.oom_score_adj)?;
        }
        // The runtime accepts abbreviated IDs, so no ID may be a prefix of another.
        let id = format!("{}.container", config.id);
        let bundle = paths::container(&pod.dir, &config.id);
        let mut create = self.cli.command(None)?;
        create.args(["create", "--bundle"]).arg(&bundle);
        if let Some(socket) = console {
            create.arg("--console-socket").arg(socket);
        }
        self.cli.run(create.arg(&id))?;
        let mut container =
            SandboxedContainer { runtime: Rc::clone(self), id, bundle, stdio, monitor: None };
        let mut command = Command::new("/proc/self/exe");
        command.arg("--monitor").arg(&pod.dir).arg(&container.id).stdin(Stdio::piped());
        let monitor = prepare_child(&mut command, Some(group)).and_then(|()| command.spawn());
        let mut monitor = monitor.inspect_err(|_| container.delete())?;
        container.monitor = monitor.stdin.take();
        Ok((monitor.id().cast_signed(), container))
    }

    /// Creates and starts the sandbox's root container in its own cgroup, and records its PID.
    fn start_sandbox(&self, pod: &Pod, oom_score: Option<i32>) -> io::Result<()> {
        let group = pod.group.child(SANDBOX).map_err(io::Error::other)?;
        let bundle = self.cli.state.join("bundle");
        let root = bundle.join("rootfs");
        let pid_file = bundle.join("pid");
        fs::create_dir_all(&root)?;
        let spec = spec::sandbox(&pod.config, &root, &std::env::current_exe()?, oom_score);
        fs::write(bundle.join("config.json"), spec.to_string())?;
        let mut create = self.cli.command(Some(&group))?;
        create.args(["create", "--bundle"]).arg(&bundle).arg("--pid-file").arg(&pid_file);
        self.cli.run(create.arg(SANDBOX))?;
        let started = fs::read_to_string(pid_file).and_then(|pid| {
            self.sandbox_pid.set(Some(pid.trim().parse().map_err(io::Error::other)?));
            without_core_sysctls(|| self.cli.run(self.cli.command(None)?.args(["start", SANDBOX])))
        });
        // The sandbox may have taken the pod's addresses. Its exit ends the shim, so the next attempt gets a new
        // network namespace.
        started.inspect_err(|_| drop(group.kill()))
    }
}

/// Runs `start` with `/proc/sys/net/core` hidden. Older versions of gVisor mistake a network namespace that has
/// `net.core.rmem_default` for the host's, but current kernels show that file in every namespace.
/// [`unsupported_in_pod`] has ensured that the pod has its own network and mount namespaces.
fn without_core_sysctls(start: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    const DIRECTORY: &str = "/proc/sys/net/core";
    mount("tmpfs", DIRECTORY, "tmpfs", MountFlags::RDONLY, c"")?;
    let started = start();
    unmount(DIRECTORY, UnmountFlags::DETACH)?;
    started
}

impl SandboxedContainer {
    pub(crate) fn start(&mut self, group: &ManagedCgroup) -> io::Result<()> {
        let mut start = self.runtime.cli.command(Some(group))?;
        if let Some([stdin, stdout, stderr]) = self.stdio.take() {
            start.stdin(stdin).stdout(stdout).stderr(stderr);
        }
        self.runtime.cli.run(start.args(["start", &self.id]))?;
        self.monitor = None;
        Ok(())
    }

    /// Signals the container's init process, or all its processes.
    pub(crate) fn signal(&self, number: i32, all: bool) -> io::Result<()> {
        let mut kill = self.runtime.cli.command(None)?;
        kill.arg("kill").args(all.then_some("--all")).args([&self.id, &number.to_string()]);
        self.runtime.cli.run(&mut kill)
    }

    /// Deletes the container in the background: the runtime waits for helper processes that only the shim's event loop
    /// can reap.
    pub(crate) fn delete(&self) {
        self.runtime.cli.run_in_background(&["delete", "--force", &self.id]);
    }
}

/// Runs as the root (pause) container of a sandbox, which does nothing but keep the sandbox alive.
pub fn pause() -> ! {
    // With `shareProcessNamespace`, this process inherits the orphans of all containers.
    let children = nix::sys::signal::SigSet::from(nix::sys::signal::Signal::SIGCHLD);
    let _ = children.thread_block();
    loop {
        while let Ok(Some(_)) = rustix::process::wait(rustix::process::WaitOptions::NOHANG) {}
        let _ = children.wait();
    }
}

/// Runs as the monitor process: waits for the end of standard input, then for the exit of a container of the pod in
/// `dir`. Returns the container's exit code, or 137 if the sandbox is gone.
#[must_use]
pub fn monitor(dir: &Path, id: &OsStr) -> ExitCode {
    let wait = || {
        io::stdin().read_to_end(&mut Vec::new()).ok()?;
        let mut command = CommandLine::read(dir).ok()?.command(None).ok()?;
        let output = command.arg("wait").arg(id).stdout(Stdio::piped()).output().ok()?;
        let result: Value = serde_json::from_slice(&output.stdout).ok()?;
        u8::try_from(result["exitStatus"].as_u64()?).ok()
    };
    wait().unwrap_or(137).into()
}
