//! Tests of changes that leave the running pods alone, but stop their successors.

use podium_diagnostics::plan::PlanRequest;
use podium_diagnostics::{Reason, Severity};
use podium_types::kind::resources::PODS;
use podium_types::problem::LISTENING;
use serde_json::{Value, json};

use crate::cluster::{Cluster, deployment, service};
use crate::{
    apply, assert_findings, blocker_reasons, cluster_with, drain, node_of_pod, object,
    with_pod_field,
};

fn delete(object: &str) -> PlanRequest {
    crate::delete(&[object])
}

fn quota(hard: &Value) -> Value {
    object("v1", "ResourceQuota", "quota", json!({"spec": {"hard": hard}}))
}

fn list_reasons(cluster: &Cluster) -> Vec<Reason> {
    let report = cluster.0.diagnose_namespace(cluster.0.store().local(), "default");
    let warnings = report.troubles.iter().filter(|trouble| trouble.severity < Severity::Waiting);
    warnings.map(|trouble| trouble.reason).collect()
}

#[test]
fn deletion_of_what_admission_needs_is_a_blocker() {
    for kind in ["Deployment", "StatefulSet", "DaemonSet"] {
        let web = with_pod_field(deployment("web", 1, "1"), "serviceAccountName", json!("robot"));
        let mut web = with_pod_field(web, "priorityClassName", json!("high"));
        web["kind"] = json!(kind);
        let cluster = cluster_with([
            object("v1", "ServiceAccount", "robot", json!({})),
            object("v1", "ServiceAccount", "unused", json!({})),
            object("scheduling.k8s.io/v1", "PriorityClass", "high", json!({"value": 1})),
            web,
        ]);
        assert_findings(&cluster.plan(&delete("sa/robot")), &["CreateRefused"], &[]);
        assert_findings(&cluster.plan(&delete("priorityclass/high")), &["CreateRefused"], &[]);
        assert_findings(&cluster.plan(&delete("sa/unused")), &[], &[]);
    }
}

#[test]
fn stricter_pod_security_is_a_blocker_and_shows_the_warnings_of_the_api() {
    let mut namespace = object("v1", "Namespace", "default", json!({}));
    namespace["metadata"]["labels"] = json!({"pod-security.kubernetes.io/enforce": "restricted"});
    let report = cluster_with([deployment("web", 1, "1")]).plan(&apply(&[namespace]));
    assert_findings(&report, &["PolicyForbids"], &["APIWarning", "APIWarning"]);
}

#[test]
fn quota_counts_a_new_pod_in_place_of_an_old_one() {
    let cluster = cluster_with([deployment("web", 2, "1")]);
    assert_findings(&cluster.plan(&apply(&[quota(&json!({"pods": "2"}))])), &[], &[]);
    for hard in [json!({"pods": "1"}), json!({"limits.memory": "1Gi"})] {
        assert_findings(&cluster.plan(&apply(&[quota(&hard)])), &["QuotaExceeded"], &[]);
    }
    assert_eq!(list_reasons(&cluster), []);
    cluster.create(quota(&json!({"pods": "1"})));
    assert_eq!(list_reasons(&cluster), [Reason::QuotaExceeded]);
    assert_findings(&cluster.plan(&apply(&[service("web")])), &[], &["QuotaExceeded"]);
}

#[test]
fn webhook_that_may_have_completed_the_pods_prevents_a_false_alarm() {
    let cluster = cluster_with([deployment("web", 1, "1")]);
    let cache = podium_leader::build_cache(&cluster.0.store().local());
    crate::edit(&cluster, &cache.list(&PODS).next().unwrap().key, &|pod| {
        pod["spec"]["containers"][0]["resources"]["limits"] = json!({"memory": "1Mi"});
    });
    cluster.create(quota(&json!({"limits.memory": "1Gi"})));
    assert_eq!(list_reasons(&cluster), [Reason::QuotaExceeded]);
    let webhook = json!({
        "name": "defaults.example.com", "clientConfig": {"url": "https://127.0.0.1:1"}, "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}],
    });
    let version = "admissionregistration.k8s.io/v1";
    cluster.create(object(
        version,
        "MutatingWebhookConfiguration",
        "defaults",
        json!({"webhooks": [webhook]}),
    ));
    assert_eq!(list_reasons(&cluster), []);
}

