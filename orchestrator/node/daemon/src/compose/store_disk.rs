//! Store disk management on a voter: encryption key rotation, and stepping down when the disk fails.

use std::sync::Arc;
use std::time::{Duration, Instant};

use podium_init::protocol::StateStatus;
use podium_node_health::problem_detector::NodeProblem;
use podium_node_health::problem_detector::failing_disk::{self, DiskFailureState};
use podium_store::StoreHandle as _;
use podium_types::StoreKey;
use podium_upgrade::OsUpgrader;
use podium_uplink::worker::RemoteClient;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::membership::any_voter;
use super::{NodeContext, hand_over};
use crate::store_key_rotation::StoreKeyRotator;

/// Timeout for reporting a disk failure to another voter. It leaves time for a leader election.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_millis(250);

impl NodeContext {
    /// Starts key rotation and feature level offers on a voter. The receiver reports the key status for the Machine.
    pub(super) fn start_rotator(&self, os: &OsUpgrader) -> watch::Receiver<Option<StoreKey>> {
        let Some(voter) = &self.voter else { return watch::channel(None).1 };
        podium_tasks::spawn(crate::store_level::run(
            self.name.clone(),
            Arc::clone(&voter.store),
            os.inventory(),
        ));
        let rotator = StoreKeyRotator {
            name: self.name.clone(),
            store: Arc::clone(&voter.store),
            slot_inventory: os.inventory(),
            sealed: matches!(
                self.machine_status.state,
                StateStatus::Mounted { encrypted: true, .. }
            ),
        };
        let (status_tx, status) = watch::channel(rotator.status());
        podium_tasks::spawn(rotator.run(status_tx));
        status
    }

    /// When the disk is failing, transfers leadership and reports the failure through other voters. This also happens
    /// just before exit if the store has stopped. A member with a failing disk may be unable to record the failure, and
    /// as leader it may block all writes.
    pub(super) fn step_down_on_disk_failure(
        &self,
        mut problems: watch::Receiver<Vec<NodeProblem>>,
    ) {
        let Some(voter) = &self.voter else { return };
        let other_voters = Arc::new(OtherVoters {
            client: RemoteClient::new(Arc::new(any_voter(&self.cluster))),
            name: self.name.clone(),
            report_timeout: REPORT_TIMEOUT.saturating_mul(self.config.timings.factor.max(1)),
        });
        let store = Arc::clone(&voter.store);
        let other_voters_at_exit = Arc::clone(&other_voters);
        // Only set here, so this cannot fail.
        let _ = self.cluster.shutdown_hook.set(Box::new(move || {
            let other_voters = Arc::clone(&other_voters_at_exit);
            let problem = store.disk_failure();
            let is_only_member = store.status().membership.members.len() < 2;
            Box::pin(async move {
                let Some(problem) = problem.as_deref().map(failing_disk::of_error) else { return };
                let now = Instant::now();
                // Record the failure for the next process.
                DiskFailureState::open(failing_disk::STATE_FILE.into(), now)
                    .observe(Some(problem.clone()), now);
                if !is_only_member {
                    other_voters.report(&problem).await;
                }
            })
        }));
        let store = Arc::clone(&voter.store);
        podium_tasks::spawn(async move {
            let mut was_failing = false;
            // Also handle a failure that an earlier process recorded.
            problems.mark_changed();
            while problems.changed().await.is_ok() {
                let is_disk_failure =
                    |problem: &&NodeProblem| problem.condition == failing_disk::CONDITION;
                let problem = problems.borrow().iter().find(is_disk_failure).cloned();
                let is_new = !was_failing;
                was_failing = problem.is_some();
                if is_new && let Some(problem) = problem {
                    hand_over(&store).await;
                    other_voters.report(&problem).await;
                }
            }
        });
    }
}

/// Access to the other voters, for reporting this machine's disk failure.
struct OtherVoters {
    client: RemoteClient,
    /// This machine's name.
    name: String,
    report_timeout: Duration,
}

impl OtherVoters {
    async fn report(&self, problem: &NodeProblem) {
        let retry_until_recorded = async {
            while failing_disk::add_condition(&self.client, &self.name, problem).await.is_err() {
                sleep(RETRY).await;
            }
        };
        if timeout(self.report_timeout, retry_until_recorded).await.is_err() {
            tracing::warn!(
                "no other voter could be notified of the disk failure: {}",
                problem.message
            );
        }
    }
}
