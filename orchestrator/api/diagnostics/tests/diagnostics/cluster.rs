//! Tests of diagnoses for machines, voters, upgrades, webhooks and APIServices.

use podium_diagnostics::{DiagnosisContext, LookupError, Reason, Severity};
use podium_types::kind::resources;
use serde_json::json;

use crate::fixture::{Fixture, NO_TAG, ago, condition, ready, says, unpulled};

const N2: &str = "kube-system/node.n2";

#[test]
fn node_problem_conditions_have_remedies() {
    for (kind, reason, next) in [
        ("DiskPressure", Reason::DiskFull, "spec.nodeName=n2"),
        ("DiskSlow", Reason::DiskSlow, "kubectl drain n2"),
        ("DiskFailing", Reason::DiskFailing, "replace the disk"),
        ("ClockSkewed", Reason::ClockSkewed, "machine.time.servers"),
        ("MTUTooLarge", Reason::MTUTooLarge, "mtu"),
        ("NameserversSilent", Reason::NameserversSilent, "machine.network.nameservers"),
        ("DataDiskMissing", Reason::DataDiskMissing, "podium machine get n2 disks"),
        ("DriverMissing", Reason::DriverMissing, "--module"),
        ("LimitReached", Reason::LimitReached, "give n2 more memory"),
        ("NotInstalled", Reason::NotInstalled, "podium machine reset n2 --entire-disk"),
        ("ConfigRefused", Reason::ConfigRefused, "podium machine apply n2"),
    ] {
        let mut world = Fixture::new(0);
        world.node("n2", &json!({}), &[condition(kind, "False", "")]);
        assert_eq!((world.listed(), world.at(N2).reason), (vec![], Reason::Fine));
        world.node("n2", &json!({}), &[condition(kind, "True", "its figures are 7")]);
        says(&world.at(N2), reason, "Node n2: its figures are 7.", next);
        assert_eq!(world.look().survey("").troubles, [world.at(N2)]);
    }
}

#[test]
fn nodes_with_the_same_problem_share_one_diagnosis() {
    let mut world = Fixture::new(0);
    for name in ["n1", "n2", "n3"] {
        world.node(
            name,
            &json!({}),
            &[condition("NameserversSilent", "True", "its nameserver is silent")],
        );
    }
    let all = world.look().survey("").troubles;
    let told: Vec<_> = all.iter().map(|it| (&*it.cause, it.affected)).collect();
    assert_eq!(told, [("Node n1 (like n2, n3): its nameserver is silent.", 3)]);
}

#[test]
fn unreachable_node_is_classified_as_voter_worker_or_upgrading() {
    let mut world = Fixture::new(0);
    let silent = [condition("Ready", "Unknown", ""), condition("DiskSlow", "True", "old")];
    world.node("n2", &json!({}), &silent);
    assert_eq!(world.listed(), [("node.n2".to_owned(), Severity::Critical, Reason::VoterDown)]);
    for name in [N2, "kube-system/cluster.voters"] {
        says(
            &world.at(name),
            Reason::VoterDown,
            "2 of 3 are left, and if one more fails",
            "`podium machine remove n2 --powered-off`",
        );
    }
    world.put(resources::MACHINES, "n2", json!({}));
    says(&world.at(N2), Reason::NodeDown, "Node n2 is unreachable", "power");
    let annotations = json!({"podium.dev/cordoned-by": "upgrade"});
    world.put(
        resources::NODES,
        "n2",
        json!({"metadata": {"annotations": annotations}, "status": {"conditions": silent}}),
    );
    assert_eq!(world.listed(), [("node.n2".to_owned(), Severity::Waiting, Reason::Upgrading)]);
}

#[test]
fn machine_outside_the_raft_membership_is_not_called_a_voter() {
    let mut world = Fixture::new(0);
    let voters = ["n1".to_owned()];
    let mut ready = condition("Ready", "Unknown", "");
    world.put(resources::MACHINES, "n2", json!({}));
    for (reason, cause, next) in [
        ("NodeStatusUnknown", "receives no heartbeats", "podium machine remove n2 --powered-off"),
        ("DeclaredLost", "Node n2 was declared lost", "podium machine remove n2 --powered-off"),
    ] {
        ready["reason"] = json!(reason);
        world.node("n2", &json!({}), std::slice::from_ref(&ready));
        let context = DiagnosisContext { voters: Some(&voters), ..world.look() };
        says(&context.at("kube-system", "node.n2").expect("found"), Reason::NodeDown, cause, next);
    }
}

