//! Tests of how the agent handles a panic in one pod's commands. The fake cluster triggers the panic with a ConfigMap whose data is not a
//! map.

use podium_agent::Change;
use podium_types::panic_containment::{self, PANICKED};
use serde_json::{Value, json};

use crate::fixture::Machine;

fn mounting(config_map: &str) -> Value {
    let mounts = json!([{"name": "v", "mountPath": "/v"}]);
    json!({
        "containers": [{"name": "c", "image": "redis:1", "volumeMounts": mounts}],
        "volumes": [{"name": "v", "configMap": {"name": config_map}}],
    })
}

#[tokio::test]
async fn quarantined_pods_can_be_deleted_or_retried_while_others_run() {
    panic_containment::enable();
    let machine = Machine::new();
    let set = |name: &str, data| machine.known(|it| it.config_maps.insert(name.to_owned(), data));
    set("poison", json!(1));
    set("fine", json!({}));
    let agent = machine.agent().await;
    for (pod, config_map) in [("deleted", "poison"), ("retried", "poison"), ("other", "fine")] {
        agent.take(Change::Pod(machine.create(pod, mounting(config_map)))).await;
    }
    machine
        .wait("two Events", |it| {
            it.events.iter().filter(|it| it.starts_with(PANICKED)).count() == 2
        })
        .await;
    machine.wait_running("other", "c", 0).await;
    assert_eq!((panic_containment::quarantined(), panic_containment::counts()["kubelet"]), (2, 2));

    agent.take(Change::Pod(machine.delete("deleted"))).await;
    machine.wait("the deletion", |it| it.deleted.contains("deleted")).await;

    set("poison", json!({}));
    agent.take(Change::ConfigMap { namespace: "ns".to_owned(), name: "poison".to_owned() }).await;
    machine.wait_running("retried", "c", 0).await;
    assert_eq!(panic_containment::quarantined(), 0);
}
