//! Whole behaviours: all controllers and the driver, on the API as it ships over a store in memory.

mod control {
    mod addresses;
    mod autoscaling;
    mod balancers;
    mod claims;
    mod collection;
    mod company;
    mod cron_jobs;
    mod custom_kinds;
    mod daemon_sets;
    mod disks;
    mod disruption;
    mod endpoints;
    mod flows;
    mod jobs;
    mod leader;
    mod lifecycle;
    mod mending;
    mod namespaces;
    #[cfg(feature = "planted-bugs")]
    mod planted;
    mod preemption;
    mod profiles;
    mod random;
    mod replicas;
    mod replicated;
    mod resizes;
    mod roles;
    mod rollout;
    mod rosters;
    mod scheduling;
    mod sharing;
    mod snapshots;
    mod stateful_sets;
    mod upgrade;
    mod volumes;
}

#[path = "support"]
#[allow(unreachable_pub, reason = "nothing is reached from outside of a test")]
mod support {
    pub mod api;
    pub mod checks;
    pub mod cluster;
    pub mod mirrors;
    pub mod nodes;
    pub mod objects;
    pub mod pods;
    pub mod seams;
    pub mod storage;
    pub mod user;
}

use support::cluster::Cluster;
use support::objects;

/// A cluster with the namespace `default` and nodes of 2 CPUs and room for 20 pods.
fn cluster(nodes: usize) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.put(objects::namespace("default"));
    for index in 1..=nodes {
        cluster.put(objects::node(&format!("n{index}"), 2000, 20));
    }
    cluster.settle();
    cluster
}

/// Nothing is left to do, and no promise was broken.
#[track_caller]
fn assert_at_rest(cluster: &Cluster) {
    let unfinished = cluster.unfinished();
    assert!(unfinished.is_empty(), "plans at rest: {unfinished:#?}");
    assert_eq!(cluster.broken(), []);
}
