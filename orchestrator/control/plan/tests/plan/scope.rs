//! Tests of plans for users who may see only their own namespaces.

use podium_api::User;
use podium_diagnostics::plan::{PlanRequest, PlanScope};
use serde_json::json;

use crate::cluster::{Cluster, deployment, lose, service};
use crate::{apply, cluster_with, object, with_pod_field};

fn own_scope() -> PlanScope {
    PlanScope::Namespaces(["kube-public".to_owned()].into())
}

#[test]
fn plan_says_nothing_about_the_victims_in_other_namespaces() {
    let target = json!({"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "none"}, "maxReplicas": 3});
    let cluster = cluster_with([
        object("scheduling.k8s.io/v1", "PriorityClass", "high", json!({"value": 1000})),
        object("autoscaling/v2", "HorizontalPodAutoscaler", "hidden", json!({"spec": target})),
        deployment("hidden", 3, "3"),
        service("hidden"),
    ]);
    let urgent = with_pod_field(deployment("urgent", 3, "3"), "priorityClassName", json!("high"));
    let request = PlanRequest::Apply { namespace: "kube-public".to_owned(), objects: vec![urgent] };
    assert!(json!(cluster.plan(&request)).to_string().contains("hidden"));
    let report = cluster.snapshot().plan_within(&User::admin(), &own_scope(), &request).unwrap();
    assert_eq!(report.workloads[0].ready_after, 3);
    let text = json!(report).to_string();
    assert!(!text.contains("hidden") && !text.contains("default"), "{report:#?}");
}

#[test]
fn other_namespaces_and_machines_cannot_be_planned() {
    let cluster = Cluster::new(1);
    let delete = crate::delete(&["svc/absent"]);
    for request in
        [apply(&[service("web")]), delete, lose("n1"), PlanRequest::Import { objects: Vec::new() }]
    {
        let status =
            cluster.snapshot().plan_within(&User::admin(), &own_scope(), &request).unwrap_err();
        assert_eq!(status.code, 403, "{request:?}");
    }
}
