//! Tests of NetworkPolicy admission.

use super::*;

#[test]
fn policy_that_displaces_another_ones_rules_gets_a_warning() {
    block_on(async {
        let world = Fixture::new().await;
        let create = async |name: &str, app: &str, count: usize| {
            let rule = |number| json!({"from": [{"podSelector": {"matchLabels": {name: format!("c{number}")}}}]});
            let rules: Vec<Value> = (0..count).map(rule).collect();
            let spec = json!({"podSelector": {"matchLabels": {"app": app}}, "ingress": rules});
            let policy = json!({"metadata": {"namespace": "default", "name": name}, "spec": spec});
            world.create(resources::NETWORK_POLICIES, policy).await.expect("created").warnings
        };
        assert_eq!(create("web", "server", 1).await, [""; 0]);
        assert_eq!(create("other", "other", 500).await, [""; 0]);
        let warnings = create("customers", "server", 500).await.concat();
        let expected = "NetworkPolicy web will not be fully applied: its rules from spec.ingress[0] on exceed the limit of 500 peer lists";
        assert!(warnings.starts_with(expected), "{warnings}");
    });
}
