//! Supervisor of the `node` process: starts it, restarts it on exit, and tracks its status reports.

use std::fs;
use std::io;
use std::process::{Command, Stdio};
use std::time::Duration;

use podium_init::config::Proxy;
use podium_init::protocol::{Health, NodeReport, NodeStatus};
use podium_init::{heap, log_filter, native};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, prlimit};

use crate::console::{info, uptime, warn};
use crate::hardware_wait;
use crate::supervisor::{Event, Supervisor};

/// Makes the node the OOM killer's last choice, apart from PID 1.
const OOM_SCORE: &str = "-997";
/// File descriptor limit of the node and the gateway. The kernel's default of 1,024 is exhausted by that many clients.
const DESCRIPTORS: u64 = 1 << 20;

/// Mode in which the node binary runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// A cluster node, with an optional registry proxy.
    Node(Option<Proxy>),
    /// Maintenance mode: waits for a config or the STATE key.
    Maintenance,
}

/// Keeps the node running.
#[derive(Debug)]
pub(crate) struct NodeSupervisor {
    supervisor: Supervisor,
    last_exit: Option<String>,
    report: Option<NodeReport>,
    /// The uptime at its last health report, less the time blocked on hardware. After the first report it must keep
    /// reporting.
    last_report_at: Option<Duration>,
    role: Role,
    /// True if the process was killed deliberately in order to restart it.
    is_replaced: bool,
}

impl NodeSupervisor {
    /// Creates the supervisor without starting the node.
    pub(crate) fn new() -> Self {
        Self {
            supervisor: Supervisor::new(),
            last_exit: None,
            report: None,
            last_report_at: None,
            role: Role::Maintenance,
            is_replaced: false,
        }
    }

    /// Starts the node, replacing a process that has a different role. Returns its PID, or `None` if the start will be
    /// retried.
    pub(crate) fn start(&mut self, role: Role) -> Option<u32> {
        if role != self.role {
            self.replace(role);
        }
        self.step(Event::Start);
        self.pid()
    }

    /// Kills the node so that it restarts with the current role and config. Pods are unaffected.
    pub(crate) fn replace(&mut self, role: Role) {
        self.role = role;
        // Skip the restart backoff.
        self.step(Event::Serving);
        self.is_replaced = self.kill();
    }

    fn kill(&self) -> bool {
        let pid = self.pid().and_then(|pid| Pid::from_raw(pid.cast_signed()));
        pid.is_some_and(|pid| kill_process(pid, Signal::KILL).is_ok())
    }

    /// Returns true if the process was killed deliberately.
    pub(crate) fn is_replaced(&self) -> bool {
        self.is_replaced
    }

    /// Returns the machine's name in the cluster, once the node has reported it.
    pub(crate) fn name(&self) -> Option<&str> {
        self.report.as_ref().map(|report| report.name.as_str())
    }

    /// Disables restarts. Does not terminate the node.
    pub(crate) fn stop(&mut self) {
        self.step(Event::Stop);
    }

    /// Handles the node's exit. `description` is a description such as `exit code 1`.
    pub(crate) fn exited(&mut self, pid: u32, description: String) {
        if !self.is_replaced {
            self.last_exit = Some(description);
        }
        self.report = None;
        self.last_report_at = None;
        self.is_replaced = false;
        self.step(Event::Exited(pid));
    }

    /// Restarts the node if its backoff has expired.
    pub(crate) fn tick(&mut self) {
        self.step(Event::Tick);
    }

    /// Stores a node report and prints it on the console if the status changed.
    pub(crate) fn take_report(&mut self, report: NodeReport) {
        let summary = |report: &NodeReport| {
            (report.ready, report.name.clone(), report.message.clone(), report.next_command.clone())
        };
        if self.report.as_ref().map(summary) != Some(summary(&report)) {
            let state = if report.ready { "ready" } else { "not ready" };
            let command = report.next_command.as_ref().map(|command| format!("; run `{command}`"));
            let command = command.unwrap_or_default();
            info(&format!("node {} is {state}: {}{command}", report.name, report.message));
        }
        if report.ready {
            self.step(Event::Serving);
        }
        if report.health != Health::Unknown {
            self.last_report_at = Some(uptime().saturating_sub(hardware_wait::total()));
        }
        self.report = Some(report);
    }

    /// Kills a node that has not reported within the timeout, so that it is restarted. Pods are unaffected.
    pub(crate) fn kill_if_hung(&mut self, now: Duration, timeout: Duration) {
        let is_silent = self.report_deadline(timeout).is_some_and(|at| now >= at);
        if is_silent && self.kill() {
            warn(&format!("the node has not reported for {} s; restarting it", timeout.as_secs()));
            self.last_report_at = None;
        }
    }

    /// Returns the time at which the node counts as hung unless it reports again.
    pub(crate) fn report_deadline(&self, timeout: Duration) -> Option<Duration> {
        self.last_report_at.map(|last_report_at| {
            last_report_at.saturating_add(hardware_wait::total()).saturating_add(timeout)
        })
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        self.supervisor.pid()
    }

    /// Time of the next required call to [`NodeSupervisor::tick`].
    pub(crate) fn next_wake(&self) -> Option<Duration> {
        self.supervisor.next_wake()
    }

    pub(crate) fn status(&self) -> NodeStatus {
        NodeStatus {
            pid: self.pid(),
            restarts: self.supervisor.restarts(),
            last_exit: self.last_exit.clone(),
            report: self.report.clone(),
        }
    }

    fn step(&mut self, event: Event) {
        self.supervisor.drive(event, "the node", || spawn(&self.role));
    }
}

/// Starts the node with its output on the console. The node manages its own log.
fn spawn(role: &Role) -> io::Result<u32> {
    let mut command = Command::new("/node");
    command
        .env_clear()
        .env("HOME", "/var/lib/podium")
        .env("TMPDIR", "/var/tmp")
        .env("SSL_CERT_FILE", "/etc/ssl/certs/ca-certificates.crt")
        .envs([heap::SETTINGS])
        .stdin(Stdio::null());
    match role {
        Role::Maintenance => {
            command.arg("maintenance");
        }
        Role::Node(Some(Proxy { url, except })) => {
            command.envs([
                ("HTTPS_PROXY", url),
                ("HTTP_PROXY", url),
                ("NO_PROXY", &except.join(",")),
            ]);
        }
        Role::Node(None) => {}
    }
    let command_line = fs::read_to_string("/proc/cmdline").unwrap_or_default();
    if let Some(filter) = log_filter::from_command_line(&command_line) {
        command.env(log_filter::ENVIRONMENT_VARIABLE, filter);
    }
    let child = crate::spawn::spawn(&mut command)?;
    // A native machine must not outrank the host's own processes.
    if !native::is_native() {
        let _ = fs::write(format!("/proc/{}/oom_score_adj", child.id()), OOM_SCORE);
    }
    let pid = Some(Pid::from_child(&child));
    let set = |limit| prlimit(pid, Resource::Nofile, Rlimit { current: limit, maximum: limit });
    // Without CAP_SYS_RESOURCE, the present hard limit is the best available.
    if let Err(error) = set(Some(DESCRIPTORS)).or_else(|_| set(getrlimit(Resource::Nofile).maximum))
    {
        warn(&format!("cannot raise the node's file descriptor limit: {error}"));
    }
    Ok(child.id())
}
