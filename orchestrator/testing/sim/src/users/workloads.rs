//! Workload of StatefulSets, DaemonSets, Jobs, CronJobs and high-priority pods.
//!
//! It never force-deletes pods, which would void the at-most-one guarantee for their names.

use std::time::Duration;

use podium_types::kind::resources::{self, CRON_JOBS, DAEMON_SETS, JOBS, PODS, STATEFUL_SETS};
use podium_types::{GroupResource, Propagation};
use serde_json::{Value, json};

use super::Users;
use super::generators::{self, below, one_in};
use crate::agent::host::NODE_MILLI_CPU;
use crate::api_client::Request;
use crate::consistency::Violation;
use crate::executor::{self, Incarnation};
use crate::runtime::{Sleep, spawn_in};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
pub(super) const HERE: &str = "default";
/// Longer than the controller backoff and a CronJob's delay in noticing a clock change.
const CALMING: Duration = Duration::from_secs(70);

impl Users {
    /// Starts one random action.
    pub fn run_workloads(&self) {
        let users = self.clone();
        drop(spawn_in(Incarnation::HARNESS, async move { users.touch_a_workload().await }));
    }

    async fn touch_a_workload(&self) {
        let renewal =
            || json!({"template": {"metadata": {"annotations": {"v": below(3).to_string()}}}});
        match below(32) {
            0..3 => self.apply(STATEFUL_SETS, stateful_set(&self.first_node())).await,
            3..5 => self.apply(DAEMON_SETS, daemon_set()).await,
            5..8 => self.apply(JOBS, object("batch/v1", "Job", &name("job"), &job())).await,
            8..10 => self.apply(CRON_JOBS, cron_job()).await,
            10..12 => self.change(STATEFUL_SETS, json!({"replicas": below(4)})).await,
            12..14 => self.change(STATEFUL_SETS, renewal()).await,
            14..16 => self.change(DAEMON_SETS, renewal()).await,
            16..18 => {
                self.change(JOBS, json!({"suspend": one_in(3), "parallelism": 1 + below(3)})).await;
            }
            18 => self.end(STATEFUL_SETS, generators::propagation()).await,
            19 => self.end(DAEMON_SETS, Propagation::Foreground).await,
            20..22 => self.end(JOBS, generators::propagation()).await,
            22..27 => self.end(PODS, Propagation::Background).await,
            27..29 => self.relabel().await,
            _ => self.push_in().await,
        }
    }

    pub(super) async fn change(&self, resource: GroupResource, spec: Value) {
        let Some((key, _)) = self.some(&resource, HERE) else { return };
        self.access.call(Request::Patch { key, part: None, patch: json!({"spec": spec}) }).await;
    }

    pub(super) async fn end(&self, resource: GroupResource, propagation: Propagation) {
        let Some((key, _)) = self.some(&resource, HERE) else { return };
        let propagation = Some(propagation);
        self.access
            .call(Request::Delete { key, uid: None, grace_seconds: None, propagation })
            .await;
    }

    async fn relabel(&self) {
        let Some((key, _)) = self.some(&resources::NODES, "") else { return };
        let patch = json!({"metadata": {"labels": {"chosen": one_in(2).then_some("yes")}}});
        self.access.call(Request::Patch { key, part: None, patch }).await;
    }

    /// Returns the node selector term for the first node.
    fn first_node(&self) -> Value {
        let node = self.cluster.rules().of("nodes").next().map(|(key, _)| key.name.clone());
        json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]})
    }

    /// Creates temporary high-priority pods that need almost all of the first node.
    async fn push_in(&self) {
        let class = json!({
            "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "urgent"}, "value": 10,
        });
        self.apply(resources::PRIORITY_CLASSES, class).await;
        let mut spec = generators::pod_spec("Never");
        spec["priorityClassName"] = json!("urgent");
        spec["affinity"]["nodeAffinity"][REQUIRED] =
            json!({"nodeSelectorTerms": [self.first_node()]});
        spec["containers"][0]["resources"]["requests"]["cpu"] =
            json!(format!("{}m", NODE_MILLI_CPU - 300));
        for _ in 0..2 {
            self.apply(PODS, object("v1", "Pod", &format!("urgent-{}", below(6)), &spec)).await;
        }
    }

    /// Checks that CronJobs miss no minute once clocks are correct, and then suspends them.
    pub async fn see_minutes_served(&self) -> Result<(), Violation> {
        Sleep::after(CALMING).await;
        let now =
            executor::with(|core| executor::NodeClock::new(Duration::ZERO, 0, 0).read(core.now()));
        Sleep::after(Duration::from_secs(150)).await;
        let crons: Vec<_> = self
            .cluster
            .rules()
            .of("cronjobs")
            .map(|(key, it)| (key.clone(), it.clone()))
            .collect();
        for (key, cron) in crons {
            let minutes = [1, 2].map(|ahead| now.wall.as_second() / 60 + ahead);
            let is_served = |minute| self.cluster.rules().workloads.has_served(&cron, minute);
            if cron["spec"]["concurrencyPolicy"] != "Forbid" && !minutes.into_iter().all(is_served)
            {
                return Err(Violation::Rule(format!("a minute of {minutes:?} is lost: {cron}")));
            }
            let patch = json!({"spec": {"suspend": true}});
            self.access.insist(Request::Patch { key, part: None, patch }).await;
        }
        Ok(())
    }
}

