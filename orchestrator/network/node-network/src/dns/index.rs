//! Index of Services and EndpointSlices for DNS. Decodes and keeps only the fields that records need. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use podium_dns::process::Update;
use podium_dns::{Backend, Port, Service, ServiceKind};
use podium_uplink::informer::{Id, InformerEvent, with_deletions};
use serde::Deserialize;

use super::networks::NetworkIndex;

#[derive(Default)]
pub(super) struct DnsIndex {
    /// The kind and ports of each Service.
    services: BTreeMap<Id, (ServiceKind, Vec<Port>)>,
    /// The ready endpoints, by their service and the name of their slice.
    backends: BTreeMap<(Id, String), Vec<Backend>>,
    /// The Service that owns each EndpointSlice.
    owners: BTreeMap<Id, String>,
    /// The Services that have aliases.
    aliased: BTreeSet<Id>,
    pub(super) networks: NetworkIndex,
    /// The changes of aliases and networks that have not been sent yet.
    pub(super) alias_updates: Vec<Update>,
}

impl DnsIndex {
    /// Applies a Service event and returns the Services whose DNS records may have changed.
    pub(super) fn observe_services(&mut self, event: &InformerEvent) -> BTreeSet<Id> {
        let mut touched = BTreeSet::new();
        for (id, service) in with_deletions::<StoredService>(event, self.services.keys()) {
            self.record_aliases(
                &id,
                service.as_ref().map(StoredService::aliases).unwrap_or_default(),
            );
            let peers = service.as_ref().and_then(StoredService::peers);
            self.alias_updates.extend(self.networks.set_peers(&id, peers));
            match service.map(|stored| stored.spec.read()) {
                Some(service) => drop(self.services.insert(id.clone(), service)),
                None => drop(self.services.remove(&id)),
            }
            touched.insert(id);
        }
        touched
    }

    fn record_aliases(&mut self, id: &Id, aliases: Vec<String>) {
        let had_aliases = self.aliased.remove(id);
        if !aliases.is_empty() {
            self.aliased.insert(id.clone());
        }
        if had_aliases || !aliases.is_empty() {
            self.alias_updates.push(Update::Aliases {
                namespace: id.0.clone(),
                name: id.1.clone(),
                aliases,
            });
        }
    }

    /// Applies an EndpointSlice event and returns the Services whose DNS records may have changed.
    pub(super) fn observe_slices(&mut self, event: &InformerEvent) -> BTreeSet<Id> {
        let mut touched = BTreeSet::new();
        for (id, slice) in with_deletions::<StoredSlice>(event, self.owners.keys()) {
            let (namespace, slice_name) = &id;
            if let Some(previous_owner) = self.owners.remove(&id) {
                let service = (namespace.clone(), previous_owner);
                self.backends.remove(&(service.clone(), slice_name.clone()));
                touched.insert(service);
            }
            let Some(slice) = slice else { continue };
            let Some(owner) = slice.owner() else { continue };
            let service = (namespace.clone(), owner.clone());
            self.backends.insert((service.clone(), slice_name.clone()), slice.ready());
            self.owners.insert(id, owner);
            touched.insert(service);
        }
        touched
    }

    /// Returns a Service's DNS data, or `None` if the Service does not exist.
    pub(super) fn names(&self, id: &Id) -> Option<Service> {
        let (kind, ports) = self.services.get(id)?.clone();
        let slices = self.backends.range((id.clone(), String::new())..);
        let slices = slices.take_while(|((service, _), _)| service == id);
        let backends = slices.flat_map(|(_, backends)| backends).cloned().collect();
        Some(Service { namespace: id.0.clone(), name: id.1.clone(), kind, ports, backends })
    }
}

#[derive(Deserialize)]
struct StoredService {
    metadata: Option<ServiceMetadata>,
    spec: Spec,
}

#[derive(Deserialize)]
struct ServiceMetadata {
    annotations: Option<Annotations>,
}

