//! Tests of the API aggregation layer.

use std::sync::atomic::Ordering;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper_util::rt::TokioIo;
use podium_api::http::{Aggregator, FRONT_PROXY, FrontProxy};
use podium_types::kinds::autoscaling::metric_query::{MetricQuery, MetricSubject, ObjectRef};
use tokio_rustls::rustls::crypto::ring::sign::any_ecdsa_type;
use tokio_rustls::rustls::sign::CertifiedKey;

use super::extension::ExtensionServer;
use super::*;

const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const AUTHENTICATION: &str =
    "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
const WARDLE: &str = "v1.wardle.example.com";
const FLUNDERS: &str = "/apis/wardle.example.com/v1/namespaces/default/flunders";
const MERGE: (&str, &str) = ("content-type", "application/merge-patch+json");
const AGGREGATED: (&str, &str) =
    ("accept", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList");

struct TestFrontProxy {
    pems: [String; 2],
    certificate: Arc<CertifiedKey>,
}

impl FrontProxy for TestFrontProxy {
    fn authority_pem(&self) -> String {
        self.pems[0].clone()
    }

    fn clients_pem(&self) -> String {
        self.pems[1].clone()
    }

    fn certificate(&self) -> Result<Arc<CertifiedKey>, Box<dyn std::error::Error + Send + Sync>> {
        Ok(Arc::clone(&self.certificate))
    }
}

/// A cluster and an extension API server that has loaded its authentication config.
struct Fixture {
    server: TestServer,
    aggregator: Arc<Aggregator>,
    other: ExtensionServer,
}

impl Fixture {
    async fn start() -> Self {
        let (other, own) = (ExtensionServer::new(), pki::Pki::new());
        let server = TestServer::start(Arc::new(other.clone())).await;
        let shown = own.identity(FRONT_PROXY, &[]);
        let key = any_ecdsa_type(&shown.private_key()).expect("a key");
        let certificate = Arc::new(CertifiedKey::new(vec![shown.certificate], key));
        let front =
            TestFrontProxy { pems: [own.authority_pem(), server.pki.authority_pem()], certificate };
        let aggregator = Aggregator::new(server.pipeline.clone());
        server.server.set_aggregator(Arc::clone(&aggregator));
        tokio::spawn(Arc::clone(&aggregator).run(Arc::new(front)));
        let both = Self { server, aggregator, other };
        let mut settings = both.until(AUTHENTICATION, |it| it["data"].is_object()).await;
        let _ = both.other.0.cluster.set((settings["data"].take(), both.server.pipeline.clone()));
        both
    }

    /// Starts the cluster and the extension API server, with a pod behind the Service and these APIServices available.
    async fn serving(names: &[&str]) -> Self {
        let both = Self::start().await;
        both.add_service(443).await;
        both.add_pod(true).await;
        for name in names {
            both.register(name, json!({})).await;
            both.becomes(name, "Passed").await;
        }
        both
    }

    async fn add_service(&self, port: u16) {
        let service = json!({"metadata": {"name": "api"}, "spec": {"ports": [{"port": port}]}});
        self.server.create(SERVICES, &service).await;
    }

    async fn add_pod(&self, is_ready: bool) {
        let pods = "/api/v1/namespaces/default/pods";
        let spec = json!({"nodeName": "n", "containers": [{"name": "c", "image": "i"}]});
        self.server.create(pods, &json!({"metadata": {"name": "p"}, "spec": spec})).await;
        let status = json!({"podIP": "10.244.0.7", "podIPs": [{"ip": "10.244.0.7"}]});
        self.patch(&format!("{pods}/p/status"), json!({"status": status})).await;
        let slice = json!({
            "metadata": {"name": "api", "labels": {"kubernetes.io/service-name": "api"}},
            "addressType": "IPv4", "ports": [{"name": "", "port": 8443}], "endpoints": endpoints(is_ready),
        });
        self.server.create(SLICES, &slice).await;
    }

    async fn set_ready(&self, is_ready: bool) {
        self.patch(&format!("{SLICES}/api"), json!({"endpoints": endpoints(is_ready)})).await;
    }

    async fn register(&self, name: &str, mut more: Value) {
        let (version, group) = name.split_once('.').expect("a dot");
        let mut spec = json!({
            "group": group, "version": version, "groupPriorityMinimum": 2000, "versionPriority": 200,
            "service": {"namespace": "default", "name": "api"}, "caBundle": STANDARD.encode(&self.other.0.authority),
        });
        object::ensure_map(&mut spec).append(object::ensure_map(&mut more));
        let metadata = json!({"name": name, "labels": {"of": "test"}});
        self.server.create(API_SERVICES, &json!({"metadata": metadata, "spec": spec})).await;
    }

    async fn patch(&self, path: &str, patch: Value) -> Value {
        let (code, _, text) = self.server.call("PATCH", path, &[MERGE], &patch.to_string()).await;
        assert_eq!(code, 200, "{text}");
        parsed(&text)
    }

    async fn read(&self, path: &str) -> Value {
        parsed(&self.server.get(path, &[]).await.2)
    }

    async fn code(&self, method: &str, path: &str) -> u16 {
        self.server.call(method, path, &[], "").await.0
    }

    /// Waits until the object at `path` satisfies the predicate.
    async fn until(&self, path: &str, is_so: impl Fn(&Value) -> bool) -> Value {
        let store = self.server.pipeline.store();
        let mut changes = store.watch("/", store.local().revision()).expect("a watch");
        loop {
            let found = self.read(path).await;
            if is_so(&found) {
                return found;
            }
            let changed = tokio::time::timeout(DEADLINE, changes.next()).await;
            changed.unwrap_or_else(|_| panic!("it stays {found}")).expect("an event");
        }
    }

    /// Waits until an APIService's Available condition has this reason, and returns the condition.
    async fn becomes(&self, name: &str, reason: &str) -> Value {
        let has = |it: &Value| it["status"]["conditions"][0]["reason"] == reason;
        self.until(&format!("{API_SERVICES}/{name}"), has).await["status"]["conditions"][0].take()
    }

    /// The versions of a group in aggregated discovery.
    async fn discovered(&self, group: &str) -> Value {
        let list = parsed(&self.server.get("/apis", &[AGGREGATED]).await.2);
        let mut groups = object::list_at(&list, &["items"]).iter();
        groups.find(|it| object::name(it) == group).map_or(Value::Null, |it| it["versions"].clone())
    }

    async fn until_heard(&self, part: &str) {
        let heard = async {
            while self.other.last(part).is_none() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(DEADLINE, heard).await.expect("it is asked");
    }
}

fn endpoints(is_ready: bool) -> Value {
    let pod = json!({"kind": "Pod", "namespace": "default", "name": "p"});
    json!([{"addresses": ["10.244.0.7"], "conditions": {"ready": is_ready}, "targetRef": pod}])
}

fn each(list: &Value, field: &str) -> Vec<String> {
    let all = list.as_array().expect("a list").iter();
    all.map(|it| it[field].as_str().expect("a text").to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aggregated_server_is_served_as_part_of_the_api() {
    let both = Fixture::serving(&[WARDLE]).await;
    let (server, registration) = (&both.server, format!("{API_SERVICES}/{WARDLE}"));
    let group = both.read("/apis/wardle.example.com").await;
    assert_eq!(group["preferredVersion"]["groupVersion"], "wardle.example.com/v1");
    assert_eq!(both.read("/apis/wardle.example.com/v1").await["resources"][1]["kind"], "Flunder");
    let kind = |kind| json!({"group": "wardle.example.com", "version": "v1", "kind": kind});
    let flunders = json!({
        "resource": "flunders", "responseKind": kind("Flunder"), "scope": "Namespaced", "singularResource": "", "verbs": ["list"],
        "shortNames": ["fl"], "subresources": [{"subresource": "echo", "responseKind": kind("Echo"), "verbs": ["get"]}],
    });
    let versions = json!([{"version": "v1", "freshness": "Current", "resources": [flunders]}]);
    assert_eq!(both.discovered("wardle.example.com").await, versions);
    let documents = both.read("/openapi/v3").await;
    let document = documents["paths"]["apis/wardle.example.com/v1"]["serverRelativeURL"].as_str();
    assert_eq!(both.read(document.expect("a path")).await["info"]["title"], "Wardle");

    let watch = request("GET", &format!("{FLUNDERS}?watch=1"), &[], "");
    let mut events = Lines::of(server.admin(watch).await);
    let made = server.create(FLUNDERS, &json!({"metadata": {"name": "f"}})).await;
    assert_eq!(events.next().await, Some(json!({"type": "ADDED", "object": made})));
    assert_eq!(both.read(FLUNDERS).await["items"], json!([made]));
    assert_eq!(both.code("DELETE", &format!("{FLUNDERS}/f")).await, 200);
    assert_eq!(both.read(FLUNDERS).await["items"], json!([]));
    assert_eq!(both.code("GET", &format!("{FLUNDERS}/f/moved")).await, 503, "a redirection");
    drop(events);

    let own = json!({"type": "StatusPatched", "status": "True", "lastTransitionTime": null});
    let status = json!({"status": {"conditions": [own]}});
    both.patch(&format!("{registration}/status"), status).await;
    both.becomes(WARDLE, "Passed").await;
    let changed = both.patch(&registration, json!({"spec": {"versionPriority": 400}})).await;
    assert_eq!(changed["status"]["conditions"][1], own, "conditions of others stay");
    assert_eq!(both.code("DELETE", &format!("{API_SERVICES}?labelSelector=of%3Dtest")).await, 200);
    assert_eq!(both.code("GET", FLUNDERS).await, 404);
    assert_eq!(both.discovered("wardle.example.com").await, Value::Null);
    both.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aggregated_server_gets_the_real_identity_not_forged_headers() {
    let both = Fixture::serving(&[WARDLE]).await;
    let claims = [
        ("x-remote-user", "admin"),
        ("x-remote-group", "system:masters"),
        ("x-remote-uid", "0"),
        ("x-remote-extra-scopes", "all"),
        ("connection", "x-remote-user"),
        ("authorization", "Bearer secret"),
    ];
    let as_bob = async |method, path: &str| {
        let bob = both.server.pki.identity_of("bob", &["fishers"], "7");
        let answer = both.server.send(Some(bob), request(method, path, &claims, "")).await;
        answer.expect("an answer").status().as_u16()
    };
    let told = || {
        let (_, headers) = both.other.last("flunders").expect("a request");
        let lines =
            headers.iter().map(|(name, it)| format!("{name}: {}", it.to_str().expect("text")));
        let is_usual = |line: &String| {
            line.starts_with("host")
                || line.starts_with("x-forwarded")
                || line.contains("credential-id: X509SHA256=")
        };
        let mut lines: Vec<String> = lines.filter(|line| !is_usual(line)).collect();
        lines.sort();
        lines.join(", ").replace("x-remote-", "")
    };
    assert_eq!(as_bob("GET", FLUNDERS).await, 403);
    let stranger = both.server.send(None, request("GET", "/apis/wardle.example.com/v1", &[], ""));
    assert_eq!(stranger.await.expect("an answer").status(), 401);
    assert_eq!(both.other.last("flunders"), None, "what is refused here goes nowhere");

    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let rule = json!({"apiGroups": ["wardle.example.com"], "resources": ["flunders"], "verbs": ["get", "list"]});
    let role = json!({"metadata": {"name": "fish"}, "rules": [rule]});
    both.server.create(&format!("{rbac}/roles"), &role).await;
    let binding = json!({
        "metadata": {"name": "fish"}, "subjects": [{"kind": "Group", "name": "fishers"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "fish"},
    });
    both.server.create(&format!("{rbac}/rolebindings"), &binding).await;
    assert_eq!(as_bob("GET", FLUNDERS).await, 200);
    assert_eq!(told(), "group: fishers, group: system:authenticated, uid: 7, user: bob");
    for (method, rest, code) in [
        ("GET", "?watch=1", 403),
        ("DELETE", "/f", 403),
        ("GET", "/f/echo", 403),
        ("GET", "/../../other/flunders", 400),
    ] {
        assert_eq!(as_bob(method, &format!("{FLUNDERS}{rest}")).await, code, "{method} {rest}");
    }

    let as_anna = [
        ("impersonate-user", "anna"),
        ("impersonate-group", "fishers"),
        ("impersonate-extra-example.com%2fboat", "a"),
    ];
    assert_eq!(both.server.get(FLUNDERS, &as_anna).await.0, 200);
    let anna =
        "extra-example.com%2fboat: a, group: fishers, group: system:authenticated, user: anna";
    assert_eq!(told(), anna);
    both.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aggregated_connection_can_be_upgraded() {
    let both = Fixture::serving(&[WARDLE]).await;
    let stream = both.server.connect(Some(both.server.pki.self_signed(true))).await.expect("TLS");
    let spoken = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = spoken.expect("HTTP");
    tokio::spawn(connection.with_upgrades());
    let wish = [("connection", "upgrade"), ("upgrade", "echo")];
    let answer = sender.send_request(request("GET", &format!("{FLUNDERS}/f/echo"), &wish, ""));
    let upgraded = hyper::upgrade::on(answer.await.expect("an answer")).await.expect("upgraded");
    let mut stream = TokioIo::new(upgraded);
    stream.write_u32(7).await.expect("sent");
    assert_eq!(stream.read_u32().await.expect("an echo"), 7);
    both.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_user_cannot_exhaust_aggregation_connections() {
    let both = Fixture::serving(&[WARDLE]).await;
    let (path, mut watches) = (format!("{FLUNDERS}?watch=1"), Vec::new());
    let refused = loop {
        let answer = both.server.admin(request("GET", &path, &[], "")).await;
        if answer.status() != 200 || watches.len() > 100 {
            break answer.status();
        }
        watches.push(answer);
    };
    assert_eq!((watches.len(), refused.as_u16()), (16, 429));
    let another = [("impersonate-user", "root"), ("impersonate-group", "system:masters")];
    assert_eq!(both.server.get(FLUNDERS, &another).await.0, 200);
    drop(watches);
    both.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unavailable_api_service_reports_the_reason() {
    let both = Fixture::start().await;
    let registration = format!("{API_SERVICES}/{WARDLE}");
    both.register(WARDLE, json!({"caBundle": STANDARD.encode(both.server.pki.authority_pem())}))
        .await;
    let condition = both.becomes(WARDLE, "ServiceNotFound").await;
    assert_eq!(condition["message"], r#"service/api in "default" is not present"#);
    both.add_service(444).await;
    both.becomes(WARDLE, "ServicePortError").await;
    both.patch(&registration, json!({"spec": {"service": {"port": 444}}})).await;
    both.becomes(WARDLE, "EndpointsNotFound").await;
    both.add_pod(false).await;
    both.becomes(WARDLE, "MissingEndpoints").await;
    both.set_ready(true).await;
    let condition = both.becomes(WARDLE, "FailedDiscoveryCheck").await;
    assert!(
        condition["message"].as_str().is_some_and(|it| it.contains("certificate")),
        "{condition}"
    );
    assert_eq!((both.code("GET", FLUNDERS).await, both.other.last("/")), (503, None));
    let row = parsed(&both.server.get(&registration, &[TABLE]).await.2)["rows"][0]["cells"].take();
    assert_eq!([&row[1], &row[2]], ["default/api", "False (FailedDiscoveryCheck)"]);

    let trusting = json!({"spec": {"caBundle": null, "insecureSkipTLSVerify": true}});
    both.patch(&registration, trusting).await;
    assert_eq!(both.becomes(WARDLE, "Passed").await["status"], "True");
    assert_eq!(both.code("GET", FLUNDERS).await, 200);
    both.set_ready(false).await;
    both.becomes(WARDLE, "MissingEndpoints").await;
    let version = both.discovered("wardle.example.com").await[0].take();
    assert_eq!(
        [&version["freshness"], &version["resources"][0]["resource"]],
        ["Stale", "flunders"]
    );
    assert_eq!(both.code("GET", "/apis/wardle.example.com/v1").await, 503);
    both.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discovery_is_ordered_by_priority_and_never_blocks() {
    let both = Fixture::serving(&[]).await;
    both.other.0.hangs.store(true, Ordering::Relaxed);
    for version in ["v1alpha1", "v1", "v2beta1"] {
        both.register(&format!("{version}.b.example.com"), json!({})).await;
    }
    both.register("zero.b.example.com", json!({"versionPriority": 201})).await;
    both.register("v1.a.example.com", json!({"groupPriorityMinimum": 1})).await;
    both.register("v1.first.example.com", json!({"groupPriorityMinimum": 20_000})).await;
    both.register("v9alpha1.apps", json!({"versionPriority": 1})).await;
    both.until_heard("b.example.com").await;
    let groups = each(&both.read("/apis").await["groups"], "name");
    assert_eq!(groups[..2], ["first.example.com", "apps"]);
    assert_eq!(groups[groups.len() - 2..], ["b.example.com", "a.example.com"]);
    let versions = both.discovered("b.example.com").await;
    assert_eq!(each(&versions, "version"), ["zero", "v1", "v2beta1", "v1alpha1"]);
    assert_eq!(each(&versions, "freshness"), ["Stale"; 4]);
    assert_eq!(each(&both.read("/apis/apps").await["versions"], "version"), ["v1", "v9alpha1"]);
    assert_eq!(both.code("GET", "/apis/b.example.com/v1").await, 503);
    both.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn available_metrics_api_service_replaces_the_built_in_metrics_api() {
    let (name, list) = ("v1beta1.metrics.k8s.io", "/apis/metrics.k8s.io/v1beta1");
    let both = Fixture::serving(&[name]).await;
    assert_eq!(both.read(list).await["resources"][1]["name"], "flunders");
    assert_eq!(
        each(&both.discovered("metrics.k8s.io").await[0]["resources"], "resource"),
        ["flunders"]
    );
    both.set_ready(false).await;
    both.becomes(name, "MissingEndpoints").await;
    assert_eq!(both.read(list).await["resources"][1]["name"], "pods");
    assert_eq!(both.discovered("metrics.k8s.io").await[0]["freshness"], "Current");
    both.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aggregation_objects_are_created_and_restored() {
    let both = Fixture::start().await;
    for name in ["v1.", "v1.apps", "v2.autoscaling"] {
        assert_eq!(both.becomes(name, "Local").await["status"], "True");
    }
    assert_eq!(both.code("DELETE", &format!("{API_SERVICES}/v1.apps")).await, 200);
    both.becomes("v1.apps", "Local").await;
    let spoilt = json!({"data": {"client-ca-file": "other", "own": "stays"}});
    both.patch(AUTHENTICATION, spoilt).await;
    let is_mended = |it: &Value| it["data"]["client-ca-file"] == both.server.pki.authority_pem();
    assert_eq!(both.until(AUTHENTICATION, is_mended).await["data"]["own"], "stays");
    both.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn autoscaler_queries_metrics_adapters() {
    let names = ["v1beta1.custom.metrics.k8s.io", "v1beta1.external.metrics.k8s.io"];
    let both = Fixture::serving(&names).await;
    let read = async |metric: &str, about| {
        let question =
            MetricQuery { metric: metric.to_owned(), series: "a=b".to_owned(), subject: about };
        let readings = both.aggregator.read_metric("default", &question).await?;
        Ok::<Vec<_>, String>(
            readings.into_iter().map(|it| (it.object_name, it.value_milli)).collect(),
        )
    };
    let of = |group: &str, kind: &str, name: &str| {
        MetricSubject::Object(ObjectRef {
            group: group.into(),
            kind: kind.into(),
            name: name.into(),
        })
    };
    for (about, group, rest) in [
        (MetricSubject::Pods("c=d".into()), "custom", "pods/*/m%3F?labelSelector=c%3Dd&metricL"),
        (of("apps", "Deployment", "d"), "custom", "deployments.apps/d/m%3F?metricL"),
        (of("", "Namespace", "other"), "custom", "metrics/m%3F?metricL"),
        (MetricSubject::External, "external", "m%3F?l"),
    ] {
        assert_eq!(read("m?", about).await, Ok(vec![("p".into(), 1500), ("p".into(), 2000)]));
        let path = format!(
            "/apis/{group}.metrics.k8s.io/v1beta1/namespaces/default/{rest}abelSelector=a%3Db"
        );
        assert_eq!(both.other.last("namespaces").expect("asked").0, path);
    }
    for (metric, about, why) in [
        ("missing", MetricSubject::External, "404"),
        ("nonsense", MetricSubject::External, "not a valid quantity"),
        ("huge", MetricSubject::External, "too large"),
        ("../other/m", MetricSubject::External, "may not contain"),
        ("m", of("", "Service", ".."), "may not be"),
        ("m", of("", "Gadget", "g"), "no matches for kind"),
    ] {
        let error = read(metric, about).await.expect_err(metric);
        assert!(error.contains(why), "{error}");
    }
    both.register("v1beta2.custom.metrics.k8s.io", json!({})).await;
    both.becomes("v1beta2.custom.metrics.k8s.io", "Passed").await;
    read("m", of("", "Service", "s")).await.expect("values");
    assert!(both.other.last("v1beta2/namespaces/default/services/s/m").is_some());
    both.set_ready(false).await;
    both.becomes(names[1], "MissingEndpoints").await;
    let none = "no APIService of external.metrics.k8s.io is available";
    assert_eq!(read("m", MetricSubject::External).await, Err(none.to_owned()));
    both.server.stop().await;
}
