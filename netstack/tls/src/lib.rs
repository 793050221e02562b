//! Client settings for outbound connections: which server certificates are trusted, and which HTTP proxy is used.
//!
//! Registries, S3, downloads, OIDC providers, webhooks, log receivers and the CLI all use this crate. Connections
//! between the machines of a cluster are authenticated by key instead (`podium-peer`).

mod algorithms;
mod proxy;
mod signatures;
mod trust;

pub use algorithms::build_provider;
pub use proxy::Proxy;
pub use reqwest::Url;
pub use trust::{NoCertificate, TrustStore};

/// Starts an HTTP client with these settings. The caller adds timeouts and a redirect policy.
pub fn http_client(trust: TrustStore, proxy: &Proxy) -> reqwest::ClientBuilder {
    reqwest::Client::builder()
        .tls_backend_preconfigured(trust.client_config())
        .proxy(proxy.for_reqwest())
        .user_agent(concat!("podium/", env!("CARGO_PKG_VERSION")))
}
