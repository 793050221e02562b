//! Tests of pod readiness after the node was unreachable.

use std::sync::Arc;

use podium_agent::Change;
use serde_json::json;

use crate::fixture::{FakeState, Machine};

fn is_ready(known: &FakeState) -> bool {
    let conditions = known.status("u").and_then(|it| it.conditions.as_ref());
    conditions.is_some_and(|all| all.iter().any(|it| it.type_ == "Ready" && it.status == "True"))
}

#[tokio::test]
async fn pod_marked_not_ready_by_the_leader_becomes_ready_again() {
    let machine = Machine::new();
    let agent = machine.agent().await;
    let spec = json!({"containers": [{"name": "c", "image": "redis:1"}]});
    agent.take(Change::Pod(machine.create("u", spec))).await;
    machine.wait("readiness", is_ready).await;
    let marked = machine.known(|known| {
        let pod = known.pods.get_mut("u").expect("the pod");
        let conditions = json!([{"type": "Ready", "status": "False", "reason": "NodeNotReady"}]);
        pod.status.as_mut().expect("a status").conditions =
            serde_json::from_value(conditions).expect("conditions");
        Arc::new(pod.clone())
    });
    agent.take(Change::Pod(marked)).await;
    machine.wait("readiness again", is_ready).await;
}
