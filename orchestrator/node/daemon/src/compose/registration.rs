//! The inputs of this machine's Node and Machine objects.

use std::sync::Arc;

use super::{Agent, LabelsAndTaints, NodeContext, OsUpgrader, OverlayEndpoint, Registration};

impl NodeContext {
    /// Returns a closure that checks whether this machine is currently a voter.
    pub(super) fn is_voter(&self) -> Box<dyn Fn() -> bool + Send + Sync> {
        let state = Arc::clone(&self.state);
        Box::new(move || {
            let status = state.status();
            status.membership.is_voter(status.member)
        })
    }

    /// Starts the problem detector and store key rotation, and collects the inputs for the Node and Machine objects.
    pub(super) fn registration(&self, agent: Agent, os: &OsUpgrader) -> Registration {
        let (problems, path_mtu) = self.start_problem_detector(agent.clone());
        Registration {
            client: Arc::clone(&self.client),
            clock: Arc::clone(&self.clock),
            problems,
            clone_guard: Arc::clone(&self.clone_guard),
            peers: Arc::clone(&self.cluster.peers),
            path_mtu,
            agent,
            name: self.name.clone(),
            pod_cidr: self.ranges.node_pods.to_string(),
            identity: self.cluster.identity.key.public().to_vec(),
            voter: self.is_voter(),
            has_store: self.voter.is_some(),
            machine: self.machine_status.clone(),
            addresses: self.machine.addresses.clone(),
            overlay: OverlayEndpoint::new(&self.overlay),
            os: os.status(),
            store_key: self.start_rotator(os),
            marks: LabelsAndTaints::of(&self.config.machine),
            shared_settings: podium_init::config::diff::list_shared(&self.config),
            port_rules: super::firewall::encode_port_rules(&self.config),
            admin_key: super::AdminKey(self.config.cluster.admin_key.clone()),
            key_revision: match self.voter {
                Some(_) => podium_pki::ca::follow_key_revision(Arc::clone(&self.state)),
                None => tokio::sync::watch::channel(None).1,
            },
            in_cloud: self.config.cluster.external_cloud,
            shutdown: self.machine.shutdown.clone(),
            config_committed: self.machine.config_committed.clone(),
        }
    }
}