#[test]
fn renamed_key_is_a_blocker_for_workloads_and_bare_pods() {
    let mut before = object("v1", "ConfigMap", "conf", json!({"data": {"old": ""}}));
    before["metadata"]["annotations"]["kubectl.kubernetes.io/last-applied-configuration"] =
        json!(before.to_string());
    let mut web = deployment("web", 1, "1");
    let variable =
        json!({"name": "A", "valueFrom": {"configMapKeyRef": {"name": "conf", "key": "old"}}});
    web["spec"]["template"]["spec"]["containers"][0]["env"] = json!([variable]);
    let bare = object("v1", "Pod", "bare", json!({"spec": web["spec"]["template"]["spec"]}));
    let job_template = json!({"spec": {"template": with_pod_field(web.clone(), "restartPolicy", json!("Never"))["spec"]["template"]}});
    let cron_job = object(
        "batch/v1",
        "CronJob",
        "yearly",
        json!({"spec": {"schedule": "@yearly", "jobTemplate": job_template}}),
    );
    let cluster = cluster_with([before, web, bare, cron_job]);
    let report =
        cluster.plan(&apply(&[object("v1", "ConfigMap", "conf", json!({"data": {"new": ""}}))]));
    assert_findings(&report, &["ConfigMissing"; 3], &[]);
}

#[test]
fn node_that_no_longer_accepts_the_pod_is_a_blocker() {
    let cluster = cluster_with([crate::pinned(deployment("web", 1, "1"), "n2")]);
    let taint = |effect| {
        object("v1", "Node", "n2", json!({"spec": {"taints": [{"key": "gpu", "effect": effect}]}}))
    };
    assert_findings(&cluster.plan(&apply(&[taint("NoSchedule")])), &["Tainted"], &[]);
    assert_findings(&cluster.plan(&apply(&[taint("PreferNoSchedule")])), &[], &[]);
}

#[test]
fn target_port_is_judged_by_the_sockets_of_running_pods() {
    let mut web = deployment("web", 1, "1");
    web["spec"]["template"]["spec"]["containers"][0]["ports"] = json!([{"containerPort": 9090}]);
    let cluster = cluster_with([web]);
    let plan = |target: u16| {
        let mut service = service("web");
        service["spec"]["ports"][0]["targetPort"] = json!(target);
        cluster.plan(&apply(&[service]))
    };
    assert_findings(&plan(8080), &[], &["WrongTargetPort"]);
    let cache = podium_leader::build_cache(&cluster.0.store().local());
    let conditions = json!([{"type": "Ready", "status": "True"}, {"type": LISTENING, "status": "True", "message": "8080/TCP"}]);
    cluster.set_status(
        (*cache.list(&PODS).next().unwrap().key).clone(),
        &json!({"conditions": conditions}),
    );
    assert_findings(&plan(8080), &[], &[]);
    assert_eq!(blocker_reasons(&plan(9090)), ["PortClosed"]);
}

#[test]
fn drain_warns_of_data_in_empty_dirs() {
    let volumes = json!([{"name": "cache", "emptyDir": {}}]);
    let cluster = cluster_with([with_pod_field(deployment("web", 1, "1"), "volumes", volumes)]);
    assert_findings(&cluster.plan(&drain(&node_of_pod(&cluster))), &[], &["EmptyDirDeleted"]);
}

#[test]
fn change_in_progress_elsewhere_is_not_a_blocker() {
    let cluster = cluster_with([deployment("web", 1, "1"), service("web")]);
    cluster.create(quota(&json!({"pods": "0"})));
    let cache = podium_leader::build_cache(&cluster.0.store().local());
    crate::edit(&cluster, &cache.list(&PODS).next().unwrap().key, &|pod| {
        pod["metadata"]["deletionTimestamp"] = pod["metadata"]["creationTimestamp"].clone();
        pod["metadata"]["deletionGracePeriodSeconds"] = json!(30);
    });
    let report = cluster.plan(&apply(&[object("v1", "ConfigMap", "unrelated", json!({}))]));
    assert_eq!(report.blockers, []);
    assert!(
        report.warnings.iter().any(|warning| warning.message.ends_with("also without this change")),
        "{report:#?}"
    );
}

