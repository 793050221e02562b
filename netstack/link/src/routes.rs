//! From where a network says that packets go to the routes that the kernel takes.
//!
//! Clouds lease single addresses (a prefix of /32) whose router lies beyond them: nothing that the kernel knows leads to
//! it, so it refuses the route until it is told that the router is on the link all the same. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::Cidr;
use crate::netlink::Route;

/// One network, and by whom it is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StaticRoute {
    /// The network; prefix length 0 is everything else.
    pub destination: Cidr,
    /// The router; none if the network is on the link itself.
    pub router: Option<IpAddr>,
}

impl StaticRoute {
    /// The way to everything that no other route leads to.
    pub fn default_through(router: IpAddr) -> Self {
        let any: IpAddr = if router.is_ipv4() { [0; 4].into() } else { [0u16; 8].into() };
        Self { destination: Cidr::new(any, 0), router: Some(router) }
    }
}

/// The kernel's routes for `wanted`, in an order in which it takes them, on a link that has the addresses `own`.
pub fn kernel_routes(link: u32, metric: u32, own: &[Cidr], wanted: &[StaticRoute]) -> Vec<Route> {
    let route = |destination: Cidr, gateway: Option<IpAddr>, onlink: bool| Route {
        destination,
        gateway,
        link,
        preferred_source: None,
        metric,
        onlink,
    };
    let direct = wanted.iter().filter(|it| it.router.is_none()).map(|it| it.destination);
    let is_attached = |router: IpAddr| {
        let is_link_local =
            matches!(router, IpAddr::V6(address) if address.is_unicast_link_local());
        is_link_local || own.iter().copied().chain(direct.clone()).any(|it| it.contains(router))
    };
    let routers = wanted.iter().filter_map(|it| it.router);
    let beyond: BTreeSet<IpAddr> = routers.filter(|router| !is_attached(*router)).collect();
    let to_routers = beyond.iter().map(|router| route(Cidr::new(*router, 128), None, false));
    let through = wanted.iter().filter_map(|it| {
        let router = it.router?;
        Some(route(it.destination, Some(router), beyond.contains(&router)))
    });
    direct.clone().map(|it| route(it, None, false)).chain(to_routers).chain(through).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cidr(text: &str) -> Cidr {
        text.parse().expect(text)
    }

    fn address(text: &str) -> IpAddr {
        text.parse().expect(text)
    }

    fn shown(own: &str, wanted: &[StaticRoute]) -> Vec<String> {
        let show = |route: Route| {
            let through = route.gateway.map(|it| format!(" via {it}")).unwrap_or_default();
            let onlink = if route.onlink { " onlink" } else { "" };
            format!("{}{through}{onlink}", route.destination)
        };
        kernel_routes(2, 100, &[cidr(own)], wanted).into_iter().map(show).collect()
    }

    #[test]
    fn a_router_in_the_own_network_needs_nothing_else() {
        let wanted = [StaticRoute::default_through(address("10.0.2.2"))];
        assert_eq!(shown("10.0.2.15/24", &wanted), ["0.0.0.0/0 via 10.0.2.2"]);
        let wanted = [StaticRoute::default_through(address("fe80::1"))];
        assert_eq!(shown("2001:db8::2/128", &wanted), ["::/0 via fe80::1"]);
    }

    #[test]
    fn a_router_beyond_a_single_address_is_reached_first() {
        let wanted = [StaticRoute::default_through(address("172.31.1.1"))];
        assert_eq!(
            shown("65.21.0.7/32", &wanted),
            ["172.31.1.1/32", "0.0.0.0/0 via 172.31.1.1 onlink"]
        );
    }

    #[test]
    fn a_router_that_the_server_put_on_the_link_is_not_put_there_twice() {
        let wanted = [
            StaticRoute::default_through(address("10.128.0.1")),
            StaticRoute { destination: cidr("10.128.0.1/32"), router: None },
        ];
        assert_eq!(shown("10.128.0.5/32", &wanted), ["10.128.0.1/32", "0.0.0.0/0 via 10.128.0.1"]);
    }
}
