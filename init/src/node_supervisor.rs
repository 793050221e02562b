//! The `node` program: started, started again when it ends, and what it says of itself.

use std::fs;
use std::io;
use std::process::{Command, Stdio};
use std::time::Duration;

use podium_init::config::Proxy;
use podium_init::protocol::{Health, NodeReport, NodeStatus};
use podium_init::{heap, log_filter, native};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, prlimit};

use crate::console::{say, uptime, warn};
use crate::hardware_wait;
use crate::supervisor::{Event, Supervisor};

/// The node is the last to go when memory is short, PID 1 apart.
const OOM_SCORE: &str = "-997";
/// How many files and connections the node may have open; the kernel's 1,024 are used up by as many clients. Pods get the same.
const DESCRIPTORS: u64 = 65_536;

/// What the program is started as.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// A node of a cluster, and its way to registries.
    Node(Option<Proxy>),
    /// What waits for a config, or for the key of STATE.
    Maintenance,
}

/// Keeps the node running.
#[derive(Debug)]
pub(crate) struct NodeSupervisor {
    supervisor: Supervisor,
    last_exit: Option<String>,
    report: Option<NodeReport>,
    /// The uptime at its last health report, less the time blocked on hardware. After the first report it must keep reporting.
    heard: Option<Duration>,
    role: Role,
    /// Whether its process is meant to end, for another.
    is_replaced: bool,
}

impl NodeSupervisor {
    /// A node that is not wanted yet.
    pub(crate) fn new() -> Self {
        Self {
            supervisor: Supervisor::new(),
            last_exit: None,
            report: None,
            heard: None,
            role: Role::Maintenance,
            is_replaced: false,
        }
    }

    /// Starts the node, in place of one that runs as something else. Its process is the answer, if there is one; otherwise it will
    /// be tried again.
    pub(crate) fn start(&mut self, role: Role) -> Option<u32> {
        if role != self.role {
            self.replace(role);
        }
        self.step(Event::Start);
        self.pid()
    }

    /// Ends the process, so that another begins with what is true then. Pods do not notice.
    pub(crate) fn replace(&mut self, role: Role) {
        self.role = role;
        // The next one need not wait.
        self.step(Event::Serving);
        self.is_replaced = self.kill();
    }

    fn kill(&self) -> bool {
        let pid = self.pid().and_then(|pid| Pid::from_raw(pid.cast_signed()));
        pid.is_some_and(|pid| kill_process(pid, Signal::KILL).is_ok())
    }

    /// Whether its end was wanted.
    pub(crate) fn is_replaced(&self) -> bool {
        self.is_replaced
    }

    /// What the cluster calls the machine, if the node has said so.
    pub(crate) fn name(&self) -> Option<&str> {
        self.report.as_ref().map(|report| report.name.as_str())
    }

    /// Does not start the node again once it has ended. Ending is its own business.
    pub(crate) fn stop(&mut self) {
        self.step(Event::Stop);
    }

    /// Its process is gone; `how` as in `exit code 1`.
    pub(crate) fn exited(&mut self, pid: u32, how: String) {
        self.last_exit = Some(how);
        self.report = None;
        (self.heard, self.is_replaced) = (None, false);
        self.step(Event::Exited(pid));
    }

    /// Starts the node again if that is due.
    pub(crate) fn tick(&mut self) {
        self.step(Event::Tick);
    }

    /// Takes what the node says of itself, and shows it on the console if it is news.
    pub(crate) fn take_report(&mut self, report: NodeReport) {
        let news = |it: &NodeReport| (it.ready, it.name.clone(), it.message.clone());
        if self.report.as_ref().map(news) != Some(news(&report)) {
            let state = if report.ready { "ready" } else { "not ready" };
            say(&format!("node {} is {state}: {}", report.name, report.message));
        }
        if report.ready {
            self.step(Event::Serving);
        }
        if report.health != Health::Unknown {
            self.heard = Some(uptime().saturating_sub(hardware_wait::total()));
        }
        self.report = Some(report);
    }

    /// Kills a node that has been silent for so long: it hangs. Its pods do not notice, and it is started again.
    pub(crate) fn end_silence(&mut self, now: Duration, patience: Duration) {
        let is_silent = self.hangs_at(patience).is_some_and(|at| now >= at);
        if is_silent && self.kill() {
            warn(&format!("the node has said nothing for {} s and is ended", patience.as_secs()));
            self.heard = None;
        }
    }

    /// When silence of this length will mean that it hangs.
    pub(crate) fn hangs_at(&self, patience: Duration) -> Option<Duration> {
        self.heard
            .map(|heard| heard.saturating_add(hardware_wait::total()).saturating_add(patience))
    }

    /// The process, while there is one.
    pub(crate) fn pid(&self) -> Option<u32> {
        self.supervisor.pid()
    }

    /// When to come back with [`NodeSupervisor::tick`].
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

/// The node's output goes to the console; its log is its own business.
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
        warn(&format!("the node may open few files only: {error}"));
    }
    Ok(child.id())
}
