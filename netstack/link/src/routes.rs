//! Pure conversion of static and DHCP routes to kernel routes.
//!
//! Clouds lease /32 addresses whose gateway is outside the subnet. The kernel rejects such a route unless the gateway
//! is declared on-link.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::Cidr;
use crate::netlink::Route;

/// A route from the machine config or DHCP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StaticRoute {
    /// Prefix length 0 is the default route.
    pub destination: Cidr,
    /// The gateway; `None` for an on-link network.
    pub router: Option<IpAddr>,
}

impl StaticRoute {
    /// The default route through `router`.
    pub fn default_through(router: IpAddr) -> Self {
        let unspecified: IpAddr = if router.is_ipv4() { [0; 4].into() } else { [0u16; 8].into() };
        Self { destination: Cidr::new(unspecified, 0), router: Some(router) }
    }
}

/// Returns the kernel routes for `wanted` on an interface with the addresses `own`, in an order that the kernel
/// accepts: direct routes, host routes to routers outside the attached networks, and then routes through routers.
pub fn kernel_routes(link: u32, metric: u32, own: &[Cidr], wanted: &[StaticRoute]) -> Vec<Route> {
    let kernel_route = |destination: Cidr, gateway: Option<IpAddr>, onlink: bool| Route {
        destination,
        gateway,
        link,
        preferred_source: None,
        metric,
        onlink,
    };
    let direct_networks =
        wanted.iter().filter(|route| route.router.is_none()).map(|route| route.destination);
    let is_attached = |router: IpAddr| {
        let is_link_local =
            matches!(router, IpAddr::V6(address) if address.is_unicast_link_local());
        let mut networks = own.iter().copied().chain(direct_networks.clone());
        is_link_local || networks.any(|network| network.contains(router))
    };
    let routers = wanted.iter().filter_map(|route| route.router);
    let outside_routers: BTreeSet<IpAddr> =
        routers.filter(|router| !is_attached(*router)).collect();

    let direct_routes = direct_networks.clone().map(|network| kernel_route(network, None, false));
    let routes_to_routers =
        outside_routers.iter().map(|router| kernel_route(Cidr::host(*router), None, false));
    let routes_through_routers = wanted.iter().filter_map(|route| {
        let router = route.router?;
        Some(kernel_route(route.destination, Some(router), outside_routers.contains(&router)))
    });
    direct_routes.chain(routes_to_routers).chain(routes_through_routers).collect()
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
    fn gateway_in_subnet_needs_no_extra_route() {
        let wanted = [StaticRoute::default_through(address("10.0.2.2"))];
        assert_eq!(shown("10.0.2.15/24", &wanted), ["0.0.0.0/0 via 10.0.2.2"]);
        let wanted = [StaticRoute::default_through(address("fe80::1"))];
        assert_eq!(shown("2001:db8::2/128", &wanted), ["::/0 via fe80::1"]);
    }

    #[test]
    fn gateway_outside_subnet_gets_a_host_route_first() {
        let wanted = [StaticRoute::default_through(address("172.31.1.1"))];
        assert_eq!(
            shown("65.21.0.7/32", &wanted),
            ["172.31.1.1/32", "0.0.0.0/0 via 172.31.1.1 onlink"]
        );
    }

    #[test]
    fn existing_on_link_route_is_not_duplicated() {
        let wanted = [
            StaticRoute::default_through(address("10.128.0.1")),
            StaticRoute { destination: cidr("10.128.0.1/32"), router: None },
        ];
        assert_eq!(shown("10.128.0.5/32", &wanted), ["10.128.0.1/32", "0.0.0.0/0 via 10.128.0.1"]);
    }
}
