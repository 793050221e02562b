//! Services and their endpoints, as the kernel of this node sees them. Their names are [`crate::dns`].
//!
//! ```text
//!  Services, slices, nodes ─► catalogue ─► rows of one Service ─┬─► claims: one row for each address ─► the kernel
//!  pods ─► host_ports ──────────────────────────────────────────┘
//!                             catalogue ─► health: whether this node has endpoints, for balancers
//! ```
//!
//! All of that but the answering is pure, and each part hands on what has changed and nothing else: a change costs as much as its own
//! Service is large. The loop around them programs the kernel, and says up to which revision it has. From which ranges the addresses are
//! comes by itself ([`service_cidrs`]): it matters to those only who ask an address that no service has.

mod entries;
mod health_check_node_port;
mod host_ports;
mod index;
mod port_conflicts;
mod sctp;
pub mod service_cidrs;

use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use podium_dataplane::{Dataplane, DataplaneError};
use podium_store::{Revision, StoreHandle};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_uplink::endpoint_draining::DrainProgress;
use podium_uplink::informer::{Informer, first_known};
use tokio::sync::watch;

pub use self::entries::ThisNode;
use self::health_check_node_port::HealthPorts;
use self::index::ServiceIndex;
use self::sctp::Sctp;
use crate::ip_families::ClusterCidrs;
use crate::pod_network::SharedDataplane;

/// The kernel refuses only for lack of memory, or because of a bug; both may pass.
const RETRY: Duration = Duration::from_secs(1);

/// What changes about a node while it runs: the machine's addresses, and the cluster's ranges.
pub type NodeNetwork = (watch::Receiver<Vec<IpAddr>>, watch::Receiver<ClusterCidrs>);

/// The revision from which on the store here is not older than what an earlier node programmed, and told the voters: a worker's
/// mirror is empty until a voter has told it the whole, and a replica may be behind. Where nobody leads it is taken as it is.
async fn catch_up(store: &dyn StoreHandle) -> Revision {
    first_known(store).await;
    let _ = store.read().await;
    store.local().revision()
}

/// Keeps the kernel as the store says, and tells how far it is; never returns.
pub fn run(
    store: Arc<dyn StoreHandle>,
    here: ThisNode,
    (mut addresses, mut families): NodeNetwork,
    dataplane: SharedDataplane,
    progress: Arc<DrainProgress>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (mut sctp, mut health) = (Sctp::new(&here.name), HealthPorts::new());
        let mut catalogue = ServiceIndex::new(here);
        catalogue.change_here(|here| {
            here.addresses.clone_from(&addresses.borrow_and_update());
            here.set_ranges(&families.borrow_and_update());
        });
        let follow =
            |resource| Informer::new(Arc::clone(&store), ObjectKey::prefix(&resource, None));
        let (mut services, mut slices) =
            (follow(resources::SERVICES), follow(resources::ENDPOINT_SLICES));
        let (mut pods, mut nodes) = (follow(resources::PODS), follow(resources::NODES));
        let mut given = follow(resources::ANNOUNCEMENTS);
        // The kernel still has what an earlier node programmed: it is changed only when all views are whole, and not older.
        let (mut caught_up, mut first) = (pin!(catch_up(&*store)), None);
        let mut due = true;
        loop {
            tokio::select! {
                news = services.next() => {
                    sctp.notice_services(&news);
                    catalogue.take_services(&news);
                }
                news = slices.next() => catalogue.take_slices(&news),
                news = nodes.next() => catalogue.take_nodes(&news),
                news = given.next() => catalogue.take_announcements(&news),
                news = pods.next() => {
                    sctp.notice_pods(&news);
                    catalogue.take_pods(&news);
                }
                Ok(()) = addresses.changed() => {
                    catalogue.change_here(|here| here.addresses.clone_from(&addresses.borrow_and_update()));
                }
                Ok(()) = families.changed() => {
                    catalogue.change_here(|here| here.set_ranges(&families.borrow_and_update()));
                }
                revision = &mut caught_up, if first.is_none() => first = Some(revision),
                () = tokio::time::sleep(RETRY), if due => {}
            }
            // What has come of both kinds is in the catalogue.
            let revision = services.progress().min(slices.progress());
            let others = pods.progress().min(nodes.progress()).min(given.progress());
            if first.is_none_or(|first| revision.min(others) < first) {
                continue;
            }
            let changes = catalogue.changes();
            if due || !changes.is_empty() {
                due = !program(&dataplane, "program services", |it| it.change_services(changes))
                    .await;
            }
            if !due {
                health.apply(catalogue.checks());
                progress.programmed(revision.0);
            }
        }
    })
}

/// `false`: to be tried again.
async fn program<T: Send + 'static>(
    dataplane: &SharedDataplane,
    what: &str,
    work: impl FnOnce(&mut Dataplane) -> Result<T, DataplaneError> + Send + 'static,
) -> bool {
    let dataplane = Arc::clone(dataplane);
    let done = tokio::task::spawn_blocking(move || {
        work(&mut dataplane.lock().unwrap_or_else(PoisonError::into_inner))
    });
    let error = match done.await {
        Ok(Ok(_)) => return true,
        Ok(Err(error)) => anyhow::Error::from(error),
        Err(error) => error.into(),
    };
    tracing::error!("cannot {what}: {error:#}");
    false
}
