//! The supervisor process that owns a local cluster's network, registry and machines.
//!
//! It boots or restores the cluster and serves one control connection at a time, including fault requests during boot.
//! It exits on request, on SIGTERM, or if its starting client disconnects before the cluster is ready. The kernel then
//! kills its children.

use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::Subcommand;
use podium_client::exit::ExitReason;
use podium_local_cluster::Cluster;
use podium_local_cluster::layout::Layout;
use podium_local_cluster::links::machine_name;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::progress;
use crate::rig::boot::{self, BootProgress};
use crate::rig::control::{self, Connection, Event, OpenPort, Request};
use crate::rig::invocation::Invocation;
use crate::rig::options::Options;
use crate::rig::snapshot;
use crate::rig::up::SUPERVISOR_LIMIT;

mod rig_state;

use rig_state::RigState;

/// Boot timeout. One emulated machine takes half a minute on a busy two-core host, and each additional machine adds to
/// that.
const READY_LIMIT: Duration = Duration::from_secs(240);
const READY_LIMIT_EACH: Duration = Duration::from_secs(60);
/// The least time between two reports of what a boot waits for.
const DELAY_INTERVAL: Duration = Duration::from_secs(10);
/// Shutdown timeout: the default 30 s pod grace period plus emulation overhead.
const SHUT_DOWN_LIMIT: Duration = Duration::from_secs(90);
/// Time for the console to report readiness after the API does.
const REPORT_LIMIT: Duration = Duration::from_secs(15);
/// Every outbound flow takes a file descriptor, and the usual soft limit is 1024.
const DESCRIPTORS: u64 = 8192;
/// Poll interval for signals.
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 200_000_000 };

/// The way in which a local cluster starts.
#[derive(Debug, Subcommand)]
pub(crate) enum StartMode {
    /// Boot the machines.
    Up(Box<Invocation>),
    /// Restore a snapshot.
    Load(snapshot::LoadArgs),
}

impl StartMode {
    fn name(&self) -> &str {
        match self {
            Self::Up(invocation) => &invocation.options.name.name,
            Self::Load(load) => &load.name.name,
        }
    }

    /// Restores the cluster, or prepares its boot and returns the options for that.
    fn start(
        &self,
        dir: &Path,
        layout: Layout,
        report: &mut dyn FnMut(String) -> anyhow::Result<()>,
    ) -> anyhow::Result<(Cluster, Option<Options>)> {
        match self {
            Self::Up(invocation) => {
                let options = invocation.resolve(dir)?.options;
                Ok((
                    Cluster::prepare_with_progress(&options.cluster(layout)?, report)?,
                    Some(options),
                ))
            }
            Self::Load(load) => Ok((load.start(layout)?, None)),
        }
    }
}

/// Runs the supervisor of a local cluster: opens its control socket, waits for `podium up` to connect, starts the
/// cluster, and serves requests until it is stopped.
pub(crate) fn run(dir: &Path, mode: &StartMode) -> anyhow::Result<()> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let current =
        current.map(|soft_limit| soft_limit.max(DESCRIPTORS).min(maximum.unwrap_or(u64::MAX)));
    setrlimit(Resource::Nofile, Rlimit { current, maximum }).context("raise RLIMIT_NOFILE")?;
    let layout = Layout::new(dir, mode.name())?;
    std::fs::create_dir_all(layout.cluster())?;
    let folder = tempfile::Builder::new().prefix("podium-control-").tempdir_in("/tmp")?;
    let socket = folder.path().join("socket");
    let listener = UnixListener::bind(&socket).with_context(|| socket.display().to_string())?;
    let link = control::link(&layout.cluster());
    let _ = std::fs::remove_file(&link);
    std::os::unix::fs::symlink(&socket, &link).with_context(|| link.display().to_string())?;
    let stop = Arc::new(AtomicBool::new(false));
    for signal in
        [signal_hook::consts::SIGTERM, signal_hook::consts::SIGINT, signal_hook::consts::SIGHUP]
    {
        signal_hook::flag::register(signal, Arc::clone(&stop))?;
    }
    let result = accept_starter(&listener).and_then(|mut client| {
        let result = Supervisor::start(dir, layout, mode, listener, stop, &mut client)
            .and_then(|supervisor| supervisor.boot_and_serve(&mut client));
        if let Err(error) = &result {
            let event =
                if ExitReason::of(error) == ExitReason::Late { Event::Late } else { Event::Failed };
            // The client may have disconnected; the error is also logged.
            let _ = client.send(&event(format!("{error:#}")));
        }
        result
    });
    drop(folder);
    let _ = std::fs::remove_file(&link);
    result
}

