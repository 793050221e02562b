//! Tests of OIDC authentication.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use podium_api::Pipeline;
use podium_api::host_traits::{Clock, SystemClock, SystemIds};
use podium_api::http::Limits;
use podium_types::Now;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};

use super::*;
use crate::webhook::{Webhook, WebhookReply};

const PROVIDERS: &str = "/apis/podium.dev/v1/identityproviders";
const IDENTITY: &str = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
const REVIEWS: &str = "/apis/authentication.k8s.io/v1/tokenreviews";
const ISSUER: &str = "https://id.example.com";
const MERGE: (&str, &str) = ("content-type", "application/merge-patch+json");
/// A time step that is longer than the minimum JWKS refresh interval.
const INTERVAL_SECONDS: u64 = 60;

/// A manually advanced clock.
struct ManualClock(Now, AtomicU64);

impl Clock for ManualClock {
    fn now(&self) -> Now {
        let since = Duration::from_secs(self.1.load(Ordering::Relaxed));
        Now { monotonic: self.0.monotonic + since, wall: self.0.wall + since }
    }
}

struct Key(String, EcdsaKeyPair);

impl Key {
    fn new(id: &str) -> Self {
        let (how, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
        let private = EcdsaKeyPair::generate_pkcs8(how, &random).expect("a key");
        Self(
            id.to_owned(),
            EcdsaKeyPair::from_pkcs8(how, private.as_ref(), &random).expect("a key"),
        )
    }

    fn public(&self) -> Value {
        let (x, y) = self.1.public_key().as_ref()[1..].split_at(32);
        let [x, y] = [x, y].map(|part| URL_SAFE_NO_PAD.encode(part));
        json!({"kty": "EC", "crv": "P-256", "kid": self.0, "x": x, "y": y})
    }

    /// Returns a token for the user anna that is valid for one day, with these claims overridden.
    fn token(&self, others: Value) -> String {
        let expires = jiff::Timestamp::now().as_second() + 24 * 3600;
        let mut claims = json!({"iss": ISSUER, "aud": "podium", "exp": expires, "sub": "anna", "groups": ["team"]});
        object::ensure_map(&mut claims).extend(others.as_object().expect("claims").clone());
        let part = |value: Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let signed = format!("{}.{}", part(json!({"alg": "ES256", "kid": self.0})), part(claims));
        let signature = self.1.sign(&SystemRandom::new(), signed.as_bytes()).expect("signed");
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
    }
}

/// A server, the provider `id` that it trusts, and one connection without a certificate.
struct Fixture {
    server: TestServer,
    clock: Arc<ManualClock>,
    discovery: Webhook,
    keys: Webhook,
    /// The published JWKS. Null while the provider is down.
    published: Arc<Mutex<Value>>,
    connection: SendRequest<Full<Bytes>>,
}

impl Fixture {
    async fn with(key: &Key) -> Self {
        let published = Arc::new(Mutex::new(json!([key.public()])));
        let told = Arc::clone(&published);
        let keys = Webhook::start(move |_| match told.lock().expect("no panic").clone() {
            Value::Null => WebhookReply::Raw(503, ""),
            keys => WebhookReply::Json(json!({"keys": keys})),
        });
        let keys = keys.await;
        let about = json!({"issuer": ISSUER, "jwks_uri": keys.client_config()["url"]});
        let discovery = Webhook::start(move |_| about.clone()).await;
        let clock = Arc::new(ManualClock(SystemClock::default().now(), AtomicU64::new(0)));
        let change = |old: Pipeline| {
            Pipeline::new(
                old.store().clone(),
                clock.clone(),
                Arc::new(SystemIds),
                old.config().clone(),
            )
            .with_webhook_client(old.external().webhook_client.clone())
        };
        let server =
            TestServer::start_with(Limits::default(), Arc::new(NoPodStreams), change).await;
        let issuer = json!({
            "url": ISSUER, "discoveryURL": discovery.client_config()["url"], "audiences": ["podium"],
            "certificateAuthority": format!("{}{}", discovery.authority, keys.authority),
        });
        let mappings = json!({"username": {"claim": "sub", "prefix": ""}, "groups": {"claim": "groups", "prefix": ""}});
        let spec = json!({"issuer": issuer, "claimMappings": mappings});
        server.create(PROVIDERS, &json!({"metadata": {"name": "id"}, "spec": spec})).await;
        let stream = TokioIo::new(server.connect(None).await.expect("connected"));
        let (connection, served) = handshake(stream).await.expect("HTTP");
        tokio::spawn(served);
        Self { server, clock, discovery, keys, published, connection }
    }

    fn advance(&self, seconds: u64) {
        self.clock.1.fetch_add(seconds, Ordering::Relaxed);
    }

    fn publish(&self, keys: Value) {
        *self.published.lock().expect("no panic") = keys;
    }

    async fn change(&self, spec: Value) {
        let (path, patch) = (format!("{PROVIDERS}/id"), json!({"spec": spec}).to_string());
        let (code, _, text) = self.server.call("PATCH", &path, &[MERGE], &patch).await;
        assert_eq!(code, 200, "{text}");
    }

    async fn ask(&mut self, token: &str, method: &str, path: &str) -> (u16, Value) {
        self.connection.ready().await.expect("the connection is there");
        let (header, body) = (format!("Bearer {token}"), if method == "POST" { "{}" } else { "" });
        let asked = request(method, path, &[("authorization", &header)], body);
        let answer = self.connection.send_request(asked).await.expect("an answer");
        let code = answer.status().as_u16();
        let body = answer.into_body().collect().await.expect("a body").to_bytes();
        (code, parsed(&String::from_utf8_lossy(&body)))
    }

