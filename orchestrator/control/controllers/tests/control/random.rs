use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::Pod;
use podium_types::{Propagation, Step};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::invariants::Invariant;
use crate::support::objects::{self, deployment_key, node_key, pod_key};
use crate::{assert_at_rest, cluster};

/// A random user or node action.
#[derive(Debug, Clone)]
enum Operation {
    Turn(usize),
    Deploy { name: u8, replicas: i32, cpu: u32 },
    Scale { name: u8, replicas: i32 },
    Undeploy { name: u8, propagation: u8 },
    AddNode(u8),
    RemoveNode(u8),
    Cordon(u8, bool),
    KillPod { which: usize, force: bool },
    FailPod(usize),
    LonePod(u8),
    Relabel(usize),
}

fn action() -> impl Strategy<Value = Operation> {
    prop_oneof![
        30 => (0..4096_usize).prop_map(Operation::Turn),
        2 => (0..3_u8, 0..6_i32, 1..900_u32).prop_map(|(name, replicas, cpu)| Operation::Deploy { name, replicas, cpu }),
        1 => (0..3_u8, 0..6_i32).prop_map(|(name, replicas)| Operation::Scale { name, replicas }),
        1 => (0..3_u8, 0..3_u8).prop_map(|(name, propagation)| Operation::Undeploy { name, propagation }),
        1 => (0..4_u8).prop_map(Operation::AddNode),
        1 => (0..4_u8).prop_map(Operation::RemoveNode),
        1 => (0..4_u8, any::<bool>()).prop_map(|(node, on)| Operation::Cordon(node, on)),
        1 => (0..64_usize, any::<bool>()).prop_map(|(which, force)| Operation::KillPod { which, force }),
        1 => (0..64_usize).prop_map(Operation::FailPod),
        1 => (0..8_u8).prop_map(Operation::LonePod),
        1 => (0..64_usize).prop_map(Operation::Relabel),
    ]
}

fn delete(
    cluster: &mut Cluster,
    key: ObjectKey,
    grace_seconds: Option<i64>,
    propagation: Propagation,
) {
    let uid = cluster.api.uid(&key);
    // The object may not exist, which is not a test failure.
    let _ = cluster.call(Step::Delete { key, uid, grace_seconds, propagation });
}

fn some_pod(cluster: &Cluster, which: usize) -> Option<ObjectKey> {
    let pods = cluster.api.typed::<Pod>();
    pods.get(which % pods.len().max(1)).map(|(key, _)| key.clone())
}

/// Builds a Node. All nodes have the same size: a node that returns smaller under the same name could get a pod sized for the old one,
/// which its agent rejects (`OutOfcpu`); no scheduler can prevent that race.
fn machine(number: u8) -> serde_json::Value {
    objects::node(&format!("n{number}"), 1000, 5)
}

fn act(cluster: &mut Cluster, action: Operation) {
    let web = |name: u8| deployment_key("default", &format!("web{name}"));
    match action {
        Operation::Turn(choice) => cluster.turn(choice),
        Operation::Deploy { name, replicas, cpu } => {
            let mut object = objects::deployment(&format!("web{name}"), replicas, "image:1");
            object["spec"]["template"]["spec"] = objects::pod_spec("image:1", cpu);
            cluster.put(object);
        }
        Operation::Scale { name, replicas } => {
            let patch = json!({"spec": {"replicas": replicas}});
            let _ = cluster.call(Step::Patch { key: web(name), subresource: None, patch });
        }
        Operation::Undeploy { name, propagation } => {
            let all = [Propagation::Background, Propagation::Foreground, Propagation::Orphan];
            delete(cluster, web(name), None, all[usize::from(propagation)]);
        }
        Operation::AddNode(node) => cluster.put(machine(node)),
        Operation::RemoveNode(node) => {
            delete(cluster, node_key(&format!("n{node}")), None, Propagation::Background);
        }
        Operation::Cordon(node, on) => {
            let patch = json!({"spec": {"unschedulable": on}});
            let key = node_key(&format!("n{node}"));
            let _ = cluster.call(Step::Patch { key, subresource: None, patch });
        }
        Operation::KillPod { which, force } => {
            if let Some(key) = some_pod(cluster, which) {
                delete(cluster, key, force.then_some(0), Propagation::Background);
            }
        }
        Operation::FailPod(which) => {
            if let Some(key) = some_pod(cluster, which) {
                cluster.patch(&key, Some("status"), json!({"status": {"phase": "Failed"}}));
            }
        }
        Operation::LonePod(name) => {
            let name = format!("lone{name}");
            if cluster.api.get(&pod_key("default", &name)).is_none() {
                cluster.put(objects::pod(&name, "web1", 300));
            }
        }
        Operation::Relabel(which) => {
            if let Some(key) = some_pod(cluster, which) {
                cluster.patch(&key, None, json!({"metadata": {"labels": {"app": "web2"}}}));
            }
        }
    }
}

proptest! {
    // A fixed seed makes failures reproducible.
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// Under any sequence of actions, no pod is bound twice, no node is overcommitted and no object is taken from its owner. Afterwards the
    /// cluster converges, and a full resync finds nothing to do.
    #[test]
    fn cluster_keeps_invariants_and_converges(deeds in prop::collection::vec(action(), 1..250)) {
        let mut cluster = cluster(0);
        cluster.put(machine(1));
        cluster.put(machine(2));
        cluster.put(objects::service("web", "web1"));
        for deed in deeds {
            act(&mut cluster, deed);
            let broken: Vec<_> = cluster.broken().iter().filter(|promise| {
                // Users rescale here, so another test checks the surge limit.
                !matches!(promise, Invariant::WithinSurge(_))
            }).collect();
            prop_assert!(broken.is_empty(), "{:?}", broken);
        }
        cluster.settle_for(std::time::Duration::from_secs(100));
        let unfinished = cluster.unfinished();
        prop_assert!(unfinished.is_empty(), "{:#?}", unfinished);
    }
}

#[test]
fn same_inputs_give_the_same_cluster() {
    let run = || {
        let mut cluster = cluster(3);
        cluster.put(objects::deployment("web", 5, "image:1"));
        for choice in 0..500 {
            cluster.turn(choice * 11 % 4096);
        }
        cluster.settle();
        assert_at_rest(&cluster);
        let pods = cluster.api.typed::<Pod>().into_iter();
        pods.map(|(key, pod)| (key, pod.metadata.resource_version)).collect::<Vec<_>>()
    };
    assert_eq!(run(), run());
}
