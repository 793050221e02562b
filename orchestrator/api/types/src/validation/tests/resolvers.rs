//! Validation tests for pod DNS settings and StubDomains.

use serde_json::{Value, json};

use super::{create_errors, pod};
use crate::kinds::podium::stub_domain;
use crate::resource::of;

/// Returns the invalid fields.
fn fields(kind: &str, object: Value) -> Vec<String> {
    let lines = create_errors(of(kind), object);
    lines.iter().filter_map(|line| Some(line.split_once(": ")?.0.to_owned())).collect()
}

#[test]
fn pod_dns_config_and_hostname_are_validated() {
    let long = vec![vec!["a".repeat(60); 4].join("."); 9];
    for (mut spec, field) in [
        (json!({"dnsConfig": {"searches": [".", "a.b.", "_x.c"]}}), None),
        (json!({"dnsConfig": {"searches": ["a\nb"]}}), Some("spec.dnsConfig.searches[0]")),
        (json!({"dnsConfig": {"searches": long}}), Some("spec.dnsConfig.searches")),
        (json!({"dnsConfig": {"options": [{"value": "2"}]}}), Some("spec.dnsConfig.options[0]")),
        (json!({"hostnameOverride": "a.example.org"}), None),
        (json!({"hostnameOverride": "a".repeat(65)}), Some("spec.hostnameOverride")),
        (json!({"hostnameOverride": "a", "hostNetwork": true}), Some("spec.hostnameOverride")),
    ] {
        spec["containers"] = json!([{"name": "c", "image": "i:1"}]);
        assert_eq!(fields("Pod", pod(spec.clone())), Vec::from_iter(field), "{spec}");
    }
}

#[test]
fn stub_domain_excludes_cluster_domain_and_requires_nameservers() {
    let stub = |name: &str, servers: &[&str]| json!({"metadata": {"name": name}, "spec": {"nameservers": servers}});
    let good = stub("10.in-addr.arpa", &["192.0.2.1", "[2001:db8::1]:8600"]);
    let servers: Vec<String> =
        stub_domain::nameservers(&good).iter().map(ToString::to_string).collect();
    assert_eq!(servers, ["192.0.2.1:53", "[2001:db8::1]:8600"]);
    for (object, field) in [
        (good, None),
        (stub("svc.cluster.local", &["192.0.2.1"]), Some("metadata.name")),
        (stub("corp", &[]), Some("spec.nameservers")),
        (stub("corp", &["ns.corp"]), Some("spec.nameservers[0]")),
        (stub("corp", &["192.0.2.1", "192.0.2.1:53"]), Some("spec.nameservers[1]")),
    ] {
        assert_eq!(fields("StubDomain", object), Vec::from_iter(field));
    }
}
