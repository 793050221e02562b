//! Connectivity checks for a machine config: router, DNS, proxy and registry mirrors. A cluster on one Ethernet segment
//! would otherwise only notice a failure at the next image pull.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use podium_init::config::{MachineConfig, Mirror, Proxy};
use podium_init::protocol::NetworkStatus;
use podium_node_common::http_client;
use podium_tls::TrustStore;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

/// Timeout per check, sufficient even under emulation.
const CHECK_TIMEOUT: Duration = Duration::from_secs(4);
/// A DNS query for the root NS records (RFC 1035, 4.1). Any response proves reachability.
const DNS_QUERY: [u8; 17] = [0x50, 0x6f, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1];

/// Runs the connectivity checks, and returns the errors of the failed ones by check name. The names do not depend on
/// the config, so results can be compared across configs.
pub(super) async fn failed_checks(
    config: &MachineConfig,
    network: &NetworkStatus,
) -> BTreeMap<String, String> {
    let mut checks: Vec<(String, BoxFuture<'_, anyhow::Result<()>>)> = vec![
        ("router".to_owned(), check_router(network.gateways.first().copied()).boxed()),
        ("resolver".to_owned(), check_resolver(&network.nameservers).boxed()),
    ];
    if let Some(proxy) = &config.machine.proxy {
        checks.push(("proxy".to_owned(), check_proxy(proxy).boxed()));
    }
    for mirror in config.registries.iter().flat_map(|registry| &registry.mirrors) {
        let extra_cas = config.machine.certificates.as_deref();
        checks.push((format!("mirror {}", mirror.url), check_mirror(mirror, extra_cas).boxed()));
    }
    let checks = checks.into_iter().map(|(name, check)| async {
        let result = timeout(CHECK_TIMEOUT, check).await.context("timed out").flatten();
        result.err().map(|error| (name, format!("{error:#}")))
    });
    join_all(checks).await.into_iter().flatten().collect()
}

/// Checks the router with ARP, the only protocol that it must answer. IPv6 neighbour state is not checked.
async fn check_router(address: Option<IpAddr>) -> anyhow::Result<()> {
    let address = address.context("there is no default route")?;
    // Send to the discard port to trigger address resolution.
    connect_udp(address, 9).await?.send(&[]).await?;
    let is_known = |line: &str| {
        let mut words = line.split_whitespace();
        words.next() == Some(&address.to_string()) && words.nth(1) != Some("0x0")
    };
    while address.is_ipv4() && !std::fs::read_to_string("/proc/net/arp")?.lines().any(is_known) {
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

async fn check_resolver(servers: &[IpAddr]) -> anyhow::Result<()> {
    ensure!(!servers.is_empty(), "no nameserver is configured");
    let ask = async |server: IpAddr| {
        let socket = connect_udp(server, 53).await?;
        socket.send(&DNS_QUERY).await?;
        socket.recv(&mut [0; 512]).await
    };
    futures::future::select_ok(servers.iter().map(|server| Box::pin(ask(*server)))).await?;
    Ok(())
}

async fn check_proxy(proxy: &Proxy) -> anyhow::Result<()> {
    let url: reqwest::Url = proxy.url.parse()?;
    let host_port =
        url.host_str().zip(url.port_or_known_default()).context("the proxy URL has no host")?;
    TcpStream::connect(format!("{}:{}", host_port.0, host_port.1)).await?;
    Ok(())
}

/// Checks a registry mirror. Any HTTP response counts, because most require authentication.
async fn check_mirror(mirror: &Mirror, certificates: Option<&str>) -> anyhow::Result<()> {
    let trust = match &mirror.ca_pem {
        _ if mirror.insecure_skip_verify => TrustStore::skip_verify(),
        Some(ca) => TrustStore::only(ca)?,
        None => http_client::trust(certificates),
    };
    http_client::client(trust)?
        .get(format!("{}/v2/", mirror.url.trim_end_matches('/')))
        .send()
        .await?;
    Ok(())
}

async fn connect_udp(address: IpAddr, port: u16) -> std::io::Result<UdpSocket> {
    let any: IpAddr = if address.is_ipv4() { [0; 4].into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect((address, port)).await?;
    Ok(socket)
}
