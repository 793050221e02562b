//! Tests of diagnoses for an overloaded leader and pod CIDR exhaustion.

use podium_diagnostics::{DiagnosisContext, Reason};
use podium_types::kind::resources;
use podium_types::kinds::coordination::lease::BEHIND;
use serde_json::json;

use crate::fixture::Fixture;

#[test]
fn controller_backlog_is_shown_to_all_users_but_its_size_only_with_cluster_access() {
    let mut world = Fixture::new(0);
    let lease = json!({"metadata": {"annotations": {BEHIND: "by 7 s"}}});
    world.put(resources::LEASES, "kube-system/podium-leader", lease);
    for (look, is_told) in [(world.look(), true), (world.tenant(), false)] {
        let first = look.survey("shop").troubles.remove(0);
        assert_eq!((first.reason, first.cause.contains("by 7 s")), (Reason::Overloaded, is_told));
    }
}

#[test]
fn pod_network_warns_before_it_is_full() {
    let mut world = Fixture::new(0);
    for nodes in 4..=16 {
        world.node(&format!("n{nodes}"), &json!({}), &[]);
        let look = DiagnosisContext { pod_network: "10.244.0.0/20".parse().ok(), ..world.look() };
        let told = look.at("kube-system", "cluster.pod-network").expect("a part of the cluster");
        assert_eq!(told.reason, if nodes < 15 { Reason::Fine } else { Reason::PodNetworkFull });
        assert!(told.cause.contains(&format!("{nodes} of the 16 pod CIDRs")), "{}", told.cause);
        assert_eq!(look.survey("").troubles.contains(&told), nodes >= 15);
    }
}
