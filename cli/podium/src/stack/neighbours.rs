//! Checks of a stack against objects that are not its own. Those that need other namespaces are made only for users who may list them.

use std::collections::BTreeSet;

use anyhow::bail;
use podium_compose::{PublishedPort, Stack, names};
use podium_views::FullNetworkPolicy as Policy;

use super::namespace::{Namespace, POLICY, if_permitted, list_kinds};
use super::objects::{CLAIM, Object};
use super::project::warn;
use crate::cluster::objects::Service;
use crate::connect::api::decode;

const ACME_CONFIG: &str = "/api/v1/namespaces/kube-system/configmaps/gateway-acme";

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
    let own: Vec<Object> = namespace.list_labelled(&["Service", "Pod"])?;
    let others: Vec<Object> =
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
            others.iter().filter(|object| !(port.is_host_port && object.kind == "Pod"));
        if let Some(rival) = rivals.find(|object| has_port(object, port)) {
            bail!(
                "{location}: stack {} has port {number}; publish another one",
                rival.metadata.stack()
            );
        }
        if port.protocol == "TCP" && [80, 443].contains(&number) {
            let routes: Option<Vec<Object>> =
                if_permitted(list_kinds(namespace.api, &["Ingress", "Gateway"], None, ""))?;
            if let Some(route) = routes.unwrap_or_default().first() {
                bail!(
                    "{location}: port {number} of the machines serves {} in namespace {}; publish another port, and add an Ingress for it",
                    route.describe(),
                    route.metadata.namespace
                );
            }
        }
    }
    Ok(())
}

/// Whether a stack's Service or pod has taken this port on the machines.
fn has_port(object: &Object, port: &PublishedPort) -> bool {
    let number = port.published.unwrap_or_default();
    if let Some(pod) = object.as_pod() {
        let mut entries = pod.container().ports.iter();
        return entries.any(|entry| {
            entry.host_port.map(i32::from) == Some(number)
                && entry.protocol == port.protocol
                && !entry.is_loopback()
        });
    }
    object.as_service().is_some_and(|service| {
        let mut entries = service.spec.ports.iter();
        service.address_pool().starts_with("stack-")
            && entries
                .any(|entry| i32::from(entry.port) == number && entry.protocol == port.protocol)
    })
}

/// Refuses a new Ingress that would never get its certificate, and one whose ports a stack has taken from the gateway.
pub(super) fn check_ingresses(
    namespace: &Namespace<'_>,
    live: &[Object],
    stack: &Stack,
) -> anyhow::Result<()> {
    for workload in &stack.workloads {
        let name = workload.object.name();
        let Some(ingress) =
            stack.objects.iter().find(|object| object.kind() == "Ingress" && object.name() == name)
        else {
            continue;
        };
        let location = &workload.location;
        let services: Vec<Service> = namespace.list_in_other_stacks("Service")?;
        let is_web_port =
            |port: i32, protocol: &str| protocol == "TCP" && [80, 443].contains(&port);
        let holder = services.iter().find(|service| {
            service.address_pool().starts_with("stack-")
                && service
                    .spec
                    .ports
                    .iter()
                    .any(|port| is_web_port(port.port.into(), &port.protocol))
        });
        let has_own_port = stack
            .ports
            .iter()
            .any(|port| is_web_port(port.published.unwrap_or_default(), &port.protocol));
        if let Some(holder) = holder
            .map(|service| service.metadata.stack())
            .or(has_own_port.then_some(namespace.name))
        {
            bail!(
                "{location}: stack {holder} publishes port 80 or 443 in place of the gateway, so no request would reach this `ingress`; publish other ports there, or let that proxy reach this service on a shared network"
            );
        }
        let has_certificate =
            live.iter().any(|object| object.describe() == format!("secret/{name}-tls"));
        let needs_acme = Object::from_desired(ingress)?.metadata.annotation(names::ACME).is_some()
            && !has_certificate;
        if needs_acme && if_permitted(namespace.api.find(ACME_CONFIG))? == Some(None) {
            bail!(
                "{location}: the cluster has no ACME account for the certificate of this `ingress`; create the ConfigMap gateway-acme (docs/network/gateway.md), name a Secret of your own in `tls_secret`, or set `tls: false`"
            );
        }
    }
    Ok(())
}

/// NetworkPolicies add up, so another one can open what the stack's networks close.
pub(super) fn warn_of_other_policies(
    live: &[Object],
    stack: &Stack,
    name: &str,
) -> anyhow::Result<()> {
    if stack.workloads.len() < 2 {
        return Ok(());
    }
    for object in live.iter().filter(|object| object.kind == POLICY) {
        let policy: Policy = decode(&object.json)?;
        if !object.belongs_to(name) && policy.spec.ingress.is_some() {
            warn(&format!(
                "{} also applies, and may connect services that share no network",
                object.describe()
            ));
        }
    }
    Ok(())
}

/// Warns if a new stack looks like a removed one under a new name, because its volumes start empty.
pub(super) fn warn_of_renamed_stack(
    namespace: &Namespace<'_>,
    live: &[Object],
    stack: &Stack,
) -> anyhow::Result<()> {
    let new_claims = stack.objects.iter().filter(|object| object.kind() == CLAIM);
    let new_claims: Vec<Object> = new_claims.map(Object::from_desired).collect::<Result<_, _>>()?;
    if new_claims.is_empty() || live.iter().any(|object| object.kind == CLAIM) {
        return Ok(());
    }
    let other_claims: Vec<Object> = namespace.list_in_other_stacks(CLAIM)?;
    let mut stacks: BTreeSet<&str> =
        other_claims.iter().map(|claim| claim.metadata.stack()).collect();
    for service in namespace.list_in_other_stacks::<Object>("Service")? {
        stacks.remove(service.metadata.stack());
    }
    for other_stack in stacks {
        let has_counterpart = |new_claim: &Object| {
            other_claims.iter().any(|claim| {
                claim.metadata.stack() == other_stack
                    && claim.name() == new_claim.name()
                    && claim.metadata.source() == new_claim.metadata.source()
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
