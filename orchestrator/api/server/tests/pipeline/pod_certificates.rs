//! Tests of creating, reading and signing PodCertificateRequests.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_types::GroupResource;
use rcgen::{CertificateParams, KeyPair};

use super::certificates::OneDomain;
use super::*;

const REQUESTS: GroupResource = resources::POD_CERTIFICATE_REQUESTS;

/// A cluster with pod `p` on n1, which requests certificates from two signers, and pod `q` on n2.
struct Scenario {
    world: Fixture,
    key: KeyPair,
    /// The spec of a valid request for `p`.
    spec: Value,
    /// The UIDs of pod `q` and of the ServiceAccount `other`.
    others: [String; 2],
}

impl Scenario {
    async fn new() -> Self {
        let world = Fixture::new().await;
        let uid = async |resource, object| {
            object::uid(&world.create(resource, object).await.expect("made").object).to_owned()
        };
        let account = |name: &str| json!({"metadata": {"name": name, "namespace": "default"}});
        let on = |name: &str, node: &str| {
            let sources = ["com", "org"].map(|end| {
                json!({"podCertificate": {"signerName": format!("example.{end}/a"), "keyType": "ED25519", "keyPath": end}})
            });
            let mut pod = pod(name);
            pod["spec"]["nodeName"] = json!(node);
            pod["spec"]["volumes"] = json!([{"name": "v", "projected": {"sources": sources}}]);
            pod
        };
        let node = uid(resources::NODES, json!({"metadata": {"name": "n1"}})).await;
        let default = uid(resources::SERVICE_ACCOUNTS, account("default")).await;
        let other = uid(resources::SERVICE_ACCOUNTS, account("other")).await;
        let p = uid(resources::PODS, on("p", "n1")).await;
        let q = uid(resources::PODS, on("q", "n2")).await;
        let key = KeyPair::generate().expect("a key");
        let request = CertificateParams::default().serialize_request(&key).expect("a request");
        let spec = json!({
            "signerName": "example.com/a", "stubPKCS10Request": STANDARD.encode(request.der()),
            "podName": "p", "podUID": p, "nodeName": "n1", "nodeUID": node,
            "serviceAccountName": "default", "serviceAccountUID": default,
        });
        Self { world, key, spec, others: [q, other] }
    }

    /// Creates the valid request with some fields overridden.
    async fn ask(&self, user: &User, name: &str, but: &Value) -> Result<(), Status> {
        let mut request = json!({"metadata": {"name": name}, "spec": self.spec});
        for (field, value) in but.as_object().into_iter().flatten() {
            request["spec"][field] = value.clone();
        }
        let (all, options) = (self.world.all(&REQUESTS, "default"), WriteOptions::default());
        self.world.pipeline.create(user, &all, request.into(), &options).await.map(drop)
    }
}

fn request_key(name: &str) -> ObjectKey {
    ObjectKey::new(REQUESTS, "default", name)
}

/// Returns the status of a request that was issued a certificate for this key, valid from 10:00 to 11:00.
fn issued(key: &KeyPair) -> Value {
    let hour = |hour: u64| rcgen::date_time_ymd(2026, 11, 21) + Duration::from_secs(hour * 3600);
    let mut params = CertificateParams::default();
    (params.not_before, params.not_after) = (hour(10), hour(11));
    json!({"status": {
        "conditions": [{"type": "Issued", "status": "True", "reason": "So", "lastTransitionTime": "2026-11-21T10:00:00Z"}],
        "certificateChain": params.self_signed(key).expect("a certificate").pem(),
        "notBefore": "2026-11-21T10:00:00Z", "beginRefreshAt": "2026-11-21T10:40:00Z", "notAfter": "2026-11-21T11:00:00Z",
    }})
}

