//! The registry client: the pull side of the OCI distribution specification, with basic and token authentication.
//!
//! This file turns the configuration into the list of endpoints for a reference, as containerd does with `hosts.toml`.

mod auth;
mod endpoint;
mod error;
mod keyring;
mod metadata;
mod process;
mod transport;

pub(crate) use endpoint::{BlobResponse, Endpoint};
pub use error::RegistryError;
pub use keyring::credentials_for;
pub use process::{DOWNLOAD_ROLE, serve_downloads};

use std::sync::Arc;

use crate::config::{Config, Credential, Mirror};
use crate::reference::Reference;

/// The endpoints for a reference, in order: its registry's mirrors, then the registry itself with the caller's
/// credential.
pub(crate) fn endpoints(
    config: &Config,
    reference: &Reference,
    credential: Option<&Credential>,
) -> Result<Vec<Arc<Endpoint>>, RegistryError> {
    let host = reference.host();
    let registry = config.registries.get(host).or_else(|| config.registries.get("*"));
    let registry = registry.cloned().unwrap_or_default();
    let mut endpoints = Vec::new();
    for mirror in &registry.mirrors {
        endpoints.push(Arc::new(Endpoint::new(config, mirror, Some(host))?));
    }
    if !registry.skip_fallback || endpoints.is_empty() {
        let scheme = if registry.plain_http { "http" } else { "https" };
        let host = if host == "docker.io" { "registry-1.docker.io" } else { host };
        let upstream = Mirror {
            url: format!("{scheme}://{host}"),
            ca: registry.ca,
            username: credential.map(|credential| credential.username.clone()),
            password: credential.map(|credential| credential.password.clone()),
            skip_verify: registry.skip_verify,
            override_path: false,
        };
        endpoints.push(Arc::new(Endpoint::new(config, &upstream, None)?));
    }
    Ok(endpoints)
}

/// Returns the endpoint for downloading a single file. If the URL is under a mirror's URL, that mirror's TLS settings
/// and credentials apply.
pub(crate) fn file(config: &Config, url: &str) -> Result<Arc<Endpoint>, RegistryError> {
    let is_below = |mirror: &&Mirror| {
        let rest = url.strip_prefix(mirror.url.trim_end_matches('/'));
        rest.is_some_and(|rest| rest.starts_with('/'))
    };
    let mirror = config.registries.values().flat_map(|registry| &registry.mirrors).find(is_below);
    let server = Mirror { url: url.to_owned(), ..mirror.cloned().unwrap_or_default() };
    Endpoint::new(config, &server, None).map(Arc::new)
}
