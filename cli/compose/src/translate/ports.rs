//! Published ports.
//!
//! | Port | Published by |
//! |---|---|
//! | With a number | The LoadBalancer Service `SERVICE-ports` |
//! | Without one, or in the node port range | The NodePort Service `SERVICE-node-ports` |
//! | `mode: host` | A host port |
//! | On a loopback address | A host port on 127.0.0.1: see [`loopback`](super::loopback) |
//!
//! Services name their target ports, so that old and new pods each get the traffic at their own port during an update.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use podium_types::k8s::api::core::v1::{ContainerPort, Service, ServicePort, ServiceSpec};
use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;

use super::network::Networks;
use super::pod::PodBuilder;
use super::section::Section;
use super::{Context, names};
use crate::error::{ErrorKind, Location};

const NODE_PORTS: RangeInclusive<i32> = 30_000..=32_767;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublishedPort {
    pub location: Location,
    /// The name of the service's workload.
    pub service: String,
    /// `None` if the cluster chooses it.
    pub published: Option<i32>,
    pub target: i32,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// The port is open only on the machines that run the service.
    pub is_host_port: bool,
}

impl PublishedPort {
    #[must_use]
    pub fn needs_load_balancer(&self) -> bool {
        !self.is_host_port && self.published.is_some_and(|port| !NODE_PORTS.contains(&port))
    }
}

/// A container's port and protocol.
pub(super) type Target = (i32, String);

/// The ports that the file gives a service.
#[derive(Default)]
pub(super) struct ServicePorts {
    pub(super) published: Vec<PublishedPort>,
    pub(super) loopback: Vec<PublishedPort>,
    /// The ports that are meant for a proxy, and that the gateway may therefore reach.
    pub(super) exposed: BTreeSet<Target>,
}

impl ServicePorts {
    pub(super) fn list_targets(&self) -> BTreeSet<Target> {
        let published = self.published.iter().map(|port| (port.target, port.protocol.clone()));
        published.chain(self.exposed.iter().cloned()).collect()
    }
}

/// Publishes a service's `ports` as host ports, or through a LoadBalancer or NodePort Service.
pub(super) fn configure(
    context: &Context<'_>,
    service: &Section<'_>,
    networks: &Networks<'_>,
    pod: &mut PodBuilder<'_>,
) -> ServicePorts {
    let mut exposed: BTreeSet<Target> =
        service.texts("expose").iter().filter_map(|text| parse_exposed(text)).collect();
    let [ports, loopback] = read_distinct_ports(service, &pod.name());
    exposed.extend(loopback.iter().map(|port| (port.target, port.protocol.clone())));
    if let Some(reason) = networks.find_reason_not_to_publish(pod.service) {
        if !ports.is_empty() {
            service.warn("ports", format!("as in Docker, nothing is published, because {reason}"));
        }
        return ServicePorts::default();
    }
    let deployed_ports = list_deployed_ports(context, &pod.name(), &ports);
    let mut load_balancer_ports = Vec::new();
    let mut node_ports = Vec::new();
    for port in &ports {
        let protocol = Some(port.protocol.clone());
        let container_port = ContainerPort {
            container_port: port.target,
            protocol: protocol.clone(),
            ..ContainerPort::default()
        };
        if port.is_host_port {
            pod.container
                .ports
                .get_or_insert_default()
                .push(ContainerPort { host_port: port.published, ..container_port });
            continue;
        }
        let number = port.published.unwrap_or(port.target);
        let name = format!("{}-{number}", port.protocol.to_ascii_lowercase());
        let service_port = ServicePort {
            target_port: Some(IntOrString::String(name_container_port(
                pod,
                container_port,
                &name,
                &deployed_ports,
            ))),
            name: Some(name),
            port: number,
            protocol,
            ..ServicePort::default()
        };
        if port.needs_load_balancer() {
            load_balancer_ports.push(service_port);
        } else {
            node_ports.push(ServicePort { node_port: port.published, ..service_port });
        }
    }
    if !load_balancer_ports.is_empty() {
        pod.objects.push(build_load_balancer(context, pod, load_balancer_ports).into());
    }
    if !node_ports.is_empty() {
        let metadata = context.service_metadata(&format!("{}-node-ports", pod.name()), pod.service);
        let spec = build_spec(context, pod, "NodePort", node_ports);
        pod.objects.push(Service { metadata, spec: Some(spec), status: None }.into());
    }
    ServicePorts { published: ports, loopback, exposed }
}

/// Parses an item of `expose`. Of a range, only the first port counts.
fn parse_exposed(text: &str) -> Option<Target> {
    let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let port: u16 = range.split('-').next()?.parse().ok()?;
    let protocol = protocol.to_ascii_uppercase();
    (port > 0 && ["TCP", "UDP", "SCTP"].contains(&protocol.as_str()))
        .then_some((port.into(), protocol))
}

/// Reads a service's `ports` on all addresses, and those on a loopback address. A file may list a port for IPv4 and again
/// for IPv6.
fn read_distinct_ports(service: &Section<'_>, workload: &str) -> [Vec<PublishedPort>; 2] {
    let (mut public, mut loopback) = (Vec::new(), Vec::new());
    for (port, is_loopback) in
        service.sections("ports", "port").iter().filter_map(|port| read_port(port, workload))
    {
        let ports: &mut Vec<PublishedPort> = if is_loopback { &mut loopback } else { &mut public };
        let is_duplicate = ports.iter().any(|other| {
            *other == PublishedPort { location: other.location.clone(), ..port.clone() }
        });
        if !is_duplicate {
            ports.push(port);
        }
    }
    [public, loopback]
}

