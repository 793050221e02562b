//! Startup of the node problem detector.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use podium_agent::Agent;
use podium_init::protocol::StateStatus;
use podium_node_health::problem_detector::failing_disk::{self, DiskFailureState};
use podium_node_health::problem_detector::{NodeProblem, ProbePeers, ProblemDetector};
use tokio::sync::watch;

use super::{NodeContext, STATE};

impl NodeContext {
    /// Starts the problem detector. The receivers report the current problems and, during an MTU problem, the path MTU.
    pub(super) fn start_problem_detector(
        &self,
        agent: Agent,
    ) -> (watch::Receiver<Vec<NodeProblem>>, watch::Receiver<Option<u16>>) {
        let factor = self.config.timings.factor.max(1);
        let partition = match &self.machine_status.state {
            StateStatus::Mounted { device, .. } => device.clone(),
            // The node does not start unless STATE is mounted.
            _ => String::new(),
        };
        podium_tasks::spawn(podium_node_health::pod_monitor::run(
            agent.clone(),
            Arc::clone(&self.state),
            Arc::clone(&self.client),
        ));
        let detector = ProblemDetector {
            factor,
            neighbours: ProbePeers::new(
                self.name.clone(),
                self.config.cluster.token.as_bytes(),
                self.directory.clone(),
                self.machine.mtu_bytes.clone(),
                factor,
            ),
            state: (partition, Path::new(STATE).join("disk-trial")),
            dns: self.dns.subscribe(),
            config: self.machine.config.clone(),
            slots: self.machine.slots.clone(),
            data_disks: super::storage::list_data_disks(&self.config),
            agent,
            store: self.voter.as_ref().map(|voter| Arc::clone(&voter.store)),
        };
        // Include a recorded disk failure in the first report, or the machine could briefly look healthy and become a
        // voter.
        let now = Instant::now();
        let recorded_failure =
            DiskFailureState::open(failing_disk::STATE_FILE.into(), now).observe(None, now);
        let (problems_tx, problems) = watch::channel(Vec::from_iter(recorded_failure));
        let path_mtu = detector.neighbours.limit();
        self.step_down_on_disk_failure(problems.clone());
        podium_tasks::spawn(detector.run(problems_tx));
        (problems, path_mtu)
    }
}
