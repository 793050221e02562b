//! Node problem detector (the counterpart of Kubernetes' node-problem-detector). Finds faults that degrade a machine
//! without stopping it.
//!
//! ```text
//!  UDP echo probes to a few peers ──┬─► clock_skew       ClockSkewed
//!                                   └─► path_mtu         MTUTooLarge
//!  I/O counters of the STATE disk ────► slow_disk        DiskSlow
//!  I/O counters and store errors ─────► failing_disk     DiskFailing
//!  PCI bus ───────────────────────────► missing_drivers  DriverMissing
//!  DNS server and PID 1 ──────────────► dns_and_init     NameserversSilent, ConfigRefused, NotInstalled
//!  mount points of the data disks ────► check_data_disks DataDiskMissing
//!  counters of capacity limits ───────► reached_limits   LimitReached
//! ```
//!
//! Each active problem is a Node condition (`podium_node::registration`), and is logged on the console when it starts
//! and ends. Its message stays constant, which avoids further writes. Problems do not affect readiness or add taints.
//! `podium why` suggests remedies.

mod clock_skew;
mod dns_and_init;
mod echo;
pub mod failing_disk;
mod missing_drivers;
mod path_mtu;
mod peer_probes;
mod reached_limits;
mod slow_disk;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use podium_agent::{Agent, DataDisks, NodePressure};
use podium_control_plane::RaftStore;
use podium_init::protocol::{ConfigStatus, SlotsStatus};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

use failing_disk::DiskFailureState;
use missing_drivers::Bus;
pub use peer_probes::ProbePeers;
use slow_disk::DiskStatsReader;

/// Interval between checks. Detecting a problem takes several checks and should complete within ten seconds.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive identical results needed to raise or clear a problem. This gives a hotplugged device's driver
/// time to load, and a recovered nameserver time to prove stable.
const DEBOUNCE_CHECKS: u32 = 4;
/// The usage from which unused images are deleted. If it stays above that, something else fills the disk.
const DISK_FILLING_PERCENT: u64 = 85;

/// A detected problem, reported as a Node condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeProblem {
    /// The type of the Node's condition.
    pub condition: &'static str,
    /// The condition's reason.
    pub reason: &'static str,
    /// The condition's message, with measured values and names.
    pub message: String,
}

/// The problem detector and its inputs.
pub struct ProblemDetector {
    /// The multiplier for timeouts and intervals on slow machines (`timings.factor`).
    pub factor: u32,
    /// Probes other machines for clock skew and path MTU.
    pub neighbours: ProbePeers,
    /// The STATE partition, such as `/dev/vda2`, and a scratch file on it.
    pub state: (String, PathBuf),
    /// Statistics of the node's DNS server.
    pub dns: watch::Receiver<Option<podium_dns::process::Report>>,
    /// The config status from PID 1.
    pub config: watch::Receiver<ConfigStatus>,
    /// The status of the boot slots from PID 1.
    pub slots: watch::Receiver<SlotsStatus>,
    pub data_disks: DataDisks,
    /// Source of the pressure conditions.
    pub agent: Agent,
    /// The local store replica, if any.
    pub store: Option<Arc<RaftStore>>,
}

impl ProblemDetector {
    /// Runs the checks forever. Also notifies `problems_tx` when a pressure condition changes, to trigger a Node status
    /// update.
    pub fn run(mut self, problems_tx: watch::Sender<Vec<NodeProblem>>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut ticks = interval(CHECK_INTERVAL.saturating_mul(self.factor));
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let (partition, scratch) = self.state;
            let mut disk =
                DiskStatsReader::open(Path::new("/sys"), &partition, scratch, self.factor);
            let mut bus = Bus::new(Path::new("/sys"));
            let mut drivers = Debounced::default();
            let mut dns = Debounced::default();
            let mut disk_failure =
                DiskFailureState::open(failing_disk::STATE_FILE.into(), Instant::now());
            let mut limits = reached_limits::ReachedLimits::default();
            let mut space = Debounced::default();
            let mut last_pressure = NodePressure::default();
            loop {
                ticks.tick().await;
                self.neighbours.probe().await;
                let slow = disk.as_mut().and_then(|disk| disk.check(Instant::now()));
                let error = self.store.as_ref().and_then(|store| store.disk_failure());
                let failing = error
                    .as_deref()
                    .map(failing_disk::of_error)
                    .or_else(|| disk.as_ref()?.find_failure());
                let results = [
                    self.neighbours.clock_problem(),
                    slow,
                    disk_failure.observe(failing, Instant::now()),
                    self.neighbours.mtu_problem(),
                    match &*self.dns.borrow() {
                        Some(report) => {
                            dns.observe_confirmed(dns_and_init::nameservers(&report.upstreams))
                        }
                        None => dns.observe(Some(dns_and_init::server_down())),
                    },
                    drivers.observe(missing_drivers::to_problem(&bus.without_driver())),
                    dns_and_init::config(&self.config.borrow()),
                    dns_and_init::installation(&self.slots.borrow()),
                    check_data_disks(&self.data_disks),
                    limits.check(Instant::now()),
                    space.observe(check_disk_space(&self.agent)),
                ];
                let problems: Vec<NodeProblem> = results.into_iter().flatten().collect();
                let pressure = self.agent.pressure();
                let has_pressure_changed =
                    std::mem::replace(&mut last_pressure, pressure) != pressure;
                if has_pressure_changed || *problems_tx.borrow() != problems {
                    let previous = problems_tx.send_replace(problems.clone());
                    log_transitions(&previous, &problems);
                }
            }
        })
    }
}

