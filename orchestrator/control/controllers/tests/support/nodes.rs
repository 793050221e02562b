//! Fake nodes that run pods and send heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use podium_controllers::Cache;
use podium_controllers::machines::node_health::{Heartbeat, PeerTracker, Timings};
use podium_controllers::pod::{Phase, Pod};
use podium_controllers::workloads::autoscaler::Summaries;
use podium_types::k8s::api::core::v1::Node;
use podium_types::{Now, ObjectKey, Propagation, Step};
use serde_json::json;

use super::objects;

/// The fake nodes of the test cluster.
#[derive(Default)]
pub struct Nodes {
    pub load_milli_cpu: u64,
    /// Nodes that send no heartbeats and process no pods.
    silent: BTreeSet<String>,
    /// The number of pod IPs assigned.
    addresses: u32,
    beats: Option<Heartbeats>,
}

/// Each node's heartbeat state, used when health monitoring is enabled.
struct Heartbeats {
    timings: Timings,
    hearings: BTreeMap<String, PeerTracker>,
    next: Duration,
}

/// A pending node operation on a pod.
pub struct Task {
    pub node: String,
    pod: ObjectKey,
    uid: String,
    work: Work,
}

enum Work {
    Start,
    FindReady,
    End,
}

impl Nodes {
    /// Makes a node unresponsive, or restores it.
    pub fn silence(&mut self, node: &str, silent: bool) {
        if silent {
            self.silent.insert(node.to_owned());
        } else {
            self.silent.remove(node);
        }
    }

    /// Starts heartbeats for a new leader. Nodes keep their peer observations.
    pub fn begin_to_beat(&mut self, timings: Timings, now: Duration) {
        let hearings = self.beats.take().map(|beats| beats.hearings).unwrap_or_default();
        self.beats = Some(Heartbeats { timings, hearings, next: now });
    }

    /// The time of the next heartbeats.
    pub fn next_beat(&self) -> Option<Duration> {
        self.beats.as_ref().map(|beats| beats.next)
    }

    /// Sends the due heartbeats from every responsive node to all others.
    pub fn beat(&mut self, cache: &Cache, now: Duration) -> Vec<Heartbeat> {
        let Some(beats) = self.beats.as_mut().filter(|beats| beats.next <= now) else {
            return Vec::new();
        };
        beats.next = now + beats.timings.heartbeat_interval;
        let names = cache.all::<Node>().map(|(key, _)| &key.name);
        let living: Vec<&String> = names.filter(|name| !self.silent.contains(*name)).collect();
        let mut sent = Vec::new();
        for from in &living {
            for to in living.iter().filter(|to| *to != from) {
                beats.hearing(to).record_contact(from, now);
            }
            sent.push(beats.hearing(from).build_heartbeat(from, true, now));
        }
        sent
    }

    /// Reports usage: each `main` container gets a share of the load, and each `side` container 64 MiB.
    pub fn measure(&self, cache: &Cache, asked: BTreeSet<Arc<str>>) -> Summaries {
        let ready = cache.all::<Pod>().filter(|(_, pod)| pod.ready()).count().max(1);
        let containers = json!([
            {"name": "main", "cpu": {"usageNanoCores": self.load_milli_cpu * 1_000_000 / ready as u64}},
            {"name": "side", "cpu": {"usageNanoCores": 0}, "memory": {"workingSetBytes": 64 << 20}},
        ]);
        let answer = |node: Arc<str>| {
            let pods = cache
                .pods_on(&node)
                .map(|pod| json!({"podRef": {"uid": pod.metadata.uid}, "containers": containers}));
            let summary = json!({"pods": pods.collect::<Vec<_>>()});
            (node, serde_json::from_value(summary).expect("a summary"))
        };
        asked.into_iter().filter(|node| !self.silent.contains(&**node)).map(answer).collect()
    }

    /// The pending pod operations.
    pub fn tasks(&self, cache: &Cache) -> Vec<Task> {
        let mut tasks = Vec::new();
        for (key, pod) in cache.all::<Pod>() {
            if cache.node(&pod.node).is_none() || self.silent.contains(&*pod.node) {
                continue;
            }
            let judged = || pod.conditions().iter().any(|condition| condition.type_ == "Ready");
            let work = if pod.metadata.grace_seconds == Some(0) {
                continue;
            } else if pod.terminating() {
                Work::End
            } else if pod.phase == Phase::Pending {
                Work::Start
            } else if pod.phase == Phase::Running
                && !judged()
                && pod.spec.containers[0].image != "never-ready"
            {
                Work::FindReady
            } else {
                continue;
            };
            let (node, uid) = (pod.node.to_string(), pod.metadata.uid.to_string());
            tasks.push(Task { node, pod: (**key).clone(), uid, work });
        }
        tasks
    }

    /// The API call with which a node reports a completed task.
    pub fn step(&mut self, task: &Task, now: Now) -> Step {
        let key = task.pod.clone();
        let status = match task.work {
            Work::Start => json!({"phase": "Running", "podIP": self.next_address()}),
            Work::FindReady => objects::readiness(true, now),
            Work::End => {
                let (uid, propagation) = (task.uid.clone(), Propagation::Background);
                return Step::Delete { key, uid, grace_seconds: Some(0), propagation };
            }
        };
        Step::Patch { key, subresource: Some("status"), patch: json!({"status": status}) }
    }

    fn next_address(&mut self) -> String {
        self.addresses += 1;
        format!("10.244.{}.{}", self.addresses / 250, 1 + self.addresses % 250)
    }
}

impl Heartbeats {
    fn hearing(&mut self, node: &str) -> &mut PeerTracker {
        let timings = self.timings;
        self.hearings.entry(node.to_owned()).or_insert_with(|| PeerTracker::new(timings))
    }
}
