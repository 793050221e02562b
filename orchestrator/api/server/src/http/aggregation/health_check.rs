//! Looking after each registered server, in a task of its own: one that hangs holds up no other.
//!
//! A server is asked when its registration or its pods are others, and every half minute. Every voter keeps what it has heard for its
//! own discovery; the one that leads writes it down.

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
use super::{AGAIN, Aggregator, Registration, prefix};
use crate::authentication::User;
use crate::step_executor;
use crate::webhook_client::{ServerLocation, WebhookTarget};

/// Between two questions to a server that answers; Kubernetes asks as often.
const PAUSE: Duration = Duration::from_secs(30);
/// To one that does not. A new one is often ready before it has read whom to believe.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(3);
/// One lost connection, or one bad pod among several, does not take a server away from everybody.
const ATTEMPTS: usize = 3;

/// What has come of the last question.
struct Check {
    /// Who was asked, whether anybody would do, and which pods there were.
    grounds: (WebhookTarget, bool, Vec<String>),
    verdict: Availability,
    next: Instant,
}

impl Aggregator {
    /// Keeps a task for each registered server.
    pub(super) async fn attend_all(self: &Arc<Self>) {
        let (mut tasks, mut attended, all) = (JoinSet::new(), BTreeMap::new(), prefix());
        loop {
            let seen = self.staff(&mut tasks, &mut attended);
            self.changed(&all, seen).await;
        }
    }

    /// Begins and ends those tasks; gives the revision by which it has.
    fn staff(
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
            task.or_insert_with(|| tasks.spawn(Arc::clone(self).attend(key)));
        }
        view.revision()
    }

    async fn attend(self: Arc<Self>, key: String) {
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
            let pods = availability::behind(&view, &service, *port);
            drop(view);
            let ((reason, message), mut next) = self.judge(&server, pods, &mut last).await;
            let step = availability::tell(&record, (reason, &message), self.pipeline.now());
            if let Some(step) = step.filter(|_| standing.leads)
                && !self.write(step).await
            {
                next = Instant::now().saturating_add(AGAIN);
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

    /// Whether a server is available, and when to look again.
    async fn judge(
        &self,
        server: &Registration,
        pods: Result<Vec<String>, Availability>,
        last: &mut Option<Check>,
    ) -> (Availability, Instant) {
        let known = last.take();
        let grounds = match pods {
            Ok(pods) => (server.callee.clone(), server.trusts_anybody, pods),
            Err(verdict) => {
                self.doubt(server);
                return (verdict, Instant::now().saturating_add(PAUSE));
            }
        };
        let check = match known.filter(|it| it.grounds == grounds && Instant::now() < it.next) {
            Some(check) => check,
            None => {
                let verdict = self.check(server).await;
                let pause = if verdict.0 == PASSED { PAUSE } else { PAUSE_AFTER_FAILURE };
                Check { grounds, verdict, next: Instant::now().saturating_add(pause) }
            }
        };
        let check = last.insert(check);
        (check.verdict.clone(), check.next)
    }

    /// Asks a server what it has, and keeps that.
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
        self.doubt(server);
        let path = server.path();
        ("FailedDiscoveryCheck", format!("failing or missing response from /{path}: {why}"))
    }

    /// What it had is still told, as stale.
    fn doubt(&self, server: &Registration) {
        self.catalogues().entry(server.name.clone()).or_default().is_fresh = false;
    }

    /// Whether it is done.
    async fn write(&self, step: Step) -> bool {
        let made = step_executor::make(&self.pipeline, &User::system("aggregator"), step).await;
        made.inspect_err(|status| tracing::debug!(message = status.message, "cannot write yet"))
            .is_ok()
    }
}
