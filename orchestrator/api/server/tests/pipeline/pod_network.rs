//! Tests of expanding the pod network in a running cluster.

use podium_api::pipeline::PodRange;

use super::*;

/// Returns a cluster with pod CIDRs for two nodes.
async fn small() -> Fixture {
    let pods = PodRange { cidr: "10.244.0.0/23".parse().expect("a range"), node_prefix: 24 };
    Fixture::with(Config { pods: Some(pods), ..Config::default() }).await
}

fn network(cidr: &str) -> Value {
    json!({"metadata": {"name": "cluster"}, "spec": {"cidr": cidr}})
}

async fn join(world: &Fixture, name: &str) -> Result<Value, Status> {
    let written = world.create(resources::NODES, json!({"metadata": {"name": name}})).await?;
    Ok(written.object["spec"]["podCIDR"].clone())
}

#[test]
fn full_pod_network_expands_and_keeps_node_cidrs() {
    block_on(async {
        let (world, key) = (small().await, ObjectKey::new(resources::POD_NETWORKS, "", "cluster"));
        assert_eq!(join(&world, "n1").await.expect("room"), "10.244.0.0/24");
        world.create(resources::POD_NETWORKS, network("10.240.0.0/12")).await.expect("larger");
        assert_eq!(join(&world, "n2").await.expect("room"), "10.244.1.0/24", "the config's first");
        world.delete(&key, &DeleteOptions::default()).await.expect("nobody has a part by it");
        let full = error_of(join(&world, "n3").await).2;
        assert!(full.contains("10.244.0.0/23 is full; a PodNetwork"), "{full}");

        world.create(resources::POD_NETWORKS, network("10.240.0.0/12")).await.expect("larger");
        assert_eq!(join(&world, "n3").await.expect("room"), "10.240.0.0/24");
        let smaller = world.merge(&key, "", network("10.244.0.0/16")).await;
        for message in
            [error_of(smaller).2, error_of(world.delete(&key, &DeleteOptions::default()).await).2]
        {
            assert!(message.contains("a node has 10.240.0.0/24 for its pods"), "{message}");
        }
        world.merge(&key, "", network("10.192.0.0/10")).await.expect("larger again");
        let services = json!({"metadata": {"name": "r"}, "spec": {"cidrs": ["10.200.0.0/24"]}});
        let message = error_of(world.create(resources::SERVICE_CIDRS, services).await).2;
        assert!(message.ends_with("overlaps the pods' addresses 10.192.0.0/10"), "{message}");
    });
}

#[test]
fn pod_network_cannot_overlap_used_addresses() {
    block_on(async {
        let world = small().await;
        let status = json!({"addresses": [{"type": "InternalIP", "address": "10.130.0.7"}]});
        let node = json!({"metadata": {"name": "n1"}, "status": status});
        world.create(resources::NODES, node).await.expect("a node");
        for (cidr, why) in [
            ("10.245.0.0/16", "must contain 10.244.0.0/23, the config's cluster.podCIDR"),
            ("10.0.0.0/8", "the addresses of Services"),
            ("10.128.0.0/9", "contains 10.130.0.7, the address of node n1"),
            ("10.244.0.0/10", "must be in canonical form (\"10.192.0.0/10\")"),
            ("fd00::/64", "(e.g. 10.192.0.0/10)"),
        ] {
            let message = error_of(world.create(resources::POD_NETWORKS, network(cidr)).await).2;
            assert!(message.ends_with(why), "{message}");
        }
    });
}
