//! Machine config diff: finds the fields that a new config changes on a cluster member, and rejects changes to
//! immutable fields.

use super::{Cluster, Machine, MachineConfig, Network, Problem};
use crate::sealing::sha256;
use std::net::{Ipv4Addr, Ipv6Addr};

use podium_link::Cidr;
use serde_json::{Value, json};

/// The fields that define the identity of a machine or its cluster.
const IMMUTABLE: [&str; 7] = [
    "cluster.name",
    "cluster.podCIDR",
    "cluster.serviceCIDR",
    "cluster.overlay",
    "cluster.cloudProvider",
    "machine.state.encryption",
    "machine.witness",
];

/// Returns the paths of the changed fields. `name` is the machine's name in the cluster.
///
/// # Errors
/// Reports changed fields that define the identity of the machine or its cluster.
pub fn between(
    old: &MachineConfig,
    new: &MachineConfig,
    name: &str,
) -> Result<Vec<&'static str>, Vec<Problem>> {
    let (mut immutable, changes): (Vec<_>, Vec<_>) =
        list_differences(old, new).into_iter().partition(|field| IMMUTABLE.contains(field));
    if new.machine.hostname.as_ref().is_some_and(|hostname| hostname != name) {
        immutable.push("machine.hostname");
    }
    let reject = |field: &str| Problem {
        field: field.to_owned(),
        line: None,
        reason: "cannot change on a member of a cluster: reset the machine and set it up again"
            .to_owned(),
    };
    if immutable.is_empty() {
        Ok(changes)
    } else {
        Err(immutable.into_iter().map(reject).collect())
    }
}

/// Returns the paths of the fields that differ between two values of a struct. The struct is destructured without `..`,
/// so a new field does not compile until it is listed: with its path, or after the `;` if it is compared elsewhere.
/// The compiler then reports that the pattern "requires `..`"; list the field instead.
macro_rules! differing {
    ($old:expr, $new:expr, $type:ident { $($field:ident: $path:literal),+ $(; $($other:ident),+)? $(,)? }) => {{
        let $type { $($field,)+ $($($other: _,)+)? } = $old;
        [$(($path, *$field != $new.$field)),+]
            .into_iter()
            .filter_map(|(path, differs)| differs.then_some(path))
    }};
}

/// Returns the paths of all fields that differ. A config that differs in none is not applied.
fn list_differences(old: &MachineConfig, new: &MachineConfig) -> Vec<&'static str> {
    let cluster = differing!(
        &old.cluster,
        new.cluster,
        Cluster {
            name: "cluster.name",
            pod_cidr: "cluster.podCIDR",
            service_cidr: "cluster.serviceCIDR",
            overlay: "cluster.overlay",
            external_cloud: "cluster.cloudProvider",
            token: "cluster.token",
            voter_token: "cluster.voterToken",
            join_token: "cluster.joinToken",
            admin_key: "cluster.adminKey",
            expect: "cluster.expect",
            peers: "cluster.peers",
            manifests: "cluster.manifests",
            store_mib: "cluster.storeMiB",
            voters: "cluster.voters",
            upgrade_keys: "cluster.upgradeKeys",
            pod_security: "cluster.podSecurity",
            issuer: "cluster.issuer",
            api_names: "cluster.apiNames",
            node_eviction_seconds: "cluster.nodeEvictionSeconds",
            firewall: "cluster.firewall",
        }
    );
    let machine = differing!(&old.machine, new.machine, Machine {
        hostname: "machine.hostname",
        install: "machine.install",
        state_disk: "machine.state.disk",
        encryption: "machine.state.encryption",
        disks: "machine.disks",
        time_servers: "machine.time",
        sysctls: "machine.sysctls",
        modules: "machine.modules",
        certificates: "machine.certificates",
        proxy: "machine.proxy",
        labels: "machine.labels",
        taints: "machine.taints",
        max_pods: "machine.maxPods",
        pod_pids_limit: "machine.podPidsLimit",
        system_reserved: "machine.systemReserved",
        devices: "machine.devices",
        witness: "machine.witness",
        rebuild_mib_per_second: "machine.rebuildMiBPerSecond",
        console_keyboard: "machine.console.keyboard";
        network
    });
    let network = differing!(
        &old.machine.network,
        new.machine.network,
        Network {
            links: "machine.network.links",
            nameservers: "machine.network.nameservers",
            offloads: "machine.network.offloads"
        }
    );
    // The level follows from the other fields.
    let rest = differing!(old, new, MachineConfig {
        registries: "registries",
        image_signatures: "imageSignatures",
        netboot: "netboot",
        timings: "timings";
        cluster, machine, level
    });
    cluster.chain(machine).chain(network).chain(rest).collect()
}

