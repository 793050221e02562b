//! Checks of a stack against objects that are not its own. Those that need other namespaces are made only for users who may list them.

use std::collections::BTreeSet;

use anyhow::bail;
use podium_compose::{ExternalNetwork, Object, PublishedPort, Stack, names};
use serde_json::Value;

use super::namespace::{
    CLAIM, Namespace, POLICY, annotation, belongs_to, describe, if_permitted, kind_of, label,
    list_kinds, name_of,
};
use super::project::warn;
use crate::cluster::objects::{list, text};

/// Refuses a port of the machines that another stack or the gateway has.
pub(super) fn check_ports(
    namespace: &Namespace<'_>,
    ports: &[PublishedPort],
) -> anyhow::Result<()> {
    let ports: Vec<&PublishedPort> =
        ports.iter().filter(|port| port.is_host_port || port.needs_load_balancer()).collect();
    if ports.is_empty() {
        return Ok(());
    }
    let own = namespace.list_labelled(&["Service", "Pod"])?;
    let others =
        [namespace.list_in_other_stacks("Service")?, namespace.list_in_other_stacks("Pod")?]
            .concat();
    for port in ports {
        if own.iter().any(|object| has_port(object, port)) {
            continue;
        }
        let location = &port.location;
        let number = port.published.unwrap_or_default();
        // The scheduler keeps two host ports apart.
        let mut rivals =
            others.iter().filter(|object| !(port.is_host_port && kind_of(object) == "Pod"));
        if let Some(rival) = rivals.find(|object| has_port(object, port)) {
            bail!(
                "{location}: stack {} has port {number}; publish another one",
                label(rival, names::STACK)
            );
        }
        if port.protocol == "TCP" && [80, 443].contains(&number) {
            let routes =
                if_permitted(list_kinds(namespace.api, &["Ingress", "Gateway"], None, ""))?;
            if let Some(route) = routes.unwrap_or_default().first() {
                bail!(
                    "{location}: port {number} of the machines serves {} in namespace {}; publish another port, and add an Ingress for it",
                    describe(route),
                    text(route, "/metadata/namespace")
                );
            }
        }
    }
    Ok(())
}

/// Whether a stack's Service or pod has taken this port on the machines.
fn has_port(object: &Value, port: &PublishedPort) -> bool {
    let (entries, field) = match kind_of(object) {
        "Pod" => (list(object, "/spec/containers/0/ports"), "hostPort"),
        _ if annotation(object, names::ADDRESS_POOL).starts_with("stack-") => {
            (list(object, "/spec/ports"), "port")
        }
        _ => return false,
    };
    let number = port.published.unwrap_or_default();
    entries.iter().any(|entry| entry[field] == number && entry["protocol"] == port.protocol)
}

/// Refuses an external network on which another stack admits only its own pods.
pub(super) fn check_external_networks(
    namespace: &Namespace<'_>,
    networks: &[ExternalNetwork],
) -> anyhow::Result<()> {
    if networks.is_empty() {
        return Ok(());
    }
    let policies = namespace.list_in_other_stacks(POLICY)?;
    for network in networks {
        if let Some(stack) = find_closed_stack(&policies, &network.label) {
            bail!(
                "{}: stack {stack} has this network, but admits only its own services; declare it with `external: true` and this `name` \
                 there too, and deploy that stack first",
                network.location
            );
        }
    }
    Ok(())
}

/// Returns a stack that uses a network, and never as an external one. The policies of its old revisions may still exist.
fn find_closed_stack<'a>(policies: &'a [Value], network_label: &str) -> Option<&'a str> {
    let mut closed = BTreeSet::new();
    let mut open = BTreeSet::new();
    for policy in policies {
        let peers = list(policy, "/spec/ingress/0/from").iter();
        for peer in peers.filter(|peer| peer["podSelector"]["matchLabels"][network_label] == "true")
        {
            let stacks = if peer["namespaceSelector"].is_null() { &mut closed } else { &mut open };
            stacks.insert(label(policy, names::STACK));
        }
    }
    closed.difference(&open).next().copied()
}

/// NetworkPolicies add up, so another one can open what the stack's networks close.
pub(super) fn warn_of_other_policies(live: &[Value], stack: &Stack, name: &str) {
    if stack.workloads.len() < 2 {
        return;
    }
    for policy in live.iter().filter(|object| kind_of(object) == POLICY) {
        if !belongs_to(policy, name) && !policy["spec"]["ingress"].is_null() {
            warn(&format!(
                "{} also applies, and may connect services that share no network",
                describe(policy)
            ));
        }
    }
}

/// Warns if a new stack looks like a removed one under a new name, because its volumes start empty.
pub(super) fn warn_of_renamed_stack(
    namespace: &Namespace<'_>,
    live: &[Value],
    stack: &Stack,
) -> anyhow::Result<()> {
    let new_claims: Vec<Value> =
        stack.objects.iter().filter(|object| object.kind() == CLAIM).map(Object::to_json).collect();
    if new_claims.is_empty() || live.iter().any(|object| kind_of(object) == CLAIM) {
        return Ok(());
    }
    let other_claims = namespace.list_in_other_stacks(CLAIM)?;
    let mut stacks: BTreeSet<&str> =
        other_claims.iter().map(|claim| label(claim, names::STACK)).collect();
    for service in namespace.list_in_other_stacks("Service")? {
        stacks.remove(label(&service, names::STACK));
    }
    for other_stack in stacks {
        let has_counterpart = |new_claim: &Value| {
            other_claims.iter().any(|claim| {
                label(claim, names::STACK) == other_stack
                    && name_of(claim) == name_of(new_claim)
                    && annotation(claim, names::SOURCE) == annotation(new_claim, names::SOURCE)
            })
        };
        if new_claims.iter().all(has_counterpart) {
            warn(&format!(
                "the removed stack {other_stack} has volumes of the same names, but this stack starts with new ones; deploy as {other_stack} to use that data"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn stack_is_closed_until_one_of_its_policies_admits_other_namespaces() {
        let policy = |namespaces: Value| {
            let peer = json!({"podSelector": {"matchLabels": {"shared": "true"}}, "namespaceSelector": namespaces});
            json!({"metadata": {"labels": {names::STACK: "proxy"}}, "spec": {"ingress": [{"from": [peer]}]}})
        };
        let policies = [policy(Value::Null), policy(json!({}))];
        assert_eq!(find_closed_stack(&policies[..1], "shared"), Some("proxy"));
        assert_eq!(find_closed_stack(&policies[..1], "other"), None);
        assert_eq!(find_closed_stack(&policies, "shared"), None);
    }
}
