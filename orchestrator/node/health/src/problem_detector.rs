//! What a node finds out about its own machine that slows or breaks things without stopping them.
//!
//! ```text
//!  echo ── datagrams to a few other machines ─┬─► clock     ClockSkewed
//!                                             └─► path      MTUTooLarge
//!  what the kernel counts of STATE's disk ──────► disk      DiskSlow
//!  the same, and what the store was told ───────► failing   DiskFailing
//!  the PCI bus ─────────────────────────────────► devices   DriverMissing
//!  the name server; PID 1 ──────────────────────► hearsay   NameserversSilent, ConfigRefused
//! ```
//!
//! Each is a condition of the Node while it is true (`podium_node::registration`), and a line on the console when it begins and ends. A
//! finding keeps its words while it lasts, so nothing is written in between. None has a say in whether the node is Ready, and none
//! becomes a taint. What to do about them is said by `podium why`.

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

/// Between two looks. All that is found takes a few of them, and is to be told within ten seconds.
const LOOK: Duration = Duration::from_secs(1);
/// By then a driver has been loaded for what was plugged in, and a name server that answers again means it.
const LOOKS_ALIKE: u32 = 4;

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeProblem {
    /// The type of the Node's condition.
    pub condition: &'static str,
    /// Its reason.
    pub reason: &'static str,
    /// With figures and names.
    pub message: String,
}

/// Where a node looks.
pub struct ProblemDetector {
    /// How much slower than usual the machine is.
    pub factor: u32,
    /// Other machines.
    pub neighbours: ProbePeers,
    /// The partition of STATE, as `/dev/vda2`, and a file on it that may be written.
    pub state: (String, PathBuf),
    /// What its name server has seen.
    pub dns: Arc<podium_dns::DnsStats>,
    /// What PID 1 says of the config.
    pub config: watch::Receiver<ConfigStatus>,
    /// Knows whether the disk is full.
    pub agent: Agent,
    /// Its own copy of the store, if it has one.
    pub store: Option<Arc<RaftStore>>,
}

impl ProblemDetector {
    /// Looks again and again; never returns. `found` also stirs when the disk fills or has room again, of which the Node tells by
    /// itself when it is looked at.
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

/// Believes what is seen when it has been the same [`LOOKS_ALIKE`] times in a row.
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

    /// The same for what another has made sure of: that it begins is believed at once.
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
    fn what_comes_and_goes_is_not_believed_either_way() {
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
