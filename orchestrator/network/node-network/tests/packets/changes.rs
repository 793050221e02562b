//! Tests of policy changes, pod changes and node restarts under live traffic.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use podium_dataplane::network_policy::DropReason;
use podium_network_policy::allow_list::{Limit, RULES_MAX};
use podium_network_policy_rules::DenyReason;
use serde_json::{Value, json};

use crate::lan::{Lan, listen, send, senders};

/// Builds a policy that allows ingress to the first pod only from these peers.
pub(crate) fn only_from(peers: &Value) -> Value {
    json!({"podSelector": {"matchLabels": {"name": "pod0"}}, "policyTypes": ["Ingress"], "ingress": [{"from": peers}]})
}

pub(crate) fn named(name: &str) -> Value {
    json!([{"podSelector": {"matchLabels": {"name": name}}}])
}

/// Stops the sender threads, even if the test fails.
struct StopGuard<'a>(&'a AtomicBool);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn denied_traffic_never_leaks_during_policy_changes_or_restarts() {
    let all_processors = rustix::thread::sched_getaffinity(None).expect("processors");
    let mut lan = Lan::new();
    let others = json!([{"podSelector": {"matchExpressions": [{"key": "name", "operator": "NotIn", "values": ["pod1"]}]}}]);
    let blocks = json!([{"ipBlock": {"cidr": "10.244.0.0/16", "except": ["10.244.0.3/32"]}}, {"ipBlock": {"cidr": "fd00::af4:100/120"}}]);
    // Each policy denies the second pod and allows the fourth, by different means.
    let mute = json!({"podSelector": {"matchLabels": {"name": "pod1"}}, "policyTypes": ["Egress"]});
    let variants = [only_from(&named("pod3")), only_from(&others), mute, only_from(&blocks)];
    lan.enforce(&variants[0]);
    let (addresses, server) = (lan.pods[0].addresses, listen(&lan.pods[0].namespace, 80));
    let (forbidden, allowed) =
        (listen(&lan.pods[1].namespace, 0), listen(&lan.pods[3].namespace, 0));
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _until = StopGuard(&is_over);
        scope.spawn(|| {
            rustix::thread::sched_setaffinity(None, &all_processors).expect("beside the changes");
            while !is_over.load(Ordering::Relaxed) {
                addresses.into_iter().for_each(|address| send(&forbidden, address, 80));
            }
        });
        for round in 0..60 {
            if round % 3 == 2 {
                lan.nodes[0].restart();
            }
            lan.enforce(&variants[round % variants.len()]);
            addresses.into_iter().for_each(|address| send(&allowed, address, 80));
            assert_eq!(lan.arrived(&server), lan.pods[3].addresses, "round {round}");
        }
    });
    assert!(senders(&server).is_empty());
    for reason in [DropReason::Ingress, DropReason::Egress] {
        assert!(
            lan.nodes[0].has_dropped(lan.pods[1].addresses[1], addresses[1], 80, reason),
            "{reason:?}"
        );
    }
}

#[test]
fn policy_change_cuts_only_newly_denied_connections_both_ways() {
    let mut lan = Lan::new();
    let server = listen(&lan.pods[0].namespace, 80);
    let clients =
        [1, 3].map(|pod| (listen(&lan.pods[pod].namespace, 500), lan.pods[pod].addresses));
    let talk = |lan: &Lan, server_first: bool| {
        let ask = || {
            clients.iter().for_each(|(it, _)| {
                lan.pods[0].addresses.into_iter().for_each(|to| send(it, to, 80));
            });
        };
        if !server_first {
            ask();
            lan.settle();
        }
        clients.iter().flat_map(|(_, addresses)| addresses).for_each(|to| send(&server, *to, 500));
        let answered = clients.each_ref().map(|(client, _)| lan.arrived(client).len());
        if server_first {
            ask();
        }
        (lan.arrived(&server).len(), answered)
    };
    assert_eq!(talk(&lan, false), (4, [2, 2]));
    let mut policy = only_from(&named("pod3"));
    policy["policyTypes"] = json!(["Ingress", "Egress"]);
    lan.enforce(&policy);
    assert_eq!(talk(&lan, true), (2, [0, 2]), "answers are no egress");
    lan.pods[3].object["metadata"]["labels"] = json!({});
    lan.program();
    assert_eq!(talk(&lan, true), (0, [0, 0]), "a label on another node is enough");
}

#[test]
fn new_pod_is_blocked_until_known_and_inherits_no_access_by_ip() {
    let mut lan = Lan::new();
    lan.enforce(&only_from(&named("pod3")));
    let (addresses, server) = (lan.pods[0].addresses, listen(&lan.pods[0].namespace, 80));
    // Use a fixed source port, so that the first pod's connection is still tracked when the second pod sends.
    let received = |lan: &Lan| {
        let client = listen(&lan.pods[3].namespace, 500);
        addresses.into_iter().for_each(|address| send(&client, address, 80));
        lan.arrived(&server).len()
    };
    let open = |lan: &Lan, from: usize, to: usize| {
        lan.pods[to]
            .addresses
            .map(|it| lan.passes(&lan.pods[from].namespace, &lan.pods[to].namespace, it, 81))
    };
    assert_eq!(received(&lan), 2);
    lan.stop(3);
    lan.pods[3] = lan.start(3, "heir");
    assert_eq!((received(&lan), open(&lan, 3, 4)), (0, [false; 2]), "no filter knows its link");
    let [_, compiled] = lan.program_nodes();
    assert_eq!(
        compiled.closed.values().collect::<Vec<_>>(),
        [&DenyReason::Inherited(lan.pods[3].addresses[0])]
    );
    assert_eq!((received(&lan), open(&lan, 3, 4), open(&lan, 4, 3)), (0, [false; 2], [false; 2]));
    lan.program();
    assert_eq!((received(&lan), open(&lan, 3, 4), open(&lan, 4, 3)), (0, [true; 2], [true; 2]));
}

