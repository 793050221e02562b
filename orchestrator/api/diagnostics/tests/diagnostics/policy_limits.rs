//! Tests of diagnoses for NetworkPolicies that exceed the limits of a node.

use podium_diagnostics::Reason;
use podium_types::kind::resources;
use serde_json::json;

use crate::fixture::{Fixture, ready, says};

#[test]
fn policy_limit_is_reported_only_if_the_pods_share_a_node() {
    let mut world = Fixture::new(0);
    let mut place = |app: &str, node: &str| {
        let mut pod = ready();
        pod["metadata"] = json!({"labels": {"app": app}});
        pod["spec"]["nodeName"] = json!(node);
        world.put(resources::PODS, &format!("shop/{app}"), pod);
        let rule = |number| json!({"from": [{"podSelector": {"matchLabels": {app: format!("c{number}")}}}]});
        let rules: Vec<_> = (0..300).map(rule).collect();
        let spec = json!({"podSelector": {"matchLabels": {"app": app}}, "policyTypes": ["Ingress"], "ingress": rules});
        world.put(resources::NETWORK_POLICIES, &format!("shop/{app}"), json!({"spec": spec}));
        world.listed().into_iter().map(|listed| listed.0).collect::<Vec<_>>()
    };
    assert_eq!(place("a", "n1"), [""; 0]);
    assert_eq!(place("b", "n2"), [""; 0]);
    assert_eq!(place("b", "n1"), ["networkpolicy.b:policylimit"]);
    let cause =
        "pod b on n1: its rules from spec.ingress[200] on exceed the limit of 500 peer lists";
    says(&world.at("networkpolicy.b"), Reason::PolicyLimit, cause, "Merge rules");
}