#[test]
fn unmet_promotion_or_demotion_is_reported_with_its_obstacle() {
    let voters = ["n1".to_owned()];
    for (voter, worker, severity, words) in [
        ("Denied", "Denied", Severity::Warning, "no eligible machine can replace it"),
        ("Denied", "Allowed", Severity::Waiting, "its successor must be healthy"),
        ("Allowed", "Preferred", Severity::Warning, "keeps one until three machines are eligible"),
    ] {
        let mut world = Fixture::new(0);
        world.put(resources::MACHINES, "n1", json!({"spec": {"voting": voter}}));
        world.put(resources::MACHINES, "n2", json!({"spec": {"voting": worker}}));
        let context = DiagnosisContext { voters: Some(&voters), ..world.look() };
        let troubles = context.survey("").troubles;
        let unmet =
            troubles.iter().find(|trouble| trouble.reason == Reason::VotingPending).unwrap();
        assert!(unmet.severity == severity && unmet.cause.contains(words), "{unmet:?}");
    }
}

/// Returns the causes with this reason in a cluster of these machines, each with its `spec.voting` and its role.
fn explain_small_cluster(
    machines: &[(Option<&str>, &str)],
    store_mebibytes: u64,
    reason: Reason,
) -> Vec<(Severity, String)> {
    let mut world = Fixture::default();
    let mut voters = Vec::new();
    for (index, (voting, role)) in machines.iter().enumerate() {
        let name = format!("n{}", index + 1);
        let status = json!({"learner": *role == "learner"});
        world.put(
            resources::MACHINES,
            &name,
            json!({"spec": {"voting": voting}, "status": status}),
        );
        let (key, memory) =
            if role.contains("witness") { ("podium.dev/witness", "256Mi") } else { ("x", "16Gi") };
        let status =
            json!({"capacity": {"memory": memory}, "conditions": [condition("Ready", "True", "")]});
        let node = json!({"spec": {"taints": [{"key": key}]}, "status": status});
        world.put(resources::NODES, &name, node);
        voters.extend(role.contains("voter").then_some(name));
    }
    let store_bytes = store_mebibytes << 20;
    let context = DiagnosisContext { voters: Some(&voters), store_bytes, ..world.look() };
    let troubles = context.survey("").troubles.into_iter();
    troubles.filter(|it| it.reason == reason).map(|it| (it.severity, it.cause)).collect()
}

#[test]
fn missing_copy_of_the_store_is_reported_unless_it_was_declined() {
    let allowed = Some("Allowed");
    for (second, mebibytes, expected) in [
        ((allowed, "learner"), 1, None),
        ((Some("Denied"), "worker"), 1, None),
        ((allowed, "witness"), 1, None),
        ((allowed, "worker"), 1, Some((Severity::Waiting, "another machine copies it"))),
        ((None, "worker"), 1, Some((Severity::Warning, "no other machine is eligible"))),
        ((allowed, "worker"), 900, Some((Severity::Warning, "memory for its 900 MiB"))),
    ] {
        let found =
            explain_small_cluster(&[(allowed, "voter"), second], mebibytes, Reason::NoStoreCopy);
        assert_eq!(found.len(), usize::from(expected.is_some()), "{second:?}: {found:?}");
        for ((severity, cause), expected) in found.iter().zip(expected) {
            assert!(*severity == expected.0 && cause.contains(expected.1), "{cause}");
        }
    }
}

#[test]
fn witness_that_is_idle_or_too_small_is_reported() {
    let allowed = Some("Allowed");
    let voter = (allowed, "voter");
    let three = [voter, voter, (allowed, "voter and witness")];
    assert_eq!(explain_small_cluster(&three, 20, Reason::WitnessTooSmall), []);
    assert_eq!(explain_small_cluster(&three, 20, Reason::VotingPending), []);
    let found = explain_small_cluster(&three, 30, Reason::WitnessTooSmall);
    assert!(found[0].1.contains("has 30 MiB, and the memory of n3 suffices for 48 MiB"));
    for (machines, words) in [
        (&[voter, (allowed, "witness")][..], "only beside two other eligible machines"),
        (&[voter, (allowed, "learner"), (None, "witness")], "it is not eligible"),
        (&[voter, (allowed, "learner"), (allowed, "witness")], "must be healthy"),
    ] {
        let found = explain_small_cluster(machines, 1, Reason::VotingPending);
        assert!(found[0].1.contains(words), "{found:?}");
    }
}

