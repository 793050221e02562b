//! One member of the shipped control plane: its store on a real disk, the API's pipeline over it, and what a leader runs.
//!
//! Each part has threads of its own, by whose names [`crate::usage`] tells what it costs.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use podium_api::Pipeline;
use podium_api::host_traits::SystemClock;
use podium_api::pipeline::{Cidr, Config, PodRange};
use podium_control_plane::{
    API_PORT, RaftStore, StoreOptions, open_store, pipeline, run_controllers,
};
use podium_controllers::Settings;
use podium_leader::ControllerManager;
use podium_store::disk::os::OsDisk;
use podium_store::{MemberId, StoreHandle, Transport};
use tokio::runtime::Runtime;

use crate::leader::Leader;
use crate::usage;

/// As many as the node program has for everything that does not block.
pub const STORE_THREADS: usize = 2;

/// See the module. Dropping it ends it as a power cut would.
pub struct ControlPlane {
    /// What everybody sees.
    pub store: Arc<dyn StoreHandle>,
    /// What everybody calls.
    pub pipeline: Pipeline,
    /// The store as its other members speak to it.
    pub member: RaftStore,
    leading: Runtime,
}

impl ControlPlane {
    /// With a blank store in `folder`, on the runtime of who calls. Its timings are `factor` times those that ship.
    ///
    /// # Errors
    /// The disk's.
    pub async fn open(
        folder: &Path,
        id: MemberId,
        factor: u32,
        transport: Arc<dyn Transport>,
    ) -> anyhow::Result<Self> {
        let options = StoreOptions { member: id, factor, first_key_seconds: Some(1) };
        let disk = OsDisk::open(folder.join(format!("store-{}", id.0)))?;
        let member = open_store(options, disk, transport).await.context("open the store")?;
        let store: Arc<dyn StoreHandle> = Arc::new(member.clone());
        let pipeline = pipeline(&member, Arc::new(SystemClock::default()), config());
        Ok(Self { store, pipeline, member, leading: usage::runtime(usage::LEADER, 1)? })
    }

    /// Runs the controllers from now on, whenever this member leads.
    pub fn lead(&self, leader: Arc<Leader>) {
        let leading = ControllerManager {
            store: Arc::clone(&self.store),
            pipeline: self.pipeline.clone(),
            settings: Settings { leader: leader.name().to_owned(), ..Settings::default() },
            port: API_PORT,
            seats: None,
        };
        self.leading.spawn(run_controllers(leading, leader));
    }
}

/// The node's, with room for 32,768 nodes and a million Services.
fn config() -> Config {
    Config {
        pods: Some(PodRange { cidr: Cidr::new(Ipv4Addr::new(10, 128, 0, 0), 9), node_prefix: 24 }),
        service_cidr: Cidr::new(Ipv4Addr::new(10, 96, 0, 0), 12),
        // What is measured is how much it can take, not what it is allowed to.
        store_bytes: Some(u64::MAX),
        ..Config::default()
    }
}
