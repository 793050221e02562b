//! What this machine tells of itself: its pages for Prometheus, and the shipper of its logs.

use std::path::Path;
use std::sync::Arc;

use podium_agent::Agent;
use podium_exporter::{Folders, Shipper, Tallies};
use podium_init::recorder;
use podium_node_common::quarantine;
use podium_node_telemetry::export::{self, Known};
use podium_node_telemetry::metrics::Pages;
use podium_uplink::withdrawal::Progress;

use super::{Parts, STATE};

impl Parts {
    /// Sends logs whenever somebody wants them; gives the pages.
    pub(super) fn start_telemetry(&self, agent: Agent, progress: Arc<Progress>) -> Arc<Pages> {
        let config = agent.config();
        let shipper = Arc::new(Shipper {
            node: self.name.clone(),
            folders: Folders {
                pods: config.log_dir.clone(),
                deleted_pods: config.kept_log_dir(),
                recorder: recorder::FOLDER.into(),
                bookmarks: Path::new(STATE).join("bookmarks"),
            },
            own_authorities: self.config.machine.certificates.clone().unwrap_or_default(),
            cluster: Arc::new(Known(Arc::clone(&self.state))),
            spans: Arc::clone(&self.spans),
            tallies: Tallies::default(),
        });
        tokio::spawn(export::run(Arc::clone(&shipper), Known(Arc::clone(&self.state))));
        let (state, client) = (Arc::clone(&self.state), Arc::clone(&self.client));
        tokio::spawn(quarantine::report(self.name.clone(), state, client, Arc::clone(&self.clock)));
        let census = Box::new(move || agent.census());
        let programmed = Box::new(move || progress.own());
        Arc::new(Pages {
            census,
            dns: Arc::clone(&self.dns),
            shipper,
            programmed,
            turn: Arc::default(),
        })
    }
}
