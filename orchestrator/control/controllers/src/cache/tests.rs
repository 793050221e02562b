//! Property test: after any event sequence, the cache's aggregates equal those built from the final state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use podium_types::kind::resources;
use podium_types::{Now, ObjectKey, canonical};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::{Cache, ObjectEvent};
use crate::pod::Pod;

const NODES: [&str; 4] = ["n0", "n1", "n2", "n3"];
const NAMESPACES: [&str; 2] = ["a", "b"];

/// Derives small test values from one large number, so that a failing case shrinks to a simple one.
struct Generator(u64);

impl Generator {
    fn below(&mut self, end: u64) -> u64 {
        let drawn = self.0 % end;
        self.0 /= end;
        drawn
    }

    fn of<T: Copy>(&mut self, all: &[T]) -> T {
        all[usize::try_from(self.below(all.len() as u64)).expect("small")]
    }

    fn seldom(&mut self) -> bool {
        self.below(4) == 3
    }
}

fn time(seconds: u64) -> String {
    format!("2026-11-21T10:00:{seconds:02}Z")
}

fn pod(draw: &mut Generator) -> (ObjectKey, Value) {
    let (namespace, name) = (draw.of(&NAMESPACES), format!("p{}", draw.below(5)));
    let mut metadata = json!({
        "name": name, "namespace": namespace, "uid": format!("{namespace}-{name}-{}", draw.below(2)),
        "labels": {"app": draw.of(&["x", "y"])}, "creationTimestamp": time(draw.below(3)),
    });
    if !draw.seldom() {
        let uid = draw.of(&["rs1", "rs2"]);
        metadata["ownerReferences"] = json!([{
            "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": uid, "uid": uid, "controller": true,
        }]);
    }
    if draw.seldom() {
        metadata["deletionTimestamp"] = json!(time(30));
    }
    let mut spec = json!({"containers": [{
        "name": "c", "resources": {"requests": {"cpu": draw.of(&["100m", "1"]), "x.y/z": "1"}},
        "ports": [{"containerPort": 80, "hostPort": draw.of(&[0, 80])}],
    }]});
    if draw.seldom() {
        let terms = json!([{"topologyKey": "rack", "labelSelector": {}}]);
        spec["affinity"] =
            json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}});
    }
    if !draw.seldom() {
        spec["nodeName"] = json!(draw.of(&NODES));
    }
    let phase = draw.of(&["Pending", "Running", "Running", "Succeeded"]);
    let ready = draw.of(&["True", "False"]);
    let conditions = json!([
        {"type": "Ready", "status": ready, "lastTransitionTime": time(draw.below(20))},
        {"type": "PodScheduled", "status": draw.of(&["True", "False"]), "reason": "No", "message": "room"},
    ]);
    let status = json!({"phase": phase, "conditions": conditions});
    let object = json!({"metadata": metadata, "spec": spec, "status": status});
    (ObjectKey::new(resources::PODS, namespace, name), object)
}

fn node(draw: &mut Generator) -> (ObjectKey, Value) {
    let name = draw.of(&NODES);
    let mut labels = json!({"topology.kubernetes.io/zone": draw.of(&["east", "west"])});
    if draw.seldom() {
        labels["kubernetes.io/hostname"] = json!("shared");
    }
    let status = json!({
        "allocatable": {"cpu": draw.of(&["2", "4"]), "pods": "10"},
        "conditions": [{"type": "Ready", "status": draw.of(&["True", "True", "False"])}],
    });
    let spec = json!({"unschedulable": draw.seldom()});
    let object = json!({"metadata": {"name": name, "uid": name, "labels": labels}, "spec": spec, "status": status});
    (ObjectKey::new(resources::NODES, "", name), object)
}

fn other(draw: &mut Generator) -> (ObjectKey, Value) {
    let (namespace, name) = (draw.of(&NAMESPACES), draw.of(&["rs1", "rs2"]));
    let labels = json!({"app": draw.of(&["x", "y"])});
    let (resource, rest) = match draw.below(3) {
        0 => (resources::REPLICA_SETS, json!({"spec": {"selector": {"matchLabels": labels}}})),
        1 => (resources::SERVICES, json!({"spec": {"selector": labels}})),
        _ => (resources::EVENTS, json!({"lastTimestamp": time(draw.below(9)), "count": 2})),
    };
    let uid = format!("{resource}-{namespace}-{name}-{}", draw.below(2));
    let mut object = rest;
    object["metadata"] =
        json!({"name": name, "namespace": namespace, "uid": uid, "labels": labels});
    (ObjectKey::new(resource, namespace, name), object)
}

