//! Namespace isolation tests: a viewer of one namespace sees nothing of another. They are driven by discovery, so new kinds are covered
//! automatically.

use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use podium_store::{Operation, Transaction, TransactionId};
use podium_types::{GroupResource, ObjectKey, canonical};

use super::crds::{DEFINITIONS, gadget};
use super::*;

/// Canary value that unauthorized users must never see.
const SECRET: &str = "the-secret-of-theirs";
const WEBSOCKET: &[(&str, &str)] = &[
    ("connection", "upgrade"),
    ("upgrade", "websocket"),
    ("sec-websocket-version", "13"),
    ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
    ("sec-websocket-protocol", "v5.channel.k8s.io"),
];
const SPDY: &[(&str, &str)] = &[("connection", "upgrade"), ("upgrade", "SPDY/3.1")];
/// Self-reviews, which every user may create.
const ABOUT_ONESELF: [&str; 3] =
    ["selfsubjectaccessreviews", "selfsubjectreviews", "selfsubjectrulesreviews"];
/// Subresources that a namespace's viewer may read.
const HARMLESS_PARTS: [&str; 3] = ["log", "scale", "status"];

/// A client that reuses one connection while it stays open.
struct Caller<'a> {
    server: &'a TestServer,
    name: Option<&'static str>,
    sender: Option<SendRequest<Full<Bytes>>>,
}

impl<'a> Caller<'a> {
    fn new(server: &'a TestServer, name: Option<&'static str>) -> Self {
        Self { server, name, sender: None }
    }

    async fn ask(&mut self, method: &str, path: &str, headers: &[(&str, &str)]) -> (u16, String) {
        let body = if method == "GET" { "" } else { "{}" };
        let mut headers = headers.to_vec();
        if method == "PATCH" {
            headers.push(("content-type", "application/merge-patch+json"));
        }
        let mut known = self.sender.take();
        let is_open = match &mut known {
            Some(sender) => sender.ready().await.is_ok(),
            None => false,
        };
        let mut sender = match known.filter(|_| is_open) {
            Some(sender) => sender,
            None => self.connect().await,
        };
        let answer = sender.send_request(request(method, path, &headers, body)).await;
        let answer = answer.unwrap_or_else(|error| panic!("{method} {path}: {error}"));
        let code = answer.status().as_u16();
        assert_ne!(code, 101, "{method} {path} is a stream");
        let bytes = tokio::time::timeout(DEADLINE, answer.into_body().collect()).await;
        let bytes = bytes.expect("an end").expect("a whole body").to_bytes();
        self.sender = Some(sender);
        (code, String::from_utf8_lossy(&bytes).into_owned())
    }

    async fn connect(&self) -> SendRequest<Full<Bytes>> {
        let pki = &self.server.pki;
        let identity =
            self.name.map_or_else(|| pki.self_signed(true), |name| pki.identity(name, &[]));
        let stream = self.server.connect(Some(identity)).await.expect("a connection");
        let (sender, connection) = handshake(TokioIo::new(stream)).await.expect("HTTP");
        tokio::spawn(connection);
        sender
    }
}

/// A discovered resource or subresource.
struct DiscoveredResource {
    /// The path of the group version, such as `/apis/apps/v1`.
    base: String,
    /// The plural resource name, such as `deployments`.
    resource: String,
    /// The subresource, such as `scale`. Empty for the main resource.
    part: String,
    namespaced: bool,
    verbs: Vec<String>,
}

impl DiscoveredResource {
    /// Returns the collection path. An empty namespace means all namespaces.
    fn collection(&self, namespace: &str) -> String {
        let Self { base, resource, .. } = self;
        match namespace {
            "" => format!("{base}/{resource}"),
            namespace if self.namespaced => format!("{base}/namespaces/{namespace}/{resource}"),
            _ => format!("{base}/{resource}"),
        }
    }

    fn object(&self, namespace: &str) -> String {
        let name = if self.resource == "namespaces" { namespace } else { "canary" };
        let path = format!("{}/{name}", self.collection(namespace));
        if self.part.is_empty() { path } else { format!("{path}/{}", self.part) }
    }

