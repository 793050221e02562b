//! The warnings about AccessPolicies that protect less than their authors may expect.

use ipnet::IpNet;
use podium_types::gateway::foreign_policy::ForeignPolicy;
use podium_types::gateway::{GATEWAYS, ROUTES, SETTINGS, hosts};
use podium_types::kind::resources::{ACCESS_POLICIES, CONFIG_MAPS, INGRESSES, NODES};
use podium_types::kinds::podium::access_policy::{AccessPolicySpec, ProtectedPath, applies_to};
use podium_types::{GroupResource, ObjectKey, namespace, object};
use serde_json::Value;

use super::CHECKED_MAX;
use crate::decode::decode_field;
use crate::settings::parse_ranges;
use crate::{Cluster, Settings};

fn is_missing(cluster: &dyn Cluster, namespace: &str, kind: &str, name: &str) -> bool {
    let mut kinds = ROUTES.into_iter().chain([("Gateway", GATEWAYS), ("Ingress", INGRESSES)]);
    kinds.any(|(listed, resource)| {
        listed == kind && cluster.get(&ObjectKey::new(resource, namespace, name)).is_none()
    })
}

pub(super) fn check(cluster: &dyn Cluster, policy: &Value) -> Vec<String> {
    let spec: AccessPolicySpec = decode_field(policy, &["spec"]).unwrap_or_default();
    let namespace = object::namespace(policy);
    let targets = spec.target_refs.iter();
    let missing =
        targets.filter(|target| is_missing(cluster, namespace, &target.kind, &target.name));
    let describe = missing.take(CHECKED_MAX).map(|target| {
        format!(
            "{} {:.253} does not exist in namespace {namespace}; the policy protects it once it is created with that name",
            target.kind, target.name
        )
    });
    describe.chain(check_pod_network(cluster, &spec)).collect()
}

/// All clients of a tunnel or proxy in the cluster have the address of its pod.
fn check_pod_network(cluster: &dyn Cluster, spec: &AccessPolicySpec) -> Option<String> {
    let allowed = parse_ranges(&spec.allowed_sources.as_ref()?.join(",")).ok()?;
    let nodes = cluster.list(&NODES, None);
    let pods: IpNet =
        nodes.iter().find_map(|node| node["spec"]["podCIDR"].as_str()?.parse().ok())?;
    let settings = cluster.get(&ObjectKey::new(CONFIG_MAPS, namespace::SYSTEM, SETTINGS));
    let trusted =
        Settings::parse(&settings.unwrap_or_default()).unwrap_or_default().trusted_proxies;
    let denied = parse_ranges(&spec.denied_sources.join(",")).ok()?;
    if trusted.iter().chain(&denied).any(|range| range.contains(&pods)) {
        return None;
    }
    let range = allowed.iter().find(|range| range.prefix_len() > 0 && range.contains(&pods))?;
    Some(format!(
        "spec.allowedSources: {range} contains the pod network, so it admits every client of a tunnel or proxy that runs in \
         the cluster; narrow it, or list the proxy in trustedProxies of the ConfigMap kube-system/{SETTINGS}"
    ))
}

/// Warns about a change to another controller's policy that an AccessPolicy has replaced.
pub(super) fn check_replaced(cluster: &dyn Cluster, changed: &ForeignPolicy) -> Option<String> {
    let replaces = |policy: &&Value| {
        let mut listed =
            object::list_at(policy, &["spec", "replaces"]).iter().filter_map(Value::as_str);
        listed.any(|reference| reference.eq_ignore_ascii_case(&changed.reference))
    };
    let policies = cluster.list(&ACCESS_POLICIES, Some(&changed.namespace));
    let name = object::name(policies.iter().find(replaces)?);
    Some(format!(
        "this change has no effect, because AccessPolicy {name} replaces {}; change that policy",
        changed.reference
    ))
}

/// Warns about an object without a policy on a host where a policy has lost its target.
pub(super) fn check_successor(
    cluster: &dyn Cluster,
    resource: &GroupResource,
    written: &Value,
) -> Option<String> {
    let namespace = object::namespace(written);
    let policies = cluster.list(&ACCESS_POLICIES, Some(namespace));
    if policies.iter().any(|policy| applies_to(policy, written)) {
        return None;
    }
    if *resource == GATEWAYS {
        return policies.iter().find_map(|policy| check_missing_gateway(cluster, policy));
    }
    let named_hosts = hosts(written);
    policies.iter().find_map(|policy| {
        let paths: Vec<ProtectedPath> = decode_field(policy, &["status", "protectedPaths"]).ok()?;
        let is_closed = |path: &&ProtectedPath| {
            let (kind, name) = path.target.split_once('/').unwrap_or_default();
            named_hosts.contains(path.hostname.as_str()) && path.open_at.is_empty() && is_missing(cluster, namespace, kind, name)
        };
        let ProtectedPath { target, hostname, path, .. } = paths.iter().find(is_closed)?;
        Some(format!(
            "{hostname}{path} is closed, because AccessPolicy {} protects it through {target}, which does not exist; \
             correct the policy's spec.targetRefs",
            object::name(policy)
        ))
    })
}

fn check_missing_gateway(cluster: &dyn Cluster, policy: &Value) -> Option<String> {
    let paths: Vec<ProtectedPath> = decode_field(policy, &["status", "protectedPaths"]).ok()?;
    let mut names = paths.iter().filter_map(|path| path.target.strip_prefix("Gateway/"));
    let name =
        names.find(|name| is_missing(cluster, object::namespace(policy), "Gateway", name))?;
    Some(format!(
        "AccessPolicy {} protects Gateway {name}, which no longer exists; if this Gateway replaces it, correct the \
         policy's spec.targetRefs",
        object::name(policy)
    ))
}
