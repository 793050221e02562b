use std::time::Duration;

use podium_types::k8s::api::core::v1::Pod;
use podium_types::kinds::autoscaling::metric_query::{MetricSample, MetricSubject, ObjectRef};
use podium_types::{GroupResource, ObjectKey, Step};
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::objects;
use crate::{assert_at_rest, cluster};

fn autoscaler(name: &str) -> Value {
    let target = json!({"type": "Utilization", "averageUtilization": 50});
    json!({
        "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": name, "namespace": "default"},
        "spec": {
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}, "maxReplicas": 10,
            "metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": target}}],
        },
    })
}

/// Creates an HPA and a Deployment of two replicas, each at its target CPU usage of 50m.
fn balanced(spec: Value) -> (Cluster, ObjectKey) {
    let mut cluster = cluster(2);
    cluster.put(objects::deployment("web", 2, "image:1"));
    let key = cluster.make_with(autoscaler("web"), spec);
    assert_eq!(under(&mut cluster, 100, 30), 2);
    (cluster, key)
}

/// The replica count after `seconds` under this load.
fn under(cluster: &mut Cluster, milli_cpu: u64, seconds: u64) -> usize {
    cluster.load(milli_cpu);
    cluster.settle_for(Duration::from_secs(seconds));
    cluster.active().len()
}

fn reasons(cluster: &Cluster, key: &ObjectKey) -> [Value; 2] {
    [1, 2].map(|place| cluster.status(key)["conditions"][place]["reason"].take())
}

#[test]
fn hpa_scales_up_at_once_and_down_after_stabilization() {
    let (mut cluster, key) = balanced(json!({}));
    assert_eq!(under(&mut cluster, 109, 60), 2, "within the tolerance");
    assert_eq!(
        cluster.status(&key)["currentMetrics"][0]["resource"]["current"]["averageUtilization"],
        54
    );
    assert_eq!(under(&mut cluster, 200, 11), 4);
    assert_eq!(under(&mut cluster, 200, 60), 4);
    assert_eq!(under(&mut cluster, 100, 285), 4);
    assert_eq!(under(&mut cluster, 100, 25), 2);
    assert_eq!(cluster.event_messages("SuccessfulRescale").len(), 2);
    assert_at_rest(&cluster);
}

#[test]
fn hpa_respects_scaling_policies_and_replica_bounds() {
    let policies = json!([{"type": "Pods", "value": 1, "periodSeconds": 55}, {"type": "Percent", "value": 100, "periodSeconds": 55}]);
    let behavior = json!({"scaleUp": {"policies": policies, "selectPolicy": "Min"}, "scaleDown": {"selectPolicy": "Disabled"}});
    let (mut cluster, key) = balanced(json!({"behavior": behavior, "maxReplicas": 5}));
    assert_eq!([50, 60].map(|seconds| under(&mut cluster, 1000, seconds)), [3, 4]);
    assert_eq!(reasons(&cluster, &key)[1], "ScaleUpLimit");
    assert_eq!(under(&mut cluster, 1000, 200), 5);
    assert_eq!(reasons(&cluster, &key)[1], "TooManyReplicas");
    assert_eq!(under(&mut cluster, 0, 400), 5);
}

#[test]
fn hpa_does_not_scale_down_on_missing_metrics() {
    let (mut cluster, _) = balanced(json!({}));
    cluster.silence("n2", true);
    assert_eq!(under(&mut cluster, 10, 400), 2, "the silent one may be busy");
    cluster.silence("n2", false);
    cluster.lead("n1");
    assert_eq!(under(&mut cluster, 10, 280), 2, "a new leader knows nothing of the window");
    assert_eq!(under(&mut cluster, 10, 40), 1);
}

#[test]
fn hpa_scales_on_container_resource_metric() {
    let (mut cluster, key) = balanced(json!({"maxReplicas": 4}));
    let side = json!({"name": "side", "image": "side:1", "restartPolicy": "Always"});
    cluster.respec(
        &objects::deployment_key("default", "web"),
        json!({"template": {"spec": {"initContainers": [side]}}}),
    );
    assert_eq!(under(&mut cluster, 100, 30), 2);
    assert_eq!(
        cluster.status(&key)["conditions"][1]["message"],
        "missing request for cpu in container side"
    );
    let source = json!({"name": "memory", "container": "side", "target": {"type": "AverageValue", "averageValue": "48Mi"}});
    cluster.respec(
        &key,
        json!({"metrics": [{"type": "ContainerResource", "containerResource": source}]}),
    );
    assert_eq!(under(&mut cluster, 100, 11), 3);
}

