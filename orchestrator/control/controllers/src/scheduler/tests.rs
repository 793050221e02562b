//! Scheduler tests: the shortlist matches a full scan, and work stays bounded in large clusters.

use std::time::Duration;

use podium_types::kind::resources;
use podium_types::{Now, ObjectKey, Step};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::candidates::Candidates;
use super::pod_group::PodGroup;
use crate::cache::{Cache, ObjectEvent};
use crate::pod::Pod;

#[derive(Debug, Clone)]
struct Machine {
    zone: Option<u8>,
    rack: u8,
    cpu: u32,
    discourages: bool,
    pods: u8,
}

fn machine() -> impl Strategy<Value = Machine> {
    let zone = prop_oneof![4 => (0..3_u8).prop_map(Some), 1 => Just(None)];
    (zone, 0..6_u8, 1..9_u32, prop::bool::weighted(0.1), 0..3_u8).prop_map(
        |(zone, rack, cpu, discourages, pods)| Machine { zone, rack, cpu, discourages, pods },
    )
}

/// Generates random values of `spec.topologySpreadConstraints`.
fn constraints() -> impl Strategy<Value = Value> {
    let key =
        prop::sample::select(vec!["kubernetes.io/hostname", "topology.kubernetes.io/zone", "rack"]);
    let when = prop::sample::select(vec!["DoNotSchedule", "ScheduleAnyway"]);
    let one = (key, when, 1..4, any::<bool>()).prop_map(|(key, when, skew, all)| {
        let labels = if all { json!({"app": "web"}) } else { json!({"app": "web", "set": "a"}) };
        json!({
            "topologyKey": key, "whenUnsatisfiable": when, "maxSkew": skew,
            "labelSelector": {"matchLabels": labels},
        })
    });
    prop::collection::vec(one, 0..3).prop_map(Value::from)
}

