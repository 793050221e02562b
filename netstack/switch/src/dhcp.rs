//! I/O-free DHCP server (RFC 2131) of the local cluster's gateway, with static leases by MAC address. Unknown MAC
//! addresses get no reply, because dynamic addresses would make test failures misleading.

use std::net::Ipv4Addr;

use smoltcp::wire::{DhcpMessageType, DhcpOption, DhcpPacket, DhcpRepr};

use crate::{MacAddress, router};

/// The lease time, long enough never to expire in a local cluster.
const LEASE_SECONDS: u32 = 3600;
/// The renewal time. Machines query SNTP at each renewal, so this bounds how long a restored or paused VM has a stale
/// clock. A renewal costs a few milliseconds.
const RENEW_SECONDS: u32 = 30;
const OPTION_HOST_NAME: u8 = 12;
const OPTION_INTERFACE_MTU: u8 = 26;
const OPTION_TIME_SERVERS: u8 = 42;
/// smoltcp parses this option but does not emit it.
const OPTION_RENEWAL_TIME: u8 = 58;

/// A static lease for one NIC.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    pub mac: MacAddress,
    pub address: Ipv4Addr,
    /// The host name, a DNS label (RFC 2132, 3.14).
    pub name: String,
}

#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) gateway: Ipv4Addr,
    /// True with several subnets. With one, the gateway is the default router.
    is_routed: bool,
    mtu: Option<u16>,
    leases: Vec<Lease>,
    /// The previous leases, which remain renewable.
    previous: Vec<Lease>,
}

impl Server {
    /// Creates a server at the gateway's address, which it also advertises for DNS and NTP.
    pub(crate) fn new(
        gateway: Ipv4Addr,
        is_routed: bool,
        mtu: Option<u16>,
        leases: Vec<Lease>,
    ) -> Self {
        Self { gateway, is_routed, mtu, leases, previous: Vec::new() }
    }

    pub(crate) fn leases(&self) -> &[Lease] {
        &self.leases
    }

    /// Changes the leases. A machine that renews keeps the address that it has; the new one comes with its next boot.
    pub(crate) fn replace_leases(&mut self, leases: Vec<Lease>) {
        self.previous = std::mem::replace(&mut self.leases, leases);
    }

    /// The reply to a client's datagram, to be broadcast to port 68.
    pub(crate) fn answer(&self, request: &[u8]) -> Option<Vec<u8>> {
        let packet = DhcpPacket::new_checked(request).ok()?;
        let request = DhcpRepr::parse(&packet).ok()?;
        let lease = self.lease_of(&request)?;
        let message_type = match request.message_type {
            DhcpMessageType::Discover => DhcpMessageType::Offer,
            DhcpMessageType::Request => self.ack_or_nak(&request, lease)?,
            _ => return None,
        };
        let time_server = self.gateway.octets();
        let renewal = RENEW_SECONDS.to_be_bytes();
        let mtu = self.mtu.map(u16::to_be_bytes);
        let mut options = vec![
            DhcpOption { kind: OPTION_TIME_SERVERS, data: &time_server },
            DhcpOption { kind: OPTION_RENEWAL_TIME, data: &renewal },
        ];
        if !lease.name.is_empty() {
            options.push(DhcpOption { kind: OPTION_HOST_NAME, data: lease.name.as_bytes() });
        }
        options.extend(mtu.as_ref().map(|data| DhcpOption { kind: OPTION_INTERFACE_MTU, data }));
        let mut reply = self.reply(&request, lease, message_type);
        if message_type != DhcpMessageType::Nak {
            reply.additional_options = &options;
        }
        encode(&reply)
    }

    fn lease_of(&self, request: &DhcpRepr<'_>) -> Option<&Lease> {
        let mac = MacAddress(request.client_hardware_address.0);
        let mut previous = self.previous.iter();
        let renewed = previous.find(|lease| lease.mac == mac && lease.address == request.client_ip);
        renewed.or_else(|| self.leases.iter().find(|lease| lease.mac == mac))
    }

