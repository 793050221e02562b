//! Tests of ephemeral containers, in-place resize and the logs of deleted pods.

use std::fs;
use std::sync::Arc;

use futures::TryStreamExt as _;
use podium_agent::{Agent, Change, ExecOptions, LogOptions};
use podium_types::kinds::metrics::summary::StatsDetail;
use serde_json::{Value, json};

use super::fixture::{FakeState, Machine};

/// Builds a pod spec with containers `c0`, `c1`, and so on. Each size is that container's CPU in millicores and its memory in MiB.
fn sized(sizes: &[u64]) -> Value {
    let container = |(index, size): (usize, &u64)| {
        let amounts = json!({"cpu": format!("{size}m"), "memory": format!("{size}Mi")});
        let resources = json!({"requests": amounts, "limits": amounts});
        json!({"name": format!("c{index}"), "image": "i:1", "resources": resources})
    };
    json!({"containers": sizes.iter().enumerate().map(container).collect::<Value>()})
}

async fn running(machine: &Machine, sizes: &[u64]) -> Agent {
    let agent = machine.agent().await;
    agent.take(Change::Pod(machine.create("u", sized(sizes)))).await;
    machine.wait_running("u", &format!("c{}", sizes.len() - 1), 0).await;
    agent
}

async fn change(machine: &Machine, agent: &Agent, spec: Value) {
    let pod = machine.known(|known| {
        let pod = known.pods.get_mut("u").expect("the pod");
        pod.spec = serde_json::from_value(spec).expect("a spec");
        pod.clone()
    });
    agent.take(Change::Pod(Arc::new(pod))).await;
}

const POD_CGROUP: &str = "cgroup/kubepods/podu";

fn cgroup(machine: &Machine, container: &str, attempt: u32) -> std::path::PathBuf {
    let instance = podium_pod_lifecycle::Instance { container: container.to_owned(), attempt };
    machine.path(POD_CGROUP).join(instance.runtime_id("u"))
}

#[tokio::test]
async fn ephemeral_container_joins_running_target_instance() {
    let machine = Machine::new();
    let agent = running(&machine, &[50]).await;
    machine.shims.exit(&machine.shim_dir("u"), "c0.0", 1);
    machine.wait_running("u", "c0", 1).await;
    let mut spec = sized(&[50]);
    spec["ephemeralContainers"] =
        json!([{"name": "d", "image": "tools:1", "targetContainerName": "c0", "stdin": true}]);
    change(&machine, &agent, spec).await;
    let state = |known: &FakeState| {
        json!(known.status("u"))["ephemeralContainerStatuses"][0]["state"].clone()
    };
    machine.wait("its start", |known| state(known)["running"].is_object()).await;
    let config = machine.shims.config(&machine.shim_dir("u"), "d.0");
    assert_eq!((config.pid_namespace_of.as_deref(), config.stdio.stdin), (Some("c0.1"), true));
    let session = agent.exec("ns", "u", "d", vec!["true".to_owned()], ExecOptions::default()).await;
    assert_eq!(session.expect("a session").exit.await.expect("an end").code, 0);

    for group in [machine.path(POD_CGROUP), cgroup(&machine, "c0", 1), cgroup(&machine, "d", 0)] {
        fs::create_dir_all(&group).expect("a group");
        fs::write(group.join("cpu.stat"), "usage_usec 7\n").expect("a file");
    }
    let usage = agent.usage(StatsDetail::Load).await.expect("a summary");
    let measured: Vec<&str> = usage.pods[0].containers.iter().map(|it| &*it.name).collect();
    assert_eq!(measured, ["c0", "d"]);
}

#[tokio::test]
async fn resize_updates_container_and_pod_cgroups() {
    let machine = Machine::new();
    let agent = running(&machine, &[50, 50, 50]).await;
    let mut groups = ["c0", "c1", "c2"].map(|it| cgroup(&machine, it, 0)).to_vec();
    groups.push(machine.path(POD_CGROUP));
    groups.iter().for_each(|group| fs::create_dir_all(group).expect("a group"));
    for sizes in [[70, 70, 40], [80, 30, 30]] {
        change(&machine, &agent, sized(&sizes)).await;
        let wanted = &sized(&sizes)["containers"][0]["resources"];
        machine
            .wait("the size", |known| json!(known.container("u", "c0"))["resources"] == *wanted)
            .await;
        for (group, size) in groups.iter().zip(sizes.into_iter().chain([sizes.iter().sum()])) {
            let has =
                ["cpu.max", "memory.max"].map(|it| fs::read_to_string(group.join(it)).expect(it));
            assert_eq!(has, [format!("{size}00 100000"), (size << 20).to_string()]);
        }
    }
    change(&machine, &agent, sized(&[9_000_000, 30, 30])).await;
    machine.shims.exit(&machine.shim_dir("u"), "c0.0", 1);
    machine.wait_running("u", "c0", 1).await;
    let config = machine.shims.config(&machine.shim_dir("u"), "c0.1");
    assert_eq!(config.resources.memory_max_bytes, Some(80 << 20), "more than was granted");
}

#[tokio::test]
async fn container_log_stays_readable_after_its_pod_is_deleted() {
    let machine = Machine::new();
    let agent = running(&machine, &[50]).await;
    let logs = machine.path("logs/ns_u_u/c0");
    fs::create_dir_all(&logs).expect("a folder");
    fs::write(logs.join("0.log"), "2026-11-21T10:00:00.000000000Z stdout F bye\n").expect("a log");
    agent.take(Change::PodRemoved { namespace: "ns".to_owned(), name: "u".to_owned() }).await;
    machine.wait("the end", |_| !logs.exists()).await;
    for (namespace, words) in [("ns", "bye\n"), ("other", "")] {
        let log = agent.deleted_logs(namespace, "u", "", LogOptions::default()).await;
        let parts: Vec<_> = log.expect("a log").try_collect().await.expect("its parts");
        assert_eq!(parts.concat(), words.as_bytes());
    }
}
