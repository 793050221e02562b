//! Machine config diff: finds the fields that a new config changes on a cluster member, and rejects changes to
//! immutable fields.

use super::{MachineConfig, Problem};
use crate::sealing::sha256;
use std::net::{Ipv4Addr, Ipv6Addr};

use podium_link::Cidr;
use serde_json::{Value, json};

/// Returns the paths of the changed fields. `name` is the machine's name in the cluster.
///
/// # Errors
/// Reports changed fields that define the identity of the machine or its cluster.
pub fn between(
    old: &MachineConfig,
    new: &MachineConfig,
    name: &str,
) -> Result<Vec<&'static str>, Vec<Problem>> {
    macro_rules! differing {
        ($($path:literal: $($field:ident).+),+ $(,)?) => {
            [$(($path, old.$($field).+ != new.$($field).+)),+]
                .into_iter()
                .filter_map(|(path, differs)| differs.then_some(path))
        };
    }
    let immutable = differing! {
        "cluster.name": cluster.name,
        "cluster.podCIDR": cluster.pod_cidr,
        "cluster.serviceCIDR": cluster.service_cidr,
        "cluster.overlay": cluster.overlay,
        "cluster.cloudProvider": cluster.external_cloud,
        "machine.state.encryption": machine.encryption,
    };
    let is_renamed = new.machine.hostname.as_ref().is_some_and(|hostname| hostname != name);
    let renamed = is_renamed.then_some("machine.hostname");
    let reject = |field: &str| Problem {
        field: field.to_owned(),
        line: None,
        reason: "cannot change on a member of a cluster: reset the machine and set it up again"
            .to_owned(),
    };
    let problems: Vec<Problem> = immutable.chain(renamed).map(reject).collect();
    if !problems.is_empty() {
        return Err(problems);
    }
    let changes = differing! {
        "cluster.token": cluster.token,
        "cluster.voterToken": cluster.voter_token,
        "cluster.joinToken": cluster.join_token,
        "cluster.adminKey": cluster.admin_key,
        "cluster.expect": cluster.expect,
        "cluster.peers": cluster.peers,
        "cluster.manifests": cluster.manifests,
        "cluster.storeMiB": cluster.store_mib,
        "cluster.voters": cluster.voters,
        "cluster.upgradeKeys": cluster.upgrade_keys,
        "cluster.podSecurity": cluster.pod_security,
        "cluster.issuer": cluster.issuer,
        "cluster.apiNames": cluster.api_names,
        "cluster.nodeEvictionSeconds": cluster.node_eviction_seconds,
        "cluster.firewall": cluster.firewall,
        "machine.hostname": machine.hostname,
        "machine.install": machine.install,
        "machine.state.disk": machine.state_disk,
        "machine.disks": machine.disks,
        "machine.network.links": machine.network.links,
        "machine.network.nameservers": machine.network.nameservers,
        "machine.time": machine.time_servers,
        "machine.sysctls": machine.sysctls,
        "machine.modules": machine.modules,
        "machine.certificates": machine.certificates,
        "machine.proxy": machine.proxy,
        "machine.labels": machine.labels,
        "machine.taints": machine.taints,
        "machine.maxPods": machine.max_pods,
        "machine.podPidsLimit": machine.pod_pids_limit,
        "machine.systemReserved": machine.system_reserved,
        "machine.devices": machine.devices,
        "registries": registries,
        "imageSignatures": image_signatures,
        "netboot": netboot,
        "timings": timings,
    };
    Ok(changes.collect())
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
    let reason = "a narrower rule must first be confirmed: set it with `podium machine patch`";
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
