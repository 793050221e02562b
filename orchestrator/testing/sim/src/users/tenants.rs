//! Fair-share workload: three tenants that each request most of the cluster, and a higher-priority autoscaled service with periodic load.

use std::time::Duration;

use podium_types::ObjectKey;
use podium_types::kind::resources::{self, DEPLOYMENTS};
use podium_types::kinds::core::namespace::WEIGHT;
use podium_types::kinds::metrics::summary::Summary;
use serde_json::{Value, json};

use super::generators::below;
use super::{Users, namespace_object};
use crate::agent::host::NODE_MILLI_CPU;
use crate::api_client::Request;
use crate::cluster::Cluster;
use crate::consistency::Violation;
use crate::executor::{self, Incarnation};
use crate::invariants::{is_deleting, number, text};
use crate::runtime::{Sleep, spawn_in};

/// Tenants and their final weights.
const TENANTS: [(&str, u64); 3] = [("ann", 1), ("bob", 1), ("cem", 2)];
/// CPU request per pod, small enough for shares accurate to 5%.
const POD_MILLI_CPU: u64 = 200;
/// The two CPU loads of the autoscaled service, which alternate every 20 seconds. The target per replica is 50m.
const WAVES_MILLI_CPU: [u64; 2] = [190, 90];
const ENOUGH_REPLICAS: i64 = 4;

impl Users {
    /// Creates the tenants. The first initially has the highest weight.
    pub async fn move_in(&self) {
        let make =
            async |resource, object| self.access.insist(Request::Create { resource, object }).await;
        let room = self.cluster.numbers().len() as u64 * NODE_MILLI_CPU / POD_MILLI_CPU;
        for ((name, _), weight) in TENANTS.into_iter().zip([4, 1, 1]) {
            make(resources::NAMESPACES, namespace_object(name)).await;
            self.access.insist(weighing(name, weight)).await;
            make(DEPLOYMENTS, deployment(name, room * 2 / 3, POD_MILLI_CPU)).await;
        }
        let mut service = deployment("default", 1, 100);
        service["spec"]["template"]["spec"]["priorityClassName"] = json!("system-cluster-critical");
        make(DEPLOYMENTS, service).await;
        let cpu =
            json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}});
        let spec = json!({
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}, "maxReplicas": 8,
            "metrics": [{"type": "Resource", "resource": cpu}], "behavior": {"scaleDown": {"stabilizationWindowSeconds": 60}},
        });
        let autoscaler = json!({"metadata": {"name": "web", "namespace": "default"}, "spec": spec});
        make(resources::HORIZONTAL_POD_AUTOSCALERS, autoscaler).await;
    }

    /// Changes the fair-share weight of one tenant.
    pub fn reweigh(&self) {
        let (access, (name, _)) = (self.access.clone(), TENANTS[below(3) as usize]);
        drop(spawn_in(Incarnation::HARNESS, async move {
            access.call(weighing(name, 1 + below(4))).await
        }));
    }

    /// Checks that shares are within 5% five minutes after the weights are set.
    pub async fn see_fair_shares(&self) -> Result<(), Violation> {
        for (name, weight) in TENANTS {
            self.access.insist(weighing(name, weight)).await;
        }
        Sleep::after(Duration::from_secs(300)).await;
        let held = TENANTS.map(|(name, _)| placed(&self.cluster, name).len() as u64);
        let (all, weights) =
            (held.iter().sum::<u64>(), TENANTS.iter().map(|(_, it)| it).sum::<u64>());
        for ((name, weight), pods) in TENANTS.into_iter().zip(held) {
            if (pods * weights).abs_diff(all * weight) * 20 >= all * weight {
                return Err(Violation::Rule(format!(
                    "{name} does not have its share: pods are {held:?}"
                )));
            }
        }
        Ok(())
    }

    /// Checks that the autoscaler reaches the peak replica count and holds it between peaks.
    pub async fn see_autoscaler_settle(&self, limit: Duration) -> Result<(), Violation> {
        let key = ObjectKey::new(DEPLOYMENTS, "default", "web");
        let read = |cluster: &Cluster, field| number(cluster.rules().objects().get(&key)?, field);
        let is_enough = |cluster: &Cluster| {
            ["/spec/replicas", "/status/readyReplicas"].map(|it| read(cluster, it))
                == [Some(ENOUGH_REPLICAS); 2]
        };
        self.cluster.wait_until("the service has enough replicas", limit, is_enough).await?;
        let before = read(&self.cluster, "/metadata/generation");
        Sleep::after(Duration::from_secs(150)).await;
        let is_steady = read(&self.cluster, "/metadata/generation") == before;
        is_steady.then_some(()).ok_or_else(|| Violation::Rule("the autoscaler flaps".to_owned()))
    }
}

/// Simulates node metrics, splitting the service's load across its running containers.
pub(crate) fn summary(cluster: &Cluster, node: u16) -> Option<Summary> {
    let own = placed(cluster, "default");
    let hosts = cluster.hosts();
    let running = hosts.iter().flat_map(|(number, host)| {
        host.running_instances().into_iter().map(|(uid, _)| (*number, uid))
    });
    let running: Vec<_> = running.filter(|(_, uid)| own.contains(uid)).collect();
    let wave = executor::with(|core| core.now()).as_secs() / 20 % 2;
    let nanos = (WAVES_MILLI_CPU[wave as usize] * 1_000_000).checked_div(running.len() as u64)?;
    let here = running.iter().filter(|(number, _)| *number == node);
    let pods = here.map(|(_, uid)| json!({"podRef": {"uid": uid}, "containers": [{"name": "main", "cpu": {"usageNanoCores": nanos}}]}));
    serde_json::from_value(json!({"pods": pods.collect::<Value>()})).ok()
}

/// The UIDs of a namespace's pods that are Running and not terminating.
fn placed(cluster: &Cluster, namespace: &str) -> Vec<String> {
    let rules = cluster.rules();
    let own = rules.of("pods").filter(|(key, _)| key.namespace == namespace).map(|(_, pod)| pod);
    let staying = own.filter(|pod| !is_deleting(pod) && pod["status"]["phase"] == "Running");
    staying.map(|pod| text(pod, "/metadata/uid").to_owned()).collect()
}

fn weighing(tenant: &str, weight: u64) -> Request {
    let patch = json!({"metadata": {"annotations": {WEIGHT: weight.to_string()}}});
    Request::Patch { key: ObjectKey::of_namespace(tenant), part: None, patch }
}

fn deployment(namespace: &str, replicas: u64, milli_cpu: u64) -> Value {
    let container = json!({"name": "main", "image": "image:1", "resources": {"requests": {"cpu": format!("{milli_cpu}m")}}});
    let template =
        json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [container]}});
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web", "namespace": namespace},
        "spec": {"replicas": replicas, "selector": {"matchLabels": {"app": "web"}}, "template": template},
    })
}