#[derive(Deserialize)]
struct Annotations {
    /// Further names in the Service's namespace, separated by commas.
    #[serde(rename = "podium.dev/dns-aliases")]
    aliases: Option<String>,
    #[serde(rename = "podium.dev/dns-peers")]
    peers: Option<String>,
}

impl StoredService {
    fn peers(&self) -> Option<&str> {
        self.metadata.as_ref()?.annotations.as_ref()?.peers.as_deref()
    }

    fn aliases(&self) -> Vec<String> {
        let annotations = self.metadata.iter().flat_map(|metadata| &metadata.annotations);
        let lists = annotations.flat_map(|annotations| &annotations.aliases);
        lists.flat_map(|list| list.split(',')).map(|alias| alias.trim().to_owned()).collect()
    }
}

#[derive(Deserialize)]
struct Spec {
    #[serde(rename = "type")]
    kind: Option<String>,
    #[serde(rename = "clusterIP")]
    address: Option<String>,
    #[serde(rename = "clusterIPs")]
    addresses: Option<Vec<String>>,
    #[serde(rename = "externalName")]
    external_name: Option<String>,
    ports: Option<Vec<StoredPort>>,
}

impl Spec {
    fn read(self) -> (ServiceKind, Vec<Port>) {
        let all = self.addresses.iter().flatten().chain(&self.address);
        let addresses: BTreeSet<_> = all.filter_map(|address| address.parse().ok()).collect();
        let kind = match self.external_name {
            Some(name) if self.kind.as_deref() == Some("ExternalName") => {
                ServiceKind::External(name)
            }
            _ if addresses.is_empty() => ServiceKind::Headless,
            _ => ServiceKind::Cluster(addresses.into_iter().collect()),
        };
        (kind, self.ports.iter().flatten().filter_map(StoredPort::read).collect())
    }
}

#[derive(Deserialize)]
struct StoredPort {
    name: Option<String>,
    protocol: Option<String>,
    port: Option<i64>,
}

impl StoredPort {
    fn read(&self) -> Option<Port> {
        let protocol = match self.protocol.as_deref() {
            None | Some("TCP") => "tcp",
            Some("UDP") => "udp",
            Some("SCTP") => "sctp",
            Some(_) => return None,
        };
        let port = u16::try_from(self.port?).ok()?;
        Some(Port { name: self.name.clone().unwrap_or_default(), protocol, port })
    }
}

#[derive(Deserialize)]
struct StoredSlice {
    metadata: Metadata,
    endpoints: Option<Vec<Endpoint>>,
    ports: Option<Vec<StoredPort>>,
}

#[derive(Deserialize)]
struct Metadata {
    labels: Option<Labels>,
}

#[derive(Deserialize)]
struct Labels {
    #[serde(rename = "kubernetes.io/service-name")]
    service: Option<String>,
}

#[derive(Deserialize)]
struct Endpoint {
    addresses: Vec<String>,
    hostname: Option<String>,
    conditions: Option<Conditions>,
}

#[derive(Deserialize)]
struct Conditions {
    ready: Option<bool>,
}

impl StoredSlice {
    fn owner(&self) -> Option<String> {
        self.metadata.labels.as_ref()?.service.clone()
    }

    /// Returns the ready endpoints. Unknown readiness counts as ready (discovery/v1, EndpointConditions), as do all endpoints of a Service
    /// with publishNotReadyAddresses.
    fn ready(&self) -> Vec<Backend> {
        let ports: Arc<[Port]> = self.ports.iter().flatten().filter_map(StoredPort::read).collect();
        let mut backends = Vec::new();
        for endpoint in self.endpoints.iter().flatten() {
            if endpoint.conditions.as_ref().is_some_and(|it| it.ready == Some(false)) {
                continue;
            }
            for address in endpoint.addresses.iter().filter_map(|it| it.parse().ok()) {
                let hostname = endpoint.hostname.clone();
                backends.push(Backend { address, hostname, ports: Arc::clone(&ports) });
            }
        }
        backends
    }
}