fn check_data_disks(disks: &DataDisks) -> Option<NodeProblem> {
    let missing: Vec<String> =
        disks.list_missing().map(|path| path.display().to_string()).collect();
    (!missing.is_empty()).then(|| NodeProblem {
        condition: "DataDiskMissing",
        reason: "NotMounted",
        message: format!(
            "no data disk is mounted at {}, so pods that need it wait",
            missing.join(" and ")
        ),
    })
}

fn check_disk_space(agent: &Agent) -> Option<NodeProblem> {
    let (reason, message) = match agent.disk_used_percent() {
        Ok(percent) if percent <= DISK_FILLING_PERCENT || agent.pressure().disk => return None,
        Ok(_) => (
            "LowOnSpace",
            format!(
                "its disk is more than {DISK_FILLING_PERCENT}% full, and pods will soon be evicted"
            ),
        ),
        Err(error) => ("Unknown", format!("its free disk space cannot be read: {error}")),
    };
    Some(NodeProblem { condition: "DiskFilling", reason, message })
}

fn log_transitions(before: &[NodeProblem], now: &[NodeProblem]) {
    for new in now.iter().filter(|problem| !before.contains(problem)) {
        tracing::warn!("{}: {}", new.condition, new.message);
    }
    for old in
        before.iter().filter(|old| now.iter().all(|problem| problem.condition != old.condition))
    {
        tracing::info!("node problem {} has cleared", old.condition);
    }
}

/// Debounces a result until it is identical [`DEBOUNCE_CHECKS`] times in a row.
#[derive(Debug, Default)]
struct Debounced {
    confirmed: Option<NodeProblem>,
    last: Option<NodeProblem>,
    times: u32,
}

impl Debounced {
    fn observe(&mut self, seen: Option<NodeProblem>) -> Option<NodeProblem> {
        self.times = if seen == self.last { self.times.saturating_add(1) } else { 1 };
        self.last = seen;
        if self.times == DEBOUNCE_CHECKS {
            self.confirmed.clone_from(&self.last);
        }
        self.confirmed.clone()
    }

    /// Processes a result that its source has already debounced, so a new problem is reported immediately.
    fn observe_confirmed(&mut self, reported: Option<NodeProblem>) -> Option<NodeProblem> {
        if self.confirmed.is_none() {
            self.confirmed.clone_from(&reported);
        }
        self.observe(reported)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flapping_result_does_not_change_debounced_state() {
        let finding = NodeProblem { condition: "A", reason: "B", message: String::new() };
        let mut steady = Debounced::default();
        let mut observe =
            |seen: char| steady.observe((seen == 'x').then(|| finding.clone())).is_some();
        let seen = "xxx.xxx.xxxx...x...x....";
        let confirmed: String =
            seen.chars().map(|it| if observe(it) { 'x' } else { '.' }).collect();
        assert_eq!(confirmed, "...........xxxxxxxxxxxx.");
        let mut observe_confirmed =
            |it: char| steady.observe_confirmed((it == 'x').then(|| finding.clone())).is_some();
        let confirmed: String =
            ".x..x....".chars().map(|it| if observe_confirmed(it) { 'x' } else { '.' }).collect();
        assert_eq!(confirmed, ".xxxxxxx.");
    }
}