    /// Returns the methods and paths that exercise a verb.
    fn requests(&self, verb: &str, namespace: &str) -> Vec<(&'static str, String)> {
        let (all, one) = (self.collection(namespace), self.object(namespace));
        // Without its namespace an object has no path.
        let named = match namespace {
            "" => format!("{all}?fieldSelector=metadata.name=canary&"),
            _ => format!("{one}?"),
        };
        match verb {
            "get" => vec![("GET", one)],
            "list" => vec![
                ("GET", all.clone()),
                ("GET", format!("{all}?resourceVersion=0&limit=1")),
                ("GET", format!("{all}?fieldSelector=metadata.name=canary")),
            ],
            "watch" => vec![
                ("GET", format!("{all}?watch=1&timeoutSeconds=1")),
                ("GET", format!("{named}watch=1&timeoutSeconds=1")),
                (
                    "GET",
                    format!(
                        "{all}?watch=1&timeoutSeconds=1&sendInitialEvents=true&allowWatchBookmarks=true&resourceVersionMatch=NotOlderThan"
                    ),
                ),
            ],
            "create" if self.part.is_empty() => vec![("POST", all)],
            "create" => vec![("POST", one.clone()), ("GET", one)],
            "update" => vec![("PUT", one)],
            "patch" => vec![("PATCH", one)],
            "delete" => vec![("DELETE", one)],
            "deletecollection" => vec![("DELETE", all)],
            other => panic!("discovery has a new verb: {other}"),
        }
    }
}

/// Returns all resources that the caller can discover.
async fn discover(caller: &mut Caller<'_>) -> Vec<DiscoveredResource> {
    let (code, groups) = caller.ask("GET", "/apis", &[]).await;
    assert_eq!(code, 200, "{groups}");
    let groups = parsed(&groups);
    let versions = groups["groups"].as_array().expect("groups").iter();
    let versions = versions.flat_map(|group| group["versions"].as_array().expect("versions"));
    let mut bases = vec!["/api/v1".to_owned()];
    bases.extend(
        versions.map(|it| format!("/apis/{}", it["groupVersion"].as_str().expect("a name"))),
    );
    let mut found = Vec::new();
    for base in bases {
        let (code, list) = caller.ask("GET", &base, &[]).await;
        assert_eq!(code, 200, "{base}");
        for row in parsed(&list)["resources"].as_array().expect("resources") {
            let name = row["name"].as_str().expect("a name");
            let (resource, part) = name.split_once('/').unwrap_or((name, ""));
            let verbs = row["verbs"].as_array().expect("verbs").iter();
            found.push(DiscoveredResource {
                base: base.clone(),
                resource: resource.to_owned(),
                part: part.to_owned(),
                namespaced: row["namespaced"] == true,
                verbs: verbs.map(|verb| verb.as_str().expect("a verb").to_owned()).collect(),
            });
        }
    }
    found
}

/// Creates one object of every namespaced and cluster-scoped kind, each containing `secret`.
async fn plant(server: &TestServer, namespace: &str, secret: &str) {
    let resources = server.pipeline.resources();
    let stored =
        resources.all().filter(|it| it.is_stored_form() && it.definition.review_kind.is_none());
    let operations = stored.filter(|it| *it.storage_resource() != namespaces()).map(|resource| {
        let place = if resource.namespaced() { namespace } else { "" };
        let object = json!({
            "apiVersion": resource.kind.api_version(), "kind": resource.kind.name,
            "metadata": {
                "name": "canary", "namespace": place, "uid": format!("{namespace}-canary"),
                "creationTimestamp": "2026-01-01T00:00:00Z", "annotations": {"note": secret},
            },
        });
        let key =
            ObjectKey::new(resource.storage_resource().clone(), place, "canary").storage_key();
        Operation::Put { key: key.into(), value: canonical::encode(&object).into() }
    });
    let (id, operations) = (TransactionId(u128::from(secret.len() as u64)), operations.collect());
    let transaction = Transaction { id, guards: Vec::new(), operations };
    server.pipeline.store().submit(transaction).await.expect("planted");
}

fn namespaces() -> GroupResource {
    podium_types::kind::resources::NAMESPACES
}

