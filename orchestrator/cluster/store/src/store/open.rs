//! Store startup: starts Raft and the background tasks on the state that [`super::load`] has read.
//!
//! A requested quorum recovery is carried out here ([`super::force_new_cluster`]). A voter that may have missed a
//! quorum recovery probes its peers first ([`super::peer_probe`]).

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use openraft::async_runtime::Instant as _;
use openraft::{AsyncRuntime, Config as RaftConfig, Raft, SnapshotPolicy};

use super::election_order::campaign_in_order;
use super::force_new_cluster::{self, SurvivingState};
use super::load::{LoadedState, load};
use super::maintenance::maintain;
use super::repair::Repair;
use super::snapshot_receiver::SnapshotReceiver;
use super::ticks::tick_when_needed;
use super::{Core, Store, history_check, history_files, peer_probe};
use crate::config::Config;
use crate::consensus::TypeConfig;
use crate::consensus::network::Network;
use crate::consensus::state_machine::StateMachine;
use crate::disk::Disk;
use crate::encryption::Keys;
use crate::epoch_fence::EpochFence;
use crate::error::StoreError;
use crate::log::Log;
use crate::log::writer::Writer;
use crate::member::{MemberId, Membership};
use crate::replica::Replica;
use crate::transport::Transport;

/// Loads the store from disk, runs a quorum recovery if one was requested, and starts Raft and the background tasks.
pub(super) async fn open<R: AsyncRuntime>(
    config: Config,
    disk: Arc<dyn Disk>,
    transport: Arc<dyn Transport>,
) -> Result<Store<R>, StoreError> {
    let keys = Arc::new(Keys::open(&*disk, config.encryption).await?);
    history_files::finish_discard(&*disk).await?;
    let loaded = load(&config, &disk, &keys).await?;
    if let Some(level) = loaded.state.as_ref().map(|state| state.level)
        && level > config.supports
    {
        return Err(StoreError::TooNew { required: level, supported: config.supports });
    }
    create_first_key(&config, &keys, &loaded).await?;
    let replica = Replica::new(config.history);
    if let Some(state) = loaded.state {
        replica.install(state);
        if let Some(saved) = history_files::read_hashes(&*disk).await {
            replica.with_hashes(|hashes| hashes.import(saved));
        }
    }
    let mut members = loaded.members.clone().map(|members| members.membership);
    let LoadedState { vote, snapshots, mut recovered, mut damaged, .. } = loaded;
    let memory = std::mem::take(&mut recovered.memory);
    let (mut log, queue) = Log::<R>::new(memory, vote);
    let shared = (log.shared.clone(), queue);
    let files = (disk.clone(), keys.clone());
    let segment_bytes = config.log.segment_bytes;
    let writer = Writer::<R>::new(files, config.member, segment_bytes, shared, recovered);
    // Dropping the handle detaches the task.
    drop(R::spawn(writer.run()));
    let applied = replica.state().applied;
    if let Some(term) = force_new_cluster::requested_term(&*disk).await? {
        let known = members.unwrap_or_default();
        let surviving = SurvivingState { disk: &*disk, log: &mut log, applied, members: &known };
        members = Some(force_new_cluster::force_new_cluster(surviving, config.member, term).await?);
        damaged = false;
    }
    let others = members.as_ref().map(|members| others(members, config.member));
    let others = others.unwrap_or_default();
    let last_term = log.last_term().max(applied.map(|applied| applied.term));
    // The fence keeps this member out of Raft if it has missed a quorum recovery or its history has diverged.
    let fence = Arc::new(EpochFence::new(last_term, !others.is_empty()));
    if peer_probe::is_superseded(&*disk).await? {
        fence.supersede();
    }
    if history_files::has_marker(&*disk, history_files::DIVERGED).await? {
        fence.mark_diverged();
    }
    let snapshots = Arc::new(snapshots);
    let network = Network {
        transport: transport.clone(),
        timings: config.timings,
        snapshots: snapshots.clone(),
        fence: fence.clone(),
        pre_votes: Arc::default(),
    };
    let pre_votes = network.pre_votes.clone();
    let state_machine = StateMachine::new(replica.clone(), snapshots.clone(), config.supports);
    // Only an intact member without peers may start elections at once. Others wait for the startup probe.
    let raft_config = Arc::new(raft_config(&config, !damaged && others.is_empty())?);
    let raft = Raft::new(config.member, raft_config, network, log.clone(), state_machine)
        .await
        .map_err(|fatal| StoreError::Damaged { what: format!("cannot start Raft: {fatal}") })?;
    if let Some(members) = members.filter(|_| !damaged) {
        settle(&raft, &config, &members).await;
    }
    let repair = Mutex::new(Repair::new(damaged, loaded.members));
    let core = Arc::new(Core {
        config,
        disk,
        keys,
        transport,
        log,
        replica,
        snapshots,
        raft,
        fence,
        pre_votes,
        repair,
        comparisons: Mutex::default(),
        receiver: SnapshotReceiver::default(),
        offer: Mutex::default(),
        last_contact: Mutex::new(R::Instant::now()),
        shutting_down: AtomicBool::new(false),
    });
    drop(R::spawn(maintain(Arc::downgrade(&core), core.config.timings)));
    drop(R::spawn(history_check::compare_regularly(Arc::downgrade(&core))));
    drop(R::spawn(tick_when_needed(Arc::downgrade(&core))));
    drop(R::spawn(campaign_in_order(Arc::downgrade(&core))));
    drop(R::spawn(peer_probe::persist_superseded(
        core.disk.clone(),
        core.fence.until_superseded(),
    )));
    if !others.is_empty() {
        drop(R::spawn(peer_probe::inquire(Arc::downgrade(&core), others)));
    }
    Ok(Store { core })
}