    /// Returns the reply to a DHCPREQUEST, or `None` if it is meant for another server.
    fn ack_or_nak(&self, request: &DhcpRepr<'_>, lease: &Lease) -> Option<DhcpMessageType> {
        if request.server_identifier.is_some_and(|server| server != self.gateway) {
            return None;
        }
        let requested = request.requested_ip.unwrap_or(request.client_ip);
        Some(if requested == lease.address { DhcpMessageType::Ack } else { DhcpMessageType::Nak })
    }

    fn reply<'a>(
        &self,
        request: &DhcpRepr<'_>,
        lease: &Lease,
        message_type: DhcpMessageType,
    ) -> DhcpRepr<'a> {
        let granted = message_type != DhcpMessageType::Nak;
        let router =
            if self.is_routed { router::router_address(lease.address) } else { self.gateway };
        let mut reply = DhcpRepr {
            message_type,
            transaction_id: request.transaction_id,
            secs: 0,
            client_hardware_address: request.client_hardware_address,
            client_ip: Ipv4Addr::UNSPECIFIED,
            your_ip: if granted { lease.address } else { Ipv4Addr::UNSPECIFIED },
            server_ip: self.gateway,
            router: granted.then_some(router),
            subnet_mask: granted.then_some(Ipv4Addr::new(255, 255, 255, 0)),
            relay_agent_ip: Ipv4Addr::UNSPECIFIED,
            broadcast: true,
            requested_ip: None,
            client_identifier: None,
            server_identifier: Some(self.gateway),
            parameter_request_list: None,
            dns_servers: granted.then(Default::default),
            max_size: None,
            lease_duration: granted.then_some(LEASE_SECONDS),
            renew_duration: None,
            rebind_duration: None,
            additional_options: &[],
        };
        if let Some(servers) = reply.dns_servers.as_mut() {
            servers.push(self.gateway).expect("an empty list of three takes one");
        }
        reply
    }
}