#[test]
fn quorum_lost_in_an_upgrade_advises_waiting_before_a_recovery() {
    for (phase, first_word) in [("Booting", "Wait for n2"), ("Running", "Bring")] {
        let mut world = Fixture::with(ready());
        let status = json!({"voter": true, "os": {"phase": phase}});
        world.put(resources::MACHINES, "n2", json!({"status": status}));
        let leaderless = Some((world.look().now, "n2 missing"));
        let look = DiagnosisContext { leaderless, ..world.look() };
        let trouble = look.at("kube-system", "node.n2").expect("a diagnosis");
        says(&trouble, Reason::NoQuorum, "n2 missing", first_word);
        says(&trouble, Reason::NoQuorum, "n2 missing", "podium cluster recover");
    }
}

#[test]
fn machine_that_was_declared_lost_is_not_expected_to_copy_the_store() {
    for (ready, is_reported) in [(("True", ""), true), (("Unknown", "DeclaredLost"), false)] {
        let mut world = Fixture::default();
        for (name, (status, reason)) in [("n1", ("True", "")), ("n2", ready)] {
            let machine = json!({"spec": {"voting": "Allowed"}, "status": {"voter": name == "n1"}});
            world.put(resources::MACHINES, name, machine);
            let conditions = json!([{"type": "Ready", "status": status, "reason": reason}]);
            let status = json!({"capacity": {"memory": "16Gi"}, "conditions": conditions});
            world.put(resources::NODES, name, json!({"status": status}));
        }
        let troubles = world.look().survey("kube-system").troubles;
        let has_finding = troubles.iter().any(|trouble| trouble.reason == Reason::NoStoreCopy);
        assert_eq!(has_finding, is_reported, "{troubles:?}");
    }
}

#[test]
fn leaderless_cluster_reports_nothing_as_healthy() {
    let world = Fixture::with(ready());
    let look =
        DiagnosisContext { leaderless: Some((world.look().now, "n2, n3 missing")), ..world.look() };
    says(
        &look.at("kube-system", "node.n2").expect("told"),
        Reason::NoQuorum,
        "n2, n3 missing",
        "podium cluster recover",
    );
    let all = DiagnosisContext { has_cluster_access: false, ..look }.survey("shop").troubles;
    let told: Vec<_> = all.iter().map(|it| (&*it.namespace, it.reason)).collect();
    assert_eq!(told, [("shop", Reason::NoQuorum)]);
}

#[test]
fn machines_are_hidden_from_namespace_scoped_users() {
    let mut world = Fixture::new(0);
    world.node("n2", &json!({}), &[condition("DiskSlow", "True", "")]);
    assert_eq!(world.tenant().survey("kube-system").troubles, []);
    for name in ["node.n2", "node.n9", "cluster.voters", "apiservice.v1.a.io"] {
        assert_eq!(world.tenant().at("kube-system", name), Err(LookupError::Hidden), "{name}");
    }
    for name in ["namespace.other", "pod.none", "web", ".", "deployment.web:nothing"] {
        assert_eq!(world.tenant().at("shop", name), Err(LookupError::NotFound), "{name}");
    }
}

#[test]
fn drain_is_blocked_by_the_pdb_of_a_pod_on_the_node() {
    let mut world = Fixture::with(ready());
    let budget = json!({
        "spec": {"selector": {"matchLabels": {"app": "web"}}},
        "status": {"disruptionsAllowed": 0, "desiredHealthy": 1, "currentHealthy": 1},
    });
    world.put(resources::POD_DISRUPTION_BUDGETS, "shop/keep", budget);
    for name in ["n1", "n2"] {
        world.node(name, &json!({"unschedulable": true}), &[]);
    }
    let blocked = world.at("kube-system/node.n1");
    says(
        &blocked,
        Reason::DrainBlocked,
        "shop/keep needs 1 ready and has 1, so pod a",
        "edit pdb keep -n shop",
    );
    says(&world.at(N2), Reason::Cordoned, "cordoned", "kubectl uncordon n2");
    assert_eq!(world.look().survey("").troubles, [blocked, world.at(N2)]);
}

