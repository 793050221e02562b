//! Tests of the diagnoses for operators' objects, and for the policies of other network plugins.

use podium_diagnostics::{Reason, Severity};
use podium_types::kind::resources;
use serde_json::{Value, json};

use crate::fixture::{
    CALICO_POLICIES, CILIUM_POLICIES, DATABASES, Fixture, ago, condition, ready, says, waiting,
};

fn owners() -> Value {
    json!([{"apiVersion": "example.org/v1", "kind": "Cluster", "name": "pg", "uid": "pg", "controller": true}])
}

/// A database with one member, and a Service for each of two roles.
fn database(mut member: Value) -> Fixture {
    let mut world = Fixture::new(0);
    world.put(DATABASES, "shop/pg", json!({"status": {"phase": "Healthy"}}));
    member["metadata"]["ownerReferences"] = owners();
    member["metadata"]["labels"] = json!({"role": "primary"});
    world.put(resources::PODS, "shop/pg-1", member);
    for role in ["primary", "standby"] {
        let service = json!({"metadata": {"ownerReferences": owners()}, "spec": {"selector": {"role": role}}});
        world.put(resources::SERVICES, &format!("shop/{role}"), service);
    }
    world
}

#[test]
fn healthy_database_is_quiet_about_a_role_that_no_member_has() {
    let world = database(ready());
    assert_eq!(world.at("service.standby").severity, Severity::Fine);
    let diagnosis = world.tenant().at("shop", "cluster.pg").unwrap();
    assert!(
        diagnosis.severity == Severity::Fine && diagnosis.cause.contains("Healthy"),
        "{diagnosis:?}"
    );
}

#[test]
fn false_condition_is_a_warning_with_the_phase_after_five_minutes() {
    for (seconds, severity) in [(60, Severity::Waiting), (400, Severity::Warning)] {
        let mut world = database(ready());
        let not_ready = json!({"type": "Ready", "status": "False", "message": "no primary", "lastTransitionTime": ago(seconds)});
        world.put(
            DATABASES,
            "shop/pg",
            json!({"status": {"phase": "unrecoverable", "conditions": [not_ready]}}),
        );
        says(
            &world.at("cluster.pg"),
            Reason::OwnerNotReady,
            "(no primary); its phase is \"unrecoverable\"",
            "operator",
        );
        assert!(world.listed().contains(&(
            "cluster.pg:ownernotready".to_owned(),
            severity,
            Reason::OwnerNotReady
        )));
    }
}

#[test]
fn terminating_member_on_a_dead_machine_explains_its_owner_and_its_service() {
    let mut member = ready();
    member["metadata"]["deletionTimestamp"] = json!(ago(-1700));
    let mut world = database(member);
    world.node("n1", &json!({}), &[condition("Ready", "Unknown", "")]);
    for name in ["pod.pg-1", "cluster.pg", "service.primary"] {
        assert_eq!(world.at(name).reason, Reason::NodeDown, "{name}");
    }
}

#[test]
fn owner_has_the_problems_of_its_stateful_set() {
    let mut world = Fixture::new(0);
    world.put(DATABASES, "shop/pg", json!({}));
    world.put(
        resources::STATEFUL_SETS,
        "shop/pg",
        json!({"metadata": {"ownerReferences": owners()}, "spec": {"replicas": 1}}),
    );
    let mut member = waiting("CreateContainerConfigError", "secret \"login\" not found");
    member["metadata"]["ownerReferences"] = crate::fixture::owned("StatefulSet", "pg");
    world.put(resources::PODS, "shop/pg-0", member);
    let diagnosis = world.at("cluster.pg");
    assert_eq!((diagnosis.reason, diagnosis.severity), (Reason::ConfigMissing, Severity::Critical));
}

#[test]
fn policies_of_other_network_plugins_are_reported_until_acknowledged() {
    let mut world = Fixture::new(0);
    world.put(CILIUM_POLICIES, "shop/lan", json!({}));
    world.put(CALICO_POLICIES, "deny", json!({}));
    let mut names: Vec<_> =
        world.listed().into_iter().map(|(name, severity, _)| (name, severity)).collect();
    names.sort();
    let expected = ["ciliumnetworkpolicy.lan", "globalnetworkpolicy.deny"];
    assert_eq!(names, expected.map(|name| (name.to_owned(), Severity::Warning)));
    for name in expected {
        says(&world.at(name), Reason::PolicyNotEnforced, "restricts nothing", "NetworkPolicy");
    }
    assert!(world.tenant().at("shop", expected[1]).is_err());
    let annotations = json!({podium_types::problem::ACKNOWLEDGED: "PolicyNotEnforced"});
    world.put(CILIUM_POLICIES, "shop/lan", json!({"metadata": {"annotations": annotations}}));
    assert!(world.at(expected[0]).is_acknowledged);
}

#[test]
fn lost_member_is_rebuilt_from_the_others_or_else_restored() {
    for (member, advice) in [
        (ready(), "kubectl delete pvc/pg-2"),
        (waiting("ContainerCreating", ""), "podium backup restore"),
    ] {
        let mut world = database(member);
        let status = json!({"phase": "Bound", "conditions": [condition("VolumeLost", "True", "its machine has left")]});
        world.put(
            resources::PERSISTENT_VOLUME_CLAIMS,
            "shop/pg-2",
            json!({"metadata": {"ownerReferences": owners()}, "status": status}),
        );
        says(&world.at("persistentvolumeclaim.pg-2"), Reason::VolumeLost, "has left", advice);
    }
}
