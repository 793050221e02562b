//! Networks and names. A network is a pod label, and each service's NetworkPolicy admits the pods that share one of its
//! labels.
//!
//! A policy is named after the service's networks and ports, and selects the pods by that name. Old pods therefore keep
//! their own policy during an update, after a failed one and after a rollback.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use podium_types::k8s::api::core::v1::{HostAlias, PodDNSConfigOption, Service, ServiceSpec};
use podium_types::k8s::api::networking::v1::{
    NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer,
    NetworkPolicyPort, NetworkPolicySpec,
};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::LabelSelector;
use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;
use podium_types::names::dns_subdomain;

use super::object::non_empty;
use super::pod::PodBuilder;
use super::ports::PublishedPort;
use super::section::Section;
use super::{Context, names};
use crate::error::{ErrorKind, Location};

const HOSTNAME: &str = "podium.dev/hostname";
/// The cluster DNS ignores further aliases of a Service.
const ALIASES_MAX: usize = 64;

#[derive(Clone)]
struct Network {
    name: String,
    label: String,
    /// Pods of other namespaces can join.
    is_external: bool,
    /// It has no route to the outside.
    is_internal: bool,
}

/// A network that the stack expects to share with others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalNetwork {
    /// The label of its pods.
    pub label: String,
    pub location: Location,
}

enum Mode {
    Host,
    /// No networks means `network_mode: none`.
    Attached(Vec<Network>),
}

/// The origin of a DNS alias, which determines the conflicts that it can have.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AliasScope<'a> {
    /// The service's name, `hostname` or `container_name`.
    OwnName,
    /// An alias on the network with this key, on which several services may share it.
    Network(&'a str),
    /// The alias in a `links` entry.
    Link,
}

struct Alias<'a> {
    name: String,
    service: &'a str,
    scope: AliasScope<'a>,
    location: &'a Location,
}

impl Alias<'_> {
    /// Whether this alias has the name of the service that `other` belongs to, or the name of `other` itself without
    /// being on the same network. A service's own names are never the ones at fault.
    fn conflicts_with(&self, other: &Self) -> bool {
        // An alias on a network whose key is empty belongs to no particular network either.
        let is_own_name = matches!(self.scope, AliasScope::OwnName | AliasScope::Network(""));
        if self.service == other.service || is_own_name {
            return false;
        }
        let is_service_name = self.name.eq_ignore_ascii_case(&names::service(other.service));
        let is_on_same_network = self.scope != AliasScope::Link && self.scope == other.scope;
        is_service_name || (!is_on_same_network && self.name.eq_ignore_ascii_case(&other.name))
    }
}

pub(super) struct Networks<'a> {
    modes: BTreeMap<&'a str, Mode>,
    aliases: Vec<Alias<'a>>,
    pub(super) external: Vec<ExternalNetwork>,
}

impl<'a> Networks<'a> {
    /// Reads the project's networks, and each service's network mode and DNS aliases. Reports aliases that conflict.
    pub(super) fn read(context: &Context<'_>, services: &BTreeMap<&'a str, Section<'a>>) -> Self {
        let mut networks =
            Self { modes: BTreeMap::new(), aliases: Vec::new(), external: Vec::new() };
        let mut defined: BTreeMap<&str, Network> = BTreeMap::new();
        for (key, node) in context.project.root.entries_at("networks") {
            let network = read_network(&Section::new("network", node, &context.report));
            if network.is_external {
                let label = network.label.clone();
                networks.external.push(ExternalNetwork { label, location: node.location.clone() });
            }
            defined.insert(key, network);
        }
        for (name, service) in services {
            let mut attached = Vec::new();
            for (key, attachment) in service.named_sections("networks", "attachment") {
                attached.extend(defined.get(key).cloned());
                for (alias, location) in attachment.located_texts("aliases") {
                    networks.aliases.push(Alias {
                        name: alias,
                        service: name,
                        scope: AliasScope::Network(key),
                        location,
                    });
                }
            }
            networks.modes.insert(name, read_mode(service, attached));
            networks.read_aliases(name, service, services);
        }
        networks.check_aliases(context);
        networks
    }

