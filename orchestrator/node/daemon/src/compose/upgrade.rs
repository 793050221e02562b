//! Startup of OS upgrades and of the health checks that confirm a new version.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use podium_images::Images;
use podium_node_health::self_check::{self, ApiProbe};
use podium_upgrade::OsUpgrader;
use podium_upgrade::channel::Channel;
use podium_uplink::endpoint_draining::DrainProgress;
use tokio::sync::watch;

use super::{API_PORT, NodeContext, STATE};

impl NodeContext {
    /// The inputs of the node's self-check.
    pub(super) fn health_sources(
        &self,
        progress: &Arc<DrainProgress>,
        overlay: watch::Receiver<bool>,
    ) -> self_check::HealthSources {
        let addresses = self.machine.addresses.clone();
        self_check::HealthSources {
            name: self.name.clone(),
            state: Arc::clone(&self.state),
            mirror: self.watch_cache.clone(),
            client: Arc::clone(&self.client),
            progress: Arc::clone(progress),
            overlay,
            api: ApiProbe::new(self.published.clone(), addresses, API_PORT),
            dns: SocketAddr::from((self.ranges.dns, 53)),
        }
    }

    /// Starts reconciling this machine's desired OS version. A voter also polls the release channel.
    pub(super) fn start_upgrader(
        &self,
        images: Images,
        registered: watch::Receiver<bool>,
    ) -> Arc<OsUpgrader> {
        let keys = self.config.cluster.upgrade_keys.clone();
        if let Some(voter) = &self.voter {
            let channel = Channel {
                pipeline: voter.pipeline.clone(),
                images: images.clone(),
                keys: keys.clone(),
                running: self.machine_status.version.clone(),
            };
            podium_tasks::spawn(channel.run());
        }
        let os = OsUpgrader::new(podium_upgrade::UpgradeContext {
            sources: podium_upgrade::Sources {
                name: self.name.clone(),
                state: Arc::clone(&self.state),
                directory: self.directory.clone(),
                peers: Arc::clone(&self.cluster.peers),
                images,
            },
            client: Arc::clone(&self.client),
            // The version is this image's own, and the image builder has already parsed it.
            running: self.machine_status.version.parse().unwrap_or_default(),
            slots: self.machine.slots.clone(),
            keys,
            config: self.config.level,
            machine: self.config.machine.clone(),
            member: self.voter.as_ref().map(|voter| Arc::clone(&voter.store)),
            attempt_file: Path::new(STATE).join("os").join("tried"),
        });
        podium_tasks::spawn(Arc::clone(&os).run(registered));
        os
    }
}
