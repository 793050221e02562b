//! Tests of pod certificate and trust bundle volumes.

use std::fs;
use std::time::Duration;

use podium_agent::{Change, SignerResponse};
use podium_types::kinds::certificates::pem;
use serde_json::{Value, json};

use super::fixture::{FakeState, Machine};

fn projecting(source: Value) -> Value {
    json!({
        "containers": [{"name": "c", "image": "i:1"}],
        "volumes": [{"name": "v", "projected": {"sources": [source]}}],
    })
}

fn file(machine: &Machine, name: &str) -> String {
    fs::read_to_string(machine.shim_dir("u").join("volumes/v").join(name)).unwrap_or_default()
}

fn has_event(known: &FakeState, reason: &str, text: &str) -> bool {
    known.events.iter().any(|event| event.starts_with(reason) && event.contains(text))
}

#[tokio::test]
async fn pod_waits_for_its_trust_bundle_and_sees_it_change() {
    let machine = Machine::new();
    let agent = machine.agent().await;
    let source = json!({"clusterTrustBundle": {"name": "roots", "path": "roots.pem"}});
    agent.take(Change::Pod(machine.create("u", projecting(source)))).await;
    machine.wait("an event", |known| has_event(known, "FailedMount", "\"roots\" not found")).await;
    for anchor in [1, 2] {
        let text = pem::write([vec![anchor]]);
        machine.known(|known| known.roots = Some(text.clone()));
        agent.take(Change::TrustBundles).await;
        machine.wait("the file", |_| file(&machine, "roots.pem") == text).await;
        machine.wait_running("u", "c", 0).await;
    }
}

fn certified() -> Value {
    projecting(json!({"podCertificate": {
        "signerName": "a.b/c", "keyType": "ED25519",
        "credentialBundlePath": "both", "keyPath": "key", "certificateChainPath": "chain",
    }}))
}

/// Issues a certificate for the pending request only.
fn issue(machine: &Machine, chain: &str, refresh_after: Duration) {
    let answer = SignerResponse::Issued { chain: chain.to_owned(), refresh_after };
    machine.known(|known| known.answer = Some(answer));
}

#[tokio::test]
async fn pod_waits_for_certificate_and_renewal_uses_a_new_key() {
    let machine = Machine::new();
    let agent = machine.agent().await;
    agent.take(Change::Pod(machine.create("u", certified()))).await;
    machine.wait("an event", |known| has_event(known, "FailedMount", "not responded yet")).await;
    issue(&machine, "first\n", Duration::ZERO);
    machine.wait_running("u", "c", 0).await;
    let files = || ["both", "key", "chain"].map(|name| file(&machine, name));
    assert_eq!(files(), ["ED25519 1\nfirst\n", "ED25519 1\n", "first\n"]);
    issue(&machine, "second\n", Duration::from_secs(3600));
    machine
        .wait("the next", |_| files() == ["ED25519 2\nsecond\n", "ED25519 2\n", "second\n"])
        .await;
}

#[tokio::test]
async fn denied_certificate_request_records_an_event() {
    let machine = Machine::new();
    let (verdict, message) = ("Denied".to_owned(), "not you".to_owned());
    machine.known(|known| known.answer = Some(SignerResponse::Refused { verdict, message }));
    let agent = machine.agent().await;
    agent.take(Change::Pod(machine.create("u", certified()))).await;
    let told =
        |known: &FakeState| ["Denied", "FailedMount"].map(|it| has_event(known, it, "not you"));
    machine.wait("both events", |known| told(known) == [true; 2]).await;
    assert_eq!(machine.known(|known| (known.requests, known.attached.len())), (1, 0));
}