#[test]
fn only_the_pods_node_may_request_its_certificate_and_only_with_correct_fields() {
    block_on(async {
        let scene = Scenario::new().await;
        let (node, [q, other]) = (User::node("n1", None), &scene.others);
        scene.ask(&node, "worker", &Value::Null).await.expect("its own pod");
        scene.ask(&User::system("node:n1"), "voter", &Value::Null).await.expect("its own pod");
        for user in [User::node("n2", None), User::system("node:n2"), User::admin()] {
            let (code, _, message) = error_of(scene.ask(&user, "r", &Value::Null).await);
            assert_eq!((code, message.contains("spec.nodeName: ")), (403, true), "{message}");
        }
        let mut forged = STANDARD.decode(scene.spec["stubPKCS10Request"].as_str().expect("text"));
        *forged.as_mut().expect("base64").last_mut().expect("a signature") ^= 1;
        let forged = STANDARD.encode(forged.expect("base64"));
        for (but, refusal, field) in [
            (json!({"nodeUID": "x"}), 403, "nodeUID"),
            (json!({"podUID": q}), 403, "podUID"),
            (json!({"podName": "q", "podUID": q}), 403, "podName"),
            (
                json!({"serviceAccountName": "other", "serviceAccountUID": other}),
                403,
                "serviceAccountName",
            ),
            (json!({"serviceAccountUID": other}), 403, "serviceAccountUID"),
            (json!({"signerName": "example.com/b"}), 403, "signerName"),
            (json!({"stubPKCS10Request": forged}), 422, "stubPKCS10Request"),
        ] {
            let (code, _, message) = error_of(scene.ask(&node, "r", &but).await);
            let names_it = message.contains(&format!("spec.{field}: "));
            assert_eq!((code, names_it), (refusal, true), "{message}");
        }
    });
}

#[test]
fn node_reads_its_own_requests_and_cannot_sign_them() {
    block_on(async {
        let scene = Scenario::new().await;
        let (n1, n2) = (User::node("n1", None), User::node("n2", None));
        scene.ask(&n1, "r", &Value::Null).await.expect("made");
        let (pipeline, key) = (&scene.world.pipeline, request_key("r"));
        let target = pipeline.target(&key).expect("served");
        let field_selector = "spec.nodeName=n1".to_owned();
        let chosen = ListOptions { field_selector, ..ListOptions::default() };
        for (node, may) in [(&n1, true), (&n2, false)] {
            assert_eq!(pipeline.get(node, &target, &ReadOptions::default()).await.is_ok(), may);
            let listed = pipeline.list(node, &scene.world.all(&REQUESTS, ""), &chosen).await;
            assert_eq!(listed.is_ok_and(|list| list.items.len() == 1), may);
        }
        let status = target.part("status").expect("a part");
        let patch = Patch::merge(issued(&scene.key)).expect("a patch");
        let answered = pipeline.patch(&n1, &status, &patch, &WriteOptions::default()).await;
        assert_eq!(error_of(answered).0, 403);
    });
}

#[test]
fn signer_issues_certificates_only_for_its_own_requests_and_the_requested_key() {
    block_on(async {
        let scene = Scenario::new().await;
        let node = User::node("n1", None);
        for (name, end) in [("ours", "com"), ("late", "com"), ("theirs", "org")] {
            let signer = json!({"signerName": format!("example.{end}/a")});
            scene.ask(&node, name, &signer).await.expect("made");
        }
        let pipeline = scene.world.pipeline.clone().with_authorizer(Arc::new(OneDomain));
        let answer = async |name: &str, patch: Value| {
            let key = request_key(name);
            let target = pipeline.target(&key)?.part("status")?;
            let (bob, patch) = (User::authenticated("bob", []), Patch::merge(patch).expect("one"));
            pipeline.patch(&bob, &target, &patch, &WriteOptions::default()).await
        };
        let good = issued(&scene.key);
        let but = |field: &str, value: &str| {
            let mut status = good.clone();
            status["status"][field] = json!(value);
            status
        };
        for (name, status, refusal, why) in [
            ("theirs", good.clone(), 403, "not permitted to sign"),
            (
                "ours",
                issued(&KeyPair::generate().expect("a key")),
                422,
                "does not match the request's public key",
            ),
            ("ours", but("certificateChain", "words"), 422, "must hold a certificate"),
            ("ours", but("notAfter", "2026-11-21T12:00:00Z"), 422, "status.notAfter: "),
        ] {
            let (code, _, message) = error_of(answer(name, status).await);
            assert_eq!((code, message.contains(why)), (refusal, true), "{message}");
        }
        answer("ours", good.clone()).await.expect("issued");
        scene.world.clock.advance(301);
        let (_, _, message) = error_of(answer("late", good).await);
        assert!(message.ends_with("must be within 300 seconds of now"), "{message}");
        let label = json!({"metadata": {"labels": {"a": "b"}}});
        scene.world.merge(&request_key("ours"), "", label).await.expect("it is not judged again");
    });
}