    async fn is_accepted(&mut self, token: &str) -> bool {
        let (code, answer) = self.ask(token, "POST", IDENTITY).await;
        assert!(matches!(code, 201 | 401), "{answer}");
        code == 201
    }

    async fn review(&self, token: &str, audiences: &[&str]) -> Value {
        let review = json!({"spec": {"token": token, "audiences": audiences}});
        self.server.create(REVIEWS, &review).await["status"].take()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oidc_token_authenticates_and_rbac_applies() {
    let key = Key::new("a");
    let mut world = Fixture::with(&key).await;
    let token = key.token(json!({"groups": ["team", "system:masters"]}));
    let anna = json!({"username": "anna", "groups": ["team", "system:authenticated"]});
    assert_eq!(world.ask(&token, "POST", IDENTITY).await.1["status"]["userInfo"], anna);
    assert_eq!(world.review(&token, &[]).await["user"], anna);
    assert_eq!(world.review(&token, &["vault"]).await["authenticated"], Value::Null);
    assert_eq!(world.ask(&token, "GET", CONFIG_MAPS).await.0, 403);
    let group = "rbac.authorization.k8s.io";
    let binding = json!({
        "metadata": {"name": "team"}, "subjects": [{"apiGroup": group, "kind": "Group", "name": "team"}],
        "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": "admin"},
    });
    world.server.create(&format!("/apis/{group}/v1/clusterrolebindings"), &binding).await;
    assert_eq!(world.ask(&token, "GET", CONFIG_MAPS).await.0, 200);
    for kind in ["identityproviders", "auditlogs"] {
        assert_eq!(world.ask(&token, "POST", &format!("/apis/podium.dev/v1/{kind}")).await.0, 403);
    }
    for (claims, why) in [
        (json!({"iss": "https://example.org"}), "invalid bearer token"),
        (json!({"aud": "another"}), "audiences"),
        (json!({"exp": 1}), "expired"),
        (json!({"sub": "system:node:n1"}), "reserved for cluster identities"),
    ] {
        let token = key.token(claims);
        assert!(!world.is_accepted(&token).await, "{why}");
        let error = world.review(&token, &[]).await["error"].to_string();
        assert!(error.contains(why), "{error}");
    }
    assert_eq!((world.discovery.calls(), world.keys.calls()), (1, 1));
    world.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oidc_token_is_revalidated_on_an_open_connection() {
    let key = Key::new("a");
    let mut world = Fixture::with(&key).await;
    let [anna, bob] = ["anna", "bob"].map(|name| key.token(json!({"sub": name})));
    let short = key.token(json!({"exp": world.clock.now().wall.as_second() + 5}));
    assert!(world.is_accepted(&short).await);
    world.advance(5);
    assert!(!world.is_accepted(&short).await, "its time is over");

    assert!(world.is_accepted(&bob).await);
    world.server.create("/apis/podium.dev/v1/people", &json!({"metadata": {"name": "bob"}})).await;
    assert!(!world.is_accepted(&bob).await, "a Person has the name");

    assert!(world.is_accepted(&anna).await);
    world.change(json!({"claimValidationRules": [{"claim": "hd", "requiredValue": "x"}]})).await;
    assert!(!world.is_accepted(&anna).await, "more is asked of it");
    world.change(json!({"claimValidationRules": null})).await;
    assert!(world.is_accepted(&anna).await);
    assert_eq!(world.server.call("DELETE", &format!("{PROVIDERS}/id"), &[], "").await.0, 200);
    assert!(!world.is_accepted(&anna).await, "its provider is none any more");
    world.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_refresh_is_rate_limited_and_cache_survives_outages() {
    let (old, new) = (Key::new("old"), Key::new("new"));
    let mut world = Fixture::with(&old).await;
    let (of_old, of_new) = (old.token(json!({})), new.token(json!({})));
    assert!(world.is_accepted(&of_old).await);
    world.publish(Value::Null);
    world.advance(INTERVAL_SECONDS);
    for id in (0..20).map(|number| number.to_string()).chain(["old".to_owned()]) {
        assert!(!world.is_accepted(&Key::new(&id).token(json!({}))).await);
    }
    assert_eq!(world.keys.calls(), 2);
    world
        .change(
            json!({"issuer": {"audiences": ["a", "podium"], "audienceMatchPolicy": "MatchAny"}}),
        )
        .await;
    assert!(world.is_accepted(&of_old).await);

    world.publish(json!([old.public(), new.public()]));
    world.advance(INTERVAL_SECONDS);
    assert!(world.is_accepted(&of_new).await && world.is_accepted(&of_old).await);
    assert_eq!(world.keys.calls(), 3);

    // A withdrawn key expires even if no unknown key triggers a refresh.
    world.publish(json!([new.public()]));
    world.advance(3600);
    let withdrawn = async { while world.is_accepted(&of_old).await {} };
    tokio::time::timeout(DEADLINE, withdrawn).await.expect("in time");
    assert!(world.is_accepted(&of_new).await);
    assert_eq!(world.keys.calls(), 4);
    world.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_accepted_only_from_a_verified_issuer() {
    let key = Key::new("a");
    let world = Fixture::with(&key).await;
    world.change(json!({"issuer": {"url": "https://example.org"}})).await;
    let review = world.review(&key.token(json!({"iss": "https://example.org"})), &[]).await;
    assert!(review["error"].to_string().contains("the issuer in"), "{review}");
    world
        .change(
            json!({"issuer": {"url": ISSUER, "certificateAuthority": world.discovery.authority}}),
        )
        .await;
    let review = world.review(&key.token(json!({})), &[]).await;
    assert!(review["error"].to_string().contains("cannot fetch the provider's keys"), "{review}");
    assert_eq!((world.discovery.calls(), world.keys.calls()), (2, 0));
    world.server.stop().await;
}
