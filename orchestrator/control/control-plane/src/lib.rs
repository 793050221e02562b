//! Assembles and starts the control plane of one machine on Tokio: the Raft store (etcd), the API server and the controllers.
//!
//! The `node` daemon and the scale and soak tests all use these functions. To save build time, none of them is generic or `async`: such a
//! function would be compiled again in every crate that calls it, together with openraft. Crates built with `opt-level = "s"` also reuse
//! the methods of [`RaftStore`] that are instantiated here.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod planner;

use std::sync::Arc;

use futures::future::BoxFuture;
use podium_api::authentication::client_certificate::AdminKey;
use podium_api::host_traits::{Clock, SystemIds};
use podium_api::http::{Server, serve};
use podium_api::{Pipeline, pipeline};
use podium_leader::{ControllerManager, LeaderEnv};
use podium_store::disk::os::OsDisk;
use podium_store::{
    Config, Encryption, FeatureLevel, MemberId, Message, Role, Store, StoreError, StoreHandle as _,
    TokioRuntime, Transport,
};
use podium_tasks::ThreadPool;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

pub use planner::{ImageLookup, PlanRunner};

/// The API server's port on every node.
pub const API_PORT: u16 = podium_types::ports::API;

/// A control-plane machine's replica of the Raft store (the counterpart of etcd).
pub type RaftStore = Store<TokioRuntime>;

/// The store settings that differ between members.
#[derive(Clone, Copy, Debug)]
pub struct StoreOptions {
    pub member: MemberId,
    /// Multiplies the heartbeat interval and the election timeouts (`timings.factor`).
    pub timing_factor: u32,
    /// The creation time, in Unix seconds, of the first encryption key of a new, empty store. With `None`, a new store starts unencrypted.
    pub first_key_seconds: Option<u64>,
}

impl StoreOptions {
    fn config(self) -> Config {
        let encryption = Encryption {
            random: Encryption::system_random,
            begins_seconds: self.first_key_seconds,
        };
        let mut config = Config { encryption: Some(encryption), ..Config::new(self.member) };
        config.history.bytes = podium_limits::sizing::WATCH_HISTORY_BYTES.get();
        let (timings, factor) = (&mut config.timings, self.timing_factor.max(1));
        timings.heartbeat = timings.heartbeat.saturating_mul(factor);
        timings.election_min = timings.election_min.saturating_mul(factor);
        timings.election_max = timings.election_max.saturating_mul(factor);
        timings.request = timings.request.max(timings.election_max.saturating_mul(5));
        config
    }
}

/// Opens the store and starts Raft in its thread pool.
pub fn open_store(
    options: StoreOptions,
    disk: OsDisk,
    transport: Arc<dyn Transport>,
) -> BoxFuture<'static, Result<RaftStore, StoreError>> {
    let opening = async move {
        let store = Store::open(options.config(), Arc::new(disk), transport).await?;
        // A new store is encrypted only if no other installed version may have to read it.
        if options.first_key_seconds.is_some() && store.status().role == Role::Blank {
            store.offer(FeatureLevel::SUPPORTED);
        }
        Ok(store)
    };
    Box::pin(async move { ThreadPool::Raft.run(opening).await })
}

/// Handles a store message from another member, which the transport has authenticated.
pub fn serve_peer(
    store: &RaftStore,
    from: MemberId,
    message: Message,
) -> BoxFuture<'static, Message> {
    store.serve(from, message)
}

/// Creates the API request pipeline over the store.
pub fn pipeline(store: &RaftStore, clock: Arc<dyn Clock>, config: pipeline::Config) -> Pipeline {
    Pipeline::new(Arc::new(store.clone()), clock, Arc::new(SystemIds), config)
}

/// Serves the API over HTTPS until `shutdown` completes.
pub fn serve_api(
    listener: TcpListener,
    acceptor: TlsAcceptor,
    server: Arc<Server>,
    admin: AdminKey,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    Box::pin(serve(listener, acceptor, server, admin, shutdown))
}

/// Runs the controllers whenever this member is the leader. Never completes.
pub fn run_controllers(
    leading: ControllerManager,
    surroundings: Arc<dyn LeaderEnv>,
) -> BoxFuture<'static, ()> {
    let running = async move { podium_leader::run(leading, surroundings).await };
    Box::pin(async move { ThreadPool::Controllers.run(running).await })
}
