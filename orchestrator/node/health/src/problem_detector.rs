//! Node problem detector (the counterpart of Kubernetes' node-problem-detector). Finds faults that degrade a machine without stopping it.
//!
//! ```text
//!  UDP echo probes to a few peers ──┬─► clock_skew       ClockSkewed
//!                                   └─► path_mtu         MTUTooLarge
//!  I/O counters of the STATE disk ────► slow_disk        DiskSlow
//!  I/O counters and store errors ─────► failing_disk     DiskFailing
//!  PCI bus ───────────────────────────► missing_drivers  DriverMissing
//!  DNS server and PID 1 ──────────────► dns_and_init     NameserversSilent, ConfigRefused
//! ```
//!
//! Each active problem is a Node condition (`podium_node::registration`), and is logged on the console when it starts and ends. Its message
//! stays constant, which avoids further writes. Problems do not affect readiness or add taints. `podium why` suggests remedies.

mod clock_skew;
mod dns_and_init;
mod echo;
pub mod failing_disk;
mod missing_drivers;
mod path_mtu;
mod peer_probes;
mod slow_disk;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use podium_agent::Agent;
use podium_control_plane::RaftStore;
use podium_init::protocol::ConfigStatus;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

use failing_disk::DiskFailureState;
use missing_drivers::Bus;
pub use peer_probes::ProbePeers;
use slow_disk::DiskStatsReader;

/// Check interval. Detection takes several checks and should complete within ten seconds.
const LOOK: Duration = Duration::from_secs(1);
/// Identical results needed to change state. Allows for a hotplugged device's driver to load and for a nameserver's recovery to prove
/// stable.
const LOOKS_ALIKE: u32 = 4;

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
    /// The timing factor for slow machines.
    pub factor: u32,
    /// Clock and MTU probes of other machines.
    pub neighbours: ProbePeers,
    /// The STATE partition, such as `/dev/vda2`, and a scratch file on it.
    pub state: (String, PathBuf),
    /// Statistics of the node's DNS server.
    pub dns: Arc<podium_dns::DnsStats>,
    /// The config status from PID 1.
    pub config: watch::Receiver<ConfigStatus>,
    /// Source of the disk pressure state.
    pub agent: Agent,
    /// The local store replica, if any.
    pub store: Option<Arc<RaftStore>>,
}

impl ProblemDetector {
    /// Runs the checks forever. Also notifies `found` when disk pressure changes, to trigger a Node status update.
    pub fn run(mut self, found: watch::Sender<Vec<NodeProblem>>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut ticks = interval(LOOK.saturating_mul(self.factor));
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let (partition, scratch) = self.state;
            let mut disk =
                DiskStatsReader::open(Path::new("/sys"), &partition, scratch, self.factor);
            let mut bus = Bus::new(Path::new("/sys"));
            let (mut drivers, mut names) = (Debounced::default(), Debounced::default());
            let mut suspicion = DiskFailureState::open(failing_disk::NOTE.into(), Instant::now());
            let mut was_full = false;
            loop {
                ticks.tick().await;
                self.neighbours.look().await;
                let slow = disk.as_mut().and_then(|disk| disk.look(Instant::now()));
                let error = self.store.as_ref().and_then(|store| store.disk_failure());
                let dying =
                    error.as_deref().map(failing_disk::of_error).or_else(|| disk.as_ref()?.dying());
                let all = [
                    self.neighbours.clock(),
                    slow,
                    suspicion.see(dying, Instant::now()),
                    self.neighbours.packets(),
                    names.hear(dns_and_init::nameservers(&self.dns.upstreams())),
                    drivers.see(missing_drivers::judge(&bus.without_driver())),
                    dns_and_init::config(&self.config.borrow()),
                ];
                let now: Vec<NodeProblem> = all.into_iter().flatten().collect();
                let full = self.agent.disk_is_short();
                let stirs = std::mem::replace(&mut was_full, full) != full;
                if stirs || *found.borrow() != now {
                    let before = found.send_replace(now.clone());
                    say(&before, &now);
                }
            }
        })
    }
}

fn say(before: &[NodeProblem], now: &[NodeProblem]) {
    for new in now.iter().filter(|it| !before.contains(it)) {
        tracing::warn!("{}: {}", new.condition, new.message);
    }
    for old in before.iter().filter(|old| now.iter().all(|it| it.condition != old.condition)) {
        tracing::info!("{} is over", old.condition);
    }
}

/// Debounces a result until it is identical [`LOOKS_ALIKE`] times in a row.
#[derive(Debug, Default)]
struct Debounced {
    believed: Option<NodeProblem>,
    last: Option<NodeProblem>,
    times: u32,
}

impl Debounced {
    fn see(&mut self, seen: Option<NodeProblem>) -> Option<NodeProblem> {
        self.times = if seen == self.last { self.times.saturating_add(1) } else { 1 };
        self.last = seen;
        if self.times == LOOKS_ALIKE {
            self.believed.clone_from(&self.last);
        }
        self.believed.clone()
    }

    /// Observes a result that its source has already confirmed, so a new problem is accepted immediately.
    fn hear(&mut self, heard: Option<NodeProblem>) -> Option<NodeProblem> {
        if self.believed.is_none() {
            self.believed.clone_from(&heard);
        }
        self.see(heard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flapping_result_does_not_change_debounced_state() {
        let finding = NodeProblem { condition: "A", reason: "B", message: String::new() };
        let mut steady = Debounced::default();
        let mut see = |seen: char| steady.see((seen == 'x').then(|| finding.clone())).is_some();
        let seen = "xxx.xxx.xxxx...x...x....";
        let believed: String = seen.chars().map(|it| if see(it) { 'x' } else { '.' }).collect();
        assert_eq!(believed, "...........xxxxxxxxxxxx.");
        let mut hear = |it: char| steady.hear((it == 'x').then(|| finding.clone())).is_some();
        let believed: String =
            ".x..x....".chars().map(|it| if hear(it) { 'x' } else { '.' }).collect();
        assert_eq!(believed, ".xxxxxxx.");
    }
}
