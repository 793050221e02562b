//! Service proxy (the counterpart of kube-proxy): programs Services and their endpoints into the node's kernel. Service
//! DNS is in [`crate::dns`].
//!
//! ```text
//! Services, slices, nodes ─► index ─► entries per Service ─┬─► reservations: one entry per address ─► kernel
//! pods ─► host_ports ──────────────────────────────────────┘
//! index ─► health checks: report local endpoints to load balancers
//! ```
//!
//! Of these stages only the health check server does I/O. Each passes on only what changed, so an update costs in
//! proportion to the size of its Service. The loop programs the kernel and reports the applied revision. Service ranges
//! are synced separately ([`service_cidrs`]), since they affect only traffic to unallocated addresses.

mod entries;
mod health_check_node_port;
mod host_ports;
mod index;
mod port_conflicts;
mod sctp;
pub mod service_cidrs;

use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use podium_dataplane::{Dataplane, DataplaneError};
use podium_std_ext::MutexExt as _;
use podium_store::{Revision, StoreHandle};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_uplink::endpoint_draining::DrainProgress;
use podium_uplink::informer::{Informer, wait_for_sync};
use tokio::sync::watch;

pub use self::entries::ThisNode;
use self::health_check_node_port::HealthPorts;
use self::index::ServiceIndex;
use self::sctp::Sctp;
use crate::ip_families::ClusterCidrs;
use crate::pod_network::SharedDataplane;

/// Retry interval. The kernel rejects an update only for lack of memory or because of a bug; either may be temporary.
const RETRY: Duration = Duration::from_secs(1);

/// The node settings that change at runtime: the machine's addresses, the cluster's CIDRs, and the API servers that
/// replace its own.
pub type NodeNetwork =
    (watch::Receiver<Vec<IpAddr>>, watch::Receiver<ClusterCidrs>, watch::Receiver<Vec<IpAddr>>);

/// Waits for the local store to catch up, and returns a revision no older than the one that a previous node process
/// programmed and reported. A worker's cache is empty until its initial sync, and a Raft follower may lag. Without a
/// leader the local state is used as is.
async fn catch_up(store: &dyn StoreHandle) -> Revision {
    wait_for_sync(store).await;
    let _ = store.read().await;
    store.local().revision()
}

/// Keeps the kernel in sync with the store and reports progress. Never returns.
pub fn run(
    store: Arc<dyn StoreHandle>,
    this_node: ThisNode,
    (mut addresses, mut families, mut api_failover): NodeNetwork,
    dataplane: SharedDataplane,
    progress: Arc<DrainProgress>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut sctp = Sctp::new(&this_node.name);
        let mut health = HealthPorts::new();
        let mut service_index = ServiceIndex::new(this_node);
        service_index.update_local_node(|this_node| {
            this_node.addresses.clone_from(&addresses.borrow_and_update());
            this_node.set_ranges(&families.borrow_and_update());
        });
        let follow =
            |resource| Informer::new(Arc::clone(&store), ObjectKey::prefix(&resource, None));
        let mut services = follow(resources::SERVICES);
        let mut slices = follow(resources::ENDPOINT_SLICES);
        let mut pods = follow(resources::PODS);
        let mut nodes = follow(resources::NODES);
        let mut announcements = follow(resources::ANNOUNCEMENTS);
        // The kernel still has the previous node process's rules. Change them only once all informers have synced and
        // caught up.
        let mut caught_up = pin!(catch_up(&*store));
        let mut first_revision = None;
        let mut must_program = true;
        loop {
            tokio::select! {
                event = services.next() => {
                    sctp.observe_services(&event);
                    service_index.observe_services(&event);
                }
                event = slices.next() => service_index.observe_slices(&event),
                event = nodes.next() => service_index.observe_nodes(&event),
                event = announcements.next() => service_index.observe_announcements(&event),
                event = pods.next() => {
                    sctp.observe_pods(&event);
                    service_index.observe_pods(&event);
                }
                Ok(()) = addresses.changed() => {
                    service_index.update_local_node(|this_node| this_node.addresses.clone_from(&addresses.borrow_and_update()));
                }
                Ok(()) = families.changed() => {
                    service_index.update_local_node(|this_node| this_node.set_ranges(&families.borrow_and_update()));
                }
                Ok(()) = api_failover.changed() => {
                    service_index.update_local_node(|this_node| this_node.api_failover.clone_from(&api_failover.borrow_and_update()));
                }
                revision = &mut caught_up, if first_revision.is_none() => first_revision = Some(revision),
                () = tokio::time::sleep(RETRY), if must_program => {}
            }
            // The index reflects both kinds up to this revision.
            let revision = services.progress().min(slices.progress());
            let other_kinds_revision =
                pods.progress().min(nodes.progress()).min(announcements.progress());
            if first_revision
                .is_none_or(|first_revision| revision.min(other_kinds_revision) < first_revision)
            {
                continue;
            }
            let changes = service_index.changes();
            if must_program || !changes.is_empty() {
                let is_programmed = program(&dataplane, "program services", |dataplane| {
                    dataplane.change_services(changes)
                })
                .await;
                must_program = !is_programmed;
            }
            if !must_program {
                health.apply(service_index.checks());
                progress.record_service_revision(revision.0);
            }
        }
    })
}

/// Runs a data plane update. Returns `false` if it must be retried.
async fn program<T: Send + 'static>(
    dataplane: &SharedDataplane,
    operation: &str,
    work: impl FnOnce(&mut Dataplane) -> Result<T, DataplaneError> + Send + 'static,
) -> bool {
    let dataplane = Arc::clone(dataplane);
    let task = podium_tasks::spawn_blocking(move || work(&mut dataplane.lock_unpoisoned()));
    let error = match task.await {
        Ok(Ok(_)) => return true,
        Ok(Err(error)) => anyhow::Error::from(error),
        Err(error) => error.into(),
    };
    tracing::error!("cannot {operation}: {error:#}");
    false
}
