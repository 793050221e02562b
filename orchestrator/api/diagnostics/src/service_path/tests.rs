use super::Outcome::{Ends, Partly, Passes, Unknown};
use super::*;

fn pod(name: &str, node: &str, address: &str) -> Value {
    json!({"metadata": {"name": name, "namespace": "shop", "labels": {"app": name}},
        "spec": {"nodeName": node, "dnsPolicy": "ClusterFirst"}, "status": {"phase": "Running", "podIPs": [{"ip": address}]}})
}

fn node(name: &str, part: u8) -> Value {
    json!({"metadata": {"name": name}, "spec": {"podCIDRs": [format!("10.244.{part}.0/24")]},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]}})
}

/// Test inputs: a client pod on node n1, and a Service whose port 80 targets port 8080 of pod `a` on n2 and pod `b` on
/// n3.
fn facts() -> PathInputs {
    let endpoints = json!([{"addresses": ["10.244.2.2"], "nodeName": "n2"}, {"addresses": ["10.244.3.2"], "nodeName": "n3"}]);
    PathInputs {
        pod: pod("client", "n1", "10.244.1.2"),
        service: json!({"metadata": {"name": "web", "namespace": "shop"},
            "spec": {"clusterIP": "10.96.0.7", "ipFamilies": ["IPv4"], "ports": [{"port": 80}]}}),
        slices: vec![
            json!({"metadata": {}, "addressType": "IPv4", "ports": [{"port": 8080}], "endpoints": endpoints}),
        ],
        pods: vec![pod("a", "n2", "10.244.2.2"), pod("b", "n3", "10.244.3.2")],
        policies: Some(Vec::new()),
        nodes: Some(vec![node("n1", 1), node("n2", 2), node("n3", 3)]),
        ..PathInputs::default()
    }
}

fn policy(app: &str, direction: &str, port: u16) -> Option<Vec<Value>> {
    let rules =
        json!([{"ports": [{"protocol": "TCP", "port": port}, {"protocol": "UDP", "port": port}]}]);
    let spec = json!({"podSelector": {"matchLabels": {"app": app}}, "policyTypes": [direction], direction.to_lowercase(): rules});
    Some(vec![json!({"metadata": {"name": "wall", "namespace": "shop"}, "spec": spec})])
}

/// Returns the steps that do not pass, and asserts that every failure has a remedy.
fn remarks(change: impl FnOnce(&mut PathInputs)) -> Vec<(Stage, Outcome)> {
    let mut facts = facts();
    change(&mut facts);
    let steps = walk(&facts);
    assert!(steps.iter().all(|step| step.is_failing() != step.next.is_empty()), "{steps:#?}");
    steps
        .iter()
        .filter(|step| step.outcome != Passes)
        .map(|step| (step.stage, step.outcome))
        .collect()
}

#[test]
fn trace_of_open_path_passes_every_stage_and_lists_endpoints() {
    use Stage::{Egress, Endpoints, Ingress, Name, Node, Pod, Port};
    let steps = walk(&facts());
    assert_eq!(
        steps.iter().map(|it| it.stage).collect::<Vec<_>>(),
        [Pod, Name, Port, Endpoints, Egress, Ingress, Node]
    );
    assert_eq!(steps[3].said, "2 of 2 (ready): pod/a at 10.244.2.2:8080, pod/b at 10.244.3.2:8080");
    assert_eq!(remarks(|_| {}), []);
}

#[test]
fn trace_fails_early_on_missing_pod_ip_dns_or_port() {
    assert_eq!(remarks(|it| it.pod["status"] = json!({})), [(Stage::Pod, Ends)]);
    assert_eq!(remarks(|it| it.pod["spec"]["hostNetwork"] = json!(true)), [(Stage::Name, Ends)]);
    assert_eq!(remarks(|it| it.port = Some("8080".to_owned())), [(Stage::Port, Ends)]);
    assert_eq!(
        remarks(|it| it.service["spec"]["ipFamilies"] = json!(["IPv6"])),
        [(Stage::Port, Ends)]
    );
    assert_eq!(remarks(|it| it.slices.clear()), [(Stage::Endpoints, Ends)]);
    assert_eq!(
        remarks(|it| it.service["spec"]["internalTrafficPolicy"] = json!("Local")),
        [(Stage::Endpoints, Ends)]
    );
}

