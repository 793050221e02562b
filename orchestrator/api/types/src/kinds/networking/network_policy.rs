//! NetworkPolicy defaulting and validation.
//!
//! Policy evaluation is in `podium_network_policy`.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::object::{at, child_mut, ensure_map};
use crate::resource::{ResourceDefinition, Rules};
use crate::table::{AGE, Column, NAME, age_cell, name, or_none, string};
use crate::validation::{Path, Report, ip, items, selector, text};
use crate::{GroupResource, LabelSelector, names};

/// The annotation that turns a policy into a barrier: no pod of its namespace may connect to a pod of the named one,
/// whatever other policies allow. Its spec then applies only on machines of releases before 0.5.0.
pub const DENY_NAMESPACE: &str = "podium.dev/deny-egress-to-namespace";

/// The API resource `networkpolicies.networking.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("networking.k8s.io", "networkpolicies");

/// For each direction, the spec field that lists its rules, and the field of a rule that lists its peers.
const DIRECTIONS: [(&str, &str); 2] = [("ingress", "from"), ("egress", "to")];

/// The first and last address of a CIDR such as `10.0.0.0/8` or `fd00::/64`. Host bits are ignored.
#[must_use]
pub fn block(cidr: &str) -> Option<RangeInclusive<IpAddr>> {
    let (address, prefix) = cidr.split_once('/')?;
    let prefix = u32::from(prefix.parse::<u8>().ok()?);
    match address.parse().ok()? {
        IpAddr::V4(address) if prefix <= 32 => {
            let bits = address.to_bits();
            let host_mask = u32::MAX.checked_shr(prefix).unwrap_or(0);
            Some(IpAddr::V4((bits & !host_mask).into())..=IpAddr::V4((bits | host_mask).into()))
        }
        IpAddr::V6(address) if prefix <= 128 && address.to_ipv4_mapped().is_none() => {
            let bits = address.to_bits();
            let host_mask = u128::MAX.checked_shr(prefix).unwrap_or(0);
            Some(IpAddr::V6((bits & !host_mask).into())..=IpAddr::V6((bits | host_mask).into()))
        }
        IpAddr::V4(_) | IpAddr::V6(_) => None,
    }
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        has_generation: true,
        ..ResourceDefinition::new(RESOURCE, "NetworkPolicy", NetworkPolicy).short(&["netpol"])
    }
}

struct NetworkPolicy;

