//! Tests of the translation, against the meaning that Cilium's documentation gives each rule.

use serde_json::Value;

use crate::tests::import;

const DESTINATION: &str = "nodes /n1: {spec: {podCIDRs: [10.244.3.0/24]}, status: {addresses: [{address: 192.168.1.5}, {address: n1}]}}
endpoints default/kubernetes: {subsets: [{addresses: [{ip: 192.168.1.5}]}]}";

/// Returns the translated spec, and the report.
fn translate(spec: &str) -> (Value, String) {
    let policy = format!(
        "ciliumnetworkpolicies.cilium.io shop/web: {{kind: CiliumNetworkPolicy, spec: {{{spec}}}}}"
    );
    let (objects, report) = import(&[&policy], DESTINATION);
    assert_eq!(objects["web"].is_null(), !report.contains("unprotected"), "{report}");
    (objects["cilium-web"]["spec"].clone(), report)
}

fn yaml(text: &str) -> Value {
    serde_saphyr::from_str(text).unwrap()
}

#[test]
fn rules_with_an_equivalent_are_translated_exactly() {
    let dns = "{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}, podSelector: {matchLabels: {k8s-app: kube-dns}}}";
    for (original, expected) in [
        ("ingress: [{}]", "policyTypes: [Ingress]".to_owned()),
        ("ingress: [{fromEndpoints: []}], egress: []", "policyTypes: [Ingress]".to_owned()),
        ("ingress: [{fromEntities: [host, kube-apiserver]}]", "policyTypes: [Ingress]".to_owned()),
        ("ingress: [{fromEndpoints: [{}]}]", "policyTypes: [Ingress], ingress: [{from: [{podSelector: {}}]}]".to_owned()),
        ("egress: [{toEntities: [all]}]", "policyTypes: [Egress], egress: [{}]".to_owned()),
        (
            "ingress: [{toPorts: [{ports: [{port: '80', endPort: 90, protocol: TCP}, {port: http, protocol: tcp}]}]}]",
            "policyTypes: [Ingress], ingress: [{ports: [{port: 80, endPort: 90, protocol: TCP}, {port: http, protocol: TCP}]}]".to_owned(),
        ),
        (
            "egress: [{toEndpoints: [{matchLabels: {'k8s:io.kubernetes.pod.namespace': kube-system, k8s-app: kube-dns}}],
               toPorts: [{ports: [{port: '53', protocol: ANY}], rules: {dns: [{matchPattern: '*'}]}}]}]",
            format!("policyTypes: [Egress], egress: [{{to: [{dns}], ports: [{{port: 53, protocol: TCP}}, {{port: 53, protocol: UDP}}, {{port: 53, protocol: SCTP}}]}}]"),
        ),
        (
            "ingress: [{fromEndpoints: [{matchExpressions: [{key: io.cilium.k8s.namespace.labels.team, operator: Exists}]}]}]",
            "policyTypes: [Ingress], ingress: [{from: [{podSelector: {}, namespaceSelector: {matchExpressions: [{key: team, operator: Exists}]}}]}]".to_owned(),
        ),
        ("egress: [{toCIDR: [1.1.1.1]}]", "policyTypes: [Egress], egress: [{to: [{ipBlock: {cidr: 1.1.1.1/32}}]}]".to_owned()),
    ] {
        let (spec, report) = translate(&format!("endpointSelector: {{matchLabels: {{'any:app': web}}}}, {original}"));
        assert_eq!(spec, yaml(&format!("{{podSelector: {{matchLabels: {{app: web}}}}, {expected}}}")), "{original}");
        assert!(report.contains("means the same") && !report.contains("cannot work"), "{report}");
    }
}

#[test]
fn other_rules_allow_no_more_than_before_and_say_what_differs() {
    for (original, expected, difference) in [
        (
            "{toFQDNs: [{matchName: example.org}], toPorts: [{ports: [{port: '443'}]}]}",
            "null",
            "toFQDNs",
        ),
        ("{toEndpoints: [{}], authentication: {mode: required}}", "null", "authentication"),
        ("{toEndpoints: [{}], icmps: [{fields: [{type: 8}]}]}", "null", "icmps"),
        (
            "{toPorts: [{ports: [{port: '80'}], rules: {http: [{method: GET}]}}]}",
            "null",
            "port 80 is left out",
        ),
        (
            "{toPorts: [{ports: [{port: '443'}], serverNames: [example.org]}]}",
            "null",
            "serverNames",
        ),
        (
            "{toEndpoints: [{matchLabels: {io.cilium.k8s.policy.serviceaccount: db}}]}",
            "null",
            "serviceaccount",
        ),
        ("{toEntities: [host]}", "null", "entity host"),
        ("{toCIDR: [10.244.3.0/24]}", "null", "exclude this cluster's pods"),
        ("{toCIDRSet: [{cidr: 10.0.0.0/8, except: [x]}]}", "null", "invalid"),
        (
            "{toEntities: [world]}",
            "[{to: [{ipBlock: {cidr: 0.0.0.0/0, except: [10.244.0.0/16, 192.168.1.5/32]}}, {ipBlock: {cidr: '::/0'}}]}]",
            "exclude this cluster's pods",
        ),
        (
            "{toEntities: [kube-apiserver]}",
            "[{to: [{ipBlock: {cidr: 192.168.1.5/32}}], ports: [{port: 6443, protocol: TCP}]}]",
            "voters",
        ),
    ] {
        let (spec, report) = translate(&format!("endpointSelector: {{}}, egress: [{original}]"));
        assert_eq!(
            (&spec["policyTypes"], &spec["egress"]),
            (&yaml("[Egress]"), &yaml(expected)),
            "{original}"
        );
        assert!(report.contains("allows less") && report.contains(difference), "{report}");
    }
}

#[test]
fn policy_that_denies_or_selects_otherwise_stays_unprotected() {
    for original in [
        "endpointSelector: {}, ingress: [{fromEntities: [all]}], ingressDeny: [{fromEntities: [world]}]",
        "endpointSelector: {}, ingress: [{fromRequires: [{matchLabels: {env: live}}]}]",
        "endpointSelector: {matchLabels: {'reserved:ingress': ''}}, ingress: [{}]",
        "nodeSelector: {}, ingress: [{}]",
    ] {
        let (spec, report) = translate(original);
        assert!(
            spec.is_null() && report.contains("unprotected it cannot be translated"),
            "{report}"
        );
    }
}

#[test]
fn cluster_wide_policy_is_translated_for_each_imported_namespace_that_it_selects() {
    let policy = |name: &str| {
        format!(
            "ciliumclusterwidenetworkpolicies.cilium.io /{name}: {{kind: CiliumClusterwideNetworkPolicy, specs: [{{ingress: [{{fromEndpoints: [{{}}]}}],
               endpointSelector: {{matchLabels: {{io.kubernetes.pod.namespace: {name}}}}}}}]}}"
        )
    };
    let (objects, report) = import(&[&policy("shop"), &policy("blog")], DESTINATION);
    assert!(
        objects["cilium-clusterwide-blog"].is_null() && !report.contains("unprotected"),
        "{report}"
    );
    let expected = "{podSelector: {}, policyTypes: [Ingress], ingress: [{from: [{podSelector: {}, namespaceSelector: {}}]}]}";
    assert_eq!(objects["cilium-clusterwide-shop"]["spec"], yaml(expected));
}