/// The shared setting for [`list_api_sources`].
pub const API_SOURCES: &str = "cluster.firewall.apiFrom";

/// Lists the outside networks that may reach the API.
#[must_use]
pub fn list_api_sources(config: &MachineConfig) -> Vec<Cidr> {
    const API_PORT: u16 = 6443;
    let Some(firewall) = &config.cluster.firewall else {
        return vec![
            Cidr::new(Ipv4Addr::UNSPECIFIED.into(), 0),
            Cidr::new(Ipv6Addr::UNSPECIFIED.into(), 0),
        ];
    };
    let rules = firewall.rules.iter().filter(|rule| {
        (rule.first_port..=rule.last_port).contains(&API_PORT)
            && rule.protocols.contains(&super::IpProtocol::Tcp)
    });
    firewall.api_from.iter().chain(rules.flat_map(|rule| &rule.from)).copied().collect()
}

/// Whether a config closes the API to any of these outside networks.
#[must_use]
pub fn narrows_api(admitted: &[Cidr], config: &MachineConfig) -> bool {
    let sources = list_api_sources(config);
    let stays_admitted = |old: &Cidr| {
        sources
            .iter()
            .any(|new| new.prefix_length <= old.prefix_length && new.contains(old.address))
    };
    !admitted.iter().all(stays_admitted)
}

/// Like [`between`], for a config from a boot source. Nothing would revert it, so it must not narrow the API rule
/// either.
///
/// # Errors
/// Reports the fields that must not change in this way.
pub fn check_boot_config(
    old: &MachineConfig,
    new: &MachineConfig,
    name: &str,
) -> Result<(), Vec<Problem>> {
    between(old, new, name)?;
    if !narrows_api(&list_api_sources(old), new) {
        return Ok(());
    }
    let reason =
        "a narrower rule must first be confirmed: set it with `podium machine patch --all -f FILE`";
    Err(vec![Problem { field: API_SOURCES.to_owned(), line: None, reason: reason.to_owned() }])
}

/// Returns `FIELD=VALUE` for the settings that must be equal on all voters. Long values are replaced by a digest.
pub fn list_shared(config: &MachineConfig) -> Vec<String> {
    let cluster = &config.cluster;
    let settings = [
        ("cluster.apiNames", json!(cluster.api_names)),
        ("cluster.cloudProvider", json!(cluster.external_cloud.then_some("external"))),
        (API_SOURCES, json!(list_api_sources(config))),
        (
            "cluster.firewall.joinFrom",
            json!(cluster.firewall.as_ref().map(|firewall| &firewall.join_from)),
        ),
        ("cluster.overlay", json!(cluster.overlay)),
        ("cluster.podCIDR", json!(cluster.pod_cidr.to_string())),
        ("cluster.serviceCIDR", json!(cluster.service_cidr.to_string())),
        ("cluster.issuer", json!(cluster.issuer)),
        ("cluster.nodeEvictionSeconds", json!(cluster.node_eviction_seconds)),
        ("cluster.podSecurity", json!(cluster.pod_security)),
        ("cluster.storeMiB", json!(cluster.store_mib)),
        ("cluster.upgradeKeys", json!(cluster.upgrade_keys)),
        ("cluster.voters", json!(cluster.voters)),
        ("imageSignatures", json!(config.image_signatures)),
    ];
    settings.map(|(field, value)| format_setting(field, value)).into()
}

fn format_setting(field: &str, value: Value) -> String {
    match value {
        Value::Array(items) if !items.is_empty() => {
            format!(
                "{field}=sha256:{:.8}",
                hex::encode(sha256(&[json!(items).to_string().as_bytes()]))
            )
        }
        Value::Null | Value::Array(_) => format!("{field}=unset"),
        Value::String(text) => format!("{field}={text}"),
        value => format!("{field}={value}"),
    }
}
