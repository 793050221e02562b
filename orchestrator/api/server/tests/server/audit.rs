//! Tests of audit events and sinks.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::machines::Machines;
use super::*;
use crate::webhook::{Webhook, WebhookReply};

const LOGS: &str = "/apis/podium.dev/v1/auditlogs";
const MACHINE: &str = "/apis/podium.dev/v1/machines/n1";
const MERGE: (&str, &str) = ("content-type", "application/merge-patch+json");
const DECISION: &str = "authorization.k8s.io/decision";

/// A server on machine n1 that audits all requests except those for the audit log itself.
struct AuditedServer {
    server: TestServer,
    _disk: tempfile::TempDir,
}

impl AuditedServer {
    async fn by(mut policy: Value) -> Self {
        let (server, disk) = (with_pod().await, tempfile::tempdir().expect("a folder"));
        let folder = disk.path().join("audit");
        server.server.set_audit_directory(folder.clone());
        server.server.set_machine_streams(Arc::new(Machines::with_audit(folder)));
        server.create("/apis/podium.dev/v1/machines", &json!({"metadata": {"name": "n1"}})).await;
        let reading = json!({"level": "None", "resources": [{"group": "podium.dev", "resources": ["machines/audit"]}]});
        policy["rules"].as_array_mut().expect("rules").insert(0, reading);
        begin(&server, json!({"policy": policy, "file": {}})).await;
        Self { server, _disk: disk }
    }

    /// Waits for at least `count` events and returns them all.
    async fn events(&self, count: usize) -> Vec<Value> {
        until(async || {
            let (code, _, text) = self.server.get(&format!("{MACHINE}/audit"), &[]).await;
            assert_eq!(code, 200, "{text}");
            let whole = text.ends_with('\n') && text.lines().count() >= count;
            whole.then(|| text.lines().map(parsed).collect())
        })
        .await
    }
}

async fn begin(server: &TestServer, spec: Value) {
    server.create(LOGS, &json!({"metadata": {"name": "cluster"}, "spec": spec})).await;
}