    /// Records the DNS names of the service `name` itself, and the aliases that its `links` (`SERVICE:ALIAS`) give
    /// other services.
    fn read_aliases(
        &mut self,
        name: &'a str,
        service: &Section<'a>,
        services: &BTreeMap<&'a str, Section<'a>>,
    ) {
        let explicit_names = ["container_name", "hostname"]
            .into_iter()
            .filter_map(|key| Some((service.text(key)?, service.locate(key))));
        for (alias, location) in explicit_names.chain([(name.to_owned(), &service.node.location)]) {
            self.aliases.push(Alias {
                name: alias,
                service: name,
                scope: AliasScope::OwnName,
                location,
            });
        }
        for (link, location) in service.located_texts("links") {
            if let Some((target, alias)) = link.split_once(':')
                && let Some((target, _)) = services.get_key_value(target)
            {
                self.aliases.push(Alias {
                    name: alias.to_owned(),
                    service: target,
                    scope: AliasScope::Link,
                    location,
                });
            }
        }
    }

    /// Reports invalid and conflicting aliases. A name resolves alike in the whole stack, so it must not mean different
    /// services on different networks.
    fn check_aliases(&self, context: &Context<'_>) {
        for alias in &self.aliases {
            if !is_host_name(&alias.name) {
                context.report.fail(alias.location.invalid(&alias.name, "a host name"));
            }
            if self.aliases.iter().any(|other| alias.conflicts_with(other)) {
                context.report.fail(
                    alias
                        .location
                        .error(ErrorKind::Conflict { kind: "host name", name: alias.name.clone() }),
                );
            }
        }
    }

    pub(super) fn find_reason_not_to_publish(&self, service: &str) -> Option<&'static str> {
        match &self.modes[service] {
            Mode::Host => Some("the service uses the machine's network"),
            Mode::Attached(networks) if has_only_internal_networks(networks) => {
                Some("the service has no network that leads outside")
            }
            Mode::Attached(_) => None,
        }
    }

    /// Sets a pod's DNS settings and hostname, and adds its headless Service. Unless it uses the host network, it also
    /// gets a label for each of its networks, and a NetworkPolicy.
    pub(super) fn configure(
        &self,
        context: &Context<'_>,
        service: &Section<'_>,
        ports: &[PublishedPort],
        pod: &mut PodBuilder<'_>,
    ) {
        set_resolver(service, pod);
        match &self.modes[pod.service] {
            Mode::Host => {
                pod.spec.host_network = Some(true);
                pod.spec.dns_policy = Some("ClusterFirstWithHostNet".to_owned());
                if service.text("hostname").is_some() {
                    service.warn("hostname", "the service has the machine's hostname, because it uses the machine's network");
                }
            }
            Mode::Attached(networks) => {
                // Docker lets every user bind low ports.
                pod.add_sysctl("net.ipv4.ip_unprivileged_port_start", "0");
                match service.text("hostname") {
                    // The validator returns a list of errors. A name that Kubernetes rejects goes in an annotation.
                    Some(name) if dns_subdomain(&name).is_empty() => {
                        pod.spec.hostname_override = Some(name);
                    }
                    Some(name) => pod.annotate(HOSTNAME, name),
                    None => {}
                }
                pod.labels.extend(
                    networks.iter().map(|network| (network.label.clone(), "true".to_owned())),
                );
                let policy_name = name_policy(&pod.name(), networks, ports);
                pod.objects.push(build_policy(context, &policy_name, networks, ports, pod).into());
                pod.labels.insert(names::POLICY.to_owned(), policy_name);
            }
        }
        pod.objects.push(self.build_headless_service(context, service, pod).into());
    }

    /// Returns the further names that Compose or Swarm give a service, except those that the file uses itself.
    fn generate_names(&self, stack: &str, name: &str, service: &Section<'_>) -> Vec<String> {
        let Mode::Attached(networks) = &self.modes[name] else { return Vec::new() };
        let mut generated = vec![format!("tasks.{name}"), format!("{stack}_{name}")];
        if has_one_numbered_container(service) {
            generated.push(format!("{stack}-{name}-1"));
        }
        generated.extend(networks.iter().map(|network| format!("{name}.{}", network.name)));
        generated.retain(|name| {
            is_host_name(name)
                && !self.aliases.iter().any(|alias| alias.name.eq_ignore_ascii_case(name))
        });
        generated.iter().map(|name| name.to_ascii_lowercase()).collect()
    }

    /// Builds the headless Service that gives a Compose service its DNS name. An annotation lists its aliases: those
    /// from the file, and then Docker's generated names up to the limit.
    fn build_headless_service(
        &self,
        context: &Context<'_>,
        service: &Section<'_>,
        pod: &PodBuilder<'_>,
    ) -> Service {
        let own_aliases = self.aliases.iter().filter(|alias| alias.service == pod.service);
        let mut aliases: BTreeSet<String> =
            own_aliases.map(|alias| alias.name.to_ascii_lowercase()).collect();
        aliases.remove(&pod.name());
        if aliases.len() > ALIASES_MAX {
            service.refuse("networks", "a service can have 64 aliases; remove some");
        }
        let generated = self.generate_names(&context.project.name, pod.service, service);
        aliases.extend(generated.into_iter().take(ALIASES_MAX.saturating_sub(aliases.len())));
        let mut metadata = context.service_metadata(&pod.name(), pod.service);
        metadata.annotations = non_empty(aliases.into_iter().collect())
            .map(|aliases| [(names::DNS_ALIASES.to_owned(), aliases.join(","))].into());
        let spec = ServiceSpec {
            cluster_ip: Some("None".to_owned()),
            selector: Some(context.service_labels(pod.service)),
            // A health check may use the service's own name.
            publish_not_ready_addresses: Some(true),
            ..ServiceSpec::default()
        };
        Service { metadata, spec: Some(spec), status: None }
    }
}

