//! Node-local cluster DNS (the counterpart of CoreDNS), served from the Services, EndpointSlices, CIDRs and StubDomains in the local store.
//!
//! It has its own watches, so DNS updates wait neither for kernel programming nor for another node.
//!
//! Records and the protocol are in `podium_dns`. Pod resolver configuration is in `podium_agent`.

mod index;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use podium_dns::{DnsResolver, DnsStats, Server, Upstreams, Zone};
use podium_link::Cidr;
use podium_node_common::quarantine;
use podium_store::{Revision, StoreHandle};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::kinds::networking::service_cidr::POD_CIDR;
use podium_types::kinds::podium::stub_domain;
use podium_types::object::{annotation, list_at};
use podium_uplink::informer::{Id, Informer, take};
use serde_json::Value;
use tokio::sync::watch;

use self::index::DnsIndex;
use crate::ip_families;

const DOMAIN: &str = "cluster.local";
const PORT: u16 = 53;
/// Delay before binding again. A previous node process may hold the address while it exits.
const RETRY: Duration = Duration::from_secs(1);

/// Starts serving at the cluster DNS address and records statistics in `observed`. `pods` is the cluster's pod CIDR.
pub fn start(
    store: Arc<dyn StoreHandle>,
    (address, pods): (Ipv4Addr, Cidr),
    nameservers: watch::Receiver<Vec<IpAddr>>,
    observed: Arc<DnsStats>,
) {
    let names = DnsResolver::new(Zone::new(DOMAIN, &[address.into()]), observed);
    podium_tasks::spawn(sync_zone(store, names.clone(), pods, nameservers));
    podium_tasks::spawn(serve(
        SocketAddr::from((address, podium_dataplane::DNS_LISTEN_PORT)),
        names,
    ));
}

/// Keeps the zone and the upstream servers in sync with the store and the machine's nameservers.
async fn sync_zone(
    store: Arc<dyn StoreHandle>,
    names: DnsResolver,
    pods: Cidr,
    mut nameservers: watch::Receiver<Vec<IpAddr>>,
) -> ! {
    let follow = |resource| Informer::new(Arc::clone(&store), ObjectKey::prefix(&resource, None));
    let mut services = follow(resources::SERVICES);
    let mut slices = follow(resources::ENDPOINT_SLICES);
    let mut ranges = follow(resources::SERVICE_CIDRS);
    let mut networks_of_pods = follow(resources::POD_NETWORKS);
    let mut stubs = follow(resources::STUB_DOMAINS);
    let (mut dns_index, mut known_ranges, mut known_stubs) =
        (DnsIndex::default(), BTreeMap::new(), BTreeMap::new());
    names.forward_to(&upstreams(&nameservers.borrow_and_update(), &known_stubs));
    let (mut first, mut is_synced) = (Revision::ZERO, false);
    loop {
        tokio::select! {
            news = services.next() => update_records(&dns_index.take_services(&news), &dns_index, &names),
            news = slices.next() => update_records(&dns_index.take_slices(&news), &dns_index, &names),
            news = ranges.next() => {
                take(&mut known_ranges, &news, |it: Value| networks(&it));
                claim_ranges(&known_ranges, ip_families::network(&store.local(), pods), &names);
            }
            _ = networks_of_pods.next() => {
                claim_ranges(&known_ranges, ip_families::network(&store.local(), pods), &names);
            }
            news = stubs.next() => {
                take(&mut known_stubs, &news, |it: Value| stub_domain::nameservers(&it));
                names.forward_to(&upstreams(&nameservers.borrow(), &known_stubs));
            }
            Ok(()) = nameservers.changed() => {
                names.forward_to(&upstreams(&nameservers.borrow_and_update(), &known_stubs));
            }
            () = tokio::time::sleep(RETRY), if !is_synced => {}
        }
        // A worker's cache is empty until its initial sync from a voter.
        if first == Revision::ZERO {
            first = store.local().revision();
        }
        if !is_synced
            && first > Revision::ZERO
            && services.progress().min(slices.progress()) >= first
        {
            names.zone().set_synced();
            is_synced = true;
        }
    }
}

/// Sets the address ranges whose reverse DNS lookups are never forwarded upstream.
fn claim_ranges(known: &BTreeMap<Id, Vec<Cidr>>, pods: Cidr, names: &DnsResolver) {
    let all = known.values().flatten().chain([&pods]);
    names.zone().set_ranges(all.map(|it| (it.address, it.prefix_length)).collect());
}

fn update_records(touched: &BTreeSet<Id>, dns_index: &DnsIndex, names: &DnsResolver) {
    for id in touched {
        let key = ObjectKey::new(resources::SERVICES, &id.0, &id.1);
        match quarantine::attempt("dns", key, || dns_index.names(id)).flatten() {
            Some(service) => names.zone().replace(service),
            None => names.zone().remove(&id.0, &id.1),
        }
    }
}

/// Returns a ServiceCIDR's ranges in both families, and its annotated pod CIDR.
fn networks(range: &Value) -> Vec<Cidr> {
    let services = list_at(range, &["spec", "cidrs"]).iter().filter_map(Value::as_str);
    services.chain(annotation(range, POD_CIDR)).filter_map(|it| it.parse().ok()).collect()
}

fn upstreams(machine: &[IpAddr], stubs: &BTreeMap<Id, Vec<SocketAddr>>) -> Upstreams {
    Upstreams {
        machine: machine.iter().map(|server| SocketAddr::new(*server, PORT)).collect(),
        stubs: stubs.iter().map(|((_, domain), all)| (domain.clone(), all.clone())).collect(),
    }
}

async fn serve(address: SocketAddr, names: DnsResolver) -> ! {
    loop {
        let served = async { Server::bind(&[address], names.clone()).await?.run().await };
        if let Err(error) = served.await {
            tracing::error!("{:#}", anyhow::Error::from(error));
        }
        tokio::time::sleep(RETRY).await;
    }
}

#[cfg(test)]
mod tests;
