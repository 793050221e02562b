//! Node status reporting for the console.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use podium_bootstrap::Fingerprint;
use podium_init::protocol::{Health, NodeReport};
use podium_node_common::init_client::{self, InitEvents};
use podium_node_health::self_check::{self, HealthCheck};
use tokio::sync::watch;

use super::API_PORT;
use crate::repair;

/// Time after its start from which a node with a problem shows the command for repairs. A normal start is shorter.
const REPAIR_HINT_DELAY: Duration = Duration::from_secs(30);

/// Status published by the node's components.
pub(super) struct ReportedState {
    /// The node name, once known.
    pub(super) name: watch::Sender<String>,
    /// The reason why the node has not joined its cluster, if any.
    pub(super) join_problem: watch::Sender<Option<String>>,
    /// The reason why the cluster is unavailable, if any.
    pub(super) cluster_problem: watch::Sender<Option<String>>,
    /// A message if no voter is reachable.
    pub(super) cut_off: watch::Sender<Option<String>>,
    /// Whether the Node object is registered.
    pub(super) registered: watch::Sender<bool>,
    /// The health check of the node's components.
    pub(super) health_check: Arc<HealthCheck>,
}

impl ReportedState {
    /// Starts reporting to PID 1. Must be called early, because PID 1 treats a silent node as hung.
    pub(super) fn start(
        machine: &InitEvents,
        (name, key): (String, Fingerprint),
        factor: u32,
        started: Instant,
    ) -> Self {
        let health_check = Arc::new(HealthCheck::default());
        let slots = machine.slots.clone();
        let (health_tx, health) = watch::channel(Health::default());
        podium_tasks::spawn(self_check::run(Arc::clone(&health_check), slots, factor, health_tx));
        let (name, name_rx) = watch::channel(name);
        let (join_problem, join_problem_rx) = watch::channel(None);
        let (cluster_problem, cluster_problem_rx) = watch::channel(None);
        let (cut_off, cut_off_rx) = watch::channel(None);
        let (registered, is_registered) = watch::channel(false);
        let reporter = Reporter {
            name: name_rx,
            key,
            addresses: machine.addresses.clone(),
            problems: [join_problem_rx, cluster_problem_rx, cut_off_rx],
            is_registered,
            health,
            health_check: Arc::clone(&health_check),
            started,
        };
        podium_tasks::spawn(reporter.run());
        Self { name, join_problem, cluster_problem, cut_off, registered, health_check }
    }
}

/// Reports the node's readiness, or what it is waiting for, to PID 1 for the console.
struct Reporter {
    name: watch::Receiver<String>,
    /// The machine's identity key.
    key: Fingerprint,
    addresses: watch::Receiver<Vec<IpAddr>>,
    /// Problem messages, most significant first.
    problems: [watch::Receiver<Option<String>>; 3],
    is_registered: watch::Receiver<bool>,
    /// The node's health. It is updated on every check, so that PID 1 can take missing reports as a hang.
    health: watch::Receiver<Health>,
    health_check: Arc<HealthCheck>,
    started: Instant,
}

impl Reporter {
    /// Reports every change and health check. Returns when all senders are dropped.
    async fn run(mut self) {
        let mut was_ready = false;
        loop {
            let mut cluster_problem = None;
            for problem in &mut self.problems {
                let problem = problem.borrow_and_update().clone();
                cluster_problem = cluster_problem.or(problem);
            }
            let registered = *self.is_registered.borrow_and_update();
            let ready = registered && cluster_problem.is_none();
            if ready && !was_ready {
                tracing::info!(milliseconds = self.started.elapsed().as_millis(), "ready");
                was_ready = true;
            }
            let address = self.addresses.borrow().first().copied();
            let needs_repair =
                cluster_problem.is_some() && self.started.elapsed() > REPAIR_HINT_DELAY;
            let next_command = address
                .filter(|_| needs_repair)
                .map(|address| repair::build_status_command(address, self.key));
            let message = match (cluster_problem, address) {
                (Some(problem), _) => problem,
                (None, Some(address)) if ready => {
                    format!("https://{}", SocketAddr::new(address, API_PORT))
                }
                (None, _) => "starting".to_owned(),
            };
            let name = self.name.borrow_and_update().clone();
            let health = self.health.borrow_and_update().clone();
            let (role, missing) = role_and_missing_voters(&self.health_check).unwrap_or_default();
            init_client::report(NodeReport {
                ready,
                name,
                message,
                health,
                role,
                missing,
                next_command,
            })
            .await;
            let [join_problem, cluster_problem, cut_off] = &mut self.problems;
            tokio::select! {
                Ok(()) = join_problem.changed() => {}
                Ok(()) = cluster_problem.changed() => {}
                Ok(()) = cut_off.changed() => {}
                Ok(()) = self.is_registered.changed() => {}
                Ok(()) = self.health.changed() => {}
                else => return,
            }
        }
    }
}

/// This machine's role and the voters that are not Ready. Workers are omitted: there may be thousands, and none is
/// essential. `None` until the node has started.
fn role_and_missing_voters(health_check: &HealthCheck) -> Option<(String, Vec<String>)> {
    let sources = health_check.parts.get()?;
    let directory = health_check.directory.get()?.borrow();
    let is_worker = sources.mirror.is_some();
    let view = sources.state.local();
    let voters = directory.iter().filter(|(_, entry)| entry.voter).map(|(name, _)| name);
    let heartbeats = health_check.heartbeats.get()?;
    // A worker does not receive other nodes' conditions, but it exchanges heartbeats with every voter.
    let is_available = |name: &str| {
        if is_worker {
            heartbeats.time_since_contact(name) < heartbeats.timings().heartbeat_timeout
        } else {
            podium_node_common::readiness::is_ready(&view, name)
        }
    };
    let missing =
        voters.filter(|name| **name != sources.name && !is_available(name)).cloned().collect();
    let role = match sources.state.status().role {
        _ if is_worker => "worker",
        podium_store::Role::Learner => "learner",
        _ => "voter",
    };
    Some((role.to_owned(), missing))
}
