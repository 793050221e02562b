//! The static configuration of Traefik, and its objects that apply to all routes.

use podium_restore::{format_key, workload};
use podium_types::ObjectKey;
use podium_types::gateway::annotations::{NGINX, is_false};
use podium_types::gateway::class::{DEFAULT_CERTIFICATE, SELF_SIGNED};
use podium_types::kind::resources;
use serde_json::Value;

use super::{Container, Contents, Controller, Settings, list_arguments};

pub(crate) const GROUPS: [&str; 2] = ["traefik.io", "traefik.containo.us"];
/// Parts of the options that may restrict access, or select the routes of an entry point. Files are not parsed.
const RULES: [&str; 7] = [
    "middlewares",
    "tls.options",
    "configfile",
    "providers.file",
    ".namespaces",
    "labelselector",
    "asdefault",
];

/// Translates Traefik's flags and variables into annotations, and records the settings that the gateway lacks.
pub(super) fn read(
    controller: &Controller<'_>,
    container: &Container,
    contents: &Contents,
    settings: &mut Settings,
) {
    let flags = list_arguments(controller.container)
        .map(|argument| argument.split_once('=').unwrap_or((argument, "")));
    let variables =
        container.env.iter().map(|variable| (variable.name.as_str(), variable.value.as_str()));
    for (name, value) in flags.chain(variables).filter(|(_, value)| !is_false(value)) {
        let option = name.to_ascii_lowercase().replace('_', ".");
        let listens_on_one_address = option.contains("entrypoints.")
            && option.ends_with("address")
            && !value.trim_start_matches("0.0.0.0").starts_with(':');
        if listens_on_one_address || RULES.iter().any(|part| option.contains(part)) {
            settings.lost_rules.insert(name.to_owned());
        } else if option.contains("certresolver") || option.contains("certificatesresolvers") {
            settings.lost_features.insert("its certificate resolvers".to_owned());
        } else if option.ends_with(".http.tls") {
            settings.annotations.insert(DEFAULT_CERTIFICATE.to_owned(), SELF_SIGNED.to_owned());
        } else if option.contains("redirections.") {
            settings.annotations.insert(format!("{NGINX}force-ssl-redirect"), "true".to_owned());
        }
        settings.trusts_proxies |= option.contains("forwardedheaders");
        settings.uses_proxy_protocol |= option.contains("proxyprotocol");
    }
    let config_maps = workload::list_inputs(controller.workload)
        .into_iter()
        .filter(|key| key.resource == resources::CONFIG_MAPS);
    settings.lost_rules.extend(config_maps.map(|key| format_key(&key)));
    let has_file =
        container.volume_mounts.iter().any(|mount| mount.mount_path.starts_with("/etc/traefik"));
    if has_file || !container.env_from.is_empty() {
        settings.lost_rules.insert("its configuration in files or in envFrom".to_owned());
    }
    for (key, object) in contents
        .iter_all()
        .filter(|(key, _)| GROUPS.contains(&&*key.resource.group) && key.name == "default")
    {
        if restricts_all_clients(key, object) {
            settings.lost_rules.insert(format_key(key));
        } else if let Some(name) = object["spec"]["defaultCertificate"]["secretName"].as_str() {
            settings
                .annotations
                .insert(DEFAULT_CERTIFICATE.to_owned(), format!("{}/{name}", key.namespace));
        }
    }
}

/// Whether an object is the default TLSOption, and asks for client certificates.
pub(crate) fn restricts_all_clients(key: &ObjectKey, object: &Value) -> bool {
    GROUPS.contains(&&*key.resource.group)
        && key.name == "default"
        && object["spec"]["clientAuth"].is_object()
}