#[test]
fn trace_checks_policies_for_dns_and_the_target_port() {
    assert_eq!(remarks(|it| it.policies = policy("client", "Egress", 8080)), [(Stage::Name, Ends)]);
    assert_eq!(remarks(|it| it.policies = policy("client", "Egress", 53)), [(Stage::Egress, Ends)]);
    assert_eq!(remarks(|it| it.policies = policy("a", "Ingress", 80)), [(Stage::Ingress, Partly)]);
    assert_eq!(remarks(|it| it.policies = policy("a", "Ingress", 8080)), []);
}

#[test]
fn trace_reports_unreachable_source_and_destination_nodes() {
    for (index, outcome) in [(0, Ends), (1, Partly)] {
        let silent = |it: &mut PathInputs| {
            it.nodes.as_mut().expect("nodes")[index]["status"]["conditions"][0]["status"] =
                json!("Unknown");
        };
        assert_eq!(remarks(silent), [(Stage::Node, outcome)]);
    }
}

#[test]
fn trace_does_not_vouch_for_a_host_network_pod_behind_nat() {
    for (has_host_network, expected) in [(false, vec![]), (true, vec![(Stage::Node, Unknown)])] {
        let hide = |inputs: &mut PathInputs| {
            inputs.pods[0]["spec"]["hostNetwork"] = json!(has_host_network);
            inputs.nodes.as_mut().expect("nodes")[1]["metadata"]["labels"] =
                json!({"podium.dev/behind-nat": "true"});
        };
        assert_eq!(remarks(hide), expected);
    }
}

#[test]
fn trace_outcome_is_unknown_when_policies_and_nodes_are_unreadable() {
    let blind = remarks(|it| (it.policies, it.nodes) = (None, None));
    assert_eq!(
        blind,
        [(Stage::Egress, Unknown), (Stage::Ingress, Unknown), (Stage::Node, Unknown)]
    );
}

/// Returns a policy that allows the client's egress to one `ipBlock`.
fn egress_to(block: &Value) -> Option<Vec<Value>> {
    let spec = json!({"policyTypes": ["Egress"], "egress": [{"to": [{"ipBlock": block}]}]});
    Some(vec![json!({"metadata": {"name": "wall", "namespace": "shop"}, "spec": spec})])
}

#[test]
fn trace_matches_the_api_as_its_endpoints_and_dns_as_a_pod() {
    let (no_dns, no_api) = ((Stage::Name, Ends), (Stage::Egress, Ends));
    for (block, expected) in [
        (json!({"cidr": "0.0.0.0/0"}), vec![]),
        (json!({"cidr": "0.0.0.0/0", "except": ["192.0.2.1/32", "10.96.0.0/16"]}), vec![]),
        (json!({"cidr": "0.0.0.0/0", "except": ["192.0.2.0/24"]}), vec![no_api]),
        (json!({"cidr": "0.0.0.0/0", "except": ["10.244.0.0/16"]}), vec![no_dns]),
        (json!({"cidr": "10.244.0.0/16"}), vec![no_api]),
        (json!({"cidr": "10.96.0.10/32"}), vec![no_api]),
    ] {
        let found = remarks(|facts| {
            facts.service["metadata"] = json!({"name": "kubernetes", "namespace": "default"});
            facts.slices[0]["endpoints"] =
                json!([{"addresses": ["192.0.2.1"]}, {"addresses": ["192.0.2.2"]}]);
            facts.names = Some([10, 96, 0, 10].into());
            facts.policies = egress_to(&block);
        });
        assert_eq!(found, expected, "{block}");
    }
}

#[test]
fn trace_reports_only_an_allowing_rule_that_exceeds_the_limits() {
    let from = |app: String| json!({"from": [{"podSelector": {"matchLabels": {"app": app}}}]});
    let policy = |name: &str, rules: Vec<Value>| {
        let spec = json!({"policyTypes": ["Ingress"], "ingress": rules});
        json!({"metadata": {"name": name, "namespace": "shop"}, "spec": spec})
    };
    for (name, others, expected) in
        [("web", 499, vec![]), ("web", 500, vec![(Stage::Ingress, Partly)]), ("a", 500, vec![])]
    {
        let customers =
            policy("customers", (0..others).map(|number| from(format!("c{number}"))).collect());
        let policies = vec![customers, policy(name, vec![from("client".to_owned())])];
        assert_eq!(remarks(|facts| facts.policies = Some(policies)), expected, "{name} {others}");
    }
}
