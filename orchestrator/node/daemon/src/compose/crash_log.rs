//! Crash log replication startup. Machines store each other's logs, and the API serves all of them.

use std::path::Path;
use std::sync::Arc;

use podium_agent::Agent;
use podium_api::machines::MachineStreams;
use podium_images::Images;
use podium_init::flight_recorder::{COPIES, FOLDER};
use podium_node_telemetry::crash_log::{CrashLogReplicator, PeerLogs};
use podium_upgrade::OsUpgrader;
use podium_uplink::endpoint_draining::DrainProgress;

use super::NodeContext;
use crate::machine_api::Machines;
use crate::machine_api::local::{Metrics, StatsFn, TakeImage, ThisMachine};

impl NodeContext {
    /// Starts replicating this machine's log to peers. Returns the peer logs stored here and the local machine API.
    pub(super) fn start_recorder(
        &self,
        os: Arc<OsUpgrader>,
        agent: Agent,
        images: Images,
        progress: Arc<DrainProgress>,
    ) -> (Arc<PeerLogs>, Arc<dyn MachineStreams>) {
        let name = self.name.clone();
        let machines = self.directory.clone();
        let peers = Arc::clone(&self.cluster.peers);
        let replicator =
            CrashLogReplicator { name: name.clone(), peers, machines: machines.clone() };
        podium_tasks::spawn(crate::logging::log_clock());
        podium_tasks::spawn(replicator.run(self.machine_status.clone()));
        let folder = Path::new(FOLDER);
        let peer_logs = PeerLogs { name: name.clone(), directory: folder.join(COPIES), machines };
        let take_image: Box<TakeImage> = Box::new(move |upload, bytes, body| {
            let os = Arc::clone(&os);
            Box::pin(async move { os.take(&upload, bytes, body).await })
        });
        let endpoints = self.start_telemetry(agent.clone(), progress);
        let metrics: Box<Metrics> =
            Box::new(move |endpoint| Box::pin(Arc::clone(&endpoints).text(endpoint)));
        let measure: Box<StatsFn> = Box::new(move |depth| {
            let agent = agent.clone();
            Box::pin(async move { agent.usage(depth).await })
        });
        let machine = ThisMachine {
            name,
            recorder: folder.to_owned(),
            take_image,
            images,
            measure,
            metrics,
            backup_session: self.start_backup_agent(),
            recovery: self.voter.as_ref().map(|voter| self.build_recovery(voter)),
        };
        (Arc::new(peer_logs), Arc::new(machine))
    }

    /// Returns the backend through which a voter's API server reaches the machine API of any machine.
    pub(super) fn machines(&self, local: Arc<dyn MachineStreams>) -> Arc<Machines> {
        Arc::new(Machines {
            name: self.name.clone(),
            local,
            peers: Arc::clone(&self.cluster.peers),
            directory: self.directory.clone(),
        })
    }
}