pub(super) fn name(kind: &str) -> String {
    format!("{kind}-{}", either("a", "b"))
}

pub(super) fn either<T>(one: T, other: T) -> T {
    if one_in(2) { one } else { other }
}

pub(super) fn object(version: &str, kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": version, "kind": kind, "metadata": {"name": name, "namespace": HERE}, "spec": spec})
}

pub(super) fn pod_spec(restart: &str) -> Value {
    let mut spec = generators::pod_spec(restart);
    // Whatever users leave behind fits on any node.
    spec["containers"][0]["resources"]["requests"]["cpu"] = json!("100m");
    spec["terminationGracePeriodSeconds"] = json!(1 + below(10));
    if one_in(3) {
        spec["initContainers"] =
            json!([{"name": "side", "image": "side:1", "restartPolicy": "Always"}]);
    }
    spec
}

pub(super) fn lasting(name: &str) -> Value {
    json!({
        "selector": {"matchLabels": {"app": name}}, "revisionHistoryLimit": below(3),
        "template": {"metadata": {"labels": {"app": name}}, "spec": pod_spec("Always")},
    })
}

/// Builds a StatefulSet with pod anti-affinity and a preference for one node.
fn stateful_set(liked: &Value) -> Value {
    let name = name("db");
    let mut spec = lasting(&name);
    spec["replicas"] = json!(2 + below(2));
    spec["podManagementPolicy"] = json!(either("Parallel", "OrderedReady"));
    let term = json!({"labelSelector": spec["selector"], "topologyKey": "kubernetes.io/hostname"});
    spec["template"]["spec"]["affinity"]["podAntiAffinity"][REQUIRED] = json!([term]);
    let liked = json!({"weight": 100, "preference": liked});
    spec["template"]["spec"]["affinity"]["nodeAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"] =
        json!([liked]);
    object("apps/v1", "StatefulSet", &name, &spec)
}

fn daemon_set() -> Value {
    let (name, surge) = (name("daemon"), below(2));
    let mut spec = lasting(&name);
    spec["updateStrategy"]["rollingUpdate"] =
        json!({"maxSurge": surge, "maxUnavailable": 1 - surge});
    spec["template"]["spec"]["nodeSelector"] = either(json!({"chosen": "yes"}), json!({}));
    object("apps/v1", "DaemonSet", &name, &spec)
}

fn job() -> Value {
    let mut spec = json!({
        "completions": 1 + below(4), "parallelism": 1 + below(3), "backoffLimit": below(5),
        "podReplacementPolicy": either("Failed", "TerminatingOrFailed"), "ttlSecondsAfterFinished": below(30),
        "completionMode": either("Indexed", "NonIndexed"),
        "template": {"spec": pod_spec(either("Never", "OnFailure"))},
    });
    if spec["completionMode"] == "Indexed" && spec["template"]["spec"]["restartPolicy"] == "Never" {
        spec["backoffLimitPerIndex"] = json!(below(3));
    }
    spec
}

fn cron_job() -> Value {
    let job = json!({"ttlSecondsAfterFinished": 0, "backoffLimit": 0, "template": {"spec": pod_spec("Never")}});
    let policy = either("Allow", either("Forbid", "Replace"));
    let spec =
        json!({"schedule": "* * * * *", "concurrencyPolicy": policy, "jobTemplate": {"spec": job}});
    object("batch/v1", "CronJob", &name("cron"), &spec)
}