async fn until<Found>(look: impl AsyncFn() -> Option<Found>) -> Found {
    let looking = async {
        loop {
            match look().await {
                Some(found) => return found,
                None => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };
    tokio::time::timeout(DEADLINE, looking).await.expect("in time")
}

/// Returns a policy that emits one event per request.
fn at_the_end(level: &str) -> Value {
    json!({"omitStages": ["RequestReceived", "ResponseStarted"], "rules": [{"level": level}]})
}

/// Returns the only event with `value` at the JSON pointer.
fn one<'a>(events: &'a [Value], pointer: &str, value: impl Into<Value>) -> &'a Value {
    let value = value.into();
    let found: Vec<_> = events.iter().filter(|it| it.pointer(pointer) == Some(&value)).collect();
    assert_eq!(found.len(), 1, "{pointer} {value}: {events:#?}");
    found[0]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_event_records_user_request_and_outcome() {
    let audited = AuditedServer::by(json!({"rules": [{"level": "Metadata"}]})).await;
    let server = &audited.server;
    let headers =
        [("user-agent", "tool/1"), ("x-forwarded-for", "192.0.2.9"), ("audit-id", "mine")];
    let path = format!("{CONFIG_MAPS}?fieldManager=m");
    let (_, headers, _) =
        server.call("POST", &path, &headers, r#"{"metadata": {"name": "a"}}"#).await;
    let mut events = audited.events(2).await;
    for event in &mut events {
        let extra = object::ensure_map(&mut event["user"]).remove("extra").expect("extras");
        assert!(extra.to_string().contains("X509SHA256="), "{extra}");
        for time in ["requestReceivedTimestamp", "stageTimestamp"] {
            let time = object::ensure_map(event).remove(time).expect("a time");
            assert!(podium_types::time::time_of(&time).is_some(), "{time}");
        }
    }
    let mut expected = json!({
        "kind": "Event", "apiVersion": "audit.k8s.io/v1", "level": "Metadata", "stage": "RequestReceived",
        "auditID": headers["audit-id"].to_str().expect("text"), "requestURI": path, "verb": "create",
        "user": {"username": "admin", "groups": ["system:masters", "system:authenticated"]},
        "sourceIPs": ["127.0.0.1"], "userAgent": "tool/1",
        "objectRef": {"apiVersion": "v1", "resource": "configmaps", "namespace": "default"},
    });
    assert_eq!(events[0], expected);
    expected["stage"] = json!("ResponseComplete");
    expected["objectRef"]["name"] = json!("a");
    expected["responseStatus"] = json!({"metadata": {}, "code": 201});
    expected["annotations"] = json!({DECISION: "allow", "authorization.k8s.io/reason": ""});
    assert_eq!(events[1], expected);
    assert_ne!(expected["auditID"], "mine");

    // The request that disables auditing is the last one audited.
    assert_eq!(server.call("DELETE", &format!("{LOGS}/cluster"), &[], "").await.0, 200);
    assert!(!server.get(CONFIG_MAPS, &[]).await.1.contains_key("audit-id"));
    assert_eq!(audited.events(4).await[3]["objectRef"]["resource"], "auditlogs");
    audited.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denied_anonymous_and_impersonated_requests_are_audited() {
    let audited = AuditedServer::by(at_the_end("Request")).await;
    let server = &audited.server;
    let bob = || Some(server.pki.identity("bob", &[]));
    for (identity, path, headers, code) in [
        (bob(), "/api/v1/secrets", &[][..], 403),
        (None, "/api/v1/nodes", &[][..], 401),
        (None, "/api/v1/pods", &[("authorization", "Bearer not.a.token")][..], 401),
        (bob(), &*format!("{MACHINE}/audit"), &[][..], 403),
    ] {
        let answer = server.send(identity, request("GET", path, headers, "")).await;
        assert_eq!(answer.expect("an answer").status(), code);
    }
    server.get(CONFIG_MAPS, &[("impersonate-user", "carl")]).await;
    let events = audited.events(4).await;
    let of = |resource: &str| one(&events, "/objectRef/resource", resource);
    let refused = of("secrets");
    assert_eq!(
        (&refused["user"]["username"], &refused["annotations"][DECISION]),
        (&json!("bob"), &json!("forbid"))
    );
    assert_eq!(refused["responseStatus"]["reason"], "Forbidden");
    assert_eq!(of("nodes")["user"]["username"], "system:anonymous");
    assert_eq!(
        (&of("pods")["user"], &of("pods")["responseStatus"]["code"]),
        (&json!({}), &json!(401))
    );
    assert!(!of("pods").to_string().contains("not.a.token"));
    let taken = of("configmaps");
    assert_eq!(
        [&taken["user"]["username"], &taken["impersonatedUser"]["username"]],
        ["admin", "carl"]
    );
    audited.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_level_selects_the_recorded_objects() {
    let mut policy = at_the_end("RequestResponse");
    let rules = policy["rules"].as_array_mut().expect("rules");
    rules.insert(0, json!({"level": "Request", "verbs": ["patch"]}));
    rules.insert(
        0,
        json!({"level": "RequestResponse", "verbs": ["list"], "omitManagedFields": true}),
    );
    let audited = AuditedServer::by(policy).await;
    let (server, yaml) = (&audited.server, "application/yaml");
    let headers = [("content-type", yaml), ("accept", yaml), ("user-agent", "tool")];
    server.call("POST", CONFIG_MAPS, &headers, "metadata: {name: a}\ndata: {b: c}").await;
    server
        .get(&format!("{CONFIG_MAPS}?fieldSelector=metadata.name=a"), &[protobuf::CLIENT_GO])
        .await;
    server.call("PATCH", &format!("{CONFIG_MAPS}/a"), &[MERGE], r#"{"data": null}"#).await;
    let large = json!({"metadata": {"name": "a"}, "data": {"b": "c".repeat(300_000)}});
    server.call("PUT", &format!("{CONFIG_MAPS}/a"), &[], &large.to_string()).await;
    let events = audited.events(4).await;
    let of = |verb: &str| one(&events, "/verb", verb);
    assert_eq!(
        of("create")["requestObject"],
        json!({"metadata": {"name": "a"}, "data": {"b": "c"}})
    );
    assert!(of("create")["responseObject"]["metadata"]["managedFields"].is_array());
    let listed = &of("list")["responseObject"]["items"][0]["metadata"];
    assert_eq!((&listed["name"], listed.get("managedFields")), (&json!("a"), None));
    assert_eq!(
        (&of("patch")["requestObject"], of("patch").get("responseObject")),
        (&json!({"data": null}), None)
    );
    assert_eq!(
        (of("update").get("requestObject"), of("update").get("responseObject")),
        (None, None)
    );
    assert_eq!(of("update")["annotations"]["audit.k8s.io/truncated"], "true");
    audited.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_log_omits_tokens_and_machine_configs() {
    const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
    const REVIEWS: &str = "/apis/authentication.k8s.io/v1/tokenreviews";
    let audited = AuditedServer::by(at_the_end("RequestResponse")).await;
    let server = &audited.server;
    server.create(ACCOUNTS, &json!({"metadata": {"name": "robot"}})).await;
    let answer = server.create(&format!("{ACCOUNTS}/robot/token"), &json!({})).await;
    let token = answer["status"]["token"].as_str().expect("a token");
    let header = token.split('.').next().expect("what all tokens of the cluster begin with");
    let path = format!("{ACCOUNTS}/robot/%74oken?includeObject=Object");
    assert!(server.call("POST", &path, &[TABLE], "{}").await.2.contains(header));
    let review = json!({"metadata": {"annotations": {"applied": token}}, "spec": {"token": token}});
    server.create(REVIEWS, &review).await;
    let broken = format!("spec: {{token: {token}]");
    assert_eq!(
        server.call("POST", REVIEWS, &[("content-type", "application/yaml")], &broken).await.0,
        400
    );
    let config = format!("cluster: {{token: {token}}}");
    assert_eq!(server.call("PUT", &format!("{MACHINE}/config"), &[], &config).await.0, 200);
    let events = audited.events(6).await;
    let all = json!(events).to_string();
    assert!(!all.contains(header) && !all.contains(&token[token.len() - 20..]), "{all}");
    let reviewed = one(&events, "/responseObject/status/authenticated", true);
    assert_eq!(reviewed["requestObject"]["spec"]["token"], "[redacted]");
    assert_eq!(one(&events, "/objectRef/subresource", "config").get("responseObject"), None);
    audited.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_running_requests_are_audited_at_start_and_end() {
    let policy =
        json!({"omitStages": ["RequestReceived"], "rules": [{"level": "RequestResponse"}]});
    let audited = AuditedServer::by(policy).await;
    let server = &audited.server;
    let watch = server.admin(request("GET", &format!("{CONFIG_MAPS}?watch=1"), &[], "")).await;
    let socket = websockets::open(server, "portforward?ports=80", "v4.channel.k8s.io").await;
    // This request's event follows all earlier events of the two streams.
    server.get("/version", &[]).await;
    let told = |events: &[Value]| -> Vec<String> {
        events
            .iter()
            .map(|it| {
                format!("{} {} {}", it["verb"], it["stage"], it["responseStatus"]["code"])
                    .replace('"', "")
            })
            .collect()
    };
    let begun =
        ["watch ResponseStarted 200", "get ResponseStarted 101", "get ResponseComplete 200"];
    assert_eq!(told(&audited.events(3).await), begun);
    drop(watch);
    assert_eq!(told(&audited.events(4).await[3..]), ["watch ResponseComplete 200"]);
    drop(socket);
    assert_eq!(told(&audited.events(5).await[4..]), ["get ResponseComplete 101"]);
    audited.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_security_audit_violation_becomes_an_annotation() {
    let audited = AuditedServer::by(at_the_end("Metadata")).await;
    let server = &audited.server;
    let label = json!({"metadata": {"labels": {"pod-security.kubernetes.io/audit": "baseline"}}});
    server.call("PATCH", "/api/v1/namespaces/default", &[MERGE], &label.to_string()).await;
    let spec = json!({"hostIPC": true, "containers": [{"name": "c", "image": "i"}]});
    server
        .create(
            "/api/v1/namespaces/default/pods",
            &json!({"metadata": {"name": "q"}, "spec": spec}),
        )
        .await;
    assert_eq!(
        audited.events(2).await[1]["annotations"]["pod-security.kubernetes.io/audit-violations"],
        r#"would violate PodSecurity "baseline:latest": host namespaces (hostIPC=true)"#
    );
    audited.server.stop().await;
}

/// Registers a webhook for all operations on these resources.
async fn admit_by(server: &TestServer, hook: &Webhook, resources: &[&str]) {
    let rule = json!({"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": resources});
    let entry = json!({
        "name": "hook.example.com", "clientConfig": hook.client_config(), "rules": [rule],
        "sideEffects": "None", "admissionReviewVersions": ["v1"], "timeoutSeconds": 30,
    });
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    server.create(path, &json!({"metadata": {"name": "hook"}, "webhooks": [entry]})).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denying_webhook_adds_audit_annotations_and_cannot_block_audit_config_changes() {
    let audited = AuditedServer::by(at_the_end("Metadata")).await;
    let hook = Webhook::start(|review| {
        let response = json!({"uid": review["request"]["uid"], "allowed": false, "auditAnnotations": {"why": "so"}});
        json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})
    });
    let (server, hook) = (&audited.server, hook.await);
    admit_by(server, &hook, &["*"]).await;
    assert_eq!(
        server.call("POST", CONFIG_MAPS, &[], r#"{"metadata": {"name": "a"}}"#).await.0,
        400
    );
    let annotations = audited.events(2).await[1]["annotations"].take();
    assert_eq!([&annotations["hook.example.com/why"], &annotations[DECISION]], ["so", "allow"]);
    assert_eq!(server.call("DELETE", &format!("{LOGS}/cluster"), &[], "").await.0, 200);
    audited.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_is_audited_after_client_disconnect() {
    let audited = AuditedServer::by(at_the_end("Metadata")).await;
    let (server, hook) = (&audited.server, Webhook::start(|_| WebhookReply::Held(json!({}))).await);
    admit_by(server, &hook, &["configmaps"]).await;
    tokio::select! {
        answer = server.call("POST", CONFIG_MAPS, &[], r#"{"metadata": {"name": "a"}}"#) => panic!("{answer:?}"),
        () = hook.called(1) => {}
    }
    let event = audited.events(2).await.remove(1);
    assert_eq!(
        (&event["objectRef"]["name"], &event["responseStatus"]["code"]),
        (&json!("a"), &json!(499))
    );
    audited.server.stop().await;
}

fn items(hook: &Webhook) -> Vec<Value> {
    hook.requests().iter().flat_map(|list| object::list_at(list, &["items"]).to_vec()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_webhook_receives_backlog_after_an_outage() {
    let (server, has_failed) = (server().await, AtomicBool::new(false));
    let hook = Webhook::start(move |_| match has_failed.swap(true, Ordering::Relaxed) {
        false => WebhookReply::Raw(503, ""),
        true => WebhookReply::Raw(200, ""),
    });
    let hook = hook.await;
    let webhook = json!({"clientConfig": hook.client_config()});
    begin(&server, json!({"policy": at_the_end("Metadata"), "webhook": webhook})).await;
    server.get("/version", &[]).await;
    hook.called(1).await;
    server.get("/livez", &[]).await;
    hook.called(3).await;
    assert_eq!(
        [&hook.requests()[0]["kind"], &hook.requests()[0]["apiVersion"]],
        ["EventList", "audit.k8s.io/v1"]
    );
    let paths: Vec<Value> = items(&hook).iter().map(|event| event["requestURI"].clone()).collect();
    assert_eq!(paths, ["/version", "/version", "/livez"]);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_sinks_block_no_requests_and_drops_are_counted() {
    const WRITES: usize = 30;
    let (server, disk) = (server().await, tempfile::NamedTempFile::new().expect("a file"));
    server.server.set_audit_directory(disk.path().join("below-a-file"));
    let hook = Webhook::start(|_| WebhookReply::Held(json!({}))).await;
    let webhook = json!({"clientConfig": hook.client_config()});
    begin(&server, json!({"policy": at_the_end("Request"), "webhook": webhook, "file": {}})).await;
    let large = json!({"metadata": {"name": "a"}, "data": {"b": "c".repeat(250_000)}});
    for _ in 0..WRITES {
        server.create(&format!("{CONFIG_MAPS}?dryRun=All"), &large).await;
    }
    server.get("/version", &[]).await;
    hook.called(1).await;
    assert_eq!(hook.calls(), 1);
    hook.release();
    let events = until(async || {
        Some(items(&hook))
            .filter(|all| all.last().is_some_and(|last| last["requestURI"] == "/version"))
    });
    let events = events.await;
    let said = events.iter().rev().find_map(|it| it["annotations"]["podium.dev/dropped"].as_str());
    let dropped: usize = said.expect("some were dropped").parse().expect("a number");
    assert_eq!(events.len() + dropped, WRITES + 1);
    server.stop().await;
}
