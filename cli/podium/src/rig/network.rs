//! Outbound network options of `podium up` and `podium local snapshot load`, and the translation of the host's proxy
//! settings.

use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context as _, ensure};
use clap::Args;
use podium_init::config::document::Proxy;
use podium_local_cluster::cluster::{GATEWAY, HOST_NAME, Outbound, OutsidePort, is_metadata};
use podium_tls::Url;

use crate::progress;

/// In order of precedence. A machine has one proxy and registries use HTTPS, so `HTTP_PROXY` does not apply.
const PROXY_VARIABLES: [&str; 4] = ["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"];
/// The gateway's port that leads to a proxy on the host's loopback interface.
const PROXY_PORT: u16 = 3128;
/// Destinations that a proxy cannot reach, or must not reach on a machine's behalf.
const DIRECT: &str = "localhost,127.0.0.0/8,10.77.0.0/16,10.96.0.0/16,10.244.0.0/16,169.254.0.0/16,\
                      .svc,.cluster.local,.podium.test";

#[derive(Debug, Args, Clone)]
pub(crate) struct Network {
    /// Isolate the machines from the internet and from services on this host.
    #[arg(long)]
    pub(super) offline: bool,
    /// An upstream DNS server to use instead of those in /etc/resolv.conf; may be repeated.
    #[arg(long, value_name = "IP[:PORT]", value_parser = nameserver, conflicts_with = "offline")]
    dns: Vec<SocketAddr>,
}

/// The rig's settings for outbound access. The default is offline.
#[derive(Default)]
pub(super) struct Access {
    pub(super) outbound: Option<Outbound>,
    pub(super) outside: Vec<OutsidePort>,
    pub(super) proxy: Option<Proxy>,
}

type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

impl Network {
    /// The same options for the supervisor's command line.
    pub(super) fn arguments(&self) -> impl Iterator<Item = OsString> {
        let servers = self.dns.iter().map(|server| format!("--dns={server}").into());
        servers.chain(self.offline.then(|| "--offline".into()))
    }

    /// Prints which proxy the machines use, or why they cannot use the host's.
    pub(super) fn report_proxy(&self) {
        match proxy_url(&variable) {
            _ if self.offline => {}
            Ok(None) => {}
            Ok(Some(url)) => {
                progress::note(format!("using the proxy {}", url.origin().ascii_serialization()));
            }
            Err(error) => progress::note(format!("{error:#}; the machines connect directly")),
        }
    }

    pub(super) fn access(&self) -> Access {
        self.access_in(&variable)
    }

    /// Builds the local cluster's settings for outbound access from the proxy variables in `environment`. A proxy on
    /// the host's loopback interface is reached through a port of the gateway.
    fn access_in(&self, environment: Environment<'_>) -> Access {
        let mut access = Access::default();
        if self.offline {
            return access;
        }
        let outbound = access
            .outbound
            .insert(Outbound { nameservers: self.dns.clone(), ..Outbound::default() });
        let Ok(Some(mut url)) = proxy_url(environment) else { return access };
        if let Some(target) = loopback_address(&url) {
            access.outside.push(OutsidePort { port: PROXY_PORT, target });
            url.set_ip_host(GATEWAY.into())
                .and_then(|()| url.set_port(Some(PROXY_PORT)))
                .expect("an HTTP URL has a host and a port");
        }
        outbound.host_resolved.extend(url.domain().map(str::to_owned));
        let direct = DIRECT.split(',').chain([HOST_NAME]).map(str::to_owned);
        let except = direct.chain(no_proxy(environment)).collect();
        access.proxy = Some(Proxy { url: url.as_str().trim_end_matches('/').to_owned(), except });
        access
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.trim().is_empty())
}

/// The host's proxy. Errors never quote the value, which may hold a password.
fn proxy_url(environment: Environment<'_>) -> anyhow::Result<Option<Url>> {
    if no_proxy(environment).iter().any(|entry| entry == "*") {
        return Ok(None);
    }
    let Some((name, value)) =
        PROXY_VARIABLES.iter().find_map(|name| Some((name, environment(name)?)))
    else {
        let http_proxy = environment("HTTP_PROXY").or_else(|| environment("http_proxy"));
        ensure!(http_proxy.is_none(), "HTTP_PROXY is set, but registries need HTTPS_PROXY");
        return Ok(None);
    };
    let scheme = if value.contains("://") { "" } else { "http://" };
    let url = Url::parse(&format!("{scheme}{}", value.trim()))
        .with_context(|| format!("{name} is not a valid URL"))?;
    ensure!(matches!(url.scheme(), "http" | "https"), "{name} is not an HTTP or HTTPS proxy");
    Ok(Some(url))
}

