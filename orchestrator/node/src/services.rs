//! Services and their endpoints, as the kernel of this node sees them. Their names are [`crate::names`].
//!
//! [`Catalogue`] is pure: objects in, a [`ServiceTable`] out. The loop
//! around it programs the kernel, and says up to which revision it has. From which ranges the addresses are comes by
//! itself ([`ranges`]): it matters to those only who ask an address that no service has. Pods' [`host_ports`] go into the same table.

mod host_ports;
pub(crate) mod ranges;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::pin::pin;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use podium_dataplane::{Endpoint, Protocol, ServiceAddress, ServiceTable};
use podium_store::{Revision, StoreHandle};
use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::{Service, ServicePort};
use podium_types::k8s::api::discovery::v1::{Endpoint as SliceEndpoint, EndpointSlice};
use podium_types::kind::resources;
use tokio::sync::watch;

use self::host_ports::HostPorts;
use crate::follow::{Follower, Id, objects, stale};
use crate::network::SharedDataplane;
use crate::withdrawal::Progress;

/// The kernel refuses only for lack of memory, or because of a bug; both may pass.
const RETRY: Duration = Duration::from_secs(1);
const SERVICE_LABEL: &str = "kubernetes.io/service-name";

/// This node, as far as services look different from it.
#[derive(Debug, Clone)]
pub(crate) struct ThisNode {
    /// Where pods of this node reach the API: the node itself.
    pub(crate) api: Endpoint,
    /// Its name, by which endpoints on it are known.
    pub(crate) name: String,
    /// Where others reach its node ports. Not 127.0.0.1.
    pub(crate) addresses: Vec<Ipv4Addr>,
}

impl ThisNode {
    /// Takes the machine's addresses; those of IPv6 have no services.
    pub(crate) fn set_addresses(&mut self, addresses: &[IpAddr]) {
        let v4 = addresses.iter().filter_map(|address| match address {
            IpAddr::V4(address) => Some(*address),
            IpAddr::V6(_) => None,
        });
        self.addresses = v4.collect();
    }
}

/// What is known of services.
pub(crate) struct Catalogue {
    here: ThisNode,
    services: BTreeMap<Id, Service>,
    /// The slices of each service, by their own name.
    slices: BTreeMap<Id, BTreeMap<String, EndpointSlice>>,
    /// Which service a slice belongs to.
    owners: BTreeMap<Id, String>,
    table: ServiceTable,
    /// The addresses that a service has in the table.
    programmed: BTreeMap<Id, BTreeSet<ServiceAddress>>,
}

impl Catalogue {
    /// An empty one.
    pub(crate) fn new(here: ThisNode) -> Self {
        Self {
            here,
            services: BTreeMap::new(),
            slices: BTreeMap::new(),
            owners: BTreeMap::new(),
            table: ServiceTable::new(),
            programmed: BTreeMap::new(),
        }
    }

    /// What the kernel should do.
    pub(crate) fn table(&self) -> &ServiceTable {
        &self.table
    }

    /// Takes in a service, or its end (`None`), and returns which service to look at again.
    fn service(&mut self, id: Id, service: Option<Service>) -> Id {
        match service {
            Some(service) => drop(self.services.insert(id.clone(), service)),
            None => drop(self.services.remove(&id)),
        }
        id
    }

    /// Takes in a slice, or its end, and returns which services to look at again.
    fn slice(&mut self, id: Id, slice: Option<EndpointSlice>) -> Vec<Id> {
        let (namespace, name) = id.clone();
        let label =
            |slice: &EndpointSlice| slice.metadata.labels.as_ref()?.get(SERVICE_LABEL).cloned();
        let owner = slice.as_ref().and_then(label);
        let before = match &owner {
            Some(owner) => self.owners.insert(id, owner.clone()),
            None => self.owners.remove(&id),
        };
        let mut touched = Vec::new();
        if let Some(before) = before {
            let service = (namespace.clone(), before);
            if let Some(slices) = self.slices.get_mut(&service) {
                slices.remove(&name);
            }
            touched.push(service);
        }
        if let (Some(owner), Some(slice)) = (owner, slice) {
            let service = (namespace, owner);
            self.slices.entry(service.clone()).or_default().insert(name, slice);
            touched.push(service);
        }
        touched
    }