/// Dumps all aggregates by name, since node and domain IDs depend on history.
fn aggregates(cache: &Cache) -> Vec<String> {
    let mut aggregates = Vec::new();
    let nodes = cache.nodes();
    for name in NODES {
        let Some(node_info) = nodes.named(name) else { continue };
        let pods: Vec<_> = node_info.pods().map(|pod| &pod.key).collect();
        let beside = |place: usize| {
            let same =
                nodes.all().filter(|(_, other)| other.domains[place] == node_info.domains[place]);
            same.map(|(_, other)| other.name.to_string()).collect::<Vec<_>>()
        };
        let is_there = node_info.node.is_some();
        let beside = is_there.then(|| [beside(0), beside(1)]);
        aggregates.push(format!(
            "{name}: {is_there} {} {:?} {:?} {beside:?} {pods:?}",
            node_info.is_schedulable, node_info.allocatable, node_info.usage
        ));
    }
    let wall: Timestamp = time(25).parse().expect("a time");
    let now = Now { monotonic: Duration::ZERO, wall };
    for (pod_class, group_counts) in
        NAMESPACES.iter().flat_map(|namespace| cache.pod_counts(namespace))
    {
        let pods: Vec<_> = group_counts.pods().map(|pod| (&pod.key, pod.revision)).collect();
        let on = group_counts.nodes().map(|(id, pods)| (&nodes.node_info(id).name, pods));
        let on: BTreeMap<_, _> = on.collect();
        let available = group_counts.available(Duration::from_secs(15), now);
        let counts = (
            group_counts.active,
            group_counts.ready,
            group_counts.terminating,
            group_counts.fingerprint,
        );
        aggregates.push(format!("{pod_class:?}: {counts:?} {available:?} {on:?} {pods:?}"));
    }
    aggregates
}

/// Checks the incremental aggregates against a full recount.
fn recount(cache: &Cache) {
    let nodes = cache.nodes();
    let names: Vec<&str> = nodes.all().map(|(_, node_info)| &*node_info.name).collect();
    assert_eq!(names, Vec::from_iter(cache.list(&resources::NODES).map(|it| &*it.key.name)));
    let mut open: Vec<_> = nodes.all().filter(|(_, node_info)| node_info.is_schedulable).collect();
    open.sort_by_key(|(id, node_info)| {
        (node_info.pods().filter(|pod| !pod.finished()).count(), *id)
    });
    assert!(nodes.least_loaded().eq(open.iter().map(|(id, _)| *id)));
    for (place, domains) in nodes.domains().iter().enumerate() {
        let mut counts = BTreeMap::new();
        for domain in nodes.all().filter_map(|(_, node_info)| node_info.domains[place]) {
            *counts.entry(domain).or_insert(0) += 1;
        }
        assert_eq!(domains.count(), counts.len());
        assert!(counts.into_iter().all(|(domain, nodes)| domains.nodes(domain) == nodes));
    }
    let pods = || cache.all::<Pod>().map(|(_, pod)| pod);
    let shunning = pods()
        .filter(|it| it.bound() && !it.finished() && !it.spec.required_anti_affinity().is_empty());
    let kept: BTreeSet<_> =
        nodes.anti_affine_pods().flat_map(|(.., pods)| pods).map(|it| &it.key).collect();
    assert_eq!(kept, shunning.map(|pod| &pod.key).collect());
    let waiting = || pods().filter(|pod| pod.active() && !pod.bound());
    assert_eq!(cache.waiting_counts().map(|(.., pods)| pods).sum::<usize>(), waiting().count());
    let untried = waiting().filter(|pod| pod.scheduling_failure.is_none());
    assert_eq!(cache.oldest_untried(), untried.map(|pod| pod.metadata.created).min());
    for (namespace, app) in NAMESPACES.into_iter().flat_map(|it| [(it, "x"), (it, "y")]) {
        let labels = [("app".to_owned(), app.to_owned())].into();
        let marked = cache.pod_counts(namespace).filter(|(it, _)| it.labels["app"] == app);
        assert!(cache.pod_counts_matching(namespace, Some(&labels)).eq(marked));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

    #[test]
    fn aggregates_depend_only_on_current_objects(
        story in prop::collection::vec((any::<u64>(), 0..10_u8), 1..120),
    ) {
        let mut cache = Cache::new();
        let mut objects: BTreeMap<ObjectKey, (u64, Vec<u8>)> = BTreeMap::new();
        for (revision, (seed, kind)) in (1..).zip(story) {
            let mut draw = Generator(seed);
            let goes = draw.seldom();
            let (key, object) = match kind {
                0..=5 => pod(&mut draw),
                6 | 7 => node(&mut draw),
                _ => other(&mut draw),
            };
            if goes {
                objects.remove(&key);
                cache.apply(&ObjectEvent::delete(key, revision));
            } else {
                let stored = canonical::encode(&object);
                cache.apply(&ObjectEvent::put(key.clone(), revision, &stored));
                objects.insert(key, (revision, stored));
            }
        }
        let mut afresh = Cache::new();
        for (key, (revision, stored)) in objects {
            afresh.apply(&ObjectEvent::put(key, revision, &stored));
        }
        for object in cache.objects() {
            prop_assert_eq!(&object.decode_error, &None);
        }
        prop_assert_eq!(aggregates(&cache), aggregates(&afresh));
        recount(&cache);
        let (is, should) = (&cache.index, &afresh.index);
        prop_assert_eq!(&is.by_uid, &should.by_uid);
        prop_assert_eq!(&is.dependents, &should.dependents);
        prop_assert_eq!(&is.unowned, &should.unowned);
        prop_assert_eq!(&is.selecting, &should.selecting);
        prop_assert_eq!(&is.events, &should.events);
        prop_assert_eq!(&is.finished_pods, &should.finished_pods);
        prop_assert_eq!(&is.waiting, &should.waiting);
    }
}