async fn create_first_key(
    config: &Config,
    keys: &Keys,
    loaded: &LoadedState,
) -> Result<(), StoreError> {
    let begins = config.encryption.and_then(|encryption| encryption.begins_seconds);
    let blank = loaded.state.is_none() && loaded.recovered.segments.is_empty() && !loaded.damaged;
    let Some(now_seconds) = begins.filter(|_| blank && keys.current().is_none()) else {
        return Ok(());
    };
    let added = keys.add(0, now_seconds, true).await;
    added.map_err(|error| StoreError::disk("storing the first encryption key", error))
}

/// Returns the peers to ask at startup whether this member missed a quorum recovery. There are none for a learner,
/// which affects no quorum, or for a sole voter, which must start even if its learner is off.
fn others(members: &Membership, me: MemberId) -> Vec<MemberId> {
    let asks = members.is_voter(me) && !members.is_alone(me);
    let others = members.members.keys().copied().filter(|id| asks && *id != me);
    others.collect()
}

/// Waits until the membership is visible in the status. A sole voter also starts an election immediately.
async fn settle<R: AsyncRuntime>(
    raft: &Raft<TypeConfig<R>, StateMachine>,
    config: &Config,
    members: &Membership,
) {
    if members.is_alone(config.member)
        && let Err(fatal) = raft.trigger().elect(false).await
    {
        tracing::error!(%fatal, "Raft stopped during startup");
    }
    let knows = raft
        .wait(Some(config.timings.election_max))
        .metrics(
            |metrics| metrics.membership_config.voter_ids().next().is_some(),
            "the members are known",
        )
        .await;
    if let Err(error) = knows {
        tracing::warn!(%error, "Raft is slow to start");
    }
}

fn raft_config(config: &Config, elects: bool) -> Result<RaftConfig, StoreError> {
    let millis = |duration: std::time::Duration| duration.as_millis() as u64;
    let timings = &config.timings;
    RaftConfig {
        cluster_name: "podium".into(),
        heartbeat_interval: millis(timings.heartbeat),
        election_timeout_min: millis(timings.election_min),
        election_timeout_max: millis(timings.election_max),
        install_snapshot_timeout: millis(timings.snapshot_part),
        max_payload_entries: 512,
        snapshot_policy: SnapshotPolicy::Never,
        // Only `maintain` purges the log. Two purge policies would undo each other.
        max_in_snapshot_log_to_keep: u64::MAX,
        purge_batch_size: 1,
        // These are only limits: channel memory is allocated on demand.
        api_channel_size: Some(4096),
        notification_channel_size: Some(4096),
        enable_elect: elects,
        enable_pre_vote: Some(true),
        // A damaged member restarts with a shorter log, and does not vote until it is repaired.
        allow_log_reversion: Some(true),
        // Entries are replicated before they are synced locally. A leader that resumed its term without them would
        // reuse their indices for different entries.
        enable_leader_restore: Some(false),
        backoff: Some(format!("{}ms", millis(timings.heartbeat).saturating_mul(2))),
        ..RaftConfig::default()
    }
    .validate()
    .map_err(|error| StoreError::Invalid { reason: format!("invalid Raft timings: {error}") })
}
