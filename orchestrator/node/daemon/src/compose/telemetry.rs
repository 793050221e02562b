//! Telemetry startup: Prometheus endpoints and the log exporter.

use std::path::Path;
use std::sync::Arc;

use podium_agent::Agent;
use podium_exporter::{Exporter, LogDirs, StatsByReceiver};
use podium_init::flight_recorder;
use podium_node_common::quarantine;
use podium_node_telemetry::export::{self, ClusterView};
use podium_node_telemetry::metrics::MetricsEndpoints;
use podium_uplink::endpoint_draining::DrainProgress;

use super::{NodeContext, STATE};

impl NodeContext {
    /// Starts the log exporter, which is idle until configured, and returns the metrics endpoints.
    pub(super) fn start_telemetry(
        &self,
        agent: Agent,
        progress: Arc<DrainProgress>,
    ) -> Arc<MetricsEndpoints> {
        let config = agent.config();
        let exporter = Arc::new(Exporter {
            node: self.name.clone(),
            dirs: LogDirs {
                pods: config.log_dir.clone(),
                deleted_pods: config.kept_log_dir(),
                recorder: flight_recorder::FOLDER.into(),
                bookmarks: Path::new(STATE).join("bookmarks"),
            },
            extra_cas: self.config.machine.certificates.clone().unwrap_or_default(),
            cluster: Arc::new(ClusterView(Arc::clone(&self.state))),
            spans: Arc::clone(&self.spans),
            stats: StatsByReceiver::default(),
        });
        podium_tasks::spawn(export::run(
            Arc::clone(&exporter),
            ClusterView(Arc::clone(&self.state)),
        ));
        podium_tasks::spawn(quarantine::report(
            self.name.clone(),
            Arc::clone(&self.state),
            Arc::clone(&self.client),
            Arc::clone(&self.clock),
        ));
        let inventory = Box::new(move || agent.pod_inventory());
        let programmed = Box::new(move || progress.local_revision());
        Arc::new(MetricsEndpoints {
            inventory,
            dns: self.dns.subscribe(),
            exporter,
            programmed,
            scrape_lock: Arc::default(),
        })
    }
}
