//! TCP connections for probes and lifecycle hooks. As with the kubelet, a host name is resolved on the node, not in the
//! pod.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};

use tokio::net::TcpStream;
use tokio::sync::Semaphore;

/// A lookup keeps its thread after the probe has timed out, so slow names must not take all blocking threads.
static LOOKUPS: Semaphore = Semaphore::const_new(4);

/// A failure to open a connection, in Go's wording.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    #[error("the pod has no IP address")]
    NoPodAddress,
    #[error("dial tcp: lookup {host}: {source}")]
    Lookup { host: String, source: io::Error },
    #[error("dial tcp: lookup {host}: no such host")]
    NoSuchHost { host: String },
    #[error("dial tcp {address}: connect: {}", describe_as_go(source))]
    Connect { address: SocketAddr, source: io::Error },
}

/// A port of a host, which is a name or an IP address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl Endpoint {
    /// Selects the `host` of a probe or hook, or else the pod's address.
    pub(crate) fn select(
        host: Option<&str>,
        pod_address: Option<IpAddr>,
        port: u16,
    ) -> Result<Self, DialError> {
        let host = match host.filter(|host| !host.is_empty()) {
            Some(host) => host.to_owned(),
            None => pod_address.ok_or(DialError::NoPodAddress)?.to_string(),
        };
        Ok(Self { host, port })
    }

    /// Tries the host's addresses in order. If none accepts, returns the first error, as Go does.
    pub(crate) async fn connect(&self) -> Result<TcpStream, DialError> {
        let addresses = self
            .resolve()
            .await
            .map_err(|source| DialError::Lookup { host: self.host.clone(), source })?;
        let mut first_error = None;
        for address in addresses {
            let address = SocketAddr::new(address, self.port);
            match TcpStream::connect(address).await {
                Ok(stream) => return Ok(stream),
                Err(source) => first_error.get_or_insert(DialError::Connect { address, source }),
            };
        }
        Err(first_error.unwrap_or_else(|| DialError::NoSuchHost { host: self.host.clone() }))
    }

    async fn resolve(&self) -> io::Result<Vec<IpAddr>> {
        if let Ok(address) = self.host.parse() {
            return Ok(vec![address]);
        }
        // CSI drivers probe this name. They must not wait behind other pods' lookups.
        if self.host.eq_ignore_ascii_case("localhost") {
            return Ok(vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]);
        }
        let permit = LOOKUPS.acquire().await.map_err(io::Error::other)?;
        let name = (self.host.clone(), self.port);
        let lookup = tokio::task::spawn_blocking(move || {
            let _held_until_the_lookup_ends = permit;
            name.to_socket_addrs()
        });
        Ok(lookup.await??.map(|address| address.ip()).collect())
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        match host.contains(':') {
            true => write!(formatter, "[{host}]:{port}"),
            false => write!(formatter, "{host}:{port}"),
        }
    }
}

/// Formats the cause of a connection error as Go does.
fn describe_as_go(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        io::ErrorKind::ConnectionReset => "connection reset by peer".to_owned(),
        io::ErrorKind::HostUnreachable => "no route to host".to_owned(),
        io::ErrorKind::NetworkUnreachable => "network is unreachable".to_owned(),
        _ => error.to_string(),
    }
}
