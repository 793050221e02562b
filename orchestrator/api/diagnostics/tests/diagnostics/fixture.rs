//! Cluster state fixtures for diagnostics tests, with the clock fixed at noon.

use std::collections::BTreeMap;

use podium_diagnostics::{ClusterState, DiagnosisContext, Reason, Severity, Trouble};
use podium_types::kind::resources;
use podium_types::time::print_time;
use podium_types::{GroupResource, object};
use serde_json::{Value, json};

const NOON: i64 = 1_800_014_400;

pub(crate) const DATABASES: GroupResource = GroupResource::new("example.org", "clusters");
pub(crate) const CILIUM_POLICIES: GroupResource =
    GroupResource::new("cilium.io", "ciliumnetworkpolicies");
pub(crate) const CALICO_POLICIES: GroupResource =
    GroupResource::new("crd.projectcalico.org", "globalnetworkpolicies");

#[derive(Default)]
pub(crate) struct Fixture(BTreeMap<String, Vec<u8>>);

impl ClusterState for Fixture {
    fn get(&self, key: &str) -> Option<&[u8]> {
        self.0.get(key).map(Vec::as_slice)
    }

    fn ingress_problem(
        &self,
        _: &str,
        _: &str,
    ) -> Option<(podium_types::problem::IngressProblem, &str)> {
        None
    }

    fn list_custom_kinds(&self) -> Vec<(String, GroupResource)> {
        let kinds = [
            ("Cluster", DATABASES),
            ("CiliumNetworkPolicy", CILIUM_POLICIES),
            ("GlobalNetworkPolicy", CALICO_POLICIES),
        ];
        kinds.map(|(kind, resource)| (kind.to_owned(), resource)).into()
    }

    fn under(&self, prefix: &str, most: usize) -> Vec<&[u8]> {
        let from = self.0.range(prefix.to_owned()..).take_while(|it| it.0.starts_with(prefix));
        from.take(most).map(|it| it.1.as_slice()).collect()
    }
}

pub(crate) fn ago(seconds: i64) -> String {
    print_time(jiff::Timestamp::from_second(NOON - seconds).expect("a time"))
}

pub(crate) fn condition(kind: &str, status: &str, message: &str) -> Value {
    json!({"type": kind, "status": status, "message": message, "lastTransitionTime": ago(5)})
}

pub(crate) fn owned(kind: &str, name: &str) -> Value {
    json!([{"kind": kind, "name": name, "controller": true}])
}

/// A pod of the Deployment `web` on n1, with one container that has this status.
pub(crate) fn pod(status: &Value) -> Value {
    let mut container =
        json!({"name": "main", "image": "shop:1", "imageID": "shop@1", "ready": false});
    object::ensure_map(&mut container).extend(status.as_object().cloned().unwrap_or_default());
    let ready = if container["ready"] == true { "True" } else { "False" };
    json!({
        "metadata": {"labels": {"app": "web"}, "ownerReferences": owned("ReplicaSet", "web-1")},
        "spec": {"nodeName": "n1", "containers": [{"name": "main", "image": "shop:1"}]},
        "status": {"phase": "Running", "containerStatuses": [container], "conditions": [condition("Ready", ready, "")]},
    })
}

pub(crate) fn ready() -> Value {
    pod(&json!({"ready": true, "state": {"running": {"startedAt": ago(100)}}}))
}

pub(crate) fn waiting(reason: &str, message: &str) -> Value {
    pod(&json!({"imageID": "", "state": {"waiting": {"reason": reason, "message": message}}}))
}

/// A pod whose image pull failed with this registry response.
pub(crate) fn unpulled(answer: &str) -> Value {
    let failure = format!("failed to pull image \"docker.io/library/shop:1\": {answer}");
    waiting(
        "ImagePullBackOff",
        &format!("Back-off pulling image \"shop:1\": ErrImagePull: {failure}"),
    )
}

pub(crate) const NO_TAG: &str = "docker.io: manifest library/shop:1 not found: manifest unknown";

