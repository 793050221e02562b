//! Starts pods only on the one machine that has this identity, and only from a history that the cluster shares.

use std::path::Path;
use std::sync::Arc;

use podium_agent::Agent;
use podium_init::config::MachineConfig;
use podium_membership::clone_guard::CloneGuard;
use podium_membership::quorum_recovery::QuorumRecovery;
use podium_membership::startup::OpenedMachine;
use podium_peer::{PeerTimeouts, Peers};
use podium_store::Role;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_uplink::{informer, machine_directory};

use super::{InitEvents, NodeContext, PEER_PORT, STATE};
use crate::pod_watch;

pub(super) fn build_guard(
    config: &MachineConfig,
    machine: &InitEvents,
    opened: &OpenedMachine,
) -> Arc<CloneGuard> {
    Arc::new(CloneGuard {
        key: opened.identity().key.clone(),
        directory: Path::new(STATE).join("identity"),
        port: PEER_PORT,
        timeouts: PeerTimeouts::default().scaled(config.timings.factor.max(1)),
        confirmed_at: tokio::sync::watch::Sender::default(),
        own_addresses: machine.addresses.clone(),
    })
}

/// Keeps looking for clones while this machine is in service.
pub(super) fn start_guard(guard: &Arc<CloneGuard>, peers: &Arc<Peers>) {
    podium_tasks::spawn(Arc::clone(guard).search_while_unconfirmed(Arc::clone(peers)));
    podium_tasks::spawn(Arc::clone(guard).defend_address(Arc::clone(peers)));
}

impl NodeContext {
    pub(super) fn build_recovery(&self, voter: &super::VoterParts) -> Arc<QuorumRecovery> {
        Arc::new(QuorumRecovery {
            name: self.name.clone(),
            bootstrap: Arc::clone(&self.cluster.bootstrap),
            store: Arc::clone(&voter.store),
            voter_transport: super::membership::any_voter(&self.cluster),
            restart: voter.restart.clone(),
            directory: Path::new(STATE).join("identity"),
        })
    }

    /// Starts watching the store for this node's pods and planned reboots. Pods start only after the check that this
    /// machine is not a clone of the registered one. If the store has diverged, only marks it as rolled back.
    pub(super) fn start_pod_watch(&self, agent: Agent) {
        let state = Arc::clone(&self.state);
        let clone_guard = Arc::clone(&self.clone_guard);
        let name = self.name.clone();
        if state.status().role == Role::Diverged {
            podium_node_storage::mark_store_rolled_back();
            return;
        }
        let boot_id = self.machine_status.boot_id.clone();
        podium_tasks::spawn(crate::planned_power::run(Arc::clone(&state), name.clone(), boot_id));
        podium_tasks::spawn(async move {
            informer::wait_for_sync(&*state).await;
            let key = ObjectKey::new(resources::MACHINES, "", &name).storage_key();
            let machine = state
                .local()
                .get(&key)
                .and_then(|record| serde_json::from_slice(&record.value).ok());
            let registered = machine.as_ref().map(machine_directory::entry).unwrap_or_default();
            clone_guard.check_registered(&registered.addresses).await;
            pod_watch::run(state, agent, name).await;
        });
    }
}
