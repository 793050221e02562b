//! Config level: the lowest [`LEVEL`](super::LEVEL) that can read a document. A machine refuses an OS image of a lower
//! level, so a field that is missing here would let it roll back to a release that cannot read its config.
//!
//! Every struct is destructured without `..`, so that a new field does not compile until it has a level. `_` marks a
//! field that is as old as its struct.

use super::document::{
    Bond, Cluster, Console, DeviceResource, DeviceSelector, Disk, Document, Encryption, Firewall,
    FirewallRule, ImageSignatures, Install, Link, Machine, Mirror, Netboot, Network, OffloadRule,
    Port, Proxy, Registry, Route, State, Storage, SystemReserved, Taint, Time, Timings, Vlan,
};

/// The level of the first release's fields.
const FIRST: u32 = 1;

pub(super) fn of_document(document: &Document) -> u32 {
    let Document {
        api_version: _,
        kind: _,
        cluster,
        machine,
        registries,
        image_signatures,
        netboot,
        timings,
    } = document;
    highest([
        of_cluster(cluster),
        of_each(machine, of_machine),
        of_each(registries, of_registry),
        of_each(image_signatures, |ImageSignatures { images: _, keys: _, unsigned: _ }| 5),
        of_each(netboot, |Netboot { machine }| of_machine(machine).max(3)),
        of_each(timings, |Timings { factor: _ }| FIRST),
    ])
}

fn of_cluster(cluster: &Cluster) -> u32 {
    let Cluster {
        name: _,
        token: _,
        voter_token,
        join_token,
        admin_key: _,
        expect,
        peers: _,
        pod_cidr: _,
        service_cidr: _,
        overlay: _,
        manifests: _,
        store_mib: _,
        voters: _,
        upgrade_keys: _,
        pod_security,
        issuer,
        api_names,
        cloud_provider,
        node_eviction_seconds,
        firewall,
    } = cluster;
    highest([
        since(2, pod_security.is_some() || issuer.is_some()),
        since(3, voter_token.is_some() || *expect == Some(0)),
        since(4, !api_names.is_empty() || cloud_provider.is_some()),
        since(5, join_token.is_some()),
        since(6, node_eviction_seconds.is_some()),
        of_each(firewall, of_firewall),
    ])
}

fn of_firewall(Firewall { api_from: _, join_from: _, rules }: &Firewall) -> u32 {
    of_each(rules, |FirewallRule { port: _, end_port: _, protocol: _, from: _ }| FIRST).max(8)
}

fn of_registry(registry: &Registry) -> u32 {
    let Registry { host, mirrors, skip_fallback, ca, plain_http, insecure_skip_verify } = registry;
    highest([
        since(6, host == "*" || skip_fallback.is_some() || ca.is_some()),
        since(6, plain_http.is_some() || insecure_skip_verify.is_some()),
        of_each(mirrors, of_mirror),
    ])
}

fn of_mirror(mirror: &Mirror) -> u32 {
    let Mirror { url, ca: _, username: _, password: _, insecure_skip_verify, override_path } =
        mirror;
    since(
        6,
        url.starts_with("http://") || insecure_skip_verify.is_some() || override_path.is_some(),
    )
}

fn of_machine(machine: &Machine) -> u32 {
    let Machine {
        hostname: _,
        install,
        state,
        disks,
        network,
        time,
        sysctls,
        modules,
        certificates,
        proxy,
        labels,
        taints,
        max_pods,
        pod_pids_limit,
        system_reserved,
        devices,
        console,
        witness,
        rebuild_mib_per_second,
    } = machine;
    highest([
        of_each(install, of_install),
        of_each(state, of_state),
        of_each(disks, of_storage),
        of_each(network, of_network),
        of_each(time, |Time { servers: _ }| FIRST),
        since(3, !sysctls.is_empty() || !modules.is_empty()),
        since(3, certificates.is_some() || !labels.is_empty()),
        of_each(proxy, |Proxy { url: _, except: _ }| 3),
        of_each(taints, |Taint { key: _, value: _, effect: _ }| 3),
        since(8, max_pods.is_some() || pod_pids_limit.is_some()),
        of_each(system_reserved, |SystemReserved { cpu_millicores: _, memory_mib: _ }| 8),
        of_each(devices, of_device_resource),
        of_each(console, |Console { keyboard: _ }| 10),
        since(10, witness.is_some() || rebuild_mib_per_second.is_some()),
    ])
}

fn of_install(Install { disk, wipe: _, image: _, keep_boot_order }: &Install) -> u32 {
    highest([3, of_disk(disk), since(10, keep_boot_order.is_some())])
}

fn of_disk(disk: &Disk) -> u32 {
    let Disk { path: _, model: _, serial: _, kind: _, min_size: _, max_size: _ } = disk;
    3
}

fn of_state(State { disk, encryption }: &State) -> u32 {
    highest([
        since(3, disk.is_none()),
        of_each(encryption, |Encryption { recovery_key: _, tpm: _ }| 3),
    ])
}

fn of_storage(Storage { name: _, disk, volumes, wipe }: &Storage) -> u32 {
    highest([of_disk(disk), since(4, volumes.is_some()), since(7, wipe.is_some())])
}

fn of_network(network: &Network) -> u32 {
    let Network { dhcp: _, link: _, address, gateway: _, nameservers, links, offloads } = network;
    highest([
        since(3, address.is_none() && !nameservers.is_empty()),
        of_each(links, of_link),
        of_each(offloads, |OffloadRule { port: _, disable: _ }| 10),
    ])
}

fn of_link(link: &Link) -> u32 {
    let Link { name: _, port, bond, vlan, dhcp: _, addresses: _, gateway: _, routes, mtu: _ } =
        link;
    let of_port = |Port { name: _, mac: _, driver: _, pci: _ }: &Port| 3;
    highest([
        3,
        of_each(port, of_port),
        of_each(bond, |Bond { mode: _, links }| of_each(links, of_port)),
        of_each(vlan, |Vlan { id: _, link: _ }| 3),
        of_each(routes, |Route { to: _, via: _ }| 3),
    ])
}

fn of_device_resource(resource: &DeviceResource) -> u32 {
    let DeviceResource { name: _, selectors, shares: _, container_path: _ } = resource;
    of_each(selectors, |DeviceSelector { usb: _, serial: _, pci: _, path: _ }| FIRST).max(9)
}

/// Returns `level` if the setting that it introduced is used.
fn since(level: u32, is_used: bool) -> u32 {
    if is_used { level } else { FIRST }
}

/// Returns the highest level of the entries of a list, or of an optional section.
fn of_each<'a, T: 'a>(
    entries: impl IntoIterator<Item = &'a T>,
    level_of: impl Fn(&'a T) -> u32,
) -> u32 {
    highest(entries.into_iter().map(level_of))
}

fn highest(levels: impl IntoIterator<Item = u32>) -> u32 {
    levels.into_iter().fold(FIRST, u32::max)
}
