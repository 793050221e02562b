//! Adds and removes Raft members (control-plane machines). Applies the membership changes that
//! [`podium_controllers::machines::voters`] decides on, one at a time.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use podium_api::{Pipeline, User, step_executor};
use podium_controllers::Cache;
use podium_controllers::machines::node_health::eviction_delay;
use podium_controllers::machines::voters::{
    Change, Member, Members, VoterSelector, VoterTimeouts, corrections, list_candidates,
};
use podium_store::{
    MemberChange, MemberId, Membership, MembershipAdmin, MembershipSnapshot, StoreError,
};
use podium_types::Step;

/// The reconcile interval, and thus the delay before an administrator's change takes effect.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(2);
/// Each reconcile scans all machines, so the interval grows by [`RECONCILE_INTERVAL`] per this many machines.
const MACHINES_PER_INTERVAL: usize = 2_000;

/// The dependencies and settings of voter management.
#[derive(Clone)]
pub struct VoterManager {
    /// The interface through which this machine's store changes the Raft membership.
    pub membership: Arc<dyn MembershipAdmin>,
    /// Generates a never-used member ID for the named machine.
    pub ids: Arc<dyn Fn(&str) -> MemberId + Send + Sync>,
    /// The voter replacement timeouts.
    pub timeouts: VoterTimeouts,
    /// Overrides the default maximum number of voters.
    pub max_voters: Option<usize>,
}

/// The voter management state of one term.
pub(crate) struct TermVoters {
    manager: VoterManager,
    selector: VoterSelector,
    next_reconcile: Duration,
    /// Whether the last reconcile saw other members. One may remain after its Node is deleted.
    has_other_members: bool,
    /// A weak reference that is alive while a membership change is in progress.
    in_progress: Weak<()>,
}

impl TermVoters {
    pub(crate) fn new(manager: VoterManager, now: Duration) -> Self {
        let selector = VoterSelector::new(manager.timeouts, manager.max_voters);
        let snapshot = manager.membership.roll();
        let has_other_members = snapshot.is_some_and(|it| it.membership.members.len() > 1);
        Self { manager, selector, next_reconcile: now, has_other_members, in_progress: Weak::new() }
    }

    /// The time of the next reconcile; `None` in a cluster with one node and one member.
    pub(crate) fn next_reconcile(&self, cache: &Cache) -> Option<Duration> {
        let has_other_node = cache.nodes().all().nth(1).is_some();
        (has_other_node || self.has_other_members).then_some(self.next_reconcile)
    }

    /// Reconciles the Raft membership, if that is due and no change is in progress. Returns the work to run: a
    /// membership change, or else the corrections of `status.voter`.
    pub(crate) fn reconcile(
        &mut self,
        cache: &Cache,
        pipeline: &Pipeline,
    ) -> Option<BoxFuture<'static, ()>> {
        let now = pipeline.now().monotonic;
        if self.next_reconcile(cache).is_none_or(|at| now < at) {
            return None;
        }
        let extra_intervals =
            u32::try_from(cache.nodes().count() / MACHINES_PER_INTERVAL).unwrap_or_default();
        let interval = RECONCILE_INTERVAL.saturating_mul(extra_intervals.saturating_add(1));
        self.next_reconcile = now.saturating_add(interval);
        // The future of a running change holds the only strong reference.
        if self.in_progress.strong_count() > 0 {
            return None;
        }
        let snapshot = self.manager.membership.roll()?;
        let members = list_members(&snapshot);
        self.has_other_members = members.all.len() > 1;
        self.selector.set_eviction_delay(eviction_delay(cache));
        self.selector.set_store_bytes(Pipeline::measure_live_bytes(&pipeline.store().local()));
        let Some(change) = self.selector.reconcile(&members, &list_candidates(cache), now) else {
            return apply_corrections(pipeline, corrections(cache, &members));
        };
        let in_progress = Arc::new(());
        self.in_progress = Arc::downgrade(&in_progress);
        let manager = self.manager.clone();
        let work = async move {
            tracing::info!("{}", describe(&change));
            if let Err(error) = apply_change(&manager, &snapshot, change).await {
                tracing::info!(%error, "membership change failed; will retry");
            }
            drop(in_progress);
        };
        Some(work.boxed())
    }
}

/// Applies steps fire-and-forget. Rejected ones are retried by the next reconcile.
fn apply_corrections(pipeline: &Pipeline, steps: Vec<Step>) -> Option<BoxFuture<'static, ()>> {
    if steps.is_empty() {
        return None;
    }
    let pipeline = pipeline.clone();
    let user = User::system("controller:voters");
    Some(async move { drop(step_executor::execute_all(&pipeline, &user, steps).await) }.boxed())
}

/// Lists the identity keys of the voters and learners, in the form used by Machines.
pub(crate) fn list_member_keys(membership: &Membership) -> BTreeSet<String> {
    membership.members.values().map(|member| STANDARD.encode(&member.public_key)).collect()
}

fn list_members(snapshot: &MembershipSnapshot) -> Members {
    let newest_voters = snapshot.membership.voters.last();
    let member = |(id, member): (&MemberId, &podium_store::Member)| {
        let key = STANDARD.encode(&member.public_key);
        let votes = newest_voters.is_some_and(|voters| voters.contains(id));
        (id.0, Member { key, votes, follows: snapshot.caught_up.contains(id) })
    };
    Members {
        leader: snapshot.leader.0,
        all: snapshot.membership.members.iter().map(member).collect(),
        is_joint: snapshot.membership.voters.len() > 1,
    }
}

/// Carries out a membership change or a leadership transfer in the store.
async fn apply_change(
    manager: &VoterManager,
    snapshot: &MembershipSnapshot,
    change: Change,
) -> Result<(), StoreError> {
    let change = match change {
        Change::TransferLeadership { to } => {
            return manager.membership.transfer_leadership(MemberId(to)).await;
        }
        Change::FinishJoint => MemberChange::LeaveJoint,
        Change::AddLearner { name, key } => {
            // An invalid key matches no machine, so the learner is never reached and is removed.
            let public_key = STANDARD.decode(key).unwrap_or_default();
            MemberChange::AddLearner(podium_store::Member { id: (manager.ids)(&name), public_key })
        }
        Change::SetVoters { voters, .. } => {
            MemberChange::SetVoters(voters.into_iter().map(MemberId).collect())
        }
        Change::RemoveLearner { member } => MemberChange::RemoveLearner(MemberId(member)),
    };
    manager.membership.change(snapshot, change).await
}

fn describe(change: &Change) -> String {
    match change {
        Change::FinishJoint => "completing an interrupted membership change".to_owned(),
        Change::AddLearner { name, .. } => {
            format!("adding {name} as a learner, which copies the store")
        }
        Change::TransferLeadership { to } => {
            format!("transferring leadership to member {}", MemberId(*to))
        }
        Change::SetVoters { enter, leave, .. } => {
            let mut parts = Vec::new();
            if !enter.is_empty() {
                parts.push(format!("promoting {} to voter", enter.join(", ")));
            }
            if !leave.is_empty() {
                parts.push(format!("removing voter {}", leave.join(", ")));
            }
            parts.join("; ")
        }
        Change::RemoveLearner { member } => {
            format!("removing unneeded learner {}", MemberId(*member))
        }
    }
}