fn build_load_balancer(
    context: &Context<'_>,
    pod: &PodBuilder<'_>,
    ports: Vec<ServicePort>,
) -> Service {
    let spec = ServiceSpec {
        allocate_load_balancer_node_ports: Some(false),
        ..build_spec(context, pod, "LoadBalancer", ports)
    };
    let mut metadata = context.service_metadata(&format!("{}-ports", pod.name()), pod.service);
    let address_pool = context.settings.address_pool.clone();
    metadata.annotations = address_pool.map(|pool| [(names::ADDRESS_POOL.to_owned(), pool)].into());
    Service { metadata, spec: Some(spec), status: None }
}

/// Returns the named ports of the deployed container that are still published. They keep their names, because the
/// Service must reach the old pods too until those are gone.
fn list_deployed_ports<'a>(
    context: &Context<'a>,
    workload: &str,
    ports: &[PublishedPort],
) -> Vec<&'a ContainerPort> {
    let template =
        context.settings.existing.as_ref().and_then(|existing| existing.templates.get(workload));
    let containers = template
        .and_then(|template| template.spec.as_ref())
        .into_iter()
        .flat_map(|spec| &spec.containers);
    let is_published = |deployed: &&ContainerPort| {
        ports.iter().any(|port| {
            port.target == deployed.container_port
                && deployed.protocol.as_ref() == Some(&port.protocol)
        })
    };
    containers.flat_map(|container| container.ports.iter().flatten()).filter(is_published).collect()
}

/// Returns the name of a container port, and declares the port if it has none yet. A port keeps the name that it has in
/// the running workload (`deployed_ports`). A new one gets `name`, with a numeric suffix if that is taken.
fn name_container_port(
    pod: &mut PodBuilder<'_>,
    port: ContainerPort,
    name: &str,
    deployed_ports: &[&ContainerPort],
) -> String {
    let declared = pod.container.ports.get_or_insert_default();
    let read_name_if_same = |other: &ContainerPort| {
        let is_same =
            other.container_port == port.container_port && other.protocol == port.protocol;
        if is_same { other.name.clone() } else { None }
    };
    if let Some(earlier_name) = declared.iter().find_map(read_name_if_same) {
        return earlier_name;
    }
    let name = deployed_ports.iter().copied().find_map(read_name_if_same).unwrap_or_else(|| {
        // `80` and `80:8080` would have the same name.
        let taken: BTreeSet<&String> = declared
            .iter()
            .chain(deployed_ports.iter().copied())
            .filter_map(|other| other.name.as_ref())
            .collect();
        let mut candidate = name.to_owned();
        for number in 2.. {
            if !taken.contains(&candidate) {
                break;
            }
            candidate = format!("{name}-{number}");
        }
        candidate
    });
    declared.push(ContainerPort { name: Some(name.clone()), ..port });
    name
}

fn build_spec(
    context: &Context<'_>,
    pod: &PodBuilder<'_>,
    kind: &str,
    ports: Vec<ServicePort>,
) -> ServiceSpec {
    ServiceSpec {
        type_: Some(kind.to_owned()),
        selector: Some(context.service_labels(pod.service)),
        ports: Some(ports),
        ip_family_policy: Some("PreferDualStack".to_owned()),
        ..ServiceSpec::default()
    }
}

/// Reads one item of `ports`, and whether it is on a loopback address. Returns `None` if its target or protocol is invalid.
fn read_port(port: &Section<'_>, service: &str) -> Option<(PublishedPort, bool)> {
    port.accept(&["name", "app_protocol"]);
    let target = port
        .parse("target", "a port", |text| text.parse::<u16>().ok().filter(|number| *number > 0));
    // Docker takes any free port of a range.
    let published =
        port.parse("published", "a port", |text| text.split('-').next()?.parse::<u16>().ok());
    let published = published.filter(|number| *number > 0).map(i32::from);
    let protocol = port.choice("protocol", "tcp, udp or sctp", &["tcp", "udp", "sctp"]);
    let mode = port.choice("mode", "ingress or host", &["ingress", "host"]);
    let host_ip = port.parse("host_ip", "an IP address", |text| text.parse::<IpAddr>().ok());
    port.report.check(port.node.require("target"));
    let target = i32::from(target?);
    let protocol = protocol?.to_ascii_uppercase();
    let host_ip = host_ip.map(|address| address.to_canonical());
    let is_loopback = host_ip.is_some_and(|address| address.is_loopback());
    if !is_loopback && host_ip.is_some_and(|address| !address.is_unspecified()) {
        port.refuse("host_ip", "a port is published on all addresses of every machine; remove the address, and use the firewall to limit access");
    }
    if !is_loopback
        && published.is_some_and(|number| podium_types::ports::is_reserved(&protocol, number))
    {
        port.refuse("published", "the machines use this port themselves; publish another one");
    }
    let is_host_port = mode == Some("host") && published.is_some();
    let location = port.node.location.clone();
    Some((
        PublishedPort {
            location,
            service: service.to_owned(),
            published,
            target,
            protocol,
            is_host_port,
        },
        is_loopback,
    ))
}

pub(super) fn check_unique(context: &Context<'_>, ports: &[PublishedPort]) {
    let mut taken = BTreeSet::new();
    for port in ports.iter().filter(|port| !port.is_host_port) {
        if let Some(number) = port.published
            && !taken.insert((number, &port.protocol))
        {
            context.report.fail(
                port.location.error(ErrorKind::Conflict {
                    kind: "published port",
                    name: number.to_string(),
                }),
            );
        }
    }
}