/// The entries of `NO_PROXY` that `machine.proxy.except` accepts.
fn no_proxy(environment: Environment<'_>) -> Vec<String> {
    let list = environment("NO_PROXY").or_else(|| environment("no_proxy")).unwrap_or_default();
    let entries = list.split(',').flat_map(str::split_whitespace);
    entries
        .filter(|entry| entry.chars().all(|character| character.is_ascii_graphic()))
        .map(str::to_owned)
        .collect()
}

fn loopback_address(url: &Url) -> Option<SocketAddr> {
    let address: IpAddr = match url.host_str()? {
        "localhost" | "0.0.0.0" => Ipv4Addr::LOCALHOST.into(),
        host => host.trim_matches(['[', ']']).parse().ok()?,
    };
    address.is_loopback().then_some(SocketAddr::new(address, url.port_or_known_default()?))
}

fn nameserver(text: &str) -> anyhow::Result<SocketAddr> {
    let server = text.parse().or_else(|_| text.parse().map(|address| SocketAddr::new(address, 53)));
    let server = server.context("expected an IP address with an optional port")?;
    ensure!(!is_metadata(server.ip()), "link-local and cloud metadata addresses are not allowed");
    Ok(server)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(offline: bool, variables: &[(&str, &str)]) -> Access {
        let environment =
            |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
        Network { offline, dns: Vec::new() }.access_in(&environment)
    }

    #[test]
    fn loopback_proxy_is_reached_through_the_gateway() {
        for (value, url, target) in [
            (
                "http://me:p%40ss@localhost:8080/",
                "http://me:p%40ss@10.77.0.1:3128",
                "127.0.0.1:8080",
            ),
            ("127.0.0.2:5000", "http://10.77.0.1:3128", "127.0.0.2:5000"),
            ("http://[::1]", "http://10.77.0.1:3128", "[::1]:80"),
        ] {
            let access = access(false, &[("https_proxy", value)]);
            assert_eq!(access.proxy.expect("a proxy").url, url);
            assert_eq!(access.outside[0].target.to_string(), target);
        }
    }

    #[test]
    fn named_proxy_is_resolved_on_the_host_and_keeps_its_exceptions() {
        let exceptions = "*.corp.test, registry.test:5000,,10.0.0.0/8 ::1";
        let access =
            access(false, &[("HTTPS_PROXY", "http://Squid:3129"), ("no_proxy", exceptions)]);
        assert_eq!(access.outbound.expect("online").host_resolved, ["squid"]);
        let Proxy { url, except } = access.proxy.expect("a proxy");
        assert_eq!(url, "http://squid:3129");
        assert_eq!(
            except[except.len() - 5..],
            [HOST_NAME, "*.corp.test", "registry.test:5000", "10.0.0.0/8", "::1"]
        );
    }

    #[test]
    fn unusable_or_disabled_proxy_means_direct_connections() {
        for variables in [
            &[("ALL_PROXY", "socks5://localhost:1080")][..],
            &[("HTTPS_PROXY", "http://:x")],
            &[("HTTPS_PROXY", "squid:3128"), ("NO_PROXY", "*")],
        ] {
            let access = access(false, variables);
            assert!(access.outbound.is_some() && access.proxy.is_none(), "{variables:?}");
        }
    }

    #[test]
    fn offline_opens_no_route_to_the_proxy() {
        let access = access(true, &[("HTTPS_PROXY", "localhost:3128")]);
        assert!(access.outbound.is_none() && access.proxy.is_none() && access.outside.is_empty());
    }

    #[test]
    fn nameserver_defaults_to_port_53_and_is_never_link_local() {
        assert_eq!(nameserver("::1").expect("valid").to_string(), "[::1]:53");
        assert!(nameserver("169.254.169.254:53").is_err() && nameserver("dns.test").is_err());
    }
}
