//! The flags and the ConfigMap of ingress-nginx.

use std::collections::BTreeMap;

use podium_types::gateway::annotations::{NGINX, RESPONSE_HEADERS, is_false};
use podium_types::gateway::class::{DEFAULT_CERTIFICATE, DENIED_USER_AGENTS};
use podium_types::gateway::snippet::{self, Operation};
use podium_types::kind::resources;

use super::{Container, Contents, Controller, Settings};

/// The keys that are also annotations.
const DEFAULTS: [&str; 7] = [
    "denylist-source-range",
    "force-ssl-redirect",
    "proxy-body-size",
    "proxy-read-timeout",
    "proxy-send-timeout",
    "ssl-redirect",
    "whitelist-source-range",
];
/// Parts of the other keys that may restrict access.
const RULES: [&str; 8] = [
    "bind-address",
    "block-",
    "enable-modsecurity",
    "-snippet",
    "plugins",
    "proxy-set-headers",
    "source-range",
    "enable-owasp",
];
/// The flags with which it ignores Ingresses, or reads other annotations.
const SCOPE_FLAGS: [&str; 3] =
    ["--watch-namespace", "--watch-namespace-selector", "--annotations-prefix"];

type Config<'a> = BTreeMap<&'a str, &'a str>;

pub(super) fn read(
    controller: &Controller<'_>,
    container: &Container,
    contents: &Contents,
    settings: &mut Settings,
) {
    let mut config = read_config_map(controller, contents, controller.read_flag("--configmap"));
    let added_headers = read_config_map(controller, contents, config.remove("add-headers"));
    let headers = take_response_headers(&mut config, &added_headers);
    if !headers.is_empty() {
        settings.annotations.insert(RESPONSE_HEADERS.to_owned(), headers.join("\n"));
    }
    translate_config(config, settings);
    translate_flags(controller, container, contents, settings);
}

/// Returns the non-empty entries of the ConfigMap `NAMESPACE/NAME`, or none if it is missing.
fn read_config_map<'a>(
    controller: &Controller<'_>,
    contents: &'a Contents,
    reference: Option<&str>,
) -> Config<'a> {
    let config_map = reference.and_then(|reference| {
        contents.find(&controller.resolve(resources::CONFIG_MAPS, reference))
    });
    let entries =
        config_map.and_then(|config_map| config_map["data"].as_object()).into_iter().flatten();
    entries
        .map(|(key, value)| (key.as_str(), value.as_str().unwrap_or_default().trim()))
        .filter(|(_, value)| !value.is_empty())
        .collect()
}

/// Turns each key of the ConfigMap into an annotation, or records that it is lost or ignored.
fn translate_config(config: Config<'_>, settings: &mut Settings) {
    let has_global_auth = config.contains_key("global-auth-url");
    for (key, value) in config {
        match key {
            _ if DEFAULTS.contains(&key)
                || (has_global_auth && key.starts_with("global-auth-")) =>
            {
                settings.annotations.insert(
                    format!("{NGINX}{}", key.trim_start_matches("global-")),
                    value.to_owned(),
                );
            }
            "allow-snippet-annotations" | "annotations-risk-level" => {}
            _ if is_false(value) => {}
            "use-forwarded-headers" | "enable-real-ip" => settings.trusts_proxies = true,
            "use-proxy-protocol" => settings.uses_proxy_protocol = true,
            "block-user-agents" => {
                match value.split(',').map(translate_user_agent).collect::<Option<Vec<_>>>() {
                    Some(patterns) => {
                        settings
                            .annotations
                            .insert(DENIED_USER_AGENTS.to_owned(), patterns.join(","));
                    }
                    None => {
                        settings.lost_rules.insert(key.to_owned());
                    }
                }
            }
            "no-auth-locations" | "no-tls-redirect-locations" => {
                settings.lost_features.insert(key.to_owned());
            }
            _ if RULES.iter().any(|part| key.contains(part)) => {
                settings.lost_rules.insert(key.to_owned());
            }
            _ => {
                settings.ignored.insert(key.to_owned());
            }
        }
    }
}

