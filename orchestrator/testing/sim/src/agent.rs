//! Simulated node agent (kubelet): the production [`NodePods`] state machine with a fake runtime.
//!
//! It executes commands on [`host::Host`], which simulates shims, containers, networking and images. The host survives a daemon restart,
//! and loses its sandboxes on power loss.

pub(crate) mod disks;
mod effect;
pub(crate) mod host;
mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::channel::mpsc;
use futures::future::{Either, select};
use podium_pod_lifecycle::resources::Resources;
use podium_pod_lifecycle::{CommandResult, Dispatch, NodeCommand, NodePods, PodCommand, Settings};
use podium_store::{Record, StoreHandle, Watch, WatchError, WatchEvent};
use podium_types::k8s::api::core::v1::Pod;
use podium_types::kind::resources;
use podium_types::{Now, ObjectKey};

use crate::api_client::ApiClient;
use crate::cluster::SimStore;
use crate::executor;
use crate::runtime::Sleep;
use host::Host;

/// How long the agent sleeps when no pod has a timer.
const IDLE: Duration = Duration::from_secs(3_600);

/// The state of one node's agent.
pub(crate) struct Agent {
    name: String,
    host: Host,
    access: ApiClient,
    node: NodePods,
    answers: mpsc::UnboundedSender<(String, CommandResult)>,
    reports: report::Reports,
    /// The pods that have a command in progress which must finish before their next one starts.
    building: BTreeSet<String>,
}

enum AgentEvent {
    Watched(Result<Arc<WatchEvent>, WatchError>),
    Answered(String, CommandResult),
    Woken,
}

/// Runs the agent of the node `name` until the node crashes.
pub(crate) async fn run(name: String, host: Host, store: SimStore, access: ApiClient) {
    let settings = Settings::production(host.addresses());
    let node = NodePods::new(settings, Resources::from(&host.allocatable()));
    let (answers, mut receiver) = mpsc::unbounded();
    let reports = report::Reports::new(access.clone());
    let mut agent = Agent { name, host, access, node, answers, reports, building: BTreeSet::new() };
    agent.register().await;
    loop {
        let Ok(mut watch) = agent.list(&store).await else { return };
        loop {
            match agent.next(&mut watch, &mut receiver).await {
                AgentEvent::Watched(Ok(event)) => agent.watched(&event),
                AgentEvent::Watched(Err(WatchError::TooOld)) => break,
                AgentEvent::Watched(Err(WatchError::Closed)) => return,
                AgentEvent::Answered(uid, answer) => {
                    if matches!(answer, CommandResult::Done(Dispatch::Serial)) {
                        agent.building.remove(&uid);
                    }

                    agent.decide(|node, now, out| node.handle_result(now, &uid, answer, out));
                }
                AgentEvent::Woken => agent.decide(NodePods::tick),
            }
        }
    }
}

impl Agent {
    async fn register(&self) {
        let node = self.host.node_object(&self.name);
        self.access.ensure_node(&self.name, node).await;
    }

    async fn next(
        &self,
        watch: &mut Watch,
        answers: &mut mpsc::UnboundedReceiver<(String, CommandResult)>,
    ) -> AgentEvent {
        let wake = self.node.next_wake();
        let wait = wake.map_or(IDLE, |at| at.saturating_sub(self.access.now().monotonic));
        let watched = std::pin::pin!(watch.next());
        let timed = std::pin::pin!(Sleep::after(wait));
        match select(watched, select(answers.next(), timed)).await {
            Either::Left((event, _)) => AgentEvent::Watched(event),
            Either::Right((Either::Left((Some((uid, answer)), _)), _)) => {
                AgentEvent::Answered(uid, answer)
            }
            Either::Right((Either::Left((None, _)) | Either::Right(_), _)) => AgentEvent::Woken,
        }
    }

    /// Lists the pods and starts a watch.
    async fn list(&mut self, store: &SimStore) -> Result<Watch, ()> {
        let prefix = ObjectKey::prefix(&resources::PODS, None);
        loop {
            let Ok(view) = store.read().await else {
                Sleep::after(Duration::from_millis(500)).await;
                continue;
            };
            let pods = view.range(&prefix).filter_map(|record| self.bound(record)).collect();
            let left = if self.node.is_complete() { BTreeMap::new() } else { self.host.remains() };
            self.decide(|node, now, out| node.list(now, pods, left, out));
            if let Ok(watch) = store.watch(&prefix, view.revision()) {
                return Ok(watch);
            }
        }
    }

    fn watched(&mut self, event: &WatchEvent) {
        let Some(key) = ObjectKey::parse(&event.key) else { return };
        let pod = event.record.as_ref().and_then(|record| self.bound(record));
        self.decide(|node, now, out| match pod {
            Some(pod) => node.update_pod(now, pod, out),
            None => node.remove(now, &key.namespace, &key.name, out),
        });
    }

    /// Decodes the pod in a store record, if it is bound to this node.
    fn bound(&self, record: &Record) -> Option<Arc<Pod>> {
        // Stored JSON is canonical, so a substring check avoids decoding other nodes' pods.
        let bound = format!("\"nodeName\":\"{}\"", self.name);
        if !std::str::from_utf8(&record.value).ok()?.contains(&bound) {
            return None;
        }
        let mut pod: Pod = serde_json::from_slice(&record.value).ok()?;
        pod.metadata.resource_version = Some(record.mod_revision.to_string());
        (pod.spec.as_ref()?.node_name.as_deref() == Some(&self.name)).then(|| Arc::new(pod))
    }

    /// Runs a state machine step and starts its commands.
    fn decide(&mut self, decide: impl FnOnce(&mut NodePods, Now, &mut Vec<NodeCommand>)) {
        let mut commands = Vec::new();
        let now = self.access.now();
        decide(&mut self.node, now, &mut commands);
        for pod in self.node.take_pods_to_readd() {
            self.node.update_pod(now, pod, &mut commands);
        }
        for NodeCommand { uid, command } in commands {
            self.begin(&uid, command);
        }
    }

    fn begin(&mut self, uid: &str, command: PodCommand) {
        let Some(pod) = self.node.get(uid).map(|lifecycle| lifecycle.pod().clone()) else { return };
        let name = |name: &Option<String>| name.clone().unwrap_or_default();
        let (namespace, name) = (name(&pod.metadata.namespace), name(&pod.metadata.name));
        let key = ObjectKey::new(resources::PODS, namespace, name);
        match command {
            PodCommand::ReportStatus(status) => self.reports.status(&key, uid, *status),
            PodCommand::Record(occurrence) => self.reports.occurrence(&key, uid, occurrence),
            PodCommand::DeleteObject => self.reports.delete(&key, uid),
            effect => {
                if effect.dispatch() == Dispatch::Serial && !self.building.insert(uid.to_owned()) {
                    self.host.accuse(format!("{effect:?} overtakes what is done for pod {uid}"));
                }
                effect::start(&self.host, &self.answers, pod, effect);
            }
        }
    }
}

/// Returns a random duration between two bounds, determined by the simulation's seed.
pub(crate) fn drawn(low_ms: u64, high_ms: u64) -> Duration {
    executor::with(|core| {
        core.between(Duration::from_millis(low_ms), Duration::from_millis(high_ms))
    })
}
