//! APIService availability controller. Each aggregated server has its own task, so a hanging server blocks no others.
//!
//! A server is probed when its registration or pods change, and every 30 seconds. Every API server caches the result for discovery, and the
//! one on the Raft leader writes it to the APIService's status.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use podium_store::Revision;
use podium_types::kind::resources;
use podium_types::kinds::apiregistration::api_service;
use podium_types::time::InstantExt as _;
use podium_types::{ObjectKey, Step};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

use super::availability::{self, Availability, PASSED};
use super::{Aggregator, RETRY_DELAY, Registration, prefix};
use crate::authentication::User;
use crate::step_executor;
use crate::webhook_client::{ServerLocation, WebhookTarget};

/// Probe interval for a healthy server, as in Kubernetes.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// Probe interval for a failing server. A new server is often ready before it has loaded its authentication config.
const FAILURE_PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// Attempts per probe, so that one lost connection or bad pod does not mark the server unavailable.
const ATTEMPTS: usize = 3;

/// The result of the last probe.
struct Check {
    /// The probe's inputs: target, whether TLS verification was skipped, and pod addresses.
    inputs: (WebhookTarget, bool, Vec<String>),
    verdict: Availability,
    next: Instant,
}

impl Aggregator {
    /// Runs one health check task for each registered aggregated server.
    pub(super) async fn monitor_all(self: &Arc<Self>) {
        let (mut tasks, mut attended, all) = (JoinSet::new(), BTreeMap::new(), prefix());
        loop {
            let seen = self.sync_tasks(&mut tasks, &mut attended);
            self.changed(&all, seen).await;
        }
    }

    /// Starts and stops health check tasks to match the registered servers. Returns the store revision that it read.
    fn sync_tasks(
        self: &Arc<Self>,
        tasks: &mut JoinSet<()>,
        attended: &mut BTreeMap<String, AbortHandle>,
    ) -> Revision {
        let view = self.pipeline.store().local();
        let servers = self.registered(&view);
        let is_gone = |name: &String| servers.iter().all(|server| server.name != *name);
        attended.extract_if(.., |name, _| is_gone(name)).for_each(|(_, task)| task.abort());
        self.catalogues().retain(|name, _| !is_gone(name));
        while tasks.try_join_next().is_some() {}
        for server in &servers {
            let key = api_service::key(&server.group, &server.version).storage_key();
            let task = attended.entry(server.name.clone());
            task.or_insert_with(|| tasks.spawn(Arc::clone(self).monitor(key)));
        }
        view.revision()
    }

    async fn monitor(self: Arc<Self>, key: String) {
        let (store, mut last) = (self.pipeline.store(), None);
        loop {
            let (view, standing) = (store.local(), store.standing());
            let (seen, record) = (view.revision(), view.get(&key).cloned());
            let found = record.and_then(|record| Some((self.read(&record)?, record)));
            let Some((server, record)) = found else {
                drop(view);
                self.changed(&key, seen).await;
                continue;
            };
            let ServerLocation::Service { namespace, name, port, .. } = &server.callee.place else {
                return;
            };
            let service = ObjectKey::new(resources::SERVICES, namespace, name);
            let pods = availability::ready_addresses(&view, &service, *port);
            drop(view);
            let ((reason, message), mut next) = self.evaluate(&server, pods, &mut last).await;
            let step =
                availability::set_condition(&record, (reason, &message), self.pipeline.now());
            if let Some(step) = step.filter(|_| standing.leads)
                && !self.write(step).await
            {
                next = Instant::now().saturating_add(RETRY_DELAY);
            }
            let (service, slices) = (service.storage_key(), availability::slices(namespace));
            tokio::select! {
                () = self.changed(&key, seen) => {}
                () = self.changed(&service, seen) => {}
                () = self.changed(&slices, seen) => {}
                _ = store.standing_other_than(standing) => {}
                () = sleep_until(next) => {}
            }
        }
    }

    /// Returns a server's availability and the time of the next check.
    async fn evaluate(
        &self,
        server: &Registration,
        pods: Result<Vec<String>, Availability>,
        last: &mut Option<Check>,
    ) -> (Availability, Instant) {
        let known = last.take();
        let inputs = match pods {
            Ok(pods) => (server.callee.clone(), server.trusts_anybody, pods),
            Err(verdict) => {
                self.mark_stale(server);
                return (verdict, Instant::now().saturating_add(PROBE_INTERVAL));
            }
        };
        let check = match known.filter(|it| it.inputs == inputs && Instant::now() < it.next) {
            Some(check) => check,
            None => {
                let verdict = self.check(server).await;
                let pause =
                    if verdict.0 == PASSED { PROBE_INTERVAL } else { FAILURE_PROBE_INTERVAL };
                Check { inputs, verdict, next: Instant::now().saturating_add(pause) }
            }
        };
        let check = last.insert(check);
        (check.verdict.clone(), check.next)
    }

    /// Fetches and caches a server's discovery data.
    async fn check(&self, server: &Registration) -> Availability {
        let mut why = String::new();
        for _ in 0..ATTEMPTS {
            match self.list(server).await {
                Ok(catalogue) => {
                    self.catalogues().insert(server.name.clone(), catalogue);
                    return (PASSED, "all checks passed".to_owned());
                }
                Err(error) => why = error,
            }
        }
        self.mark_stale(server);
        let path = server.path();
        ("FailedDiscoveryCheck", format!("failing or missing response from /{path}: {why}"))
    }

    /// Marks the server's discovery data as stale. Stale data is still served.
    fn mark_stale(&self, server: &Registration) {
        self.catalogues().entry(server.name.clone()).or_default().is_fresh = false;
    }

    /// Executes an API write and returns whether it succeeded.
    async fn write(&self, step: Step) -> bool {
        let made = step_executor::make_reported(
            &self.pipeline,
            &User::system("aggregator"),
            "aggregator",
            step,
        )
        .await;
        made.inspect_err(|status| {
            tracing::debug!(message = status.message, "cannot update the APIService status yet");
        })
        .is_ok()
    }
}
