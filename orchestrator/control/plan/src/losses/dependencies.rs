//! Finds the host names and ports that a pod's configuration names: in its variables and arguments, and in its ConfigMaps
//! and Secrets.

use std::collections::BTreeSet;

use podium_store::View;
use podium_types::config_reference::{ConfigKind, ConfigUsage, list_references};
use podium_types::k8s::api::core::v1::PodSpec;

use crate::startup::read_config;

/// The most configuration that is searched for one pod.
const SEARCHED_BYTES_MAX: usize = 256 << 10;
/// The most addresses of one pod that are checked.
const ADDRESSES_MAX: usize = 64;
/// A word is a host name if it follows a key that ends like this.
const HOST_KEYS: [&str; 12] = [
    "host", "hosts", "hostname", "server", "servers", "addr", "address", "endpoint", "brokers",
    "service", "url", "-h",
];
const DEFAULT_PORTS: [(&str, u16); 11] = [
    ("amqp", 5672),
    ("http", 80),
    ("https", 443),
    ("mariadb", 3306),
    ("mongodb", 27017),
    ("mqtt", 1883),
    ("mysql", 3306),
    ("nats", 4222),
    ("postgres", 5432),
    ("postgresql", 5432),
    ("redis", 6379),
];
/// A smaller number after a colon is more often a version, as in `redis:7`.
const PORT_MIN: u16 = 20;

/// What may be the address of a Service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Address {
    pub(super) host: String,
    pub(super) port: Option<u16>,
}

#[derive(Debug, Default)]
pub(super) struct Dependencies {
    pub(super) addresses: BTreeSet<Address>,
    /// The numbers that follow a key such as `DB_PORT`.
    pub(super) ports: BTreeSet<u16>,
    searched_bytes: usize,
}

impl Dependencies {
    /// Searches a pod's configuration. ConfigMaps and Secrets count only if `is_readable`.
    pub(super) fn find(
        view: &View,
        namespace: &str,
        spec: &PodSpec,
        is_readable: &dyn Fn(ConfigKind) -> bool,
    ) -> Self {
        let mut found = Self::default();
        for container in spec.init_containers.iter().flatten().chain(&spec.containers) {
            for variable in container.env.iter().flatten() {
                found.search(&variable.name, variable.value.as_deref().unwrap_or_default());
            }
            let arguments = container.command.iter().chain(&container.args).flatten();
            found.search("", &arguments.map(String::as_str).collect::<Vec<_>>().join(" "));
        }
        for reference in list_references(spec).into_iter().filter(|it| is_readable(it.kind)) {
            let stored = read_config(view, namespace, reference);
            let entries = reference.resolve(namespace, stored.as_ref()).unwrap_or_default();
            for entry in entries {
                let is_file = matches!(reference.usage, ConfigUsage::Files(_));
                let text = str::from_utf8(entry.content).unwrap_or_default();
                // The name of a file is a key only if it has nothing but the value.
                let key = if is_file && text.trim().contains('\n') { "" } else { entry.name };
                found.search(key, text);
            }
        }
        found
    }

    /// Searches the value of `key`, which may be a whole file.
    fn search(&mut self, key: &str, text: &str) {
        self.searched_bytes = self.searched_bytes.saturating_add(text.len());
        if self.searched_bytes > SEARCHED_BYTES_MAX {
            return;
        }
        let is_separator =
            |letter: char| letter.is_whitespace() || "\"'=,;()[]{}<>|&".contains(letter);
        for line in text.lines().filter(|line| !line.trim_start().starts_with('#')) {
            let mut key = key.to_ascii_lowercase();
            for word in line.split(is_separator).filter(|word| !matches!(*word, "" | ":")) {
                if key.ends_with("port") || key == "-p" {
                    self.ports.extend(word.parse::<u16>().ok());
                }
                if self.addresses.len() < ADDRESSES_MAX {
                    let follows_key = HOST_KEYS.iter().any(|ending| key.ends_with(ending));
                    self.addresses.extend(parse_address(word, follows_key));
                }
                key = word.trim_end_matches(':').to_ascii_lowercase();
            }
        }
    }
}

/// Reads a URL, `HOST:PORT`, a name in the cluster's domain, or any host name that `follows_key`.
fn parse_address(word: &str, follows_key: bool) -> Option<Address> {
    let (scheme, rest) = word.split_once("://").map_or((None, word), |(it, rest)| (Some(it), rest));
    // A password may contain a slash, and a path rarely contains this sign.
    let rest = rest.rsplit_once('@').map_or(rest, |(_, rest)| rest);
    let authority = rest.split(['/', '?']).next()?;
    let (host, port) = match authority.split_once(':') {
        Some((host, port)) => (host, Some(port.parse().ok().filter(|port| *port >= PORT_MIN)?)),
        None => (authority, None),
    };
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let is_name = host.starts_with(|letter: char| letter.is_ascii_lowercase())
        && host.chars().all(|letter| letter.is_ascii_alphanumeric() || "-.".contains(letter));
    let is_qualified = host.split('.').skip(2).any(|label| label == "svc");
    let is_address = scheme.is_some() || port.is_some() || is_qualified || follows_key;
    let may_be_service = is_qualified || host.split('.').count() <= 3;
    if !is_name || !is_address || !may_be_service || host == "localhost" {
        return None;
    }
    let port = port.or_else(|| find_default_port(scheme?));
    Some(Address { host, port })
}

/// `scheme` may have a prefix and a suffix, as in `jdbc:postgresql` and `postgresql+asyncpg`.
fn find_default_port(scheme: &str) -> Option<u16> {
    let name = scheme.rsplit(':').next()?.split('+').next()?;
    DEFAULT_PORTS.iter().find(|(known, _)| name.eq_ignore_ascii_case(known)).map(|(_, port)| *port)
}