    /// Computes a service's rows of the table anew.
    fn refresh(&mut self, id: &Id) {
        for address in self.programmed.remove(id).unwrap_or_default() {
            self.table.remove(&address);
        }
        let Some(service) = self.services.get(id) else { return };
        let Some(spec) = &service.spec else { return };
        let none = BTreeMap::new();
        let slices = self.slices.get(id).unwrap_or(&none);
        let addresses = cluster_addresses(service);
        let mut rows = BTreeSet::new();
        for address in &addresses {
            for port in spec.ports.iter().flatten() {
                let Some(row) = row(*address, port) else { continue };
                let own_api = id.0 == "default" && id.1 == "kubernetes";
                let endpoints = if own_api {
                    BTreeSet::from([self.here.api])
                } else {
                    endpoints(slices.values(), port, None)
                };
                self.table.insert(row, endpoints);
                rows.insert(row);
            }
        }
        let local = spec.external_traffic_policy.as_deref() == Some("Local");
        let only = local.then_some(&*self.here.name);
        for port in spec.ports.iter().flatten() {
            let on_node = port.node_port.and_then(|number| u16::try_from(number).ok());
            let (Some(number), Some(protocol)) = (on_node, protocol_of(port.protocol.as_deref()))
            else {
                continue;
            };
            for address in &self.here.addresses {
                let row = ServiceAddress { address: *address, protocol, port: number };
                self.table.insert(row, endpoints(slices.values(), port, only));
                rows.insert(row);
            }
        }
        self.programmed.insert(id.clone(), rows);
    }
}

fn cluster_addresses(service: &Service) -> Vec<Ipv4Addr> {
    let Some(spec) = &service.spec else { return Vec::new() };
    let all = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
    let parsed: BTreeSet<Ipv4Addr> = all.filter_map(|address| address.parse().ok()).collect();
    parsed.into_iter().collect()
}

fn protocol_of(name: Option<&str>) -> Option<Protocol> {
    match name {
        None | Some("TCP") => Some(Protocol::Tcp),
        Some("UDP") => Some(Protocol::Udp),
        Some("SCTP") => Some(Protocol::Sctp),
        Some(_) => None,
    }
}

fn row(address: Ipv4Addr, port: &ServicePort) -> Option<ServiceAddress> {
    let protocol = protocol_of(port.protocol.as_deref())?;
    Some(ServiceAddress { address, protocol, port: u16::try_from(port.port).ok()? })
}

/// The endpoints behind a port, or those `only` on one node. Without any that is ready these are the ones that are ending but
/// still serve (KEP-1669).
fn endpoints<'a>(
    slices: impl Iterator<Item = &'a EndpointSlice> + Clone,
    port: &ServicePort,
    only: Option<&str>,
) -> BTreeSet<Endpoint> {
    let is_meant = |endpoint: &SliceEndpoint| {
        only.is_none_or(|node| endpoint.node_name.as_deref() == Some(node))
    };
    let chosen = |usable: fn(&SliceEndpoint) -> bool| -> BTreeSet<Endpoint> {
        let mut found = BTreeSet::new();
        for slice in slices.clone() {
            let named = slice.ports.iter().flatten().find(|it| {
                it.name.as_deref().unwrap_or_default() == port.name.as_deref().unwrap_or_default()
                    && it.protocol.as_deref().unwrap_or("TCP")
                        == port.protocol.as_deref().unwrap_or("TCP")
            });
            let Some(number) = named.and_then(|it| u16::try_from(it.port?).ok()) else { continue };
            let addresses = slice
                .endpoints
                .iter()
                .flatten()
                .filter(|it| usable(it) && is_meant(it))
                .flat_map(|it| &it.addresses);
            let parsed = addresses.filter_map(|address| address.parse::<Ipv4Addr>().ok());
            found.extend(parsed.map(|address| Endpoint { address, port: number }));
        }
        found
    };
    let ready = chosen(is_ready);
    if ready.is_empty() { chosen(serves) } else { ready }
}

/// Unknown counts as ready (discovery/v1, EndpointConditions).
fn is_ready(endpoint: &SliceEndpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|it| it.ready).unwrap_or(true)
}

fn serves(endpoint: &SliceEndpoint) -> bool {
    endpoint
        .conditions
        .as_ref()
        .is_some_and(|it| it.serving == Some(true) && it.terminating == Some(true))
}

/// The revision from which on the store here is not older than what an earlier node programmed, and told the voters: a worker's
/// mirror is empty until a voter has told it the whole, and a replica may be behind. Where nobody leads it is taken as it is.
async fn catch_up(store: &dyn StoreHandle) -> Revision {
    if store.local().revision() == Revision::ZERO
        && let Ok(mut watch) = store.watch("", Revision::ZERO)
    {
        let _ = watch.next().await;
    }
    let _ = store.read().await;
    store.local().revision().max(Revision::ZERO.next())
}

