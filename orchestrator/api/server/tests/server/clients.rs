//! Client compatibility tests with recorded requests of kubectl 1.37 and Helm 3.17.

use super::*;

const PROTOBUF: (&str, &str) = ("content-type", "application/vnd.kubernetes.protobuf");
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const ACCESS: &str = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
const RULES: &str = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";
const IDENTITY: &str = "/apis/authentication.k8s.io/v1/selfsubjectreviews";

async fn post(server: &TestServer, path: &str, body: &[u8]) -> Value {
    let path = format!("{path}?fieldManager=kubectl-create&fieldValidation=Strict");
    let (code, _, text) = server.call("POST", &path, &[PROTOBUF], body).await;
    assert_eq!(code, 201, "{text}");
    parsed(&text)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_object_is_the_same_in_protobuf_and_in_json() {
    let server = server().await;
    let body = include_bytes!("clients/kubectl-create-deployment.pb");
    let deployment = post(&server, DEPLOYMENTS, body).await;
    // What kubectl 1.31 sends for the same command.
    let template = json!({
        "metadata": {"creationTimestamp": null, "labels": {"app": "web"}},
        "spec": {"containers": [{"name": "nginx", "image": "nginx", "ports": [{"containerPort": 80}], "resources": {}}]},
    });
    let older = json!({
        "kind": "Deployment", "apiVersion": "apps/v1",
        "metadata": {"name": "older", "creationTimestamp": null, "labels": {"app": "web"}},
        "spec": {"replicas": 2, "selector": {"matchLabels": {"app": "web"}}, "strategy": {}, "template": template},
        "status": {},
    });
    let older = server.create(DEPLOYMENTS, &older).await;
    assert_eq!(deployment["metadata"]["name"], "web");
    assert_eq!(deployment["metadata"]["labels"], older["metadata"]["labels"]);
    assert_eq!(deployment["spec"], older["spec"]);

    let service =
        post(&server, SERVICES, include_bytes!("clients/kubectl-create-service.pb")).await;
    assert_eq!(
        service["spec"]["ports"],
        json!([{"name": "80-http", "port": 80, "protocol": "TCP", "targetPort": "http"}])
    );
    let options = include_bytes!("clients/helm-delete-options.pb");
    let path = format!("{DEPLOYMENTS}/web");
    let (code, _, text) = server.call("DELETE", &path, &[PROTOBUF], options).await;
    assert_eq!((code, &parsed(&text)["status"]), (200, &json!("Success")));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_protobuf_is_rejected() {
    let server = server().await;
    let deployment = include_bytes!("clients/kubectl-create-deployment.pb");
    for (path, body, code, message) in [
        (DEPLOYMENTS, &b"{}"[..], 400, "does not begin with"),
        (DEPLOYMENTS, &deployment[..100], 400, "ends too early"),
        (SERVICES, &deployment[..], 400, "does not match"),
        ("/apis/podium.dev/v1/machines", &deployment[..], 415, "unknown format"),
    ] {
        let (found, _, text) = server.call("POST", path, &[PROTOBUF], body).await;
        assert_eq!(found, code, "{text}");
        assert!(text.contains(message), "{text}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authenticated_users_can_review_their_own_access() {
    let server = server().await;
    let get_pods = include_bytes!("clients/kubectl-can-i-get-pods.pb");
    assert_eq!(post(&server, ACCESS, get_pods).await["status"], json!({"allowed": true}));
    let ask = async |user: &str, path: &str, spec: Value| {
        let headers = [("impersonate-user", user)];
        let (code, _, text) =
            server.call("POST", path, &headers, &json!({"spec": spec}).to_string()).await;
        (code, parsed(&text)["status"].clone())
    };
    let attributes = |verb: &str, group: &str, resource: &str| json!({"resourceAttributes": {"verb": verb, "group": group, "resource": resource}});
    assert_eq!(
        ask("bob", ACCESS, attributes("get", "", "pods")).await,
        (201, json!({"allowed": false}))
    );
    let version = json!({"nonResourceAttributes": {"verb": "get", "path": "/version"}});
    assert_eq!(ask("bob", ACCESS, version).await, (201, json!({"allowed": true})));
    assert_eq!(ask("bob", ACCESS, json!({})).await.0, 422);

    let (_, rules) = ask("bob", RULES, json!({"namespace": "default"})).await;
    assert_eq!(rules["incomplete"], false);
    assert_eq!(rules["resourceRules"][0]["verbs"], json!(["create"]));
    let (code, _, text) = server.call("POST", IDENTITY, &[], "{}").await;
    assert_eq!((code, &parsed(&text)["status"]["userInfo"]["username"]), (201, &json!("admin")));

    let (code, _, _) = server.get(ACCESS, &[]).await;
    assert_eq!(code, 405, "questions are not stored");
    let stranger = server.send(None, request("POST", ACCESS, &[], "{}")).await.expect("an answer");
    assert_eq!(stranger.status(), 401);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unserved_resources_return_404_for_every_verb() {
    let server = server().await;
    for method in ["GET", "POST", "PUT", "PATCH", "DELETE"] {
        for path in ["/api/v1/gadgets", "/apis/apps/v1/namespaces/default/gadgets/a"] {
            let (code, _, text) = server.call(method, path, &[], "{}").await;
            assert_eq!(
                (code, &parsed(&text)["reason"]),
                (404, &json!("NotFound")),
                "{method} {path}"
            );
        }
    }
    server.stop().await;
}
