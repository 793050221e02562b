//! Node-local cluster DNS (the counterpart of CoreDNS), served from the Services, EndpointSlices, CIDRs and StubDomains in the local store.
//!
//! It has its own watches, so DNS updates wait neither for kernel programming nor for another node.
//!
//! Records and the protocol are in `podium_dns`. Pod resolver configuration is in `podium_agent`.

mod index;
mod networks;
mod supervisor;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use podium_dns::process::Update;
use podium_dns::{CustomNames, Upstreams};
use podium_link::Cidr;
use podium_node_common::quarantine;
use podium_store::{Revision, StoreHandle};
use podium_types::ObjectKey;
use podium_types::custom_dns::{self, CustomDns};
use podium_types::kind::resources;
use podium_types::kinds::networking::service_cidr::POD_CIDR;
use podium_types::kinds::podium::stub_domain;
use podium_types::object::{annotation, list_at};
use podium_uplink::informer::{Id, Informer, take};
use serde_json::Value;
use tokio::sync::watch;

use self::index::DnsIndex;
use self::supervisor::DnsProcess;
pub use self::supervisor::{serve, supervise};
use crate::ip_families;

const PORT: u16 = 53;
/// The interval at which an idle process is asked for its statistics.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the zone and the upstream servers in sync with the store and the machine's nameservers, until the process fails.
async fn sync_zone(
    store: Arc<dyn StoreHandle>,
    process: &mut DnsProcess,
    pod_cidr: Cidr,
    mut nameservers: watch::Receiver<Vec<IpAddr>>,
) -> io::Result<Infallible> {
    let follow = |resource| Informer::new(Arc::clone(&store), ObjectKey::prefix(&resource, None));
    let mut services = follow(resources::SERVICES);
    let mut slices = follow(resources::ENDPOINT_SLICES);
    let mut namespaces = follow(resources::NAMESPACES);
    let mut ranges = follow(resources::SERVICE_CIDRS);
    let mut pod_networks = follow(resources::POD_NETWORKS);
    let mut stubs = follow(resources::STUB_DOMAINS);
    let custom_key = ObjectKey::new(
        resources::CONFIG_MAPS,
        podium_types::namespace::SYSTEM,
        custom_dns::CONFIG_MAP,
    )
    .storage_key();
    let mut custom_changes = Informer::new(Arc::clone(&store), custom_key.clone());
    let mut custom_config = CustomDns::default();
    let mut dns_index = DnsIndex::default();
    let mut known_ranges = BTreeMap::new();
    let mut known_stubs = BTreeMap::new();
    let mut updates = vec![build_upstreams_update(
        &nameservers.borrow_and_update(),
        &known_stubs,
        &custom_config,
    )];
    // The zone is complete once the informers have reached the first revision that this node has seen.
    let mut initial_revision = Revision::ZERO;
    let mut is_synced = false;
    loop {
        process.send(updates).await?;
        updates = tokio::select! {
            event = services.next() => {
                let mut updates = update_records(&dns_index.observe_services(&event), &dns_index);
                updates.append(&mut dns_index.alias_updates);
                updates
            }
            event = slices.next() => update_records(&dns_index.observe_slices(&event), &dns_index),
            event = namespaces.next() => dns_index.networks.observe_namespaces(&event),
            event = ranges.next() => {
                take(&mut known_ranges, &event, |object: Value| networks(&object));
                vec![build_ranges_update(&known_ranges, ip_families::network(&store.local(), pod_cidr))]
            }
            _ = pod_networks.next() => vec![build_ranges_update(&known_ranges, ip_families::network(&store.local(), pod_cidr))],
            event = stubs.next() => {
                take(&mut known_stubs, &event, |object: Value| stub_domain::nameservers(&object));
                vec![build_upstreams_update(&nameservers.borrow(), &known_stubs, &custom_config)]
            }
            _ = custom_changes.next() => {
                let config_map = store.local().get(&custom_key).and_then(|record| serde_json::from_slice(&record.value).ok());
                custom_config = CustomDns::parse(&config_map.unwrap_or_default());
                let names = CustomNames { hosts: custom_config.hosts.clone(), aliases: custom_config.aliases.clone() };
                vec![Update::Custom(names), build_upstreams_update(&nameservers.borrow(), &known_stubs, &custom_config)]
            }
            Ok(()) = nameservers.changed() => vec![build_upstreams_update(&nameservers.borrow_and_update(), &known_stubs, &custom_config)],
            () = tokio::time::sleep(REPORT_INTERVAL) => Vec::new(),
            () = process.connection.ended() => return Err(io::ErrorKind::BrokenPipe.into()),
        };
        // A worker's cache is empty until its initial sync from a voter.
        if initial_revision == Revision::ZERO {
            initial_revision = store.local().revision();
        }
        let progress = services
            .progress()
            .min(slices.progress())
            .min(namespaces.progress())
            .min(stubs.progress())
            .min(custom_changes.progress());
        if !is_synced && initial_revision > Revision::ZERO && progress >= initial_revision {
            updates.push(Update::Synced);
            is_synced = true;
        }
    }
}

/// Builds the update that sets the address ranges whose reverse DNS lookups are never forwarded upstream.
fn build_ranges_update(known: &BTreeMap<Id, Vec<Cidr>>, pods: Cidr) -> Update {
    let all = known.values().flatten().chain([&pods]);
    Update::Ranges(all.map(|it| (it.address, it.prefix_length)).collect())
}

fn update_records(touched: &BTreeSet<Id>, dns_index: &DnsIndex) -> Vec<Update> {
    let update = |id: &Id| {
        let key = ObjectKey::new(resources::SERVICES, &id.0, &id.1);
        match quarantine::attempt("dns", key, || dns_index.names(id)).flatten() {
            Some(service) => Update::Replace(service),
            None => Update::Remove { namespace: id.0.clone(), name: id.1.clone() },
        }
    };
    touched.iter().map(update).collect()
}

/// Returns a ServiceCIDR's ranges in both families, and its annotated pod CIDR.
fn networks(range: &Value) -> Vec<Cidr> {
    let services = list_at(range, &["spec", "cidrs"]).iter().filter_map(Value::as_str);
    services.chain(annotation(range, POD_CIDR)).filter_map(|it| it.parse().ok()).collect()
}

/// Builds the update that sets the upstream servers: the machine's nameservers, and those of each stub domain.
fn build_upstreams_update(
    machine: &[IpAddr],
    stubs: &BTreeMap<Id, Vec<SocketAddr>>,
    custom: &CustomDns,
) -> Update {
    let machine = machine.iter().map(|server| SocketAddr::new(*server, PORT)).collect();
    Update::Upstreams(Upstreams {
        machine: if custom.upstreams.is_empty() { machine } else { custom.upstreams.clone() },
        stubs: custom
            .stubs
            .clone()
            .into_iter()
            .chain(stubs.iter().map(|((_, domain), servers)| (domain.clone(), servers.clone())))
            .collect(),
    })
}

#[cfg(test)]
mod tests;