/// Keeps the kernel as the store says, and tells how far it is; never returns.
pub(crate) async fn run(
    store: Arc<dyn StoreHandle>,
    mut catalogue: Catalogue,
    mut addresses: watch::Receiver<Vec<IpAddr>>,
    dataplane: SharedDataplane,
    progress: Arc<Progress>,
) -> ! {
    catalogue.here.set_addresses(&addresses.borrow_and_update());
    let follow = |resource| Follower::new(Arc::clone(&store), ObjectKey::prefix(&resource, None));
    let mut services = follow(resources::SERVICES);
    let mut slices = follow(resources::ENDPOINT_SLICES);
    let (mut pods, mut host_ports) = (follow(resources::PODS), HostPorts::default());
    // The kernel still has what an earlier node programmed: it is changed only when all views are whole, and not older.
    let (mut caught_up, mut first) = (pin!(catch_up(&*store)), None);
    let mut due = true;
    loop {
        let touched = tokio::select! {
            news = services.next() => {
                let gone = stale(&news, catalogue.services.keys());
                let mut touched: Vec<Id> = gone.into_iter().map(|id| catalogue.service(id, None)).collect();
                touched.extend(objects(&news).into_iter().map(|(id, service)| catalogue.service(id, service)));
                touched
            }
            news = slices.next() => {
                let gone = stale(&news, catalogue.owners.keys());
                let mut touched: Vec<Id> = gone.into_iter().flat_map(|id| catalogue.slice(id, None)).collect();
                for (id, slice) in objects(&news) {
                    touched.extend(catalogue.slice(id, slice));
                }
                touched
            }
            news = pods.next() => {
                due |= host_ports.take(&catalogue.here.name, &news);
                Vec::new()
            }
            Ok(()) = addresses.changed() => {
                due = true;
                catalogue.here.set_addresses(&addresses.borrow_and_update());
                catalogue.services.keys().cloned().collect()
            }
            revision = &mut caught_up, if first.is_none() => {
                first = Some(revision);
                Vec::new()
            }
            () = tokio::time::sleep(RETRY), if due => Vec::new(),
        };
        let touched: BTreeSet<Id> = touched.into_iter().collect();
        for id in &touched {
            catalogue.refresh(id);
        }
        due |= !touched.is_empty();
        // What has come of both kinds is in the table.
        let revision = services.progress().min(slices.progress());
        if first.is_none_or(|first| revision.min(pods.progress()) < first) {
            continue;
        }
        if due {
            let table = host_ports.added_to(catalogue.table().clone(), &catalogue.here.addresses);
            due = !program(&dataplane, table).await;
        }
        if !due {
            progress.programmed(revision.0);
        }
    }
}