fn node(name: &str, machine: &Machine) -> Value {
    let mut labels = json!({"kubernetes.io/hostname": name, "rack": machine.rack.to_string()});
    if let Some(zone) = machine.zone {
        labels["topology.kubernetes.io/zone"] = json!(zone.to_string());
    }
    let taints = json!([{"key": "k", "effect": "PreferNoSchedule"}]);
    json!({
        "metadata": {"name": name, "uid": name, "labels": labels},
        "spec": if machine.discourages { json!({"taints": taints}) } else { json!({}) },
        "status": {
            "allocatable": {"cpu": machine.cpu.to_string(), "memory": "8Gi", "pods": "9"},
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    })
}

fn pod(name: &str, set: &str, node: Option<&str>, constraints: &Value) -> Value {
    json!({
        "metadata": {
            "name": name, "namespace": "default", "uid": name, "labels": {"app": "web", "set": set},
            "ownerReferences": [{
                "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": set, "uid": set, "controller": true,
            }],
        },
        "spec": {
            "nodeName": node, "topologySpreadConstraints": constraints,
            "containers": [{"name": "c", "resources": {"requests": {"cpu": "400m"}}}],
        },
    })
}

struct Fixture(Cache, u64);

impl Fixture {
    fn put(&mut self, key: ObjectKey, object: &Value) {
        self.1 += 1;
        self.0.apply(&ObjectEvent::put(key, self.1, object.to_string().as_bytes()));
    }

    fn pod(&mut self, name: &str, set: &str, node: Option<&str>, constraints: &Value) {
        let object = pod(name, set, node, constraints);
        self.put(ObjectKey::new(resources::PODS, "default", name), &object);
    }
}

/// Builds a cluster of 8-CPU nodes. Each runs one pod of the ReplicaSet `a`, except the node with index `new`.
fn large(nodes: usize, new: usize) -> Fixture {
    let mut cache = Fixture(Cache::new(), 0);
    for index in 0..nodes {
        let (name, zone) = (format!("n{index:05}"), u8::try_from(3 * index / nodes).ok());
        let machine = Machine { zone, rack: 0, cpu: 8, discourages: false, pods: 0 };
        cache.put(ObjectKey::new(resources::NODES, "", name.clone()), &node(&name, &machine));
        if index != new {
            cache.pod(&format!("old-{name}"), "a", Some(&name), &json!([]));
        }
    }
    cache
}

/// Places `count` copies of `pod`. Returns their nodes and the number of nodes and pods examined.
fn placed(cache: &mut Fixture, pod: &Value, count: usize) -> (Vec<usize>, usize) {
    cache.put(ObjectKey::new(resources::PODS, "default", "next"), pod);
    let pod = cache.0.named::<Pod>("default", "next").expect("there");
    let mut candidates = Candidates::new(&cache.0);
    let mut group = PodGroup::new(&candidates, &pod.pod_class, &pod.spec);
    let mut nodes = Vec::new();
    for left in (1..=count).rev() {
        let Some(node) = group.choose(&candidates, left) else { break };
        candidates.record_placement(pod, node);
        group.record_placement(&candidates, pod, node);
        nodes.push(node);
    }
    (nodes, candidates.examined())
}

#[test]
fn sampling_is_bounded_and_finds_the_only_feasible_node() {
    let (cache, new) = (&mut large(3_000, 1_234), 1_234);
    let (nodes, examined) = placed(cache, &pod("next", "b", None, &json!([])), 9);
    assert!(examined < 200, "{examined}");
    assert!(nodes.contains(&new), "{nodes:?}");
    let in_zone = |zone| nodes.iter().filter(|node| *node / 1_000 == zone).count();
    assert_eq!([0, 1, 2].map(in_zone), [3; 3]);

    let mut picky = pod("next", "b", None, &json!([]));
    picky["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": "n02999"});
    assert_eq!(placed(cache, &picky, 20).0, [2_999; 8], "as many as it takes");

    let mut daemon = pod("next", "a", None, &json!([]));
    let field = json!({"key": "metadata.name", "operator": "In", "values": ["n00077"]});
    daemon["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
        json!({"nodeSelectorTerms": [{"matchFields": [field]}]});
    assert_eq!(placed(cache, &daemon, 1), (vec![77], 1));

    // The only node that satisfies the spread constraint is among the fullest.
    cache.pod("other-1", "c", Some("n01234"), &json!([]));
    cache.pod("other-2", "c", Some("n01234"), &json!([]));
    let spread = json!([{
        "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule", "maxSkew": 1,
        "labelSelector": {"matchLabels": {"set": "a"}},
    }]);
    assert_eq!(placed(cache, &pod("next", "a", None, &spread), 1).0, [new]);
}

#[test]
fn unschedulable_pods_do_not_starve_later_pods() {
    let mut cache = large(1_200, 0);
    let put = |cache: &mut Fixture, name: &str, pod: &Value| {
        cache.put(ObjectKey::new(resources::PODS, "default", name), pod);
    };
    let huge = |name: &str, cpu: usize| {
        let mut huge = pod(name, "huge", None, &json!([]));
        huge["spec"]["containers"][0]["resources"]["requests"]["cpu"] = json!(cpu.to_string());
        huge
    };
    // Sixty groups already marked unschedulable, and one group larger than a cycle's reporting limit.
    for kind in 0..60 {
        let name = format!("a{kind}");
        let mut huge = huge(&name, 10 + kind);
        let message = "0/1200 nodes are available: 1200 Insufficient cpu.";
        huge["status"]["conditions"] = json!([
            {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message},
        ]);
        put(&mut cache, &name, &huge);
    }
    for name in (0..1_100).map(|number| format!("b{number}")) {
        put(&mut cache, &name, &huge(&name, 9));
    }
    (0..50).for_each(|number| cache.pod(&format!("c{number}"), "b", None, &json!([])));
    let now = Now { wall: jiff::Timestamp::UNIX_EPOCH, monotonic: Duration::ZERO };
    let steps = super::cycle::plan(&cache.0, now).steps;
    assert!(matches!(steps.last(), Some(Step::Bind { pods }) if pods.len() == 50));
    assert_eq!(steps.len(), 1_001);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

    /// Two workloads place pods alternately on partly filled nodes. Each workload's incremental node ranking must still
    /// choose the same node as a full scan.
    #[test]
    fn incremental_node_ranking_picks_same_node_as_full_scan(
        machines in prop::collection::vec(machine(), 1..60),
        asked in [constraints(), constraints()],
        turns in prop::collection::vec(0..2_usize, 1..80),
    ) {
        let mut told = Fixture(Cache::new(), 0);
        for (index, machine) in machines.iter().enumerate() {
            let name = format!("n{index:02}");
            told.put(ObjectKey::new(resources::NODES, "", name.clone()), &node(&name, machine));
            for old in 0..machine.pods {
                told.pod(&format!("old-{name}-{old}"), "a", Some(&name), &json!([]));
            }
        }
        for (set, constraints) in ["a", "b"].into_iter().zip(&asked) {
            told.pod(set, set, None, constraints);
        }
        let cache = told.0;
        let pods = ["a", "b"].map(|name| cache.named::<Pod>("default", name).expect("there"));
        let mut candidates = Candidates::new(&cache);
        let mut groups = pods.map(|pod| PodGroup::new(&candidates, &pod.pod_class, &pod.spec));
        for turn in turns {
            let best = groups[turn].choose(&candidates, usize::MAX);
            prop_assert_eq!(best, groups[turn].scan(&candidates));
            let Some(node) = best else { continue };
            candidates.record_placement(pods[turn], node);
            for group in &mut groups {
                group.record_placement(&candidates, pods[turn], node);
            }
            // A group created later in the cycle gets the same result.
            let late = PodGroup::new(&candidates, &pods[turn].pod_class, &pods[turn].spec);
            prop_assert_eq!(late.scan(&candidates), groups[turn].scan(&candidates));
        }
    }
}
