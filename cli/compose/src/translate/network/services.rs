//! The Services that give a Compose service's names their addresses.
//!
//! | Name | Addresses |
//! |---|---|
//! | The service's names, for others | A cluster IP that forwards all ports to the healthy pods, like Swarm's virtual IP |
//! | `tasks.NAME`, and all names with `endpoint_mode: dnsrr` | The healthy pods |
//! | Its own names, for a pod itself | That pod, from `/etc/hosts`, so that it can bind to them |

use std::collections::{BTreeMap, BTreeSet};

use podium_types::k8s::api::core::v1::{Service, ServicePort, ServiceSpec};
use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;
use podium_types::stack_annotations::{ALL_PORTS, DNS_PEERS, is_host_name};

use super::{AliasScope, Network, Networks, Peers};
use crate::translate::mounts::has_several_pods;
use crate::translate::pod::PodBuilder;
use crate::translate::ports::ServicePorts;
use crate::translate::section::Section;
use crate::translate::{Context, Object, names};

/// The cluster DNS ignores further aliases of a Service.
const ALIASES_MAX: usize = 64;
/// The port that a Service lists if the file names none, because the API requires one. Its protocol is SCTP, whose
/// sockets the nodes do not report, so that `podium why` does not take it for a closed port.
const PLACEHOLDER_PORT: i32 = 1;

impl Networks<'_> {
    /// Builds one Service for each network that other stacks may be on. It tells the cluster DNS which they are.
    pub(in crate::translate) fn build_shared_services(&self, context: &Context<'_>) -> Vec<Object> {
        let mut by_name = BTreeMap::new();
        for network in self.modes.keys().flat_map(|service| self.list_attached(service)) {
            let Some(name) = network.name_shared_service() else { continue };
            let stacks = if let Some(Peers::Named(stacks)) = &network.peers {
                stacks.iter().cloned().collect()
            } else {
                Vec::new()
            };
            let mut metadata = context.metadata(&name);
            metadata.annotations = Some([(DNS_PEERS.to_owned(), stacks.join(","))].into());
            let spec =
                ServiceSpec { cluster_ip: Some("None".to_owned()), ..ServiceSpec::default() };
            by_name.insert(name, Service { metadata, spec: Some(spec), status: None }.into());
        }
        by_name.into_values().collect()
    }

    /// Lists the names that mean only this service.
    pub(super) fn list_own_names(&self, service: &str) -> BTreeSet<String> {
        let is_unique = |name: &str| {
            self.aliases
                .iter()
                .all(|other| other.service == service || !other.name.eq_ignore_ascii_case(name))
        };
        let own = self
            .aliases
            .iter()
            .filter(|alias| alias.service == service && alias.scope != AliasScope::Link);
        let names =
            own.map(|alias| alias.name.clone()).filter(|name| name == service || is_unique(name));
        names.chain([names::service(service)]).collect()
    }

    pub(super) fn add_services(
        &self,
        context: &Context<'_>,
        services: &BTreeMap<&str, Section<'_>>,
        extension: Option<&Section<'_>>,
        ports: &ServicePorts,
        pod: &mut PodBuilder<'_>,
    ) {
        let service = &services[pod.service];
        let requires_health = extension.and_then(|extension| extension.flag("requires_health"));
        let requires_health = requires_health.unwrap_or_else(|| !has_peer(services, pod.service));
        let build = |name: &str, aliases: Vec<String>, spec: ServiceSpec| {
            let mut metadata = context.service_metadata(name, pod.service);
            let annotations =
                metadata.annotations.insert([(ALL_PORTS.to_owned(), "true".to_owned())].into());
            annotations.extend(
                (!aliases.is_empty()).then(|| (names::DNS_ALIASES.to_owned(), aliases.join(","))),
            );
            let spec = ServiceSpec {
                selector: Some(context.service_labels(pod.service)),
                publish_not_ready_addresses: (!requires_health).then_some(true),
                ..spec
            };
            Object::from(Service { metadata, spec: Some(spec), status: None })
        };
        let headless =
            ServiceSpec { cluster_ip: Some("None".to_owned()), ..ServiceSpec::default() };
        let mut aliases = self.list_aliases(context, pod.service, service);
        let task_aliases = self.list_task_aliases(pod.service);
        let listed_ports = list_ports(ports);
        let endpoint_mode =
            service.node.get("deploy").and_then(|deploy| deploy.text_at("endpoint_mode"));
        let built = if self.is_on_host(pod.service) || endpoint_mode.as_deref() == Some("dnsrr") {
            aliases.extend(task_aliases);
            aliases.truncate(ALIASES_MAX);
            vec![build(&pod.name(), aliases, ServiceSpec { ports: listed_ports, ..headless })]
        } else {
            let ports = listed_ports
                .or_else(|| Some(vec![build_port(PLACEHOLDER_PORT, "SCTP".to_owned())]));
            // Another service may be named `NAME-tasks`.
            let tasks = names::hashed(&format!("{}-tasks", pod.name()), pod.name().as_bytes());
            vec![
                build(&pod.name(), aliases, ServiceSpec { ports, ..ServiceSpec::default() }),
                build(&tasks, task_aliases, headless),
            ]
        };
        pod.objects.extend(built);
    }

    /// Lists a service's aliases: those from the file, and then Docker's generated names up to the limit. Those that a
    /// shared network has are repeated with the name of its Service.
    fn list_aliases(
        &self,
        context: &Context<'_>,
        name: &str,
        service: &Section<'_>,
    ) -> Vec<String> {
        let own_aliases = || self.aliases.iter().filter(|alias| alias.service == name);
        let mut aliases: BTreeSet<String> =
            own_aliases().map(|alias| alias.name.to_ascii_lowercase()).collect();
        aliases.remove(&names::service(name));
        if aliases.len() > ALIASES_MAX {
            service.refuse("networks", "a service can have 64 aliases; remove some");
        }
        let stack = &context.project.name;
        let mut container_names = vec![format!("{stack}_{name}")];
        if has_one_numbered_container(service) {
            container_names.push(format!("{stack}-{name}-1"));
        }
        let mut generated = Vec::new();
        for network in self.list_attached(name) {
            generated.push(format!("{name}.{}", network.name));
            let Some(suffix) = network.name_shared_service() else { continue };
            let on_network = own_aliases().filter(|alias| {
                [AliasScope::OwnName, AliasScope::Network(&network.key)].contains(&alias.scope)
            });
            let shared: Vec<String> = on_network
                .map(|alias| &alias.name)
                .chain(&container_names)
                .map(|alias| format!("{alias}.{suffix}"))
                .collect();
            if aliases.len() + shared.len() > ALIASES_MAX {
                let message = "a service can have 64 aliases, and one counts again for each shared network; remove some";
                context.report.reject_difference(service.locate("networks"), message.to_owned());
            }
            self.add_generated(&mut aliases, shared);
        }
        if !self.is_on_host(name) {
            self.add_generated(&mut aliases, [container_names, generated].concat());
        }
        aliases.into_iter().collect()
    }

    fn list_task_aliases(&self, name: &str) -> Vec<String> {
        let suffixes = self.list_attached(name).iter().filter_map(Network::name_shared_service);
        let shared = suffixes.map(|suffix| format!("tasks.{name}.{suffix}"));
        let mut aliases = BTreeSet::new();
        self.add_generated(
            &mut aliases,
            [format!("tasks.{name}")].into_iter().chain(shared).collect(),
        );
        aliases.into_iter().collect()
    }

    /// Adds names up to the limit, except those that the file uses itself.
    fn add_generated(&self, aliases: &mut BTreeSet<String>, generated: Vec<String>) {
        let is_free = |name: &String| {
            is_host_name(name)
                && !self.aliases.iter().any(|alias| alias.name.eq_ignore_ascii_case(name))
        };
        let room = ALIASES_MAX.saturating_sub(aliases.len());
        aliases.extend(
            generated.into_iter().filter(is_free).take(room).map(|name| name.to_ascii_lowercase()),
        );
    }
}