/// `false`: to be tried again.
async fn program(dataplane: &SharedDataplane, table: ServiceTable) -> bool {
    let dataplane = Arc::clone(dataplane);
    let done = tokio::task::spawn_blocking(move || {
        dataplane.lock().unwrap_or_else(PoisonError::into_inner).apply_services(&table)
    });
    match done.await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => {
            tracing::error!("cannot program services: {:#}", anyhow::Error::from(error));
            false
        }
        Err(error) => {
            tracing::error!(%error, "cannot program services");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};

    const API: Endpoint = Endpoint { address: Ipv4Addr::new(10, 244, 0, 1), port: 6443 };

    fn here() -> ThisNode {
        ThisNode { api: API, name: "n1".to_owned(), addresses: vec![Ipv4Addr::new(192, 0, 2, 7)] }
    }

    fn id(name: &str) -> Id {
        ("default".to_owned(), name.to_owned())
    }

    fn parse<T: DeserializeOwned>(value: Value) -> Option<T> {
        Some(serde_json::from_value(value).expect("an object"))
    }

    fn service(cluster_ip: &str) -> Value {
        json!({"metadata": {"name": "redis"}, "spec": {
            "clusterIP": cluster_ip, "ports": [{"port": 6379, "targetPort": 6379, "protocol": "TCP"}]}})
    }

    fn slice(endpoints: Value) -> Value {
        json!({"metadata": {"name": "redis-1", "labels": {SERVICE_LABEL: "redis"}}, "addressType": "IPv4",
            "endpoints": endpoints, "ports": [{"name": "", "port": 6379, "protocol": "TCP"}]})
    }

    fn endpoint(address: &str, ready: bool, serving: bool, terminating: bool) -> Value {
        json!({"addresses": [address], "conditions": {"ready": ready, "serving": serving, "terminating": terminating}})
    }

    fn catalogue(cluster_ip: &str, endpoints: Value) -> Catalogue {
        let mut catalogue = Catalogue::new(here());
        catalogue.service(id("redis"), parse(service(cluster_ip)));
        assert_eq!(catalogue.slice(id("redis-1"), parse(slice(endpoints))), [id("redis")]);
        catalogue.refresh(&id("redis"));
        catalogue
    }

    fn addresses(catalogue: &Catalogue) -> Vec<Ipv4Addr> {
        catalogue.table().values().flatten().map(|endpoint| endpoint.address).collect()
    }

    #[test]
    fn all_slices_of_a_service_are_behind_it_whoever_wrote_them() {
        let mut catalogue = Catalogue::new(here());
        let ports = json!([{"name": "a", "port": 80, "protocol": "TCP"}, {"name": "b", "port": 81, "protocol": "TCP"}]);
        let spec = json!({"clusterIP": "10.96.0.7", "ports": ports});
        catalogue.service(id("web"), parse(json!({"metadata": {"name": "web"}, "spec": spec})));
        for (name, address, port) in
            [("s1", "10.0.0.1", "a"), ("s2", "10.0.0.2", "a"), ("s3", "10.0.0.1", "b")]
        {
            let slice = json!({"metadata": {"name": name, "labels": {SERVICE_LABEL: "web"}}, "addressType": "IPv4",
                "endpoints": [{"addresses": [address]}], "ports": [{"name": port, "port": 8080, "protocol": "TCP"}]});
            catalogue.slice(id(name), parse(slice));
        }
        catalogue.refresh(&id("web"));
        let behind = |port: u16| {
            let address = Ipv4Addr::new(10, 96, 0, 7);
            let row = ServiceAddress { address, protocol: Protocol::Tcp, port };
            catalogue.table()[&row].iter().map(|it| it.address.octets()[3]).collect::<Vec<_>>()
        };
        assert_eq!((behind(80), behind(81)), (vec![1, 2], vec![1]));
    }

    #[test]
    fn ready_endpoints_are_served_and_others_are_not() {
        let endpoints = json!([
            endpoint("10.244.0.2", true, true, false),
            endpoint("10.244.0.3", false, false, false)
        ]);
        let catalogue = catalogue("10.96.0.7", endpoints);
        assert_eq!(addresses(&catalogue), [Ipv4Addr::new(10, 244, 0, 2)]);
    }

    #[test]
    fn endpoints_that_end_serve_only_while_there_is_no_other() {
        let ending = endpoint("10.244.0.2", false, true, true);
        let alone = catalogue("10.96.0.7", json!([ending]));
        assert_eq!(addresses(&alone), [Ipv4Addr::new(10, 244, 0, 2)]);
        let with_other =
            catalogue("10.96.0.7", json!([ending, endpoint("10.244.0.3", true, true, false)]));
        assert_eq!(addresses(&with_other), [Ipv4Addr::new(10, 244, 0, 3)]);
    }

    #[test]
    fn a_node_port_leads_from_the_nodes_address_to_all_or_to_its_own_endpoints() {
        let on = |address: &str, node: &str| {
            let mut endpoint = endpoint(address, true, true, false);
            endpoint["nodeName"] = json!(node);
            endpoint
        };
        let slice = slice(json!([on("10.244.0.2", "n1"), on("10.244.1.2", "n2")]));
        let behind = |policy: &str| {
            let mut service = service("10.96.0.7");
            service["spec"]["externalTrafficPolicy"] = json!(policy);
            service["spec"]["ports"][0]["nodePort"] = json!(30_080);
            let mut catalogue = Catalogue::new(here());
            catalogue.service(id("redis"), parse(service));
            catalogue.slice(id("redis-1"), parse(slice.clone()));
            catalogue.refresh(&id("redis"));
            let address = Ipv4Addr::new(192, 0, 2, 7);
            let row = ServiceAddress { address, protocol: Protocol::Tcp, port: 30_080 };
            let found =
                catalogue.table()[&row].iter().map(|it| it.address.to_string()).collect::<Vec<_>>();
            catalogue.service(id("redis"), None);
            catalogue.refresh(&id("redis"));
            assert!(catalogue.table().is_empty());
            found
        };
        assert_eq!(behind("Cluster"), ["10.244.0.2", "10.244.1.2"]);
        assert_eq!(behind("Local"), ["10.244.0.2"]);
    }

    #[test]
    fn a_headless_service_has_no_rows() {
        let catalogue = catalogue("None", json!([endpoint("10.244.0.2", true, true, false)]));
        assert!(catalogue.table().is_empty());
    }

    #[test]
    fn kubernetes_is_this_nodes_own_api() {
        let mut catalogue = Catalogue::new(here());
        catalogue.service(id("kubernetes"), parse(service("10.96.0.1")));
        catalogue.refresh(&id("kubernetes"));
        assert_eq!(catalogue.table().values().flatten().collect::<Vec<_>>(), [&API]);
    }

    #[test]
    fn what_is_gone_leaves_nothing_behind() {
        let mut catalogue =
            catalogue("10.96.0.7", json!([endpoint("10.244.0.2", true, true, false)]));
        assert_eq!(catalogue.slice(id("redis-1"), None), [id("redis")]);
        catalogue.refresh(&id("redis"));
        assert!(addresses(&catalogue).is_empty());
        catalogue.service(id("redis"), None);
        catalogue.refresh(&id("redis"));
        assert!(catalogue.table().is_empty() && catalogue.programmed.is_empty());
    }
}