impl Fixture {
    /// Creates a cluster with three voters and the Deployment `web` in namespace `shop`, which wants `replicas` pods and has none.
    pub(crate) fn new(replicas: usize) -> Self {
        let mut world = Self::default();
        for name in ["n1", "n2", "n3"] {
            world.node(name, &json!({}), &[]);
            world.put(resources::MACHINES, name, json!({"status": {"voter": true}}));
        }
        for name in ["kube-system", "other", "shop"] {
            world.put(resources::NAMESPACES, name, json!({}));
        }
        let spec =
            json!({"replicas": replicas, "template": {"metadata": {"labels": {"app": "web"}}}});
        world.put(resources::DEPLOYMENTS, "shop/web", json!({"spec": spec}));
        let set =
            json!({"metadata": {"ownerReferences": owned("Deployment", "web")}, "spec": spec});
        world.put(resources::REPLICA_SETS, "shop/web-1", set);
        world
    }

    /// The default cluster with one pod, `a`.
    pub(crate) fn with(pod: Value) -> Self {
        let mut world = Self::new(1);
        world.put(resources::PODS, "shop/a", pod);
        world
    }

    /// Stores an object, with its name as its UID.
    pub(crate) fn put(&mut self, resource: GroupResource, path: &str, mut object: Value) {
        let (namespace, name) = path.split_once('/').unwrap_or(("", path));
        let metadata = object::metadata_mut(&mut object);
        for (field, value) in [("namespace", namespace), ("name", name), ("uid", name)] {
            metadata.insert(field.to_owned(), json!(value));
        }
        metadata.entry("creationTimestamp").or_insert(json!(ago(100)));
        self.0.insert(object::key_of(resource, &object).storage_key(), object.to_string().into());
    }

    /// Adds a node that is Ready unless `conditions` overrides that.
    pub(crate) fn node(&mut self, name: &str, spec: &Value, conditions: &[Value]) {
        let mut conditions = conditions.to_vec();
        if conditions.iter().all(|it| it["type"] != "Ready") {
            conditions.push(condition("Ready", "True", ""));
        }
        let node = json!({"metadata": {"labels": {"host": name}}, "spec": spec, "status": {"conditions": conditions}});
        self.put(resources::NODES, name, node);
    }

    /// Adds an Event about an object in namespace `shop`. The Event's field path names the container `main`.
    pub(crate) fn event(&mut self, subject: &str, reason: &str, message: &str, seconds: i64) {
        let event = json!({
            "involvedObject": {"uid": subject, "fieldPath": "spec.containers{main}"}, "reason": reason, "message": message,
            "firstTimestamp": ago(seconds), "lastTimestamp": ago(seconds),
        });
        self.put(resources::EVENTS, &format!("shop/{subject}.{}", self.0.len()), event);
    }

    pub(crate) fn look(&self) -> DiagnosisContext<'_> {
        let now = ago(0).parse().expect("a time");
        DiagnosisContext {
            state: self,
            now,
            has_cluster_access: true,
            leaderless: None,
            store_is_full: false,
            store_percent: 0,
            store_bytes: 0,
            voters: None,
            pod_network: None,
        }
    }

    pub(crate) fn tenant(&self) -> DiagnosisContext<'_> {
        DiagnosisContext { has_cluster_access: false, ..self.look() }
    }

    /// Returns a diagnosis by name: `deployment.web` (in `shop`) or `kube-system/node.n1`.
    #[track_caller]
    pub(crate) fn at(&self, path: &str) -> Trouble {
        let (namespace, name) = path.split_once('/').unwrap_or(("shop", path));
        self.look().at(namespace, name).expect("an answer")
    }

    pub(crate) fn listed(&self) -> Vec<(String, Severity, Reason)> {
        self.look()
            .survey("")
            .troubles
            .into_iter()
            .map(|it| (it.name, it.severity, it.reason))
            .collect()
    }
}

/// Asserts the reason, and substrings of the cause and the remedy.
#[track_caller]
pub(crate) fn says(trouble: &Trouble, reason: Reason, cause: &str, next: &str) {
    assert!(
        trouble.reason == reason && trouble.cause.contains(cause) && trouble.next.contains(next),
        "not {reason:?}, {cause:?}, {next:?}: {trouble:#?}"
    );
}
