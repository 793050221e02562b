//! Validation of the config's `machine.network:` section. `at` is the path of the field being validated.

use std::net::IpAddr;

use podium_link::netlink::BondMode;
use podium_link::routes::StaticRoute;

use super::Validator;
use crate::config::{
    Addressing, Cidr, Link, LinkKind, Network, Offload, OffloadRule, PortMatch, document,
};

/// The kernel's maximum interface name length.
const NAME_MAX: usize = 15;
/// From the IPv6 minimum plus tunnel overhead to the largest jumbo frame of switches.
const MTU: [u32; 2] = [1360, 9216];

impl Validator<'_> {
    /// Validates the network section at the field path `at`, which has either a list of links or the single-interface
    /// short form.
    pub(super) fn network(&mut self, at: &str, network: document::Network) -> Network {
        let mut links = Vec::new();
        if network.links.is_empty() {
            links.extend(self.short_form(at, &network));
        } else if network.dhcp.is_some()
            || [&network.link, &network.address, &network.gateway]
                .iter()
                .any(|field| field.is_some())
        {
            self.problem(at, "cannot combine links with dhcp, link, address or gateway: set them on an entry of links");
        }
        for (number, link) in network.links.into_iter().enumerate() {
            let link = self.link(&format!("{at}.links[{number}]"), link, &links);
            links.push(link);
        }
        let is_addressed =
            |link: &Link| link.addressing.dhcp || !link.addressing.addresses.is_empty();
        if !links.is_empty() && !links.iter().any(is_addressed) && self.problems.is_empty() {
            self.problem(format!("{at}.links"), "at least one link needs dhcp: true or addresses");
        }
        let mut offloads = Vec::new();
        for (number, rule) in network.offloads.into_iter().enumerate() {
            offloads.push(self.offload_rule(&format!("{at}.offloads[{number}]"), rule));
        }
        Network {
            links,
            offloads,
            nameservers: self.check_each(
                &format!("{at}.nameservers"),
                &network.nameservers,
                Self::parsed,
            ),
        }
    }

    fn offload_rule(&mut self, at: &str, rule: document::OffloadRule) -> OffloadRule {
        if rule.disable.is_empty() {
            self.problem(format!("{at}.disable"), "is empty: name an offload, such as tso");
        }
        OffloadRule {
            port: self.port(&format!("{at}.match"), rule.port.unwrap_or_default()),
            disable: self.check_each(&format!("{at}.disable"), &rule.disable, Self::offload),
        }
    }

    fn offload(&mut self, at: &str, name: &str) -> Option<Offload> {
        let offload = Offload::ALL.into_iter().find(|offload| offload.name() == name);
        if offload.is_none() {
            let names = Offload::ALL.map(Offload::name).join(", ");
            self.problem(at, format!("must be one of {names}, found {name:?}"));
        }
        offload
    }

    /// Validates the single-interface short form, and returns its link if it has a static address.
    fn short_form(&mut self, at: &str, network: &document::Network) -> Option<Link> {
        match (network.dhcp, network.address.is_some()) {
            (Some(true), true) => {
                self.problem(at, "has both dhcp: true and an address: choose one");
            }
            (Some(false), false) => self.problem(at, "has dhcp: false and no address"),
            (None, false) => self.problem(at, "needs dhcp: true, an address or links"),
            (Some(true), false) | (Some(false) | None, true) => {}
        }
        if network.address.is_none() && (network.gateway.is_some() || network.link.is_some()) {
            self.problem(at, "link and gateway require a static address");
        }
        let address = self.own_address(&format!("{at}.address"), network.address.as_ref()?);
        let addressing = Addressing {
            addresses: address.into_iter().collect(),
            routes: self.gateway(at, network.gateway.as_deref()).into_iter().collect(),
            ..Addressing::default()
        };
        let port = PortMatch { name: network.link.clone(), ..PortMatch::default() };
        Some(Link { name: String::new(), kind: LinkKind::Port(port), addressing })
    }

    /// Validates one link: a NIC, a bond or a VLAN. `earlier_links` are those that precede it in the config. After a
    /// problem, the result is a placeholder.
    fn link(&mut self, at: &str, link: document::Link, earlier_links: &[Link]) -> Link {
        let name = link.name.clone().unwrap_or_default();
        let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        if name.is_empty() && link.port.is_none() {
            self.problem(format!("{at}.name"), "is missing");
        } else if name.len() > NAME_MAX || !is_plain || name.starts_with('.') {
            let rule = format!("must be at most {NAME_MAX} letters, digits, '-', '_' and '.'");
            self.problem(format!("{at}.name"), format!("{rule}, found {name:?}"));
        } else if !name.is_empty() && earlier_links.iter().any(|other| other.name == name) {
            self.problem(
                format!("{at}.name"),
                format!("{name} is already the name of another link"),
            );
        }
        let addressing = self.addressing(at, &link);
        let kind = match (link.port, link.bond, link.vlan) {
            (Some(port), None, None) => LinkKind::Port(self.port(&format!("{at}.match"), port)),
            (None, Some(bond), None) => self.bond(&format!("{at}.bond"), bond),
            (None, None, Some(vlan)) => self.vlan(&format!("{at}.vlan"), &vlan, earlier_links),
            _ => {
                self.problem(at, "needs exactly one of match, bond and vlan");
                LinkKind::Port(PortMatch::default())
            }
        };
        Link { name, kind, addressing }
    }

    /// Validates a bond's mode and the selectors of its NICs.
    fn bond(&mut self, at: &str, bond: document::Bond) -> LinkKind {
        let mode = match bond.mode.as_str() {
            "active-backup" => BondMode::ActiveBackup,
            "802.3ad" => BondMode::Lacp,
            "balance-xor" => BondMode::BalanceXor,
            other => {
                let reason =
                    format!("must be active-backup, 802.3ad or balance-xor, found {other:?}");
                self.problem(format!("{at}.mode"), reason);
                BondMode::ActiveBackup
            }
        };
        if bond.links.is_empty() {
            self.problem(format!("{at}.links"), "is empty: a bond needs a port");
        }
        let mut ports = Vec::new();
        for (index, selector) in bond.links.into_iter().enumerate() {
            ports.push(self.port(&format!("{at}.links[{index}]"), selector));
        }
        LinkKind::Bond { mode, ports }
    }

    fn vlan(&mut self, at: &str, vlan: &document::Vlan, earlier_links: &[Link]) -> LinkKind {
        self.within(&format!("{at}.id"), vlan.id.into(), 1, 4094);
        let parent =
            earlier_links.iter().position(|link| !link.name.is_empty() && link.name == vlan.link);
        if parent.is_none() {
            let reason =
                format!("must be the name of a link above this one, found {:?}", vlan.link);
            self.problem(format!("{at}.link"), reason);
        }
        LinkKind::Vlan { id: vlan.id, parent: parent.unwrap_or_default() }
    }

    fn addressing(&mut self, at: &str, link: &document::Link) -> Addressing {
        let addresses =
            self.check_each(&format!("{at}.addresses"), &link.addresses, Self::own_address);
        let mut routes: Vec<_> = self.gateway(at, link.gateway.as_deref()).into_iter().collect();
        for (number, route) in link.routes.iter().enumerate() {
            routes.extend(self.route(&format!("{at}.routes[{number}]"), route));
        }
        if let Some(mtu) = link.mtu {
            let [min, max] = MTU;
            self.within(&format!("{at}.mtu"), mtu, min, max);
        }
        Addressing { dhcp: link.dhcp == Some(true), addresses, routes, mtu: link.mtu }
    }

    fn gateway(&mut self, at: &str, gateway: Option<&str>) -> Option<StaticRoute> {
        self.router(&format!("{at}.gateway"), gateway?).map(StaticRoute::default_through)
    }

    fn route(&mut self, at: &str, route: &document::Route) -> Option<StaticRoute> {
        let router: Option<IpAddr> =
            route.via.as_ref().and_then(|via| self.router(&format!("{at}.via"), via));
        let destination: Cidr = self.parsed(&format!("{at}.to"), &route.to)?;
        if router.is_some_and(|router| router.is_ipv4() != destination.address.is_ipv4()) {
            self.problem(at, "mixes IPv4 and IPv6: to and via must be in the same address family");
        }
        Some(StaticRoute { destination, router })
    }

    /// An address of this machine, with its prefix length.
    fn own_address(&mut self, at: &str, text: &str) -> Option<Cidr> {
        let cidr: Cidr = self.parsed(at, text)?;
        // In a /31 or /32, every address is a host address (RFC 3021).
        let is_network =
            cidr.address.is_ipv4() && cidr.prefix_length < 31 && cidr.network() == cidr;
        if is_network || cidr.address.is_unspecified() || cidr.address.is_multicast() {
            let reason = format!("must be a host address such as 192.0.2.10/24, found {cidr}");
            self.problem_if_new(at, reason);
        }
        self.outside_cluster_ranges(at, cidr.address);
        Some(cidr)
    }

    fn router(&mut self, at: &str, text: &str) -> Option<IpAddr> {
        self.parsed(at, text).inspect(|address| self.outside_cluster_ranges(at, *address))
    }

    fn check_each<T>(
        &mut self,
        at: &str,
        texts: &[String],
        check: fn(&mut Self, &str, &str) -> Option<T>,
    ) -> Vec<T> {
        let numbered = texts.iter().enumerate();
        numbered
            .filter_map(|(number, text)| check(self, &format!("{at}[{number}]"), text))
            .collect()
    }
}