#[test]
fn webhook_and_api_service_failures_are_traced_to_pods() {
    let mut world = Fixture::with(unpulled(NO_TAG));
    let service = json!({"namespace": "shop", "name": "web"});
    let hooks = json!({"webhooks": [{"name": "a.io", "failurePolicy": "Fail", "clientConfig": {"service": service}}]});
    world.put(resources::MUTATING_WEBHOOK_CONFIGURATIONS, "checks", hooks);
    let unavailable = json!({"spec": {"service": service}, "status": {"conditions": [condition("Available", "False", "")]}});
    world.put(resources::API_SERVICES, "v1.a.io", unavailable);
    let hook = "kube-system/mutatingwebhookconfiguration.checks";
    says(
        &world.at(hook),
        Reason::WebhookDown,
        "no Service shop/web",
        "delete mutatingwebhookconfiguration checks",
    );
    world.put(resources::SERVICES, "shop/web", json!({"spec": {"selector": {"app": "web"}}}));
    says(
        &world.at(hook),
        Reason::WebhookDown,
        "the registry has no image shop:1",
        "name or the tag",
    );
    says(
        &world.at("kube-system/apiservice.v1.a.io"),
        Reason::APIServiceDown,
        "no image shop:1",
        "name or the tag",
    );
    assert_eq!(world.listed()[0].2, Reason::WebhookDown);
}

#[test]
fn upgrade_reports_its_most_severe_blocker() {
    let name = "kube-system/clusterupgrade.cluster";
    let mut world = Fixture::new(0);
    says(&world.at(name), Reason::Fine, "No upgrade", "");
    let going = |waits: &str| json!({"machines": 3, "updated": 1, "waitsFor": ["n3 gets 0.2.0", waits], "conditions": [condition("Progressing", "True", "")]});
    for (status, reason, cause) in [
        (
            going("n2 gets 0.2.0"),
            Reason::Upgrading,
            "The upgrade to 0.2.0 has reached 1 of 3 machines: n3 gets 0.2.0.",
        ),
        (going("n2: disruption budget keep keeps a"), Reason::DrainBlocked, "budget keep"),
        (
            going("n2 refuses it: room: too large; build a smaller one"),
            Reason::UpgradeRefused,
            "too large",
        ),
        (
            json!({"failed": {"machine": "n2", "reason": "it did not serve"}}),
            Reason::UpgradeFailed,
            "on n2 (it did not serve)",
        ),
        (
            json!({"machines": 3, "updated": 3, "conditions": [condition("Progressing", "False", "")]}),
            Reason::Fine,
            "3 of 3",
        ),
    ] {
        world.put(
            resources::CLUSTER_UPGRADES,
            "cluster",
            json!({"spec": {"version": "0.2.0"}, "status": status}),
        );
        says(&world.at(name), reason, cause, "");
    }
}

#[test]
fn stuck_terminating_namespace_reports_only_its_finalizer() {
    let mut world = Fixture::with(unpulled(NO_TAG));
    let conditions = [
        condition(
            "NamespaceContentRemaining",
            "True",
            "Some resources are remaining: kettles.a.io has 1 resource instances",
        ),
        condition(
            "NamespaceFinalizersRemaining",
            "True",
            "Some content in the namespace has finalizers remaining: a.io/cool in 1 resource instances",
        ),
    ];
    world.put(
        resources::NAMESPACES,
        "shop",
        json!({"metadata": {"deletionTimestamp": ago(100)}, "status": {"conditions": conditions}}),
    );
    assert_eq!(
        world.listed(),
        [("namespace.shop".to_owned(), Severity::Warning, Reason::FinalizerWaits)]
    );
    says(
        &world.at("namespace.shop"),
        Reason::FinalizerWaits,
        "a.io/cool in 1 resource instances (kettles.a.io",
        "controller",
    );
}

#[test]
fn blocked_machine_operation_is_reported_with_its_obstacle() {
    let mut world = Fixture::with(unpulled(NO_TAG));
    let status =
        json!({"message": "n2 has the last replica", "blockedSince": "2026-01-01T00:00:00Z"});
    world.put(resources::MACHINE_OPERATIONS, "reboot-a", json!({"status": status}));
    let troubles = world.look().survey("").troubles;
    let trouble = troubles.iter().find(|trouble| trouble.reason == Reason::MachineOperation);
    says(
        trouble.unwrap(),
        Reason::MachineOperation,
        "last replica",
        "delete machineoperation reboot-a",
    );
}
