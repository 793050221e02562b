//! Startup of the Ingress and Gateway controller and, on a voter, of the built-in objects.

use std::sync::Arc;

use podium_node_network::gateway::process::{Process, collect_limit_counts};
use podium_node_network::gateway::status_writer::Leader;
use podium_node_network::gateway::{Gateway, response_events};
use podium_uplink::endpoint_draining::DrainProgress;

use super::NodeContext;
use crate::builtin_objects;

impl NodeContext {
    /// Starts the gateway. Call it before the Service rules are first programmed, so that terminating pods also wait
    /// for the gateway to drain.
    pub(super) fn start_gateway(&self, progress: &Arc<DrainProgress>) {
        // The gateway has not programmed any endpoints yet.
        progress.record_gateway_revision(0);
        let pipeline = self.voter.as_ref().map(|voter| voter.pipeline.clone());
        if let Some(pipeline) = &pipeline {
            podium_tasks::spawn(builtin_objects::run(pipeline.clone()));
        }
        let client = Arc::clone(&self.client);
        let clock = Arc::clone(&self.clock);
        podium_tasks::spawn(response_events::run(
            Arc::clone(&self.state),
            Arc::clone(&client),
            Arc::clone(&clock),
        ));
        let extra_cas = self.config.machine.certificates.clone().unwrap_or_default();
        let gateway = Gateway {
            store: Arc::clone(&self.state),
            progress: Arc::clone(progress),
            leader: pipeline
                .map(|pipeline| Leader::start(pipeline, Arc::clone(&client), extra_cas)),
            process: Process::new(self.name.clone(), client, Arc::clone(&clock)),
            clock,
        };
        podium_tasks::spawn(gateway.run());
        podium_tasks::spawn(collect_limit_counts());
    }
}