#[test]
fn new_pods_are_judged_by_the_user_and_ports_of_the_old_ones() {
    let cluster = cluster_with([deployment("web", 1, "1"), service("web")]);
    let cache = podium_leader::build_cache(&cluster.0.store().local());
    crate::edit(&cluster, &cache.list(&PODS).next().unwrap().key, &|pod| {
        pod["status"]["containerStatuses"] =
            json!([{"name": "main", "user": {"linux": {"uid": 0, "gid": 0}}}]);
        pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}, {"type": LISTENING, "status": "True", "message": "80/TCP"}]);
    });
    let with_context =
        |context| with_pod_field(deployment("web", 1, "1"), "securityContext", context);
    assert_findings(
        &cluster.plan(&apply(&[with_context(json!({"runAsNonRoot": true}))])),
        &["StartFailed"],
        &[],
    );
    let non_root = with_context(json!({"runAsNonRoot": true, "runAsUser": 1000}));
    let mut moved = service("web");
    assert_findings(&cluster.plan(&apply(&[non_root.clone(), moved.clone()])), &[], &[]);
    moved["spec"]["ports"][0]["targetPort"] = json!(8080);
    assert_findings(&cluster.plan(&apply(&[non_root, moved])), &[], &["PortClosed"]);
}

#[test]
fn scaling_a_template_whose_pods_fail_is_a_warning() {
    let broken = |replicas| {
        with_pod_field(
            deployment("web", replicas, "1"),
            "containers",
            json!([{"name": "main", "image": "broken"}]),
        )
    };
    assert_findings(&cluster_with([broken(1)]).plan(&apply(&[broken(3)])), &[], &["NotReady"]);
}

#[test]
fn connections_that_a_policy_change_cuts_are_named() {
    let policy =
        |name, spec| object("networking.k8s.io/v1", "NetworkPolicy", name, json!({"spec": spec}));
    let cluster = cluster_with([
        deployment("client", 1, "1"),
        deployment("web", 1, "1"),
        service("web"),
        policy("deny", json!({"podSelector": {}, "policyTypes": ["Egress"]})),
        policy(
            "client",
            json!({"podSelector": {"matchLabels": {"app": "client"}}, "policyTypes": ["Egress"], "egress": [{}]}),
        ),
    ]);
    let report = cluster.plan(&delete("netpol/client"));
    assert_findings(&report, &[], &["TrafficDenied"]);
    assert_eq!(report.warnings[0].message, "can no longer be reached by Deployment default/client");
    assert_findings(&cluster.plan(&delete("netpol/deny")), &[], &[]);
}

#[test]
fn routes_are_judged_by_the_gateways_after_the_change() {
    const VERSION: &str = "gateway.networking.k8s.io/v1";
    let gateway = |route_kind: &str| {
        let allowed = json!({"kinds": [{"kind": route_kind}]});
        let listeners =
            json!([{"name": "http", "port": 80, "protocol": "HTTP", "allowedRoutes": allowed}]);
        let spec = json!({"gatewayClassName": "podium", "listeners": listeners});
        object(VERSION, "Gateway", "edge", json!({"spec": spec}))
    };
    let parent = json!({"name": "edge", "sectionName": "http"});
    let rule = json!({"backendRefs": [{"name": "web", "port": 80}]});
    let route = json!({"spec": {"parentRefs": [parent], "rules": [rule]}});
    let route = object(VERSION, "HTTPRoute", "web", route);
    let cluster = cluster_with([deployment("web", 1, "1"), service("web")]);
    futures::executor::block_on(podium_api::builtin_objects::ensure(&cluster.0)).unwrap();
    cluster.create(gateway("HTTPRoute"));
    let blocks_route = |request: &PlanRequest| {
        let blockers = cluster.plan(request).blockers;
        blockers.iter().any(|blocker| blocker.object == "HTTPRoute default/web")
    };
    assert!(!blocks_route(&apply(std::slice::from_ref(&route))));

    cluster.create(route.clone());
    for step in cluster.0.plan_routes(&cluster.0.store().local()).steps {
        cluster.call(step);
    }
    let with_backend = |backend: Value| {
        let mut changed = route.clone();
        changed["spec"]["rules"][0]["backendRefs"] = json!([backend]);
        changed
    };
    assert!(blocks_route(&apply(&[with_backend(json!({"name": "web", "port": 80, "weight": 0}))])));
    let to_idle = with_backend(json!({"name": "idle", "port": 80}));
    assert!(blocks_route(&apply(&[deployment("idle", 0, "1"), service("idle"), to_idle])));
    assert!(!blocks_route(&apply(&[gateway("HTTPRoute")])));
    assert!(blocks_route(&apply(&[gateway("GRPCRoute")])));
    assert!(blocks_route(&delete("gateway/edge")));
}
