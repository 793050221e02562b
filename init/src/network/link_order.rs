//! Choice of the node's addresses when the config names no links and every NIC uses DHCP; pure.
//!
//! As with the kubelet, the link with the default route provides the primary address. A server's BMC often appears as a
//! NIC too, and leases the same address in every server, usually before any real link has a carrier. Such an address
//! must never identify the node.

use std::time::Duration;

use podium_link::dhcp::Lease;

/// Time for a NIC to negotiate a carrier after it is set up.
const CARRIER_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a link with a carrier to get a lease. A port with classic spanning tree forwards only after 30 s.
const DHCP_TIMEOUT: Duration = Duration::from_secs(40);

/// The networks that a lease gives access to, in order of preference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    /// The lease has a default route.
    Routed,
    /// The lease has no default route.
    Local,
    /// A point-to-point link to the BMC, which reaches no other machine.
    Management,
}

impl Scope {
    pub(super) fn from_lease(lease: &Lease, is_usb: bool) -> Self {
        // Clouds lease /32 addresses on ordinary networks.
        let is_point_to_point = matches!(lease.address.prefix_length, 30 | 31);
        if is_point_to_point && (is_usb || lease.routes.is_empty()) {
            Self::Management
        } else if lease.routes.iter().any(|route| route.destination.prefix_length == 0) {
            Self::Routed
        } else {
            Self::Local
        }
    }
}

/// The state of one link.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    /// `None` without a lease.
    pub(super) scope: Option<Scope>,
    pub(super) carrier: bool,
    /// Time at which the link was found or its carrier last changed.
    pub(super) since: Duration,
}

impl Candidate {
    /// Sort key: lower is preferred.
    pub(super) fn rank(&self) -> impl Ord + use<> {
        (self.scope.is_none(), self.scope, !self.carrier)
    }
}

/// Returns the time until which leases without a default route are withheld, because another link may still get one
/// with it.
pub(super) fn withhold_until(links: &[Candidate], now: Duration) -> Option<Duration> {
    let has = |scope| links.iter().any(|link| link.scope == Some(scope));
    if has(Scope::Routed) || !has(Scope::Local) {
        return None;
    }
    let deadline = |link: &Candidate| {
        link.since.saturating_add(if link.carrier { DHCP_TIMEOUT } else { CARRIER_TIMEOUT })
    };
    links.iter().filter(|link| link.scope.is_none()).map(deadline).max().filter(|end| now < *end)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use podium_link::routes::StaticRoute;

    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn link(scope: Option<Scope>, carrier: bool) -> Candidate {
        Candidate { scope, carrier, since: at(2) }
    }

    #[test]
    fn point_to_point_lease_is_a_management_link_unless_it_routes_through_a_real_nic() {
        let server = Ipv4Addr::new(16, 1, 15, 1);
        for (address, has_router, is_usb, expected) in [
            ("16.1.15.2/30", false, true, Scope::Management),
            ("16.1.15.2/30", true, true, Scope::Management),
            ("16.1.15.2/30", false, false, Scope::Management),
            ("192.0.2.2/31", true, false, Scope::Routed),
            ("192.0.2.2/32", true, false, Scope::Routed),
            ("192.0.2.2/24", true, true, Scope::Routed),
            ("192.0.2.2/24", false, true, Scope::Local),
        ] {
            let route = has_router.then(|| StaticRoute::default_through(server.into()));
            let lease = Lease {
                address: address.parse().expect(address),
                routes: route.into_iter().collect(),
                nameservers: Vec::new(),
                domain: None,
                hostname: None,
                time_servers: Vec::new(),
                mtu: None,
                server,
                valid_for: at(60),
                renew_after: at(30),
                rebind_after: at(50),
            };
            assert_eq!(
                Scope::from_lease(&lease, is_usb),
                expected,
                "{address} {has_router} {is_usb}"
            );
        }
    }

    #[test]
    fn default_route_ranks_before_carrier() {
        let (routed, local) = (Some(Scope::Routed), Some(Scope::Local));
        let order = [link(routed, true), link(routed, false), link(local, true), link(None, true)];
        assert!(order.is_sorted_by(|a, b| a.rank() < b.rank()));
    }

    #[test]
    fn lease_without_default_route_waits_for_other_links() {
        let local = link(Some(Scope::Local), true);
        let (unplugged, asking) = (link(None, false), link(None, true));
        assert_eq!(withhold_until(&[local], at(3)), None);
        assert_eq!(withhold_until(&[local, unplugged], at(3)), Some(at(12)));
        assert_eq!(withhold_until(&[local, unplugged, asking], at(3)), Some(at(42)));
        assert_eq!(withhold_until(&[local, unplugged, asking], at(42)), None);
        assert_eq!(withhold_until(&[local, asking, link(Some(Scope::Routed), true)], at(3)), None);
    }
}