/// Returns the connection of `podium up`, unless that was interrupted before it connected.
fn accept_starter(listener: &UnixListener) -> anyhow::Result<Connection> {
    let mut fds = [PollFd::new(listener, PollFlags::IN)];
    if poll(&mut fds, Some(&SUPERVISOR_LIMIT.try_into()?))? > 0 {
        let mut client = Connection::new(listener.accept()?.0);
        if matches!(client.receive()?, Some(Request::Follow)) {
            return Ok(client);
        }
    }
    bail!("the supervisor must be started by `podium up`")
}

struct Supervisor {
    rig: RigState,
    listener: UnixListener,
    stop: Arc<AtomicBool>,
    started: Instant,
    verbose: bool,
    timeout: Option<Duration>,
    forwards: Vec<OpenPort>,
}

/// The outcome of one iteration of the control loop.
#[derive(PartialEq, Eq)]
enum LoopControl {
    Next,
    Down,
}

impl Supervisor {
    /// Starts the cluster, and tells the client how many machines are on and what the host cannot provide.
    fn start(
        dir: &Path,
        layout: Layout,
        mode: &StartMode,
        listener: UnixListener,
        stop: Arc<AtomicBool>,
        client: &mut Connection,
    ) -> anyhow::Result<Self> {
        let started = Instant::now();
        let mut report =
            |text| client.send(&Event::Progress { seconds: started.elapsed().as_secs_f64(), text });
        let (mut cluster, options) = mode.start(dir, layout, &mut report)?;
        let mut forwards = Vec::new();
        if let Some(options) = &options {
            for ports in &options.forwards {
                forwards.push(OpenPort::open(&cluster, *ports)?);
            }
            cluster.power_on()?;
        }
        let summary = format!("{} machine(s) on; {}", cluster.on().len(), cluster.accelerator().1);
        let mut rig = RigState::new(cluster);
        if options.is_none() {
            rig.read_consoles();
        }
        let (verbose, timeout) =
            options.map_or((false, None), |options| (options.verbose, options.timeout));
        let supervisor = Self { rig, listener, stop, started, verbose, timeout, forwards };
        supervisor.send_progress(client, summary)?;
        for limitation in supervisor.rig.cluster.limitations() {
            supervisor.send_progress(client, format!("warning: {limitation}"))?;
        }
        Ok(supervisor)
    }

    /// Waits for the boot, tells the starting client that the cluster is ready, and serves requests until it stops.
    fn boot_and_serve(mut self, client: &mut Connection) -> anyhow::Result<()> {
        if self.boot(client)? == LoopControl::Down {
            return Ok(());
        }
        let kubeconfig = self.rig.cluster.write_kubeconfig()?;
        self.wait_for_reports(client)?;
        let boots: Vec<_> = (0..).map(machine_name).zip(self.rig.boots()).collect();
        let phases = if self.verbose { boot::table(&boots) } else { String::new() };
        let seconds = self.started.elapsed().as_secs_f64();
        client.send(&Event::Ready {
            seconds,
            kubeconfig,
            phases,
            forwards: self.forwards.clone(),
        })?;
        while !self.stop.load(Ordering::Relaxed) {
            self.rig.read_consoles();
            if self.serve_once()? == LoopControl::Down {
                return Ok(());
            }
        }
        self.rig.cluster.shut_down(SHUT_DOWN_LIMIT)
    }

    /// Waits for the console readiness reports, which trail the API slightly, and for a learner's restart, which would
    /// break the first commands.
    fn wait_for_reports(&mut self, client: &mut Connection) -> anyhow::Result<()> {
        let time_left = self.timeout.map(|limit| limit.saturating_sub(self.started.elapsed()));
        let limit = time_left.map_or(REPORT_LIMIT, |time_left| time_left.min(REPORT_LIMIT));
        let are_all_ready = || {
            self.forward_progress(client)?;
            let has_reports = self.rig.boots().all(BootProgress::is_ready);
            let is_settled =
                has_reports && self.rig.cluster.awaits_learner().is_ok_and(|waits| !waits);
            Ok(is_settled.then_some(()))
        };
        progress::until(limit, Duration::from_millis(50), are_all_ready).map(drop)
    }