fn encode(reply: &DhcpRepr<'_>) -> Option<Vec<u8>> {
    let mut bytes = vec![0; reply.buffer_len()];
    reply.emit(&mut DhcpPacket::new_unchecked(&mut bytes)).ok()?;
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use smoltcp::wire::EthernetAddress;

    const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
    const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 11);

    fn server() -> Server {
        let lease = Lease { mac: MacAddress::of_vm(1), address: ADDRESS, name: "n2".to_owned() };
        Server::new(GATEWAY, false, None, vec![lease])
    }

    fn ask(
        mac: MacAddress,
        kind: DhcpMessageType,
        wanted: Option<Ipv4Addr>,
        named_server: Option<Ipv4Addr>,
    ) -> Option<(DhcpMessageType, Ipv4Addr)> {
        let template = server().reply(
            &blank(mac),
            &Lease { mac, address: Ipv4Addr::UNSPECIFIED, name: String::new() },
            DhcpMessageType::Nak,
        );
        let request = DhcpRepr {
            message_type: kind,
            requested_ip: wanted,
            server_identifier: named_server,
            ..template
        };
        let bytes = server().answer(&encode(&request)?)?;
        let packet = DhcpPacket::new_checked(bytes.as_slice()).ok()?;
        let reply = DhcpRepr::parse(&packet).ok()?;
        Some((reply.message_type, reply.your_ip))
    }

    fn blank(mac: MacAddress) -> DhcpRepr<'static> {
        DhcpRepr {
            message_type: DhcpMessageType::Discover,
            transaction_id: 77,
            secs: 0,
            client_hardware_address: EthernetAddress(mac.0),
            client_ip: Ipv4Addr::UNSPECIFIED,
            your_ip: Ipv4Addr::UNSPECIFIED,
            server_ip: Ipv4Addr::UNSPECIFIED,
            router: None,
            subnet_mask: None,
            relay_agent_ip: Ipv4Addr::UNSPECIFIED,
            broadcast: true,
            requested_ip: None,
            client_identifier: None,
            server_identifier: None,
            parameter_request_list: None,
            dns_servers: None,
            max_size: None,
            lease_duration: None,
            renew_duration: None,
            rebind_duration: None,
            additional_options: &[],
        }
    }

    #[test]
    fn known_mac_is_offered_and_granted_its_address() {
        let mac = MacAddress::of_vm(1);
        let offer = ask(mac, DhcpMessageType::Discover, None, None);
        assert_eq!(offer, Some((DhcpMessageType::Offer, ADDRESS)));
        let ack = ask(mac, DhcpMessageType::Request, Some(ADDRESS), Some(GATEWAY));
        assert_eq!(ack, Some((DhcpMessageType::Ack, ADDRESS)));
    }

    #[test]
    fn lease_includes_hostname_and_time_server() {
        let request = encode(&blank(MacAddress::of_vm(1))).expect("a request");
        let offer = server().answer(&request).expect("an offer");
        assert!(offer.windows(4).any(|it| it == [OPTION_HOST_NAME, 2, b'n', b'2']), "{offer:?}");
        let time_server = [OPTION_TIME_SERVERS, 4, 10, 77, 0, 1];
        assert!(offer.windows(6).any(|it| it == time_server), "{offer:?}");
        let packet = DhcpPacket::new_checked(offer.as_slice()).expect("an offer");
        let renewal = DhcpRepr::parse(&packet).expect("an offer").renew_duration;
        assert_eq!(renewal, Some(RENEW_SECONDS));
    }

    #[test]
    fn changed_lease_applies_at_boot_but_not_at_renewal() {
        let mac = MacAddress::of_vm(1);
        let elsewhere = Ipv4Addr::new(10, 77, 0, 131);
        let mut server = server();
        server.replace_leases(vec![Lease { mac, address: elsewhere, name: "n2".to_owned() }]);
        let granted = |client_ip, requested_ip| {
            let message_type = DhcpMessageType::Request;
            let request = DhcpRepr { message_type, client_ip, requested_ip, ..blank(mac) };
            let bytes = server.answer(&encode(&request)?)?;
            let packet = DhcpPacket::new_checked(bytes.as_slice()).ok()?;
            let reply = DhcpRepr::parse(&packet).ok()?;
            (reply.message_type == DhcpMessageType::Ack).then_some(reply.your_ip)
        };
        assert_eq!(granted(ADDRESS, None), Some(ADDRESS));
        assert_eq!(granted(Ipv4Addr::UNSPECIFIED, Some(elsewhere)), Some(elsewhere));
        assert_eq!(granted(Ipv4Addr::UNSPECIFIED, Some(ADDRESS)), None);
    }

    #[test]
    fn wrong_address_gets_a_nak() {
        let wrong = Some(Ipv4Addr::new(10, 77, 0, 99));
        let nak = ask(MacAddress::of_vm(1), DhcpMessageType::Request, wrong, Some(GATEWAY));
        assert_eq!(nak, Some((DhcpMessageType::Nak, Ipv4Addr::UNSPECIFIED)));
    }

    #[test]
    fn request_for_another_server_is_ignored() {
        let other = Some(Ipv4Addr::new(10, 77, 0, 2));
        let silence = ask(MacAddress::of_vm(1), DhcpMessageType::Request, Some(ADDRESS), other);
        assert_eq!(silence, None);
    }

    #[test]
    fn unknown_mac_gets_no_reply() {
        assert_eq!(ask(MacAddress::of_vm(2), DhcpMessageType::Discover, None, None), None);
    }

    proptest::proptest! {
        #[test]
        fn parser_never_panics(bytes in proptest::collection::vec(0u8.., 0..400)) {
            let _ = server().answer(&bytes);
        }
    }
}
