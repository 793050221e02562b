//! Settings of a valid machine config that are probably mistakes.

use podium_init::config::{MachineConfig, Network};
use podium_types::schema::{self, FieldValidation};
use podium_types::{kinds, object};
use serde_json::Value;

use crate::progress;

/// Prints the warnings for the config in `file`, and returns them.
pub(crate) fn report(file: &str, config: &MachineConfig) -> Vec<String> {
    let mut warnings = check_network(&config.machine.network);
    let expect = config.cluster.expect;
    if expect == 2 {
        warnings.push("cluster.expect: two voters stop when either fails; use 1 or 3".to_owned());
    }
    // A config whose manifests do not parse has already failed validation.
    let documents: Vec<Value> = config.cluster.manifests.documents().unwrap_or_default();
    let objects = documents.iter().flat_map(|document| {
        if object::name(document).is_empty() {
            object::list_at(document, &["items"])
        } else {
            std::slice::from_ref(document)
        }
    });
    for manifest in objects {
        let problems = check_manifest(manifest).into_iter();
        warnings
            .extend(problems.map(|problem| {
                format!("cluster.manifests: {}: {problem}", object::name(manifest))
            }));
    }
    for warning in &warnings {
        progress::note(format!("podium: warning: {file}: {warning}"));
    }
    warnings
}

/// Warns of static addressing without DNS servers or a default route, and of routers outside their subnets.
fn check_network(network: &Network) -> Vec<String> {
    let links = || network.links.iter().map(|link| &link.addressing);
    let mut warnings = Vec::new();
    if !network.links.is_empty() && !links().any(|link| link.dhcp) {
        if network.nameservers.is_empty() {
            warnings.push("machine.network.nameservers: is empty and there is no DHCP, so registry names do not resolve".to_owned());
        }
        if !links().flat_map(|link| &link.routes).any(|route| route.destination.prefix_length == 0)
        {
            warnings.push("machine.network.gateway: is not set and there is no DHCP, so there is no default route".to_owned());
        }
    }
    for link in links().filter(|link| !link.dhcp) {
        let routers = link.routes.iter().filter_map(|route| route.router);
        for router in routers.filter(std::net::IpAddr::is_ipv4) {
            let is_on_link = link
                .addresses
                .iter()
                .any(|address| address.contains(router) || address.prefix_length == 32);
            if !is_on_link {
                warnings.push(format!(
                    "machine.network.gateway: {router} is not in a subnet of its link"
                ));
            }
        }
    }
    warnings
}

/// Checks an object against its schema. Kinds of groups that are not built in are skipped.
fn check_manifest(manifest: &Value) -> Vec<String> {
    let [api_version, kind] =
        ["apiVersion", "kind"].map(|field| manifest[field].as_str().unwrap_or_default());
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    match kinds::of_kind(group, version, kind) {
        Some(resource) => schema::check(&resource.kind, manifest.clone(), FieldValidation::Warn)
            .map_or_else(|error| vec![error.to_string()], |decoded| decoded.warnings),
        None if kinds::served().iter().any(|resource| resource.names.group == group) => {
            vec![format!("{api_version} has no kind {kind}")]
        }
        None => Vec::new(),
    }
}
