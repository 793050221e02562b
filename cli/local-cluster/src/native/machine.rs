//! Power management of one native machine. While it is on, a thread boots it, waits for `init`, cleans up and reboots
//! on request.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, anyhow};
use podium_init::native::{EXIT_REBOOT, EXIT_WIPE};
use podium_std_ext::MutexExt as _;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::sandbox::Sandbox;
use super::{Host, cgroup, disk, on_new_thread, poll_until, try_lock};
use crate::links::machine_name;
use crate::vm::VmOptions;

/// Killed on drop.
#[derive(Debug)]
pub(crate) struct Machine {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<anyhow::Result<()>>>,
    /// The machine's directory, locked against a second owner and [`super::clean_up`].
    directory: File,
}

#[derive(Debug)]
struct Shared {
    host: Arc<Host>,
    index: u16,
    disk: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    init: Option<Init>,
    /// Prevents a reboot.
    is_stopping: bool,
    reboots: Vec<SystemTime>,
}

#[derive(Debug)]
struct Init {
    pid: u32,
    pidfd: OwnedFd,
    cgroup: PathBuf,
    is_paused: bool,
}

impl Machine {
    pub(crate) fn new(host: Arc<Host>, index: u16, directory: &Path) -> anyhow::Result<Self> {
        let disk = directory.join(disk::FILE);
        let directory = try_lock(directory)?
            .with_context(|| format!("{} is in use by another process", directory.display()))?;
        let shared = Arc::new(Shared { host, index, disk, state: Mutex::default() });
        Ok(Self { shared, thread: None, directory })
    }

    /// A path to the machine's directory that is short enough for socket addresses.
    pub(crate) fn socket_directory(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.directory.as_raw_fd()).into()
    }

    /// Returns when `init` has started.
    pub(crate) fn power_on(&mut self, options: &VmOptions, console: &Path) -> anyhow::Result<()> {
        let console = File::options().create(true).append(true).open(console)?;
        *self.shared.state() = State::default();
        let shared = Arc::clone(&self.shared);
        let options = options.clone();
        let (started, has_started) = mpsc::channel();
        let run = move || {
            shared.run(&options, &console, &started).inspect_err(|error| {
                let _ = writeln!(&console, "native provider: {error:#}");
            })
        };
        let name = machine_name(self.shared.index);
        self.thread = Some(std::thread::Builder::new().name(name.clone()).spawn(run)?);
        has_started.recv().or_else(|_| self.join()).with_context(|| format!("start {name}"))
    }

    /// Kills all processes. The machine is disconnected first, so that its peers see silence instead of closed
    /// connections.
    pub(crate) fn cut_power(&mut self) -> anyhow::Result<()> {
        if !self.is_on() {
            return Ok(());
        }
        // It fails only if the link has gone with the machine.
        let _ = self.shared.host.network.set_connected(self.shared.index, false);
        self.stop(Signal::KILL);
        if !self.wait_off(Duration::from_secs(2)) {
            // A process that writes to a frozen volume cannot exit.
            disk::release(&self.shared.disk)?;
        }
        self.join()
    }

    /// Returns `false` if the machine is still on after `timeout`.
    pub(crate) fn shut_down(&self, timeout: Duration) -> anyhow::Result<bool> {
        if self.is_paused() {
            self.set_paused(false)?;
        }
        self.stop(Signal::TERM);
        Ok(self.wait_off(timeout))
    }

    pub(crate) fn wait_off(&self, timeout: Duration) -> bool {
        poll_until(timeout, || !self.is_on())
    }

    /// A paused machine is also disconnected, because the kernel would go on answering and forwarding for it.
    pub(crate) fn set_paused(&self, paused: bool) -> anyhow::Result<()> {
        let mut state = self.shared.state();
        let index = self.shared.index;
        let init =
            state.init.as_mut().with_context(|| format!("{} is off", machine_name(index)))?;
        self.shared.host.network.set_connected(index, !paused)?;
        init.is_paused = paused;
        cgroup::set_frozen(&init.cgroup, paused)
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.shared.state().init.as_ref().is_some_and(|init| init.is_paused)
    }

    pub(crate) fn is_on(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| !thread.is_finished())
    }

    pub(crate) fn process_id(&self) -> Option<u32> {
        self.shared.state().init.as_ref().map(|init| init.pid)
    }

    pub(crate) fn reboots(&self) -> Vec<SystemTime> {
        self.shared.state().reboots.clone()
    }

    fn stop(&self, signal: Signal) {
        let mut state = self.shared.state();
        state.is_stopping = true;
        if let Some(init) = &state.init {
            // It may have exited already.
            let _ = pidfd_send_signal(&init.pidfd, signal);
        }
    }

    fn join(&mut self) -> anyhow::Result<()> {
        let Some(thread) = self.thread.take() else { return Ok(()) };
        thread.join().map_err(|_| anyhow!("the machine's thread panicked"))?
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.cut_power();
    }
}

impl Shared {
    /// Boots the machine, and boots it again whenever the exit code of `init` requests a reboot or a wipe. Notifies
    /// `started` at each boot.
    fn run(
        &self,
        options: &VmOptions,
        console: &File,
        started: &mpsc::Sender<()>,
    ) -> anyhow::Result<()> {
        while !self.state().is_stopping {
            let status = self.boot(options, console, started);
            let removed = self.host.network.remove(self.index);
            disk::release(&self.disk).and(removed)?;
            match status?.code() {
                Some(EXIT_REBOOT) => {}
                Some(EXIT_WIPE) => disk::wipe(&self.disk)?,
                _ => break,
            }
            self.state().reboots.push(SystemTime::now());
        }
        Ok(())
    }

    /// Returns when `init` has exited, and with it every process of its PID namespace.
    fn boot(
        &self,
        options: &VmOptions,
        console: &File,
        started: &mpsc::Sender<()>,
    ) -> anyhow::Result<ExitStatus> {
        let device =
            disk::attach(&self.disk).with_context(|| format!("attach {}", self.disk.display()))?;
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/uuid")?;
        let cgroup = self.host.cgroups.create(boot_id.trim())?;
        let sandbox = Sandbox {
            root: &self.host.rootfs.path,
            cgroup: &cgroup.path,
            state: device.metadata()?.rdev(),
            config: &fs::read(&options.config)
                .with_context(|| options.config.display().to_string())?,
            boot_id: boot_id.trim(),
            command_line: &options.extra_command_line,
            mounts: &options.mounts,
            console: console.try_clone()?,
        };
        on_new_thread(|| {
            self.host.network.enter(self.index).context("connect to the bridge")?;
            let mut child = sandbox.start()?;
            let pidfd = pidfd_open(Pid::from_child(&child), PidfdFlags::empty())?;
            let init =
                Init { pid: child.id(), pidfd, cgroup: cgroup.path.clone(), is_paused: false };
            self.state().init = Some(init);
            if self.state().is_stopping {
                child.kill()?;
            }
            let _ = started.send(());
            let status = child.wait();
            self.state().init = None;
            Ok(status?)
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock_unpoisoned()
    }
}
