//! Integration tests: all controllers and the driver against the production API pipeline and an in-memory store.

mod control {
    mod addresses;
    mod autoscaling;
    mod crds;
    mod cron_jobs;
    mod daemon_sets;
    mod devices;
    mod disruption;
    mod drains;
    mod endpoints;
    mod fair_share;
    mod flow_schemas;
    mod garbage_collection;
    mod inter_pod_affinity;
    mod jobs;
    mod leader;
    mod load_balancers;
    mod namespaces;
    mod node_lifecycle;
    mod planned_work;
    mod planted;
    mod pod_rosters;
    mod preemption;
    mod pvcs;
    mod random;
    mod replicas;
    mod replicated_volumes;
    mod resizes;
    mod roles;
    mod rollout;
    mod scheduler_profiles;
    mod scheduling;
    mod self_healing;
    mod snapshots;
    mod stateful_sets;
    mod upgrade;
    mod volume_drivers;
    mod volumes;
}

#[path = "support"]
#[allow(unreachable_pub, reason = "nothing is reached from outside of a test")]
mod support {
    pub mod api;
    pub mod cel;
    pub mod cluster;
    pub mod environment;
    pub mod invariants;
    pub mod nodes;
    pub mod objects;
    pub mod pods;
    pub mod replicated_volumes;
    pub mod storage;
    pub mod user;
}

use support::cluster::Cluster;
use support::objects;

/// A cluster with the `default` namespace and nodes with 2 CPUs and 20 pod slots.
fn cluster(nodes: usize) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.put(objects::namespace("default"));
    for index in 1..=nodes {
        cluster.put(objects::node(&format!("n{index}"), 2000, 20));
    }
    cluster.settle();
    cluster
}

/// Asserts that the controllers have converged and no invariant was violated.
#[track_caller]
fn assert_at_rest(cluster: &Cluster) {
    let unfinished = cluster.unfinished();
    assert!(unfinished.is_empty(), "plans at rest: {unfinished:#?}");
    assert_eq!(cluster.broken(), []);
}