async fn prepared() -> TestServer {
    let server = server().await;
    server.create(DEFINITIONS, &gadget()).await;
    for name in ["mine", "theirs"] {
        let note = json!({"note": if name == "theirs" { SECRET } else { "" }});
        let namespace = json!({"metadata": {"name": name, "annotations": note}});
        server.create("/api/v1/namespaces", &namespace).await;
    }
    let binding = json!({
        "metadata": {"name": "vera"}, "roleRef": {"kind": "ClusterRole", "name": "view"},
        "subjects": [{"kind": "User", "name": "vera"}],
    });
    let bindings = "/apis/rbac.authorization.k8s.io/v1/namespaces/mine/rolebindings";
    server.create(bindings, &binding).await;
    plant(&server, "mine", "what-is-mine").await;
    plant(&server, "theirs", SECRET).await;
    server
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn viewer_sees_nothing_outside_its_namespace() {
    let server = prepared().await;
    let mut vera = Caller::new(&server, Some("vera"));
    let all = discover(&mut vera).await;
    assert!(all.iter().any(|it| it.resource == "gadgets"), "a kind that came later");
    let mut asked = 0;
    for found in all.iter().filter(|it| !ABOUT_ONESELF.contains(&it.resource.as_str())) {
        let places: &[&str] = if found.namespaced { &["theirs", ""] } else { &["theirs"] };
        for (verb, place) in
            found.verbs.iter().flat_map(|verb| places.iter().map(move |place| (verb, *place)))
        {
            let whole = ["list", "watch", "deletecollection"].contains(&verb.as_str());
            if place.is_empty() && !(whole && found.part.is_empty()) {
                continue;
            }
            for (method, path) in found.requests(verb, place) {
                let streams: &[&[(&str, &str)]] =
                    if found.part.is_empty() { &[&[]] } else { &[&[], WEBSOCKET, SPDY] };
                for headers in streams {
                    let (code, text) = vera.ask(method, &path, headers).await;
                    // A 405 for an unsupported method leaks nothing.
                    assert!(
                        [403, 405].contains(&code),
                        "{method} {path} for {verb}: {code} {text}"
                    );
                    assert!(!text.contains(SECRET), "{method} {path}: {text}");
                    asked += usize::from(code == 403);
                }
            }
        }
    }
    assert!(asked > 300, "{asked} requests were refused");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn viewer_reads_its_namespace_except_escalating_resources() {
    let server = prepared().await;
    let mut vera = Caller::new(&server, Some("vera"));
    let mut read = Vec::new();
    for found in discover(&mut vera).await.iter().filter(|it| it.namespaced) {
        let mut lists = false;
        for verb in &found.verbs {
            if lists && verb == "watch" {
                // A watch takes a second and returns the same data.
                continue;
            }
            for (method, path) in found.requests(verb, "mine") {
                let (code, text) = vera.ask(method, &path, &[]).await;
                assert!(!text.contains(SECRET), "{method} {path}: {text}");
                let reads = ["get", "list", "watch"].contains(&verb.as_str());
                let harmless =
                    found.part.is_empty() || HARMLESS_PARTS.contains(&found.part.as_str());
                if !(reads && harmless) {
                    assert!(
                        [403, 405].contains(&code),
                        "{method} {path} for {verb}: {code} {text}"
                    );
                } else if code == 200 && text.contains("what-is-mine") {
                    lists |= verb == "list";
                    read.push(found.resource.clone());
                }
            }
        }
    }
    for resource in ["secrets", "roles", "rolebindings", "gadgets"] {
        assert!(!read.contains(&resource.to_owned()), "{resource}");
    }
    for resource in ["pods", "configmaps", "services", "deployments", "events"] {
        assert!(read.contains(&resource.to_owned()), "{resource}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn path_tricks_cannot_escape_a_namespace() {
    let server = prepared().await;
    let mut vera = Caller::new(&server, Some("vera"));
    // Control: an administrator can see the canary.
    let mut admin = Caller::new(&server, None);
    let (code, text) = admin.ask("GET", "/api/v1/namespaces/theirs/pods/canary", &[]).await;
    assert!(code == 200 && text.contains(SECRET), "{text}");
    let after = |after: &str| {
        let token = json!({"v": "meta.k8s.io/v1", "rv": -1, "start": format!("{after}\0")});
        base64::Engine::encode(&base64::engine::general_purpose::URL_SAFE_NO_PAD, token.to_string())
    };
    let (up, begin) = (after("../theirs/"), after("a"));
    for path in [
        "/api/v1/namespaces/mine/pods?fieldSelector=metadata.namespace=theirs",
        "/api/v1/namespaces/mine/pods/..%2Ftheirs%2Fcanary",
        "/api/v1/namespaces/mine%2F..%2Ftheirs/pods",
        "/api/v1/namespaces/mine/../theirs/pods",
        "/api/v1/namespaces/mine%00/pods",
        "/api/v1/namespaces//theirs//pods",
        "/api/v1/namespaces/mine/namespaces/theirs/pods",
        "/api/v1/pods?fieldSelector=metadata.namespace=theirs",
        "/api/v1/pods?fieldSelector=metadata.name=canary",
        "/apis/events.k8s.io/v1/namespaces/theirs/events",
        &format!("/api/v1/namespaces/mine/pods?continue={up}"),
        &format!("/api/v1/namespaces/mine/pods?limit=1&continue={begin}"),
        "/",
        "/metrics",
        "/readyz/store",
    ] {
        let (code, text) = vera.ask("GET", path, &[]).await;
        assert!(!text.contains(SECRET), "{path}: {code} {text}");
    }
    for headers in [
        &[("impersonate-user", "admin"), ("impersonate-group", "system:masters")][..],
        &[("impersonate-user", "vera"), ("impersonate-group", "system:masters")],
    ] {
        let (code, text) = vera.ask("GET", "/api/v1/namespaces/theirs/pods", headers).await;
        assert_eq!(code, 403, "{text}");
    }
    server.stop().await;
}
