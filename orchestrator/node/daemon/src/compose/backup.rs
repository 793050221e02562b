//! Backup service startup. Every machine serves its volumes and may hold a copy of the cluster state. Voters take and
//! restore backups.

use std::path::Path;
use std::sync::Arc;

use podium_api::authentication::client_certificate::AdminKey;
use podium_api::http::Server;
use podium_api::machines::MachineStreams;
use podium_api::streams::PodStreams;
use podium_backup::wire::COPY_PORT;
use podium_backup_service::{BackupAgent, BackupHandler, Backups, WorkerCopyStore};

use super::{NodeContext, STATE, VoterParts};
use crate::machine_api::local::BackupSessionFn;

impl NodeContext {
    /// Starts this machine's backup agent. It serves its stored copy of the state backup even if no voter is reachable.
    pub(super) fn start_backup_agent(&self) -> Box<BackupSessionFn> {
        let spare = WorkerCopyStore::open(Path::new(STATE).join("spare"), COPY_PORT);
        let holder = Arc::new(BackupAgent {
            disks: Arc::clone(&self.disks),
            hold_limit: podium_backup_service::HOLD_LIMIT
                .saturating_mul(self.config.timings.factor),
            worker_copies: spare,
        });
        Box::new(move || holder.connect())
    }

    /// Starts the voter's backup service.
    pub(super) fn start_backups(
        &self,
        voter: &VoterParts,
        server: &Server,
        pods: Arc<dyn PodStreams>,
        machine: Arc<dyn MachineStreams>,
    ) {
        let cluster = &self.config.cluster;
        let settings = [
            ("cluster.podCIDR", cluster.pod_cidr.network().to_string()),
            ("cluster.serviceCIDR", cluster.service_cidr.network().to_string()),
            ("cluster.issuer", voter.pipeline.config().issuer.clone()),
        ];
        let backups = Arc::new(Backups {
            name: self.name.clone(),
            store: Arc::clone(&voter.store),
            pipeline: voter.pipeline.clone(),
            machines: self.machines(machine),
            pods,
            settings: settings.map(|(field, value)| (field.to_owned(), value)).into(),
            admin: AdminKey(cluster.admin_key.clone()),
            authorities: self.config.machine.certificates.clone(),
            scratch: STATE.into(),
            snapshots: tokio::sync::RwLock::default(),
            restore_start_lock: tokio::sync::Mutex::default(),
        });
        server.set_backups(Arc::new(BackupHandler(Arc::clone(&backups))));
        podium_tasks::spawn(backups.run());
    }
}
