//! The networks that a stack shares with others.
//!
//! A stack accepts the stacks that its file names, or else those whose Namespace has the network's label. Only an
//! administrator can set that label, which a deployment does for the networks that it declares as external.

use std::collections::BTreeSet;

use anyhow::bail;
use podium_compose::ExternalNetwork;
use podium_types::k8s::api::networking::v1::NetworkPolicyPeer;
use podium_types::stack_annotations::{DNS_PEERS, NETWORK_LABEL_PREFIX, NETWORK_PREFIX};
use podium_views::FullNetworkPolicy as Policy;
use serde_json::{Map, Value, json};

use super::namespace::{Namespace, POLICY, if_permitted};
use super::project::Warnings;
use crate::cluster::objects::{Metadata, PartialObject, Service};

/// Refuses a network for which the namespace lacks the label, if the user cannot set it. `metadata` is the namespace's.
pub(super) fn check_admission(
    namespace: &Namespace<'_>,
    metadata: &Metadata,
    networks: &[ExternalNetwork],
) -> anyhow::Result<()> {
    let Some(network) = networks
        .iter()
        .find(|network| network.stacks.is_none() && metadata.label(&network.label).is_none())
    else {
        return Ok(());
    };
    let dry_run =
        namespace.api.send("PATCH", &format!("{}?dryRun=All", namespace.own_path()), &json!({}));
    if if_permitted(dry_run)?.is_none() {
        bail!(
            "{}: only an administrator can admit a namespace to this network, with the label {}=true. Have one deploy this file, or name the other stacks with `x-podium: {{stacks: [NAME]}}`, here and in their files",
            network.location,
            network.label
        );
    }
    Ok(())
}

/// Gives the namespace the labels of its networks, if the user may.
pub(super) fn join(namespace: &Namespace<'_>, networks: &[ExternalNetwork]) -> anyhow::Result<()> {
    let labelled = networks.iter().filter(|network| network.stacks.is_none());
    patch_labels(
        namespace,
        labelled.map(|network| (network.label.clone(), json!("true"))).collect(),
    )
}

/// Removes the labels of the networks that no service is on, or whose stacks the file names, if the user may.
pub(super) fn leave_unused(
    namespace: &Namespace<'_>,
    networks: &[ExternalNetwork],
) -> anyhow::Result<()> {
    let found: Option<PartialObject> = if_permitted(namespace.api.read_as(&namespace.own_path()))?;
    let labels = found.unwrap_or_default().metadata.labels;
    // The services of inactive profiles keep their networks.
    let services = namespace.list_own_services()?;
    let is_used = |label: &str| match networks.iter().find(|network| network.label == label) {
        Some(network) => network.stacks.is_none(),
        None => services.iter().any(|service| service.metadata.name == name_service(label)),
    };
    let unused = labels
        .into_keys()
        .filter(|label| label.starts_with(NETWORK_LABEL_PREFIX) && !is_used(label));
    patch_labels(namespace, unused.map(|label| (label, Value::Null)).collect())
}

fn patch_labels(namespace: &Namespace<'_>, labels: Map<String, Value>) -> anyhow::Result<()> {
    if labels.is_empty() {
        return Ok(());
    }
    let patch = json!({"metadata": {"labels": Value::Object(labels)}});
    if_permitted(namespace.api.send("PATCH", &namespace.own_path(), &patch)).map(drop)
}

/// Returns the name of the Service that stands for the network with this label.
fn name_service(label: &str) -> String {
    label.replacen(NETWORK_LABEL_PREFIX, NETWORK_PREFIX, 1)
}

/// Warns of each other stack that declares one of the networks, but that this stack would not reach by name.
pub(super) fn warn_of_separate_stacks(
    namespace: &Namespace<'_>,
    networks: &[ExternalNetwork],
    warnings: &Warnings,
) -> anyhow::Result<()> {
    if networks.is_empty() {
        return Ok(());
    }
    let policies: Vec<Policy> = namespace.list_in_other_stacks(POLICY)?;
    let services: Vec<Service> = namespace.list_in_other_stacks("Service")?;
    for network in networks {
        let members =
            policies.iter().filter(|policy| list_peers(policy, &network.label).next().is_some());
        for stack in members.map(|policy| policy.metadata.stack()).collect::<BTreeSet<_>>() {
            let service = services.iter().find(|service| {
                service.metadata.namespace == stack
                    && service.metadata.name == name_service(&network.label)
            });
            let is_mutual = |peers: &str| match &network.stacks {
                Some(named) => {
                    named.contains(stack) && peers.split(',').any(|peer| peer == namespace.name)
                }
                None => peers.is_empty(),
            };
            let problem = match service.and_then(|service| service.metadata.annotation(DNS_PEERS)) {
                Some(peers) if is_mutual(peers) => continue,
                Some(_) => {
                    "the two do not accept each other; name each other in the network's `x-podium.stacks`, or remove that key from both files"
                }
                None => {
                    "an earlier release has deployed it; deploy it again, so that both reach each other by name"
                }
            };
            warnings.warn(&format!(
                "{}: stack {stack} has this network too, but {problem}",
                network.location
            ));
        }
    }
    Ok(())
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
fn find_closed_stack<'a>(policies: &'a [Policy], network_label: &str) -> Option<&'a str> {
    let mut closed = BTreeSet::new();
    let mut open = BTreeSet::new();
    for policy in policies {
        for peer in list_peers(policy, network_label) {
            let stacks = if peer.namespace_selector.is_none() { &mut closed } else { &mut open };
            stacks.insert(policy.metadata.stack());
        }
    }
    closed.difference(&open).next().copied()
}

/// Lists the entries by which a stack's policy admits the pods of a network.
fn list_peers<'a>(
    policy: &'a Policy,
    network_label: &str,
) -> impl Iterator<Item = &'a NetworkPolicyPeer> {
    let first_rule = policy.spec.ingress.iter().flatten().take(1);
    let peers = first_rule.flat_map(|rule| rule.from.iter().flatten());
    peers.filter(move |peer| selects_network(peer, network_label))
}

fn selects_network(peer: &NetworkPolicyPeer, network_label: &str) -> bool {
    let labels = peer.pod_selector.as_ref().and_then(|selector| selector.match_labels.as_ref());
    labels.and_then(|labels| labels.get(network_label)).is_some_and(|value| value == "true")
}

#[cfg(test)]
mod tests {
    use podium_compose::names;

    use super::*;
    use crate::connect::api::decode;

    #[test]
    fn stack_is_closed_until_one_of_its_policies_admits_other_namespaces() {
        let policy = |namespaces: Value| {
            let peer = json!({"podSelector": {"matchLabels": {"shared": "true"}}, "namespaceSelector": namespaces});
            json!({"metadata": {"labels": {names::STACK: "proxy"}}, "spec": {"ingress": [{"from": [peer]}]}})
        };
        let policies = [Value::Null, json!({})].map(|selector| decode(&policy(selector)).unwrap());
        assert_eq!(find_closed_stack(&policies[..1], "shared"), Some("proxy"));
        assert_eq!(find_closed_stack(&policies[..1], "other"), None);
        assert_eq!(find_closed_stack(&policies, "shared"), None);
    }
}
