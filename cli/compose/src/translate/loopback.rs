//! Ports on a loopback address. As in Docker, only the machine's own services with `network_mode: host` reach them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use podium_remedy::remedy;
use podium_types::k8s::api::core::v1::{ContainerPort, PodAffinityTerm, WeightedPodAffinityTerm};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::Context;
use super::mounts::{has_several_pods, is_global};
use super::network::Networks;
use super::placement::HOSTNAME;
use super::pod::PodBuilder;
use super::ports::{PublishedPort, ServicePorts};
use super::section::Section;

/// Opens a service's loopback ports on its machine, and keeps them on one machine with the project's services that use
/// its network.
pub(super) fn configure(
    context: &Context<'_>,
    services: &BTreeMap<&str, Section<'_>>,
    networks: &Networks<'_>,
    ports: &ServicePorts,
    pod: &mut PodBuilder<'_>,
) {
    let has_client = services.keys().any(|name| networks.is_on_host(name));
    for port in &ports.loopback {
        let obstacle = find_obstacle(context, &services[pod.service], port, has_client);
        let local = port.published.unwrap_or(port.target);
        let advice = remedy!(
            "from elsewhere, use `kubectl port-forward deployment/{service} {local}:{target} -n STACK`",
            service = port.service,
            local,
            target = port.target
        );
        match obstacle {
            Some(obstacle) if has_client => context.report.reject_difference(
                &port.location,
                format!("the services with `network_mode: host` could not reach this loopback port, because {obstacle}; remove the port, and let them connect to the service's name"),
            ),
            Some(obstacle) => context.report.warn(&port.location, format!("this loopback port is not opened, because {obstacle}; {advice}")),
            None => {
                pod.container.ports.get_or_insert_default().push(ContainerPort {
                    container_port: port.target,
                    host_ip: Some("127.0.0.1".to_owned()),
                    host_port: port.published,
                    protocol: Some(port.protocol.clone()),
                    name: None,
                });
                if !has_client {
                    let message = format!("only services with `network_mode: host` on its machine reach a loopback port; for the web, add `x-podium: {{ingress: {{host: NAME}}}}`; {advice}");
                    context.report.warn(&port.location, message);
                }
            }
        }
    }
    // The volumes of an earlier release's stack may be on different machines.
    if has_client && !context.is_from_first_release() {
        place_together(context, services, networks, pod);
    }
}

/// Returns the reason why a port cannot be opened on the machine.
fn find_obstacle(
    context: &Context<'_>,
    service: &Section<'_>,
    port: &PublishedPort,
    has_client: bool,
) -> Option<&'static str> {
    Some(match port.published {
        None => "it has no number on the machine",
        Some(number) if podium_types::ports::is_reserved(&port.protocol, number) => {
            "the machines use that number themselves"
        }
        Some(_) if context.settings.forbids_host_ports => {
            "the namespace's Pod Security level forbids host ports"
        }
        Some(_) if has_several_pods(service) && !is_global(service) => {
            "the service has several pods at a time"
        }
        // Another stack may have the same port, which that release accepted.
        Some(_) if context.is_from_first_release() && !has_client => {
            "0.4.0 has deployed this stack first"
        }
        Some(_) => return None,
    })
}

/// The services with loopback ports prefer each other's machine, and a service in the machine's network must follow them.
fn place_together(
    context: &Context<'_>,
    services: &BTreeMap<&str, Section<'_>>,
    networks: &Networks<'_>,
    pod: &mut PodBuilder<'_>,
) {
    let own = &services[pod.service];
    let is_client = networks.is_on_host(pod.service);
    if is_global(own) || !(is_client || has_loopback_port(own)) {
        return;
    }
    let own_name = pod.service;
    let servers = services.iter().filter(|(name, service)| {
        **name != own_name
            && has_loopback_port(service)
            && networks.find_reason_not_to_publish(name).is_none()
    });
    for (name, server) in servers {
        let label_selector = Some(LabelSelector {
            match_labels: Some(context.service_labels(name)),
            match_expressions: None,
        });
        let term = PodAffinityTerm {
            label_selector,
            topology_key: HOSTNAME.to_owned(),
            ..PodAffinityTerm::default()
        };
        let affinity =
            pod.spec.affinity.get_or_insert_default().pod_affinity.get_or_insert_default();
        let starts_later =
            server.node.entries_at("depends_on").any(|(dependency, _)| dependency == own_name);
        if is_client && !starts_later {
            affinity
                .required_during_scheduling_ignored_during_execution
                .get_or_insert_default()
                .push(term);
        } else {
            let preference = WeightedPodAffinityTerm { pod_affinity_term: term, weight: 100 };
            affinity
                .preferred_during_scheduling_ignored_during_execution
                .get_or_insert_default()
                .push(preference);
        }
    }
}

fn has_loopback_port(service: &Section<'_>) -> bool {
    let addresses =
        service.node.items_at("ports").iter().filter_map(|port| port.text_at("host_ip"));
    addresses
        .filter_map(|text| text.parse::<IpAddr>().ok())
        .any(|address| address.to_canonical().is_loopback())
}
