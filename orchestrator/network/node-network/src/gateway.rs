//! Ingress and Gateway API controller loop. Every node translates the objects and configures its gateway process; the
//! leader also writes statuses.
//!
//! ```text
//! store ─► translation ─► table, endpoints ─► gateway process ─► endpoint draining progress
//! store ─► translation ─► statuses, Events ─► status writer (leader only)
//! store ─► translation ─► certificate requests ─► ACME controller (leader only)
//! ```
//!
//! While there is nothing to serve, only watches on a few kinds run. Otherwise the entire store is watched, and
//! translation reruns when an object that it read changes. An EndpointSlice change updates only the affected backends.

mod acme;
mod external_names;
mod panic_containment;
pub mod process;
pub mod response_events;
pub mod status_writer;
mod store_reader;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::future::select_all;
use podium_api::host_traits::Clock;
use podium_gateway::table::{Endpoints, Table};
use podium_gateway_routes::{
    CertificateCache, ExternalBackends, Plan, ServicePort, Translation, translate,
};
use podium_node_common::quarantine;
use podium_store::{LeaderState, StoreHandle, View};
use podium_types::ObjectKey;
use podium_types::gateway::{CHARTERING, WITH_CERTIFICATES};
use podium_uplink::endpoint_draining::DrainProgress;
use podium_uplink::informer::{Informer, InformerEvent};

use external_names::ExternalNames;
use process::Process;
use status_writer::Leader;
use store_reader::{ReadSet, Slices, TrackingReader};

/// The key prefix of all objects.
const ROOT: &str = "/registry/";

/// The gateway controller of one node.
pub struct Gateway {
    pub store: Arc<dyn StoreHandle>,
    pub clock: Arc<dyn Clock>,
    pub progress: Arc<DrainProgress>,
    pub process: Process,
    /// The status writer; `None` on a worker.
    pub leader: Option<Leader>,
}

/// The state retained from the last translation.
#[derive(Default)]
struct AppliedRoutes {
    is_in_use: bool,
    backends: BTreeMap<String, ServicePort>,
    external_backends: ExternalBackends,
    read: ReadSet,
    certificates: CertificateCache,
}

