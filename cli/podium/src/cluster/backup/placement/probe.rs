//! The objects of a placement's simulation: for each consumer a pod with its scheduling constraints, and new claims of the
//! size of its volumes. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use podium_backup::format::Volume;
use podium_diagnostics::plan::PlanReport;
use podium_restore::remove_fields;
use podium_types::kinds::podium::allotment::LOCAL_DRIVER;
use podium_types::object::{self, list_at};
use podium_types::trash;
use serde_json::{Value, json};

use super::{Consumer, Verdicts};

const PREFIX: &str = "podium-restore";
/// With these, a controller would adopt the probe, and delete it as surplus.
const OWNER_LABELS: [&str; 3] =
    ["pod-template-hash", "controller-uid", "batch.kubernetes.io/controller-uid"];
const SCHEDULING_FIELDS: [&str; 5] =
    ["nodeSelector", "affinity", "tolerations", "topologySpreadConstraints", "resources"];

pub(super) struct Probes<'a> {
    pub(super) consumers: &'a [Consumer<'a>],
    /// The only node that each consumer may get, if any.
    pub(super) pins: &'a [Option<String>],
    /// The machines that can receive volumes.
    pub(super) machines: &'a [&'a str],
    /// Whether the probes are in new namespaces.
    pub(super) is_isolated: bool,
}

impl Probes<'_> {
    pub(super) fn build(&self) -> Vec<Value> {
        let namespaces: BTreeSet<String> =
            self.consumers.iter().map(|it| self.name_namespace(it)).collect();
        let mut objects: Vec<Value> = namespaces.iter().map(|name| build_namespace(name)).collect();
        let disks: BTreeSet<&str> =
            self.consumers.iter().flat_map(|it| &it.volumes).map(|it| it.disk.as_str()).collect();
        objects.extend(disks.into_iter().map(build_class));
        let mut claims = BTreeMap::new();
        for consumer in self.consumers {
            let namespace = self.name_namespace(consumer);
            claims.extend(
                consumer
                    .volumes
                    .iter()
                    .map(|volume| (&volume.handle, build_claim(&namespace, volume))),
            );
        }
        objects.extend(claims.into_values());
        // The pinned pods come first, so that no other takes their place.
        let mut order: Vec<usize> = (0..self.consumers.len()).collect();
        order.sort_by_key(|index| self.pins[*index].is_none());
        objects.extend(order.into_iter().map(|index| self.build_pod(index)));
        objects
    }

    /// Returns `None` unless the scheduler has decided about every probe.
    pub(super) fn read(&self, report: &PlanReport) -> Option<Verdicts> {
        let read_one = |(index, consumer): (usize, &Consumer<'_>)| {
            let namespace = self.name_namespace(consumer);
            let pod = format!("Pod {namespace}/{}", self.name_pod(index));
            if let Some(refusal) = report.blockers.iter().find(|blocker| blocker.object == pod) {
                let reason = refusal
                    .message
                    .split_once(": ")
                    .map_or(refusal.message.as_str(), |(_, reason)| reason);
                return (refusal.reason == "Unschedulable").then(|| Err(reason.to_owned()));
            }
            let claim = format!("{namespace}/{}", name_claim(consumer.volumes.first()?));
            report.claim_nodes.get(&claim).cloned().map(Ok)
        };
        self.consumers.iter().enumerate().map(read_one).collect()
    }

    fn name_namespace(&self, consumer: &Consumer<'_>) -> String {
        if self.is_isolated { shorten(&consumer.namespace) } else { consumer.namespace.clone() }
    }

    fn name_pod(&self, index: usize) -> String {
        format!("{PREFIX}-{}-{index:05}", u8::from(self.pins[index].is_none()))
    }

    fn build_pod(&self, index: usize) -> Value {
        let consumer = &self.consumers[index];
        let original = &consumer.template["spec"];
        let mut spec: Value =
            SCHEDULING_FIELDS.iter().map(|field| (*field, original[field].clone())).collect();
        for list in ["initContainers", "containers"] {
            spec[list] = list_at(original, &[list]).iter().map(build_container).collect();
        }
        let mount = |(number, volume): (usize, &&Volume)| json!({"name": format!("volume-{number}"), "persistentVolumeClaim": {"claimName": name_claim(volume)}});
        spec["volumes"] = consumer.volumes.iter().enumerate().map(mount).collect();
        // The pods that it wants to be near may not exist yet. They follow, or their own volumes stay beside its.
        remove_fields(&mut spec, "/affinity", &["podAffinity"]);
        let nodes =
            self.pins[index].as_deref().map_or_else(|| self.machines.to_vec(), |pin| vec![pin]);
        restrict_to(&mut spec, &nodes);
        let metadata = json!({
            "name": self.name_pod(index), "namespace": self.name_namespace(consumer), "labels": consumer.template["metadata"]["labels"],
        });
        let mut pod =
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
        remove_fields(&mut pod, "/metadata/labels", &OWNER_LABELS);
        pod
    }
}

/// Returns a valid name that is as unique as `text`.
fn shorten(text: &str) -> String {
    format!("{PREFIX}-{:.12}", blake3::hash(text.as_bytes()).to_hex())
}

fn name_claim(volume: &Volume) -> String {
    shorten(&volume.handle)
}

fn build_namespace(name: &str) -> Value {
    let labels = json!({"pod-security.kubernetes.io/enforce": "privileged"});
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}})
}

fn build_class(disk: &str) -> Value {
    let parameters = if disk.is_empty() { json!({}) } else { json!({"disk": disk}) };
    json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": shorten(disk)},
        "provisioner": LOCAL_DRIVER, "volumeBindingMode": "WaitForFirstConsumer", "parameters": parameters,
    })
}

fn build_claim(namespace: &str, volume: &Volume) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": name_claim(volume), "namespace": namespace, "labels": {trash::EVICTION: "off"}},
        "spec": {
            "storageClassName": shorten(&volume.disk), "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": volume.bytes.to_string()}},
        },
    })
}

fn build_container(original: &Value) -> Value {
    let mut container: Value = ["name", "image", "resources", "ports", "restartPolicy"]
        .iter()
        .map(|field| (*field, original[field].clone()))
        .collect();
    remove_fields(&mut container, "/resources", &["claims"]);
    container
}

/// Narrows a pod's required node affinity to these nodes.
fn restrict_to(spec: &mut Value, nodes: &[&str]) {
    let required =
        &mut spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    let mut terms = list_at(required, &["nodeSelectorTerms"]).to_vec();
    if terms.is_empty() {
        terms.push(json!({}));
    }
    for term in &mut terms {
        let mut expressions = object::list_at(term, &["matchExpressions"]).to_vec();
        expressions
            .push(json!({"key": "kubernetes.io/hostname", "operator": "In", "values": nodes}));
        term["matchExpressions"] = expressions.into();
    }
    required["nodeSelectorTerms"] = terms.into();
}