#[test]
fn inactive_hpa_reports_reason() {
    let (mut cluster, key) = balanced(json!({}));
    let web = objects::deployment_key("default", "web");
    cluster.respec(&key, json!({"metrics": vec![&autoscaler("web")["spec"]["metrics"][0]; 33]}));
    assert_eq!(under(&mut cluster, 500, 20), 2);
    assert_eq!(reasons(&cluster, &key)[0], "TooManyRules");
    let mut rival = autoscaler("rival");
    rival["spec"]["scaleTargetRef"]["apiVersion"] = json!("apps/v1beta2");
    cluster.put(rival);
    assert_eq!(under(&mut cluster, 500, 20), 2);
    assert_eq!(reasons(&cluster, &key)[0], "AmbiguousSelector");
    cluster.respec(&web, json!({"replicas": 0}));
    assert_eq!(under(&mut cluster, 500, 20), 0);
    assert_eq!(reasons(&cluster, &key)[0], "ScalingDisabled");
    cluster.respec(&key, json!({"scaleTargetRef": {"name": "other"}}));
    under(&mut cluster, 500, 20);
    assert_eq!(reasons(&cluster, &key)[0], "FailedGetScale");
}

/// Builds an HPA spec with one metric named `jobs`, of the type `kind`.
fn by(kind: &str, target: &Value) -> Value {
    let metric = json!({"name": "jobs", "selector": {"matchLabels": {"queue": "a"}}});
    let mut source = json!({"metric": metric, "target": target});
    if kind == "Object" {
        source["describedObject"] = json!({"apiVersion": "v1", "kind": "Service", "name": "s"});
    }
    let behavior = json!({"scaleDown": {"stabilizationWindowSeconds": 0}});
    json!({"metrics": [{"type": kind, kind.to_lowercase(): source}], "behavior": behavior})
}

fn each_ten() -> Value {
    json!({"type": "AverageValue", "averageValue": "10"})
}

/// The replica count after a round with these per-object metric values.
fn replicas_for(cluster: &mut Cluster, values: &[(&str, i64)]) -> usize {
    let reading = |(of, value): &(&str, i64)| MetricSample {
        object_name: (*of).into(),
        value_milli: value * 1000,
    };
    let readings: Vec<MetricSample> = values.iter().map(reading).collect();
    cluster.set_metrics(move |_, _| Ok(readings.clone()));
    under(cluster, 100, 10)
}

#[test]
fn external_metric_is_averaged_over_replicas() {
    let (mut cluster, key) = balanced(by("External", &each_ten()));
    let question = &cluster.inquiries[0].queries[0];
    assert_eq!((&*question.metric, &*question.series), ("jobs", "queue=a"));
    assert_eq!(replicas_for(&mut cluster, &[("", 21)]), 2, "within the tolerance");
    let current = &cluster.status(&key)["currentMetrics"][0]["external"]["current"];
    assert_eq!(*current, json!({"averageValue": "10500m"}));
    assert_eq!(replicas_for(&mut cluster, &[("", 30), ("", 11)]), 5, "series are added");
    assert_eq!(replicas_for(&mut cluster, &[]), 5, "nothing is not zero");
    assert_eq!(reasons(&cluster, &key)[0], "FailedGetExternalMetric");
    assert_eq!(replicas_for(&mut cluster, &[("", -5)]), 1);
    assert_eq!(reasons(&cluster, &key), ["ValidMetricFound", "TooFewReplicas"]);
    assert_at_rest(&cluster);
}

