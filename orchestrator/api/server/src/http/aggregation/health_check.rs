//! APIService availability controller. Each aggregated server has its own task, so a hanging server blocks no others.
//!
//! A server is probed when its registration or pods change, and every 30 seconds. Every API server caches the result
//! for discovery, and the one on the Raft leader writes it to the APIService's status.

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
    inputs: ProbeInputs,
    availability: Availability,
    next: Instant,
}

/// The settings on which a probe's result depends.
#[derive(PartialEq)]
struct ProbeInputs {
    target: WebhookTarget,
    insecure_skip_verify: bool,
    pod_addresses: Vec<String>,
}

impl Aggregator {
    /// Runs one health check task for each registered aggregated server.
    pub(super) async fn monitor_all(self: &Arc<Self>) {
        let mut tasks = JoinSet::new();
        let mut running = BTreeMap::new();
        let api_services = prefix();
        loop {
            let revision = self.sync_tasks(&mut tasks, &mut running);
            self.wait_for_change(&api_services, revision).await;
        }
    }

    /// Starts and stops health check tasks to match the registered servers. Returns the store revision that it read.
    fn sync_tasks(
        self: &Arc<Self>,
        tasks: &mut JoinSet<()>,
        running: &mut BTreeMap<String, AbortHandle>,
    ) -> Revision {
        let view = self.pipeline.store().local();
        let servers = self.registered(&view);
        let is_gone = |name: &String| servers.iter().all(|server| server.name != *name);
        running.extract_if(.., |name, _| is_gone(name)).for_each(|(_, task)| task.abort());
        self.discovery_caches().retain(|name, _| !is_gone(name));
        while tasks.try_join_next().is_some() {}
        for server in &servers {
            let key = api_service::key(&server.group, &server.version).storage_key();
            let task = running.entry(server.name.clone());
            task.or_insert_with(|| tasks.spawn(Arc::clone(self).monitor(key)));
        }
        view.revision()
    }

    /// Keeps checking the APIService at a store key. On the leader, also writes its Available condition.
    async fn monitor(self: Arc<Self>, key: String) {
        let store = self.pipeline.store();
        let mut last_check = None;
        loop {
            let view = store.local();
            let leadership = store.standing();
            let revision = view.revision();
            let record = view.get(&key).cloned();
            let registered = record.and_then(|record| Some((self.read(&record)?, record)));
            let Some((server, record)) = registered else {
                drop(view);
                self.wait_for_change(&key, revision).await;
                continue;
            };
            let ServerLocation::Service { namespace, name, port, .. } = &server.target.location
            else {
                return;
            };
            let service = ObjectKey::new(resources::SERVICES, namespace, name);
            let pods = availability::ready_addresses(&view, &service, *port);
            drop(view);
            let ((reason, message), mut next_check) =
                self.evaluate(&server, pods, &mut last_check).await;
            let status_update =
                availability::set_condition(&record, (reason, &message), self.pipeline.now());
            if let Some(status_update) = status_update
                && leadership.leads
                && !self.write(status_update).await
            {
                next_check = Instant::now().saturating_add(RETRY_DELAY);
            }
            let service = service.storage_key();
            let slices = availability::slices(namespace);
            tokio::select! {
                () = self.wait_for_change(&key, revision) => {}
                () = self.wait_for_change(&service, revision) => {}
                () = self.wait_for_change(&slices, revision) => {}
                _ = store.standing_other_than(leadership) => {}
                () = sleep_until(next_check) => {}
            }
        }
    }

    /// Returns a server's availability and the time of the next check. Reuses the `last` probe until it expires or its
    /// inputs change.
    async fn evaluate(
        &self,
        server: &Registration,
        pods: Result<Vec<String>, Availability>,
        last: &mut Option<Check>,
    ) -> (Availability, Instant) {
        let previous = last.take();
        let inputs = match pods {
            Ok(pod_addresses) => ProbeInputs {
                target: server.target.clone(),
                insecure_skip_verify: server.insecure_skip_verify,
                pod_addresses,
            },
            Err(availability) => {
                self.mark_stale(server);
                return (availability, Instant::now().saturating_add(PROBE_INTERVAL));
            }
        };
        let check =
            match previous.filter(|check| check.inputs == inputs && Instant::now() < check.next) {
                Some(check) => check,
                None => {
                    let availability = self.check(server).await;
                    let (reason, _) = &availability;
                    let interval =
                        if *reason == PASSED { PROBE_INTERVAL } else { FAILURE_PROBE_INTERVAL };
                    Check { inputs, availability, next: Instant::now().saturating_add(interval) }
                }
            };
        let check = last.insert(check);
        (check.availability.clone(), check.next)
    }

    /// Fetches and caches a server's discovery data.
    async fn check(&self, server: &Registration) -> Availability {
        let mut last_error = String::new();
        for _ in 0..ATTEMPTS {
            match self.list(server).await {
                Ok(discovery) => {
                    self.discovery_caches().insert(server.name.clone(), discovery);
                    return (PASSED, "all checks passed".to_owned());
                }
                Err(error) => last_error = error.to_string(),
            }
        }
        self.mark_stale(server);
        let path = server.path();
        ("FailedDiscoveryCheck", format!("failing or missing response from /{path}: {last_error}"))
    }

    /// Marks the server's discovery data as stale. Stale data is still served.
    fn mark_stale(&self, server: &Registration) {
        self.discovery_caches().entry(server.name.clone()).or_default().is_fresh = false;
    }

    /// Executes an API write and returns whether it succeeded.
    async fn write(&self, step: Step) -> bool {
        let result = step_executor::execute_and_report(
            &self.pipeline,
            &User::system("aggregator"),
            "aggregator",
            step,
        )
        .await;
        result
            .inspect_err(|status| {
                tracing::debug!(
                    message = status.message,
                    "cannot update the APIService status yet"
                );
            })
            .is_ok()
    }
}
