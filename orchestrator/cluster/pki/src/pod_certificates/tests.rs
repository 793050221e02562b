use std::sync::Arc;
use std::time::Duration;

use podium_api::client::LocalClient;
use podium_api::host_traits::{SystemClock, SystemIds};
use podium_api::pipeline::Config;
use podium_api::{Pipeline, bootstrap};
use podium_store::EphemeralStore;
use podium_types::time::print_time;
use podium_types::{GroupResource, from_value};

use super::*;

/// Sets up voter node n1, a pod on it and the pod's certificate projection.
async fn fixture(source: Value) -> (PodCertificates, PodRef, PodCertificateParams) {
    let (store, clock) = (Arc::new(EphemeralStore::default()), Arc::new(SystemClock::default()));
    let pipeline = Pipeline::new(store, clock, Arc::new(SystemIds), Config::default());
    bootstrap::ensure(&pipeline, &[[10, 0, 2, 15].into()], 6443).await.expect("first objects");
    let node =
        PodCertificates { client: Arc::new(LocalClient::new(pipeline, "n1")), node: "n1".into() };
    let make = async |resource: GroupResource, object: Value| {
        let key = object::key_of(resource.clone(), &object);
        node.client.call(Step::Create { resource, object }).await.expect("made");
        node.uid_of(key).await.expect("there")
    };
    make(resources::NODES, json!({"metadata": {"name": "n1"}})).await;
    let metadata = json!({"name": "web", "namespace": "default"});
    make(resources::SERVICE_ACCOUNTS, json!({"metadata": metadata})).await;
    let spec = json!({
        "nodeName": "n1", "serviceAccountName": "web", "containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "projected": {"sources": [{"podCertificate": source}]}}],
    });
    let uid = make(resources::PODS, json!({"metadata": metadata, "spec": spec})).await;
    let pod = PodRef { namespace: "default".into(), name: "web".into(), uid };
    let source = from_value(&source).expect("a source");
    (node, pod, PodCertificateParams { account: "web".into(), source })
}

fn key_of(filed: &SubmittedRequest) -> ObjectKey {
    ObjectKey::new(resources::POD_CERTIFICATE_REQUESTS, "default", &filed.name)
}

async fn set_status(
    node: &PodCertificates,
    filed: &SubmittedRequest,
    verdict: &str,
    mut status: Value,
) {
    status["conditions"] = json!([{
        "type": verdict, "status": "True", "reason": "Policy", "message": "as it is written",
        "lastTransitionTime": "2026-11-21T10:00:00Z",
    }]);
    let patch = json!({"status": status});
    let step = Step::Patch { key: key_of(filed), subresource: Some("status"), patch };
    node.client.call(step).await.expect("answered");
}

#[tokio::test]
async fn every_key_type_gets_a_certificate() {
    for key_type in ["ECDSAP256", "ECDSAP384", "ED25519"] {
        let source = json!({"signerName": "a.b/c", "keyType": key_type, "keyPath": "key"});
        let (node, pod, wish) = fixture(source).await;
        let filed = node.request(&pod, &wish).await.expect("taken");
        assert_eq!(node.response(&pod, &filed.name).await.ok(), Some(SignerResponse::Pending));
        let request = node.client.get(&key_of(&filed)).await.expect("read").expect("there");
        assert_eq!(request["spec"]["maxExpirationSeconds"], 86400);

        let made = object::creation_timestamp(&request).expect("a time");
        let (refresh_after, life) = (Duration::from_secs(2400), Duration::from_secs(3600));
        let mut params = CertificateParams::default();
        params.not_before = std::time::SystemTime::from(made).into();
        params.not_after = params.not_before + life;
        let key = KeyPair::from_pem(&filed.key).expect("PKCS#8");
        let chain = params.self_signed(&key).expect("a certificate").pem();
        let status = json!({
            "certificateChain": format!("for web\n{chain}"), "notBefore": print_time(made),
            "beginRefreshAt": print_time(made + refresh_after), "notAfter": print_time(made + life),
        });
        set_status(&node, &filed, ISSUED, status).await;
        let answer = node.response(&pod, &filed.name).await.expect("read");
        assert_eq!(answer, SignerResponse::Issued { chain, refresh_after }, "{key_type}");
    }
}

#[tokio::test]
async fn request_carries_pod_settings_and_denial_is_reported() {
    let (node, pod, wish) = fixture(json!({
        "signerName": "a.b/c", "keyType": "ED25519", "keyPath": "key",
        "maxExpirationSeconds": 7200, "userAnnotations": {"a.b/name": "web"},
    }))
    .await;
    let filed = node.request(&pod, &wish).await.expect("taken");
    let request = node.client.get(&key_of(&filed)).await.expect("read").expect("there");
    assert_eq!(request["spec"]["maxExpirationSeconds"], 7200);
    assert_eq!(request["spec"]["unverifiedUserAnnotations"], json!({"a.b/name": "web"}));
    assert_eq!(request["metadata"]["ownerReferences"][0]["uid"], pod.uid);
    set_status(&node, &filed, "Denied", json!({})).await;
    let (verdict, message) = ("Denied".to_owned(), "as it is written (Policy)".to_owned());
    let answer = node.response(&pod, &filed.name).await.expect("read");
    assert_eq!(answer, SignerResponse::Refused { verdict, message });
    assert_eq!(node.response(&pod, "none").await.ok(), Some(SignerResponse::Gone));
}

#[test]
fn ed25519_key_uses_pkcs8_v1() {
    let text = new_key("ED25519").expect("a key").0.serialize_pem();
    let line = text.lines().nth(1).expect("a line");
    assert!(line.len() == 64 && line.starts_with("MC4CAQAwBQYDK2VwBCIEI"), "{line}");
}
