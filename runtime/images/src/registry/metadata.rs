//! Keeps pulls away from cloud metadata services. A pod chooses its registry, and the registry chooses redirects and
//! the token server.

use std::net::{IpAddr, SocketAddr};

use dns_lookup::{AddrInfoHints, LookupErrorKind, SockType};
use podium_sandbox::METADATA_SERVICES;
use reqwest::Url;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};

#[derive(Debug, thiserror::Error)]
#[error("refused to contact the cloud metadata address {0}")]
pub(super) struct MetadataAddress(IpAddr);

/// Checks a URL whose host is an address. [`Resolver`] checks names.
pub(super) fn check_url(url: &Url) -> Result<(), MetadataAddress> {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host.parse().map_or(Ok(()), check_address)
}

fn check_address(address: IpAddr) -> Result<(), MetadataAddress> {
    if METADATA_SERVICES.contains(&address.to_canonical()) {
        Err(MetadataAddress(address))
    } else {
        Ok(())
    }
}

/// The system's resolver, which fails for a name with a metadata address.
pub(super) struct Resolver;

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let addresses = podium_tasks::spawn_blocking(move || look_up(name.as_str())).await??;
            addresses.iter().try_for_each(|address| check_address(address.ip()))?;
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{error}")]
pub(super) struct LookupFailure {
    error: std::io::Error,
    pub(super) is_temporary: bool,
}

fn look_up(name: &str) -> Result<Vec<SocketAddr>, LookupFailure> {
    let hints = AddrInfoHints { socktype: SockType::Stream.into(), ..AddrInfoHints::default() };
    let addresses =
        dns_lookup::getaddrinfo(Some(name), None, Some(hints)).map_err(|error| LookupFailure {
            is_temporary: matches!(error.kind(), LookupErrorKind::Again),
            error: error.into(),
        })?;
    Ok(addresses.flatten().map(|address| address.sockaddr).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_metadata_address_is_refused() {
        let check = |host| check_url(&format!("http://{host}/token").parse().unwrap());
        for host in [
            "169.254.169.254",
            "2852039166",
            "0xa9.0xfe.0xa9.0xfe",
            "[::ffff:169.254.169.254]",
            "[fd00:ec2::254]:80",
        ] {
            assert!(check(host).is_err(), "{host}");
        }
        assert!(check("192.0.2.1").is_ok() && check("example.org").is_ok());
    }

    /// A numeric name resolves without a query.
    #[tokio::test]
    async fn name_with_a_metadata_address_does_not_resolve() {
        let resolve = |name: &str| Resolver.resolve(name.parse().unwrap());
        assert!(resolve("100.100.100.200").await.is_err_and(|error| error.is::<MetadataAddress>()));
        assert_eq!(resolve("127.0.0.1").await.unwrap().count(), 1);
    }
}