fn is_host_name(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// Whether Compose would create exactly the container `PROJECT-SERVICE-1`.
fn has_one_numbered_container(service: &Section<'_>) -> bool {
    let deploy = service.node.get("deploy");
    let is_scaled = ["replicas", "mode"]
        .iter()
        .any(|key| deploy.is_some_and(|deploy| deploy.get(key).is_some()));
    !is_scaled && ["scale", "container_name"].iter().all(|key| service.node.get(key).is_none())
}

fn build_network_label(network: &str) -> String {
    format!("network.podium.dev/{}", names::unique(network))
}

fn has_only_internal_networks(networks: &[Network]) -> bool {
    networks.iter().all(|network| network.is_internal)
}

/// Reads a top-level network, and reports the settings that are not supported.
fn read_network(network: &Section<'_>) -> Network {
    network.accept(&["attachable"]);
    let name = network.text("name").unwrap_or_default();
    let is_external = network.is_true("external");
    if network
        .text("driver")
        .is_some_and(|driver| !["bridge", "overlay", "default"].contains(&driver.as_str()))
    {
        network.refuse(
            "driver",
            "only `bridge` and `overlay` are supported; publish ports, or use `network_mode: host`",
        );
    }
    if is_external && name == "host" {
        network.refuse("external", "use `network_mode: host`");
    } else if is_external {
        let message = "pods of any namespace can join this network; every stack on it must declare it as external, and its services have the name SERVICE.STACK";
        network.warn("external", message);
    }
    Network {
        label: build_network_label(&name),
        name,
        is_external,
        is_internal: network.is_true("internal"),
    }
}

fn read_mode(service: &Section<'_>, attached: Vec<Network>) -> Mode {
    match service.text("network_mode").as_deref() {
        Some("host") => return Mode::Host,
        Some("bridge" | "default") => {
            let name = "bridge".to_owned();
            let bridge = Network { label: build_network_label(&name), name, is_external: false, is_internal: false };
            return Mode::Attached(vec![bridge]);
        }
        Some("none") | None => {}
        Some(_) => service.refuse(
            "network_mode",
            "services are separate pods and cannot share a network namespace; connect by name, or run both from one manifest",
        ),
    }
    Mode::Attached(attached)
}

/// Translates `extra_hosts`, `dns_search`, `dns_opt` and `domainname`.
fn set_resolver(service: &Section<'_>, pod: &mut PodBuilder<'_>) {
    for (entry, location) in service.located_texts("extra_hosts") {
        let (name, address) = entry.split_once('=').unwrap_or_default();
        if address.parse::<IpAddr>().is_err() {
            service.report.refuse(location, "give an IP address; `host-gateway` does not exist, because the machines run nothing but pods");
        }
        let alias =
            HostAlias { ip: address.to_owned(), hostnames: Some(vec![name.to_ascii_lowercase()]) };
        pod.spec.host_aliases.get_or_insert_default().push(alias);
    }
    if let Some(searches) = non_empty(service.texts("dns_search")) {
        pod.spec.dns_config.get_or_insert_default().searches = Some(searches);
    }
    for option in service.texts("dns_opt") {
        let (name, value) = option
            .split_once(':')
            .map_or((&*option, None), |(name, value)| (name, Some(value.to_owned())));
        let option = PodDNSConfigOption { name: Some(name.to_owned()), value };
        pod.spec.dns_config.get_or_insert_default().options.get_or_insert_default().push(option);
    }
    if let Some(domain) = service.text("domainname") {
        pod.add_sysctl("kernel.domainname", &domain);
    }
}

fn select(key: &str, value: &str) -> LabelSelector {
    LabelSelector {
        match_labels: Some([(key.to_owned(), value.to_owned())].into()),
        match_expressions: None,
    }
}

fn name_policy(workload: &str, networks: &[Network], ports: &[PublishedPort]) -> String {
    let mut identity = vec![workload.to_owned()];
    identity.extend(ports.iter().map(|port| format!("{}/{}", port.target, port.protocol)));
    for Network { label, is_external, is_internal, .. } in networks {
        identity.push(format!("{label} {is_external} {is_internal}"));
    }
    names::hashed(workload, identity.join("\n").as_bytes())
}

/// Builds a service's NetworkPolicy. It admits the pods on the service's networks, and any client on its published
/// ports. If all its networks are internal, egress is limited to those pods and the cluster DNS.
fn build_policy(
    context: &Context<'_>,
    name: &str,
    networks: &[Network],
    ports: &[PublishedPort],
    pod: &PodBuilder<'_>,
) -> NetworkPolicy {
    let peers = networks.iter().map(|network| NetworkPolicyPeer {
        pod_selector: Some(select(&network.label, "true")),
        namespace_selector: network.is_external.then(LabelSelector::default),
        ip_block: None,
    });
    let peers = non_empty(peers.collect());
    let published_ports = ports.iter().map(|port| NetworkPolicyPort {
        port: Some(IntOrString::Int(port.target)),
        protocol: Some(port.protocol.clone()),
        end_port: None,
    });
    let mut ingress = Vec::new();
    if peers.is_some() {
        ingress.push(NetworkPolicyIngressRule { from: peers.clone(), ports: None });
    }
    if let Some(ports) = non_empty(published_ports.collect()) {
        ingress.push(NetworkPolicyIngressRule { from: None, ports: Some(ports) });
    }
    let mut spec = NetworkPolicySpec {
        pod_selector: Some(select(names::POLICY, name)),
        policy_types: Some(vec!["Ingress".to_owned()]),
        ingress: non_empty(ingress),
        egress: None,
    };
    if has_only_internal_networks(networks) {
        let dns = NetworkPolicyPeer {
            pod_selector: Some(select("k8s-app", "kube-dns")),
            namespace_selector: Some(select("kubernetes.io/metadata.name", "kube-system")),
            ip_block: None,
        };
        spec.policy_types.get_or_insert_default().push("Egress".to_owned());
        spec.egress = peers.map(|peers| {
            vec![NetworkPolicyEgressRule { to: Some([peers, vec![dns]].concat()), ports: None }]
        });
    }
    NetworkPolicy { metadata: context.service_metadata(name, pod.service), spec: Some(spec) }
}
