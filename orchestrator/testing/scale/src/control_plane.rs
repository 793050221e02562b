//! One control-plane member for scale tests: the production store on a real disk, the API pipeline and the controllers.
//!
//! Each component has its own named threads, by which [`crate::usage`] attributes CPU time.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use podium_api::Pipeline;
use podium_api::host_traits::SystemClock;
use podium_api::pipeline::{AllocatableCidr, Config, PodRange};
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

/// Matches the node daemon's async worker thread count.
pub const STORE_THREADS: usize = 2;

/// A running member. Dropping it stops it abruptly.
pub struct ControlPlane {
    pub store: Arc<dyn StoreHandle>,
    pub pipeline: Pipeline,
    /// The store's Raft interface for other members.
    pub member: RaftStore,
    leading: Runtime,
}

impl ControlPlane {
    /// Opens a blank store in `folder` on the caller's runtime, with timings scaled by `factor`.
    pub async fn open(
        folder: &Path,
        id: MemberId,
        factor: u32,
        transport: Arc<dyn Transport>,
    ) -> anyhow::Result<Self> {
        let options =
            StoreOptions { member: id, timing_factor: factor, first_key_seconds: Some(1) };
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
            voter_manager: None,
        };
        self.leading.spawn(run_controllers(leading, leader));
    }
}

/// The node's API config, with address ranges for 32,768 nodes and a million Services.
fn config() -> Config {
    Config {
        pods: Some(PodRange {
            cidr: AllocatableCidr::new(Ipv4Addr::new(10, 128, 0, 0), 9),
            node_prefix: 24,
        }),
        service_cidr: AllocatableCidr::new(Ipv4Addr::new(10, 96, 0, 0), 12),
        // Disable the storage quota, to measure capacity.
        store_bytes: Some(u64::MAX),
        ..Config::default()
    }
}