impl Rules for NetworkPolicy {
    fn set_defaults(&self, object: &mut Value) {
        let spec = child_mut(ensure_map(object), "spec");
        spec.entry("podSelector").or_insert_with(|| json!({}));
        let has =
            |list| spec.get(list).and_then(Value::as_array).is_some_and(|items| !items.is_empty());
        if !has("policyTypes") {
            let types =
                if has("egress") { json!(["Ingress", "Egress"]) } else { json!(["Ingress"]) };
            spec.insert("policyTypes".to_owned(), types);
        }
        for (direction, _) in DIRECTIONS {
            let rules = spec.get_mut(direction).and_then(Value::as_array_mut).into_iter().flatten();
            for port in rules.filter_map(|rule| rule.get_mut("ports")?.as_array_mut()).flatten() {
                ensure_map(port).entry("protocol").or_insert_with(|| "TCP".into());
            }
        }
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        selector::validate_label_selector(report, &path.child("podSelector"), &spec["podSelector"]);
        for (direction, peers) in DIRECTIONS {
            let list = path.child(direction);
            for (index, rule) in items(spec, direction).iter().enumerate() {
                let path = list.index(index);
                for (index, port) in items(rule, "ports").iter().enumerate() {
                    validate_port(report, &path.child("ports").index(index), port);
                }
                for (index, peer) in items(rule, peers).iter().enumerate() {
                    validate_peer(report, &path.child(peers).index(index), peer);
                }
            }
        }
        let path = path.child("policyTypes");
        let types = items(spec, "policyTypes");
        if types.len() > 2 {
            report.invalid(&path, types.to_vec(), "may not specify more than two policyTypes");
        }
        for (index, policy_type) in types.iter().enumerate() {
            report.one_of(&path.index(index), policy_type, &["Ingress", "Egress"]);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Pod-Selector", "Pods to which the policy applies; empty selects all."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let pods = LabelSelector::from_object(at(object, &["spec", "podSelector"]));
        let pods = pods.map(|selector| selector.to_string()).unwrap_or_default();
        vec![name(object), or_none(&pods).into(), age_cell(object, now)]
    }
}

fn validate_port(report: &mut Report, path: &Path<'_>, port: &Value) {
    report.one_of(&path.child("protocol"), &port["protocol"], &["SCTP", "TCP", "UDP"]);
    let first = &port["port"];
    let last = port["endPort"].as_i64();
    if let Some(name) = first.as_str() {
        report.reasons(&path.child("port"), name, names::port_name(name));
    }
    for (field, number) in [("port", first.as_i64()), ("endPort", last)] {
        for reason in number.map(names::port_number).unwrap_or_default() {
            report.invalid(&path.child(field), number, &reason);
        }
    }
    let Some(last) = last else { return };
    let detail = match first {
        Value::Null => "may not be specified when `port` is not specified",
        Value::String(_) => "may not be specified when `port` is non-numeric",
        _ if first.as_i64() > Some(last) => "must be greater than or equal to `port`",
        _ => return,
    };
    report.invalid(&path.child("endPort"), last, detail);
}

fn validate_peer(report: &mut Report, path: &Path<'_>, peer: &Value) {
    let selectors = ["podSelector", "namespaceSelector"];
    for field in selectors {
        selector::validate_label_selector(report, &path.child(field), &peer[field]);
    }
    let has_selector = selectors.iter().any(|field| !peer[*field].is_null());
    match (has_selector, &peer["ipBlock"]) {
        (false, Value::Null) => report.required(path, "must specify a peer"),
        (true, Value::Null) => {}
        (true, _) => report.forbidden(path, "may not specify both ipBlock and another peer"),
        (false, addresses) => validate_ip_block(report, &path.child("ipBlock"), addresses),
    }
}

fn validate_ip_block(report: &mut Report, path: &Path<'_>, ip_block: &Value) {
    const FORM: &str = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";
    let cidr = text(ip_block, "cidr");
    if cidr.is_empty() {
        return report.required(&path.child("cidr"), "");
    }
    let Some(range) = block(cidr) else { return report.invalid(&path.child("cidr"), cidr, FORM) };
    ip::validate_cidr(report, &path.child("cidr"), cidr);
    for (index, except) in items(ip_block, "except").iter().enumerate() {
        let detail = match except.as_str().and_then(block) {
            None => FORM,
            Some(excepted)
                if excepted != range
                    && range.contains(excepted.start())
                    && range.contains(excepted.end()) =>
            {
                ip::validate_cidr(
                    report,
                    &path.child("except").index(index),
                    except.as_str().unwrap_or_default(),
                );
                continue;
            }
            Some(_) => "must be a strict subset of `cidr`",
        };
        report.invalid(&path.child("except").index(index), except.clone(), detail);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn causes(spec: &Value) -> String {
        let (mut object, mut report) = (json!({"spec": spec}), Report::default());
        NetworkPolicy.set_defaults(&mut object);
        NetworkPolicy.validate(&mut report, &object, None);
        format!("{:?}", report.into_causes())
    }

    #[test]
    fn policy_types_default_to_ingress_plus_egress_if_it_has_rules() {
        let mut object = json!({"spec": {"egress": [{"ports": [{"port": 53}]}]}});
        NetworkPolicy.set_defaults(&mut object);
        let egress = json!([{"ports": [{"port": 53, "protocol": "TCP"}]}]);
        let spec =
            json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"], "egress": egress});
        assert_eq!(object["spec"], spec);
        assert_eq!(causes(&spec), "[]");
        let mut object = json!({});
        NetworkPolicy.set_defaults(&mut object);
        assert_eq!(object["spec"]["policyTypes"], json!(["Ingress"]));
    }

    #[test]
    fn invalid_policy_ports_and_peers_are_rejected() {
        let except =
            |part| json!({"from": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": [part]}}]});
        for (rule, detail) in [
            (json!({"ports": [{"port": 90, "endPort": 80}]}), "greater than or equal"),
            (json!({"ports": [{"port": "http", "endPort": 80}]}), "non-numeric"),
            (json!({"ports": [{"endPort": 80}]}), "is not specified"),
            (json!({"ports": [{"port": 65536}]}), "65535"),
            (json!({"ports": [{"protocol": "ICMP"}]}), "supported values"),
            (json!({"from": [{}]}), "must specify a peer"),
            (json!({"from": [{"podSelector": {}, "ipBlock": {"cidr": "::/0"}}]}), "both"),
            (json!({"from": [{"ipBlock": {"cidr": "10.0.0.0/33"}}]}), "valid CIDR"),
            (except("10.0.0.0/8"), "strict subset"),
            (except("11.0.0.0/24"), "strict subset"),
            (except("fd00::/64"), "strict subset"),
        ] {
            let found = causes(&json!({"ingress": [rule]}));
            assert!(found.contains(detail), "{rule}: {found}");
        }
        assert_eq!(causes(&json!({"ingress": [except("10.1.2.3/32")]})), "[]");
    }
}