#[test]
fn object_metric_scales_replicas_proportionally() {
    let (mut cluster, key) = balanced(by("Object", &json!({"type": "Value", "value": "10"})));
    let service = ObjectRef { group: String::new(), kind: "Service".into(), name: "s".into() };
    assert_eq!(cluster.inquiries[0].queries[0].subject, MetricSubject::Object(service));
    assert_eq!(
        [10, 20, 10, 5].map(|value| replicas_for(&mut cluster, &[("s", value)])),
        [2, 4, 4, 2]
    );
    let status = cluster.status(&key)["currentMetrics"][0]["object"].take();
    assert_eq!(status["current"], json!({"value": "5"}));
    assert_eq!(status["describedObject"]["name"], "s");
    cluster.set_metrics(|_, _| Err("it is down".to_owned()));
    assert_eq!(under(&mut cluster, 100, 30), 2);
    let condition = cluster.status(&key)["conditions"][1].take();
    assert_eq!(condition["reason"], "FailedGetObjectMetric");
    assert_eq!(condition["message"], "unable to get metric jobs: it is down");
}

#[test]
fn pod_without_metric_dampens_scaling() {
    let (mut cluster, key) = balanced(by("Pods", &each_ten()));
    assert_eq!(cluster.inquiries[0].queries[0].subject, MetricSubject::Pods("app=web".to_owned()));
    let pods = cluster.api.typed::<Pod>();
    let [one, two] = [0, 1].map(|place| pods[place].0.name.as_str());
    assert_eq!(
        replicas_for(&mut cluster, &[(one, 20), ("stranger", 500)]),
        2,
        "the other may be idle"
    );
    assert_eq!(replicas_for(&mut cluster, &[(one, 1)]), 2, "or busy");
    assert_eq!(replicas_for(&mut cluster, &[(one, 20), (two, 10)]), 3);
    let current = &cluster.status(&key)["currentMetrics"][0]["pods"]["current"];
    assert_eq!(*current, json!({"averageValue": "15"}));
}

#[test]
fn hung_metrics_server_delays_only_its_own_hpas() {
    let (mut cluster, _) = balanced(json!({}));
    cluster.put(objects::deployment("queue", 1, "image:1"));
    let mut waiting = autoscaler("queue");
    waiting["spec"]["scaleTargetRef"]["name"] = json!("queue");
    cluster.make_with(waiting, by("External", &each_ten()));
    under(&mut cluster, 1000, 40);
    let replicas = |cluster: &Cluster, name| {
        let object = cluster.api.get(&objects::deployment_key("default", name));
        object.expect("a Deployment")["spec"]["replicas"].take()
    };
    assert_eq!([replicas(&cluster, "web"), replicas(&cluster, "queue")], [10, 1]);
    assert_eq!(cluster.inquiries.len(), 1, "it is not asked again meanwhile");
    replicas_for(&mut cluster, &[("", 30)]);
    assert_eq!(replicas(&cluster, "queue"), 3);
}

#[test]
fn hpa_scales_custom_resource_through_scale_subresource() {
    let (mut cluster, key) = balanced(json!({}));
    let target = json!({"apiVersion": "example.org/v1", "kind": "Flock", "name": "f"});
    cluster.respec(&key, json!({"scaleTargetRef": target}));
    let why = |cluster: &mut Cluster| {
        under(cluster, 100, 10);
        cluster.status(&key)["conditions"][0]["message"].take()
    };
    assert_eq!(why(&mut cluster), r#"no matches for kind "Flock" in group "example.org""#);

    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let scale = json!({"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas", "labelSelectorPath": ".spec.which"});
    cluster.put(json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "flocks.example.org"},
        "spec": {
            "group": "example.org", "scope": "Namespaced", "names": {"plural": "flocks", "kind": "Flock"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}, "subresources": {"scale": scale}}],
        },
    }));
    let resource = GroupResource::new("example.org", "flocks");
    assert_eq!(why(&mut cluster), r#"flocks.example.org "f" not found"#);

    let spec = json!({"replicas": 2, "which": "app=web", "selector": {"app": "web"}});
    let object = json!({"apiVersion": "example.org/v1", "kind": "Flock", "metadata": {"name": "f", "namespace": "default"}, "spec": spec});
    cluster.call(Step::Create { resource: resource.clone(), object }).expect("made");
    under(&mut cluster, 150, 30);
    let flock = cluster.api.get(&ObjectKey::new(resource, "default", "f")).expect("a Flock");
    assert_eq!(flock["spec"]["replicas"], 3, "{}", cluster.status(&key));
    assert_eq!(cluster.event_messages("SuccessfulRescale").len(), 1);
}