    /// Forwards console progress to the client.
    fn forward_progress(&mut self, client: &mut Connection) -> anyhow::Result<()> {
        for (index, text) in self.rig.read_consoles() {
            if self.verbose || boot::is_milestone(&text) {
                self.send_progress(client, format!("{:4}  {text}", machine_name(index)))?;
            }
        }
        Ok(())
    }

    /// Waits until every machine that should be running is Ready.
    fn boot(&mut self, client: &mut Connection) -> anyhow::Result<LoopControl> {
        let machines = u32::try_from(self.rig.cluster.machines().len()).unwrap_or(u32::MAX);
        let limit = self.timeout.unwrap_or(READY_LIMIT + READY_LIMIT_EACH * machines);
        let mut shown = (Instant::now(), Vec::new());
        loop {
            self.forward_progress(client)?;
            let missing = self.rig.cluster.not_ready();
            // The request can wait for the API, which starts with the nodes' stored conditions.
            let is_late = self.started.elapsed() > limit;
            if !is_late && missing.as_ref().is_ok_and(Vec::is_empty) {
                return Ok(LoopControl::Next);
            }
            if self.stop.load(Ordering::Relaxed) || has_disconnected(client) {
                bail!("the cluster was stopped before it became ready");
            }
            if let Some(index) = self.rig.find_unexpectedly_off() {
                let consoles = self.rig.cluster.consoles();
                bail!("{} powered off unexpectedly\n{consoles}", machine_name(index));
            }
            let delays = self.describe_delays(missing.ok());
            if is_late {
                let logs = self.rig.cluster.layout().cluster().join("machines");
                let message = format!(
                    "not ready after {}s:\n{}\nthe console logs are in {}",
                    limit.as_secs(),
                    delays.join("\n"),
                    logs.display()
                );
                return Err(ExitReason::Late.because(message));
            }
            if shown.0.elapsed() >= DELAY_INTERVAL && shown.1 != delays {
                delays.iter().try_for_each(|line| self.send_progress(client, line.clone()))?;
                shown = (Instant::now(), delays);
            }
            if self.serve_once()? == LoopControl::Down {
                bail!("the cluster was stopped before it became ready");
            }
        }
    }

    /// Says what each machine that is not Ready waits for. `missing` is `None` while the API does not answer.
    fn describe_delays(&mut self, missing: Option<Vec<u16>>) -> Vec<String> {
        let has_api = missing.is_some();
        let missing = missing.filter(|machines| !machines.is_empty());
        let machines = missing.unwrap_or_else(|| self.rig.cluster.on());
        let describe = |index: u16| {
            let boot = self.rig.boots().nth(index.into());
            let report = boot.and_then(BootProgress::report).unwrap_or("booting");
            format!("{:4}  {report}", machine_name(index))
        };
        let api = (!has_api).then(|| "the API does not answer yet".to_owned());
        machines.into_iter().map(describe).chain(api).collect()
    }

    /// Waits briefly for a client and handles its request.
    fn serve_once(&mut self) -> anyhow::Result<LoopControl> {
        let ready = {
            let mut fds = [PollFd::new(&self.listener, PollFlags::IN)];
            poll(&mut fds, Some(&POLL_INTERVAL)).unwrap_or(0)
        };
        if ready == 0 {
            return Ok(LoopControl::Next);
        }
        let mut client = Connection::new(self.listener.accept()?.0);
        // A client disconnect must not stop the supervisor.
        Ok(self.rig.handle_client(&mut client).unwrap_or(LoopControl::Next))
    }

    fn send_progress(&self, client: &mut Connection, text: String) -> anyhow::Result<()> {
        client.send(&Event::Progress { seconds: self.started.elapsed().as_secs_f64(), text })
    }
}

fn has_disconnected(client: &Connection) -> bool {
    #[cfg(target_os = "linux")]
    let hang_up = PollFlags::RDHUP;
    #[cfg(not(target_os = "linux"))]
    let hang_up = PollFlags::HUP;
    let mut fds = [PollFd::new(client.stream(), hang_up)];
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut fds, Some(&now)).is_ok_and(|ready| ready > 0)
}
