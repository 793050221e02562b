//! Pods that have certificates in their volumes.

use std::fs;

use podium_agent::Change;
use podium_types::kinds::certificates::pem;
use serde_json::{Value, json};

use super::surroundings::{Known, Machine};

fn projecting(source: Value) -> Value {
    json!({
        "containers": [{"name": "c", "image": "i:1"}],
        "volumes": [{"name": "v", "projected": {"sources": [source]}}],
    })
}

fn file(machine: &Machine, name: &str) -> String {
    fs::read_to_string(machine.shim_dir("u").join("volumes/v").join(name)).unwrap_or_default()
}

fn has_told(known: &Known, reason: &str, words: &str) -> bool {
    known.events.iter().any(|event| event.starts_with(reason) && event.contains(words))
}

#[tokio::test]
async fn pod_waits_for_its_trust_bundle_and_sees_it_change() {
    let machine = Machine::new();
    let agent = machine.agent().await;
    let source = json!({"clusterTrustBundle": {"name": "roots", "path": "roots.pem"}});
    agent.take(Change::Pod(machine.create("u", projecting(source)))).await;
    machine.wait("an event", |known| has_told(known, "FailedMount", "\"roots\" not found")).await;
    for anchor in [1, 2] {
        let text = pem::write([vec![anchor]]);
        machine.known(|known| known.roots = Some(text.clone()));
        agent.take(Change::TrustBundles).await;
        machine.wait("the file", |_| file(&machine, "roots.pem") == text).await;
        machine.wait_running("u", "c", 0).await;
    }
}
