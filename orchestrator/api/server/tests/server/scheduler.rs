//! Tests of a third-party scheduler with Kubernetes' standard roles.

use http_body_util::BodyExt as _;

use super::*;

const PODS: &str = "/api/v1/namespaces/default/pods";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_scheduler_works_with_only_the_standard_roles() {
    let server = server().await;
    for role in ["system:kube-scheduler", "system:volume-scheduler"] {
        let binding = json!({
            "metadata": {"name": role}, "roleRef": {"kind": "ClusterRole", "name": role},
            "subjects": [{"kind": "User", "name": "mine"}],
        });
        server.create("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", &binding).await;
    }
    let send = async |method: &str, path: &str, body: Value| {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let patches = [("content-type", "application/strategic-merge-patch+json")];
        let headers = if method == "PATCH" { &patches[..] } else { &[] };
        let who = Some(server.pki.identity("mine", &[]));
        server.send(who, request(method, path, headers, &body)).await.expect("an answer")
    };
    let its_own = "/api/v1/pods?watch=1&fieldSelector=spec.schedulerName%3Dmine,spec.nodeName%3D";
    let mut pending = Lines::of(send("GET", its_own, Value::Null).await);
    for (name, scheduler) in [("other", "default-scheduler"), ("p", "mine"), ("victim", "mine")] {
        let spec = json!({"schedulerName": scheduler, "containers": [{"name": "c", "image": "i"}]});
        server.create(PODS, &json!({"metadata": {"name": name}, "spec": spec})).await;
    }
    assert_eq!(object::name(&pending.next().await.expect("an event")["object"]), "p");

    let lease = |holder| json!({"metadata": {"name": "kube-scheduler"}, "spec": {"holderIdentity": holder}});
    let refusal = json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable"});
    let status = json!({"status": {"conditions": [refusal], "nominatedNodeName": "n1"}});
    let binding = json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n1"}});
    let event = json!({
        "metadata": {"name": "e"}, "regarding": {"kind": "Pod", "name": "p", "namespace": "default"}, "reason": "Scheduled",
        "action": "Binding", "eventTime": "2026-11-21T10:00:00.000000Z", "type": "Normal", "reportingController": "mine",
        "reportingInstance": "mine-0",
    });
    for (method, path, body, code) in [
        ("POST", LEASES, lease("a"), 201),
        ("PATCH", &format!("{PODS}/p/status"), status, 200),
        ("GET", &format!("{LEASES}/kube-scheduler"), Value::Null, 200),
        ("GET", "/api/v1/nodes", Value::Null, 200),
        ("GET", "/apis/resource.k8s.io/v1/resourceslices", Value::Null, 200),
        ("DELETE", &format!("{PODS}/victim"), Value::Null, 200),
        ("POST", &format!("{PODS}/p/binding"), binding.clone(), 201),
        ("POST", &format!("{PODS}/p/binding"), binding, 409),
        ("POST", "/apis/events.k8s.io/v1/namespaces/default/events", event, 201),
        ("PATCH", &format!("{PODS}/p"), json!({"metadata": {"labels": {"a": "b"}}}), 403),
        ("GET", "/api/v1/secrets", Value::Null, 403),
    ] {
        let (head, answer) = send(method, path, body).await.into_parts();
        assert_eq!(head.status, code, "{method} {path}: {:?}", answer.collect().await);
    }
    let held = format!("{LEASES}/kube-scheduler");
    let mut renewed = parsed(&server.get(&held, &[]).await.2);
    renewed["spec"] = lease("b")["spec"].take();
    assert_eq!(send("PUT", &held, renewed).await.status(), 200);
    let pod = parsed(&server.get(&format!("{PODS}/p"), &[]).await.2);
    assert_eq!(pod["spec"]["nodeName"], "n1");
    assert_eq!(pod["status"]["conditions"][0]["status"], "True");
    drop(pending);
    server.stop().await;
}