impl Gateway {
    /// Runs the controller. Never returns.
    pub fn run(mut self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // Until then, the local store may be older than the table of a gateway process that survived a node
            // restart.
            self.progress.first_programmed().await;
            self.process.adopt().await;
            loop {
                self.wait_until_needed().await;
                self.progress.record_gateway_revision(0);
                self.serve().await;
            }
        })
    }

    /// Waits until there is an Ingress or Gateway to serve.
    async fn wait_until_needed(&mut self) {
        let watch_kind =
            |kind| Informer::new(Arc::clone(&self.store), ObjectKey::prefix(kind, None));
        // Ingresses and Gateways, and the classes and grants that decide whether they are served.
        let mut kinds: Vec<Informer> =
            WITH_CERTIFICATES.iter().chain(&CHARTERING).map(watch_kind).collect();
        loop {
            let leader_state = self.store.standing();
            let (served, _) = self.translate(CertificateCache::default(), leader_state).await;
            if served.is_in_use {
                return;
            }
            self.process.serve(Table::default(), Endpoints::new()).await;
            // Without routes, no terminating pod has to wait for the gateway at any revision.
            self.progress.record_gateway_revision(u64::MAX);
            tokio::select! {
                _ = select_all(kinds.iter_mut().map(|kind| kind.next().boxed())) => {}
                () = replan_needed(&*self.store, self.leader.as_ref(), leader_state) => {}
            }
        }
    }

    /// Serves routes until no Ingress or Gateway remains.
    async fn serve(&mut self) {
        let mut external_names = ExternalNames::start();
        let mut informer = Informer::new(Arc::clone(&self.store), ROOT.to_owned());
        let mut served = AppliedRoutes::default();
        let mut slices = Slices::default();
        // `None` stands for a need to recompute the statuses.
        let mut event = Some(informer.next().await);
        let mut leader_state = self.store.standing();
        loop {
            let revision = informer.progress();
            let changed_services =
                event.as_ref().map(|event| slices.observe(event)).unwrap_or_default();
            // The routes are stale if an object changed that the last translation read.
            let is_stale = match &event {
                Some(InformerEvent::Changes(events)) => {
                    events.iter().any(|event| served.read.includes(&event.key))
                }
                Some(InformerEvent::All(_)) | None => true,
            };
            if is_stale {
                leader_state = self.store.standing();
                let table;
                (served, table) = self.translate(served.certificates, leader_state).await;
                if !served.is_in_use {
                    return;
                }
                external_names.set(std::mem::take(&mut served.external_backends));
                let mut endpoints = self.endpoints(&served, &slices, |_| true);
                endpoints.extend(external_names.endpoints());
                self.process.serve(table, endpoints).await;
            } else if !changed_services.is_empty() {
                let endpoints =
                    self.endpoints(&served, &slices, |service| changed_services.contains(service));
                self.process.update_endpoints(endpoints).await;
            }
            self.progress.record_gateway_revision(revision.0);
            event = loop {
                tokio::select! {
                    event = informer.next() => break Some(event),
                    () = replan_needed(&*self.store, self.leader.as_ref(), leader_state) => break None,
                    () = self.process.is_missing() => self.process.restart().await,
                    Some(()) = external_names.changed() => self.process.update_endpoints(external_names.endpoints()).await,
                }
            };
        }
    }

    /// Translates on a blocking thread, because it reads all routes and may validate keys. On the leader, passes the
    /// plan to the status writer.
    async fn translate(
        &self,
        mut certificates: CertificateCache,
        leader_state: LeaderState,
    ) -> (AppliedRoutes, Table) {
        let view = self.store.local();
        let now = self.clock.now().wall;
        let leader = if leader_state.leads { self.leader.clone() } else { None };
        let work = move || {
            let plan_at = leader.is_some().then_some(now);
            let (served, table, plan) = panic_containment::isolate(&view, |hidden| {
                // A panic drops the cache, which may be half updated.
                translate_view(&view, hidden, std::mem::take(&mut certificates), plan_at)
            });
            if let Some((leader, plan)) = leader.zip(plan) {
                leader.submit(plan);
            }
            (served, table)
        };
        match podium_tasks::spawn_blocking(work).await {
            Ok(translated) => translated,
            // The node process is shutting down.
            Err(_) => std::future::pending().await,
        }
    }

    /// Returns the endpoints of the backends whose Service is selected. A Service that causes a panic has none.
    fn endpoints(
        &self,
        served: &AppliedRoutes,
        slices: &Slices,
        is_selected: impl Fn(&ObjectKey) -> bool,
    ) -> Endpoints {
        let view = self.store.local();
        let reader = TrackingReader::new(&view, Some(slices));
        let chosen = served.backends.iter().filter(|(_, port)| is_selected(&port.service));
        let endpoints = |port: &ServicePort| {
            quarantine::attempt(panic_containment::COMPONENT, port.service.clone(), || {
                port.endpoints(&reader)
            })
        };
        chosen.map(|(name, port)| (name.clone(), endpoints(port).unwrap_or_default())).collect()
    }
}

/// Translates all objects except the `hidden` ones. With `plan_at`, also plans the status updates as of that time.
fn translate_view(
    view: &View,
    hidden: BTreeSet<Arc<str>>,
    mut certificates: CertificateCache,
    plan_at: Option<jiff::Timestamp>,
) -> (AppliedRoutes, Table, Option<Plan>) {
    let reader = TrackingReader::new(view, None).without(hidden);
    let Translation { table, backends, external_backends, is_in_use, statuses } =
        translate(&reader, &mut certificates);
    let plan = plan_at.map(|now| statuses.plan(&reader, now));
    let read = reader.into_read();
    (AppliedRoutes { is_in_use, backends, external_backends, read, certificates }, table, plan)
}

/// Waits until statuses must be recomputed although no object changed: after a leadership change or a failed write.
async fn replan_needed(
    store: &dyn StoreHandle,
    leader: Option<&Leader>,
    leader_state: LeaderState,
) {
    let Some(leader) = leader else { return std::future::pending().await };
    tokio::select! {
        _ = store.standing_other_than(leader_state) => {}
        () = leader.has_failed() => {}
    }
}