#[test]
fn stale_pod_roster_grants_no_extra_access() {
    let mut lan = Lan::new();
    for expression in [
        json!({"key": "name", "operator": "DoesNotExist"}),
        json!({"key": "name", "operator": "NotIn", "values": ["pod3"]}),
    ] {
        let spec = only_from(&json!([{"podSelector": {"matchExpressions": [expression]}}]));
        lan.policies = vec![json!({"metadata": {"namespace": "one", "name": "new"}, "spec": spec})];
        lan.program_nodes();
        assert!(!lan.passes(
            &lan.pods[3].namespace,
            &lan.pods[0].namespace,
            lan.pods[0].addresses[0],
            80
        ));
    }
}

#[test]
fn new_pod_adds_no_rules_and_does_not_recompute_other_nodes() {
    let mut lan = Lan::new();
    let comes = lan.pods.remove(1);
    lan.enforce(&json!({"policyTypes": ["Ingress"], "ingress": [{"from": [{"podSelector": {}}]}]}));
    let [before, _] = lan.program();
    let address = comes.addresses[0];
    lan.pods.insert(1, comes);
    let [after, _] = lan.program();
    assert_eq!(
        after.rules.pods[&address].ingress,
        before.rules.pods[&lan.pods[0].addresses[0]].ingress
    );
    assert!(Arc::ptr_eq(&before.rules.members["n1"], &after.rules.members["n1"]));
    assert_eq!(
        after.rules.members["n0"].len(),
        before.rules.members["n0"].len() + 2,
        "one for each family"
    );
}

#[test]
fn rules_over_limit_are_dropped_without_blocking_other_updates() {
    let mut lan = Lan::new();
    let ports: Vec<_> =
        (1..=RULES_MAX + 1).map(|port| json!({"protocol": "UDP", "port": port})).collect();
    lan.enforce(&json!({"policyTypes": ["Ingress"], "ingress": [{"ports": ports}]}));
    assert_eq!(lan.program()[0].omissions["vethpod0"][0].limit, Limit::PodRules);
    let passes = |port: usize| {
        lan.passes(
            &lan.pods[1].namespace,
            &lan.pods[0].namespace,
            lan.pods[0].addresses[0],
            port as u16,
        )
    };
    assert_eq!((passes(RULES_MAX), passes(RULES_MAX + 1)), (true, false));
}

#[test]
fn set_limit_is_enforced_per_namespace() {
    let mut lan = Lan::new();
    let policy = |namespace: &str, rules: usize| {
        let rule = |number: usize| json!({"from": named(&format!("other{number}"))});
        let rules: Vec<_> = (0..rules).map(rule).collect();
        let spec = json!({"policyTypes": ["Ingress"], "ingress": rules});
        json!({"metadata": {"namespace": namespace, "name": "many"}, "spec": spec})
    };
    lan.policies = vec![policy("one", 501), policy("two", 500)];
    let [compiled, _] = lan.program();
    let omitted = compiled
        .omissions
        .iter()
        .map(|(link, omissions)| (link.as_str(), omissions[0].applied_rules));
    assert_eq!(omitted.collect::<Vec<_>>(), [("vethpod0", 500), ("vethpod1", 0)]);
    // The first two pods are in the namespace `one` and have different named ports.
    let rules = [0, 1, 2].map(|pod| {
        let guard = &compiled.rules.pods[&lan.pods[pod].addresses[0]];
        guard.ingress.as_ref().map(|rules| rules.len())
    });
    assert_eq!(rules, [Some(500), Some(0), Some(500)]);
}

#[test]
fn copy_of_a_namespace_cannot_reach_its_original_whatever_other_policies_allow() {
    let mut lan = Lan::new();
    let annotations = json!({"podium.dev/deny-egress-to-namespace": "two"});
    let barrier = json!({"metadata": {"namespace": "one", "name": "barrier", "annotations": annotations},
        "spec": {"podSelector": {}, "policyTypes": ["Egress"]}});
    let open = json!({"metadata": {"namespace": "one", "name": "open"},
        "spec": {"podSelector": {}, "policyTypes": ["Egress"], "egress": [{}]}});
    for policies in [vec![barrier.clone()], vec![barrier, open], Vec::new()] {
        let is_separated = !policies.is_empty();
        lan.policies = policies;
        lan.program();
        // Pods 0, 1 and 3 are in `one`, and pods 2 and 4 in `two`.
        for (from, to, is_denied) in [
            (0, 2, true),
            (0, 4, true),
            (3, 2, true),
            (0, 3, false),
            (0, 5, false),
            (2, 0, false),
            (5, 2, false),
        ] {
            for address in lan.pods[to].addresses {
                let passes =
                    lan.passes(&lan.pods[from].namespace, &lan.pods[to].namespace, address, 81);
                assert_eq!(passes, !(is_denied && is_separated), "from pod {from} to {address}");
            }
        }
    }
}
