//! Tests of the default RBAC roles and their reconciliation.

use podium_api::authorization::rbac::defaults;
use podium_api::bootstrap;

use super::*;

fn role(name: &str) -> ObjectKey {
    ObjectKey::new(resources::CLUSTER_ROLES, "", name)
}

fn binding(name: &str) -> ObjectKey {
    ObjectKey::new(resources::CLUSTER_ROLE_BINDINGS, "", name)
}

async fn lead_again(world: &Fixture) {
    bootstrap::ensure(&world.pipeline, &[[10, 0, 2, 15].into()], 6443).await.expect("led");
}

#[test]
fn default_roles_are_complete_after_bootstrap() {
    block_on(async {
        let world = Fixture::new().await;
        assert_eq!(defaults::reconcile(&world.store.local()), []);
        let rules = async |name: &str| -> Vec<Value> {
            let role = world.get(&role(name)).await.expect("a role");
            role["rules"].as_array().cloned().unwrap_or_default()
        };
        let (view, edit, admin) = (rules("view").await, rules("edit").await, rules("admin").await);
        assert!(!view.is_empty() && view.iter().all(|rule| edit.contains(rule)));
        assert!(edit.len() > view.len() && edit.iter().all(|rule| admin.contains(rule)));
        let revision = world.store.local().revision();
        lead_again(&world).await;
        assert_eq!(world.store.local().revision(), revision, "nothing is written again");
    });
}

#[test]
fn role_reconciliation_restores_rules_and_keeps_additions() {
    block_on(async {
        let world = Fixture::new().await;
        let own = json!({"verbs": ["get"], "nonResourceURLs": ["/own"]});
        let rules = json!({"rules": [own]});
        world.merge(&role("system:monitoring"), "", rules.clone()).await.expect("changed");
        let alone = json!({"metadata": {"annotations": {"rbac.authorization.kubernetes.io/autoupdate": "false"}}, "rules": []});
        world.merge(&role("system:discovery"), "", alone).await.expect("changed");
        world.delete(&role("view"), &DeleteOptions::default()).await.expect("deleted");
        let nobody = json!({"subjects": []});
        world.merge(&binding("system:basic-user"), "", nobody).await.expect("changed");
        let other = world.get(&binding("system:discovery")).await.expect("a binding");
        world
            .delete(&binding("system:discovery"), &DeleteOptions::default())
            .await
            .expect("deleted");
        let elsewhere = json!({
            "metadata": {"name": "system:discovery"}, "subjects": other["subjects"],
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"},
        });
        world.create(resources::CLUSTER_ROLE_BINDINGS, elsewhere).await.expect("created");

        lead_again(&world).await;
        let monitoring = world.get(&role("system:monitoring")).await.expect("a role");
        let monitoring = monitoring["rules"].as_array().expect("rules").clone();
        assert!(monitoring.contains(&own) && monitoring.len() > 1, "{monitoring:?}");
        let discovery = world.get(&role("system:discovery")).await.expect("a role");
        assert!(object::list_at(&discovery, &["rules"]).is_empty(), "it is left alone");
        assert!(world.get(&role("view")).await.is_ok());
        let basic = world.get(&binding("system:basic-user")).await.expect("a binding");
        assert_eq!(basic["subjects"][0]["name"], "system:authenticated");
        let discovery = world.get(&binding("system:discovery")).await.expect("a binding");
        assert_eq!(discovery["roleRef"]["name"], "system:discovery");
    });
}

#[test]
fn roles_and_bindings_are_validated() {
    block_on(async {
        let world = Fixture::new().await;
        let refused =
            async |resource, object: Value| error_of(world.create(resource, object).await).2;
        let role = json!({"metadata": {"name": "r", "namespace": "default"}, "rules": [{"verbs": [], "nonResourceURLs": ["/x"]}]});
        assert_eq!(
            refused(resources::ROLES, role).await,
            r#"Role.rbac.authorization.k8s.io "r" is invalid: [rules[0].verbs: Required value: verbs must contain at least one value, rules[0].nonResourceURLs: Invalid value: ["/x"]: namespaced rules cannot apply to non-resource URLs]"#
        );
        let binding = json!({"metadata": {"name": "a/b"}, "roleRef": {"kind": "Role", "name": "r"}, "subjects": [{"kind": "ServiceAccount", "name": "a"}]});
        assert_eq!(
            refused(resources::CLUSTER_ROLE_BINDINGS, binding).await,
            r#"ClusterRoleBinding.rbac.authorization.k8s.io "a/b" is invalid: [metadata.name: Invalid value: "a/b": may not contain '/', roleRef.kind: Unsupported value: "Role": supported values: "ClusterRole", subjects[0].namespace: Required value]"#
        );
        let name = self::binding("system:discovery");
        let moved = world.merge(&name, "", json!({"roleRef": {"name": "view"}})).await;
        assert!(error_of(moved).2.contains("cannot change roleRef"));
    });
}

#[test]
fn bootstrap_succeeds_when_another_service_has_the_kubernetes_service_ip() {
    block_on(async {
        let world = Fixture::new().await;
        let own = ObjectKey::new(resources::SERVICES, "default", "kubernetes");
        world.delete(&own, &DeleteOptions::default()).await.expect("deleted");
        let spec = json!({"clusterIP": "10.96.0.1", "ports": [{"port": 443}]});
        let other = json!({"metadata": {"name": "other", "namespace": "default"}, "spec": spec});
        world.create(resources::SERVICES, other).await.expect("created");
        lead_again(&world).await;
    });
}