/// Whether another service has the same image, and both have a health check and one pod, and neither depends on the
/// other. They may be members of one cluster, such as MinIO's, which become healthy only by reaching each other.
fn has_peer(services: &BTreeMap<&str, Section<'_>>, name: &str) -> bool {
    let may_be_member = |service: &Section<'_>, other: &str| {
        let depends_on_other =
            service.node.entries_at("depends_on").any(|(dependency, _)| dependency == other);
        service.node.get("healthcheck").is_some() && !has_several_pods(service) && !depends_on_other
    };
    let own = &services[name];
    let image = own.node.text_at("image");
    let mut others = services
        .iter()
        .filter(|(other, service)| **other != name && service.node.text_at("image") == image);
    others.any(|(other, service)| may_be_member(own, other) && may_be_member(service, name))
}

/// Lists the ports that the file names, so that an Ingress can refer to them.
fn list_ports(ports: &ServicePorts) -> Option<Vec<ServicePort>> {
    let listed =
        ports.list_targets().into_iter().map(|(port, protocol)| build_port(port, protocol));
    crate::translate::object::non_empty(listed.collect())
}

fn build_port(port: i32, protocol: String) -> ServicePort {
    ServicePort {
        name: Some(format!("{}-{port}", protocol.to_ascii_lowercase())),
        port,
        protocol: Some(protocol),
        target_port: Some(IntOrString::Int(port)),
        ..ServicePort::default()
    }
}

/// Whether Compose would create exactly the container `PROJECT-SERVICE-1`.
fn has_one_numbered_container(service: &Section<'_>) -> bool {
    let deploy = service.node.get("deploy");
    let is_scaled = ["replicas", "mode"]
        .iter()
        .any(|key| deploy.is_some_and(|deploy| deploy.get(key).is_some()));
    !is_scaled && ["scale", "container_name"].iter().all(|key| service.node.get(key).is_none())
}