/// Takes over the default certificate, and records the flags and mounted files that the gateway cannot follow.
fn translate_flags(
    controller: &Controller<'_>,
    container: &Container,
    contents: &Contents,
    settings: &mut Settings,
) {
    if let Some(reference) = controller.read_flag("--default-ssl-certificate") {
        let key = controller.resolve(resources::SECRETS, reference);
        settings
            .annotations
            .insert(DEFAULT_CERTIFICATE.to_owned(), format!("{}/{}", key.namespace, key.name));
    }
    for flag in ["--tcp-services-configmap", "--udp-services-configmap"] {
        if !read_config_map(controller, contents, controller.read_flag(flag)).is_empty() {
            settings.lost_features.insert(flag.to_owned());
        }
    }
    if controller.read_flag("--default-backend-service").is_some() {
        settings.ignored.insert("--default-backend-service".to_owned());
    }
    let is_set = |flag: &&str| {
        controller
            .read_flag(flag)
            .is_some_and(|value| !value.is_empty() && value != NGINX.trim_end_matches('/'))
    };
    settings.lost_rules.extend(SCOPE_FLAGS.into_iter().filter(is_set).map(str::to_owned));
    if controller.read_flag("--configmap").is_some_and(|reference| reference.ends_with(')')) {
        settings.lost_rules.insert("a ConfigMap that a variable names".to_owned());
    }
    let mounts = container.volume_mounts.iter().map(|mount| &mount.mount_path);
    settings.lost_rules.extend(
        mounts
            .filter(|path| path.starts_with("/etc/nginx"))
            .map(|path| format!("the files in {path}")),
    );
}

/// Removes the keys that only change response headers from `config`, and returns them and the `added` headers as `Name:
/// value` lines. A line without a value hides the header.
fn take_response_headers(config: &mut Config<'_>, added: &Config<'_>) -> Vec<String> {
    let mut take_switch =
        |key: &str, default: bool| config.remove(key).map_or(default, |value| !is_false(value));
    let has_hsts = take_switch("hsts", true);
    let subdomains =
        if take_switch("hsts-include-subdomains", true) { "; includeSubDomains" } else { "" };
    let preload = if take_switch("hsts-preload", false) { "; preload" } else { "" };
    let seconds = config.remove("hsts-max-age").unwrap_or("31536000");
    let mut lines = Vec::new();
    if has_hsts {
        lines.push(format!("Strict-Transport-Security: max-age={seconds}{subdomains}{preload}"));
    }
    let hidden = config.remove("hide-headers").unwrap_or_default().split(',').map(str::trim);
    lines.extend(hidden.filter(|name| !name.is_empty()).map(|name| format!("{name}:")));
    lines.extend(added.iter().map(|(name, value)| format!("{name}: {value}")));
    for key in ["server-snippet", "location-snippet"] {
        let changes = config.get(key).and_then(|text| snippet::parse(text));
        if let Some(changes) = changes.filter(|changes| {
            changes.iter().all(|change| change.operation != Operation::SetRequest)
        }) {
            lines.extend(changes.iter().map(|change| format!("{}: {}", change.name, change.value)));
            config.remove(key);
        }
    }
    lines
}

/// Translates an entry of nginx's `block-user-agents` into a pattern with `*` wildcards. Returns `None` unless it is an
/// exact name, or a regular expression (prefix `~`) that searches for a fixed text.
fn translate_user_agent(pattern: &str) -> Option<String> {
    let Some(expression) = pattern.trim().strip_prefix('~') else {
        return Some(pattern.trim().trim_matches('"').to_owned())
            .filter(|name| !name.contains('*'));
    };
    let mut text = expression.trim_start_matches('*').trim_start_matches(".*").to_owned();
    // A repetition at the end may be empty.
    if text.ends_with('*') {
        text.pop();
        text.pop();
    }
    // A dot matches any character. The text before it matches at least as much, and the rest is usually a version.
    let text = text.split('.').next().filter(|start| *start == text || start.len() > 4)?;
    let is_fixed = !text.is_empty()
        && text.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_/ ".contains(letter));
    is_fixed.then(|| format!("*{text}*"))
}
