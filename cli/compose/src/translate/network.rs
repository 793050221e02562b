//! Networks and names. A network is a pod label, and each service's NetworkPolicy admits the pods that share one of its
//! labels. [`services`] gives the names their addresses.

mod policy;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use podium_types::k8s::api::core::v1::{HostAlias, PodDNSConfigOption};
use podium_types::names::{dns_label, dns_subdomain};
use podium_types::stack_annotations::{
    DNS_NETWORKS, HOST_NAMES, HostNames, NETWORK_LABEL_PREFIX, NETWORK_PREFIX, is_host_name,
};

use super::object::non_empty;
use super::pod::PodBuilder;
use super::ports::ServicePorts;
use super::section::Section;
use super::{Context, names};
use crate::error::{ErrorKind, Location};

/// The other stacks that a stack accepts on a network.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Peers {
    /// Those whose namespace has the network's label, which only an administrator can set.
    Admitted,
    /// Those of `x-podium.stacks`.
    Named(BTreeSet<String>),
    /// The pods of any namespace, as in 0.4.0. Names resolve as for [`Peers::Admitted`].
    Any,
}

#[derive(Clone)]
struct Network {
    /// Its key in the file.
    key: String,
    name: String,
    label: String,
    /// `None` if the network belongs to this stack alone.
    peers: Option<Peers>,
    /// It has no route to the outside.
    is_internal: bool,
}

/// A network that the stack expects to share with others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalNetwork {
    /// The label of its pods.
    pub label: String,
    /// The stacks that the file names. With `None`, the namespace needs `label` too.
    pub stacks: Option<BTreeSet<String>>,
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
            let network =
                read_network(context, key, &Section::new("network", node, &context.report));
            if let Some(peers) = &network.peers {
                let stacks =
                    if let Peers::Named(stacks) = peers { Some(stacks.clone()) } else { None };
                let (label, location) = (network.label.clone(), node.location.clone());
                networks.external.push(ExternalNetwork { label, stacks, location });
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
            if !alias.name.is_empty() && !is_host_name(&alias.name) {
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

    pub(super) fn is_on_host(&self, service: &str) -> bool {
        matches!(self.modes[service], Mode::Host)
    }

    fn list_attached(&self, service: &str) -> &[Network] {
        match &self.modes[service] {
            Mode::Host => &[],
            Mode::Attached(networks) => networks,
        }
    }

    /// Sets a pod's DNS settings and hostname, and adds its Services. Unless it uses the host network, it also gets a
    /// label for each of its networks, and a NetworkPolicy. `extension` is the service's `x-podium`.
    pub(super) fn configure(
        &self,
        context: &Context<'_>,
        services: &BTreeMap<&str, Section<'_>>,
        extension: Option<&Section<'_>>,
        ports: &ServicePorts,
        pod: &mut PodBuilder<'_>,
    ) {
        let service = &services[pod.service];
        let node_names = set_resolver(service, pod);
        let host_names = HostNames { pod: self.list_own_names(pod.service), node: node_names };
        pod.annotate(HOST_NAMES, serde_json::json!(host_names).to_string());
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
                    Some(name) => pod.annotate(names::HOSTNAME, name),
                    None => {}
                }
                pod.labels.extend(
                    networks.iter().map(|network| (network.label.clone(), "true".to_owned())),
                );
                policy::configure(context, networks, ports, pod);
                let shared: Vec<String> =
                    networks.iter().filter_map(Network::name_shared_service).collect();
                if !shared.is_empty() {
                    pod.annotate(DNS_NETWORKS, shared.join(","));
                }
            }
        }
        self.add_services(context, services, extension, ports, pod);
    }
}

impl Network {
    fn new(name: String) -> Self {
        let label = format!("{NETWORK_LABEL_PREFIX}{}", names::unique(&name));
        Self { key: String::new(), name, label, peers: None, is_internal: false }
    }

    /// Returns the name of the Service that stands for a network which other stacks may be on.
    fn name_shared_service(&self) -> Option<String> {
        self.peers.as_ref().map(|_| format!("{NETWORK_PREFIX}{}", names::unique(&self.name)))
    }
}

fn has_only_internal_networks(networks: &[Network]) -> bool {
    networks.iter().all(|network| network.is_internal)
}

/// Reads a top-level network, and reports the settings that are not supported.
fn read_network(context: &Context<'_>, key: &str, network: &Section<'_>) -> Network {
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
    }
    let peers = match read_stacks(network) {
        Some(stacks) => Some(Peers::Named(stacks)),
        None if is_external && context.is_from_first_release() => {
            network.warn("external", "pods of any namespace can join this network, because 0.4.0 has deployed the stack first; name the other stacks with `x-podium: {stacks: [NAME]}`, here and in their files");
            Some(Peers::Any)
        }
        None => is_external.then_some(Peers::Admitted),
    };
    Network {
        key: key.to_owned(),
        peers,
        is_internal: network.is_true("internal"),
        ..Network::new(name)
    }
}

/// Reads a network's `x-podium.stacks`.
fn read_stacks(network: &Section<'_>) -> Option<BTreeSet<String>> {
    let extension = network.section("x-podium")?;
    extension.take("stacks")?;
    let mut stacks = BTreeSet::new();
    for (stack, location) in extension.located_texts("stacks") {
        if !dns_label(&stack).is_empty() {
            network.report.fail(location.invalid(&stack, "the name of a stack"));
        }
        stacks.insert(stack);
    }
    Some(stacks)
}

fn read_mode(service: &Section<'_>, attached: Vec<Network>) -> Mode {
    match service.text("network_mode").as_deref() {
        Some("host") => return Mode::Host,
        Some("bridge" | "default") => return Mode::Attached(vec![Network::new("bridge".to_owned())]),
        Some("none") | None => {}
        Some(_) => service.refuse(
            "network_mode",
            "services are separate pods and cannot share a network namespace; connect by name, or run both from one manifest",
        ),
    }
    Mode::Attached(attached)
}

/// Translates `extra_hosts`, `dns_search`, `dns_opt` and `domainname`. Returns the names that stand for the pod's machine.
fn set_resolver(service: &Section<'_>, pod: &mut PodBuilder<'_>) -> BTreeSet<String> {
    let mut node_names = BTreeSet::new();
    for (entry, location) in service.located_texts("extra_hosts") {
        let (name, address) = entry.split_once('=').unwrap_or_default();
        if address == "host-gateway" && is_host_name(name) {
            node_names.insert(name.to_owned());
            continue;
        }
        if address.parse::<IpAddr>().is_err() {
            service
                .report
                .fail(location.invalid(&entry, "a host name with an IP address or `host-gateway`"));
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
    node_names
}
