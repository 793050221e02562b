//! Benchmark: the time to plan the loss of one of 1,000 machines that run 30,000 pods in 300 Deployments with Services.

#[path = "../tests/plan/cluster.rs"]
mod cluster;

use std::time::Instant;

use cluster::{Cluster, deployment, lose, service};

fn main() {
    let cluster = Cluster::new(1000);
    for name in (0..300).map(|number| format!("app-{number}")) {
        cluster.create(deployment(&name, 100, "100m"));
        cluster.create(service(&name));
    }
    cluster.converge();
    for machine in ["n1", "n250", "n500", "n750", "n1000"] {
        let started = Instant::now();
        let report = cluster.plan(&lose(machine));
        let moved = report.pods.iter().filter(|pod| pod.to.is_some()).count();
        println!(
            "{machine}: {moved} pods move, {} blockers, {:.2?}",
            report.blockers.len(),
            started.elapsed()
        );
    }
}
