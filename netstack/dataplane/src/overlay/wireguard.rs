//! Blocking generic netlink client for WireGuard keys, ports and peers (the kernel's `include/uapi/linux/wireguard.h`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;

use netlink_packet_core::{
    Emitable, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload,
    ParseableParametrized,
};
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_generic::{GenlFamily, GenlHeader, GenlMessage};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr, WireguardAttribute,
    WireguardCmd, WireguardMessage, WireguardPeer, WireguardPeerAttribute, WireguardPeerFlags,
};
use netlink_sys::{Socket, SocketAddr as NetlinkAddress, protocols::NETLINK_GENERIC};
use podium_link::Cidr;

use super::key::{PrivateKey, PublicKey};
use super::plan::Tunnel;

/// A failure to read or change the WireGuard configuration.
#[derive(Debug, thiserror::Error)]
pub enum WireGuardError {
    #[error("netlink socket failed while {operation}")]
    Socket {
        operation: &'static str,
        #[source]
        source: io::Error,
    },
    /// The kernel rejected the request.
    #[error("{operation}")]
    Refused {
        operation: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("invalid netlink reply while {0}")]
    InvalidReply(&'static str),
}

/// A netlink client for WireGuard in the network namespace in which it was opened.
#[derive(Debug)]
pub(super) struct WireGuard {
    socket: Socket,
    /// The generic netlink family ID, assigned when the module loads.
    family: u16,
    sequence: u32,
}

impl WireGuard {
    /// Opens a connection; the kernel must have the module already.
    pub(super) fn open() -> Result<Self, WireGuardError> {
        const OPERATION: &str = "looking for WireGuard";
        let failed = |source| WireGuardError::Socket { operation: OPERATION, source };
        let mut socket = Socket::new(NETLINK_GENERIC).map_err(failed)?;
        socket.bind_auto().map_err(failed)?;
        socket.connect(&NetlinkAddress::new(0, 0)).map_err(failed)?;
        let mut opened = Self { socket, family: 0, sequence: 0 };
        let name = WireguardMessage::family_name().to_owned();
        let request =
            GenlCtrl { cmd: GenlCtrlCmd::GetFamily, nlas: vec![GenlCtrlAttrs::FamilyName(name)] };
        let replies = opened.call(request, NLM_F_ACK, OPERATION)?;
        let family_id =
            replies.iter().flat_map(|reply| &reply.nlas).find_map(|attribute| match attribute {
                GenlCtrlAttrs::FamilyId(family_id) => Some(*family_id),
                _ => None,
            });
        opened.family = family_id.ok_or(WireGuardError::InvalidReply(OPERATION))?;
        Ok(opened)
    }

    /// Sets the interface's key and port, and returns whether either changed.
    pub(super) fn ensure_device(
        &mut self,
        link: u32,
        key: &PrivateKey,
        port: u16,
    ) -> Result<bool, WireGuardError> {
        let current = self.device(link)?;
        let mut missing =
            vec![WireguardAttribute::PrivateKey(key.bytes()), WireguardAttribute::ListenPort(port)];
        missing.retain(|desired| !current.iter().flatten().any(|attribute| attribute == desired));
        if missing.is_empty() {
            return Ok(false);
        }
        self.set(link, missing, "setting the WireGuard key and port")?;
        Ok(true)
    }

    /// Reads the peers of a WireGuard interface.
    pub(super) fn tunnels(
        &mut self,
        link: u32,
    ) -> Result<BTreeMap<PublicKey, Tunnel>, WireGuardError> {
        let mut tunnels = BTreeMap::<PublicKey, Tunnel>::new();
        for attribute in self.device(link)?.into_iter().flatten() {
            let WireguardAttribute::Peers(peers) = attribute else { continue };
            for peer in peers {
                // A large peer continues in the next message.
                let Some((key, part)) = parse_peer(&peer) else { continue };
                let tunnel = tunnels.entry(key).or_default();
                tunnel.endpoint = tunnel.endpoint.or(part.endpoint);
                tunnel.keepalive_seconds = tunnel.keepalive_seconds.max(part.keepalive_seconds);
                tunnel.allowed.extend(part.allowed);
            }
        }
        Ok(tunnels)
    }

    /// Creates or updates a peer. Without `replace`, `allowed` is added to its allowed IPs.
    pub(super) fn set_tunnel(
        &mut self,
        link: u32,
        key: PublicKey,
        endpoint: Option<SocketAddr>,
        allowed: &BTreeSet<Cidr>,
        replace: bool,
    ) -> Result<(), WireGuardError> {
        let mut peer = vec![WireguardPeerAttribute::PublicKey(key.bytes())];
        if replace {
            peer.push(WireguardPeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps));
        }
        peer.extend(endpoint.map(WireguardPeerAttribute::Endpoint));
        if !allowed.is_empty() {
            let allowed = allowed.iter().map(|cidr| allowed_ip(*cidr)).collect();
            peer.push(WireguardPeerAttribute::AllowedIps(allowed));
        }
        let peers = WireguardAttribute::Peers(vec![WireguardPeer(peer)]);
        self.set(link, vec![peers], "configuring a WireGuard peer")
    }

    /// Sets a peer's persistent keepalive interval, which also sends a keepalive now. 0 disables keepalives.
    pub(super) fn keep_alive(
        &mut self,
        link: u32,
        key: PublicKey,
        seconds: u16,
    ) -> Result<(), WireGuardError> {
        let peer = vec![
            WireguardPeerAttribute::PublicKey(key.bytes()),
            WireguardPeerAttribute::PersistentKeepalive(seconds),
        ];
        let peers = WireguardAttribute::Peers(vec![WireguardPeer(peer)]);
        self.set(link, vec![peers], "setting the WireGuard keepalive")
    }

    pub(super) fn remove_tunnel(
        &mut self,
        link: u32,
        key: PublicKey,
    ) -> Result<(), WireGuardError> {
        let peer = vec![
            WireguardPeerAttribute::PublicKey(key.bytes()),
            WireguardPeerAttribute::Flags(WireguardPeerFlags::RemoveMe),
        ];
        let peers = WireguardAttribute::Peers(vec![WireguardPeer(peer)]);
        self.set(link, vec![peers], "removing a WireGuard peer")
    }

    /// Dumps the attributes of a WireGuard interface, which may span several messages.
    fn device(&mut self, link: u32) -> Result<Vec<Vec<WireguardAttribute>>, WireGuardError> {
        let request = WireguardMessage {
            cmd: WireguardCmd::GetDevice,
            attributes: vec![WireguardAttribute::IfIndex(link)],
        };
        let replies = self.call(request, NLM_F_DUMP, "reading a WireGuard link")?;
        Ok(replies.into_iter().map(|reply| reply.attributes).collect())
    }

    fn set(
        &mut self,
        link: u32,
        mut attributes: Vec<WireguardAttribute>,
        operation: &'static str,
    ) -> Result<(), WireGuardError> {
        attributes.insert(0, WireguardAttribute::IfIndex(link));
        let request = WireguardMessage { cmd: WireguardCmd::SetDevice, attributes };
        self.call(request, NLM_F_ACK, operation).map(drop)
    }

    /// Sends a generic netlink request, and collects the replies up to the acknowledgement or the end of the dump.
    fn call<F>(
        &mut self,
        payload: F,
        flags: u16,
        operation: &'static str,
    ) -> Result<Vec<F>, WireGuardError>
    where
        F: GenlFamily + Emitable + ParseableParametrized<[u8], GenlHeader> + Debug,
    {
        let failed = |source| WireGuardError::Socket { operation, source };
        self.sequence = self.sequence.wrapping_add(1);
        let mut message = GenlMessage::from_payload(payload);
        message.set_resolved_family_id(self.family);
        let mut header = NetlinkHeader::default();
        header.flags = NLM_F_REQUEST | flags;
        header.sequence_number = self.sequence;
        let mut request = NetlinkMessage::new(header, NetlinkPayload::from(message));
        request.finalize();
        let mut bytes = vec![0; request.buffer_len()];
        request.serialize(&mut bytes);
        self.socket.send(&bytes, 0).map_err(failed)?;
        let mut replies = Vec::new();
        loop {
            let (datagram, _) = self.socket.recv_from_full().map_err(failed)?;
            let mut rest = datagram.as_slice();
            while !rest.is_empty() {
                let reply = NetlinkMessage::<GenlMessage<F>>::deserialize(rest)
                    .map_err(|_| WireGuardError::InvalidReply(operation))?;
                let length = usize::try_from(reply.header.length).unwrap_or(usize::MAX);
                // Messages are aligned to 4 bytes. Advance by at least one 16-byte header, so that the loop ends.
                rest = rest.get(length.next_multiple_of(4).max(16)..).unwrap_or_default();
                if reply.header.sequence_number != self.sequence {
                    continue;
                }
                match reply.payload {
                    NetlinkPayload::Done(_) => return Ok(replies),
                    NetlinkPayload::Error(error) => {
                        let Some(code) = error.code else { return Ok(replies) };
                        let source = io::Error::from_raw_os_error(code.get().saturating_abs());
                        return Err(WireGuardError::Refused { operation, source });
                    }
                    NetlinkPayload::InnerMessage(message) => replies.push(message.payload),
                    _ => {}
                }
            }
        }
    }
}

fn allowed_ip(cidr: Cidr) -> WireguardAllowedIp {
    let family = if cidr.address.is_ipv4() {
        WireguardAddressFamily::Ipv4
    } else {
        WireguardAddressFamily::Ipv6
    };
    WireguardAllowedIp(vec![
        WireguardAllowedIpAttr::Family(family),
        WireguardAllowedIpAttr::IpAddr(cidr.address),
        WireguardAllowedIpAttr::Cidr(cidr.prefix_length),
    ])
}

fn parse_peer(peer: &WireguardPeer) -> Option<(PublicKey, Tunnel)> {
    let mut key = None;
    let mut tunnel = Tunnel::default();
    for attribute in peer.iter() {
        match attribute {
            WireguardPeerAttribute::PublicKey(bytes) => key = Some(PublicKey::from_bytes(*bytes)),
            WireguardPeerAttribute::Endpoint(endpoint) => tunnel.endpoint = Some(*endpoint),
            WireguardPeerAttribute::PersistentKeepalive(seconds) => {
                tunnel.keepalive_seconds = *seconds;
            }
            WireguardPeerAttribute::AllowedIps(allowed) => {
                tunnel.allowed.extend(allowed.iter().filter_map(parse_allowed_ip));
            }
            _ => {}
        }
    }
    Some((key?, tunnel))
}

fn parse_allowed_ip(allowed: &WireguardAllowedIp) -> Option<Cidr> {
    let address = allowed.iter().find_map(|attribute| match attribute {
        WireguardAllowedIpAttr::IpAddr(address) => Some(*address),
        _ => None,
    })?;
    let prefix_length = allowed.iter().find_map(|attribute| match attribute {
        WireguardAllowedIpAttr::Cidr(length) => Some(*length),
        _ => None,
    })?;
    Some(Cidr::new(address, prefix_length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_attributes_round_trip() {
        let allowed = [
            Cidr::new("10.244.1.0".parse().expect("an address"), 24),
            Cidr::new("fd00::1".parse().expect("an address"), 128),
        ];
        let endpoint = SocketAddr::from(([10, 77, 0, 11], 51820));
        let peer = WireguardPeer(vec![
            WireguardPeerAttribute::PublicKey([5; 32]),
            WireguardPeerAttribute::Endpoint(endpoint),
            WireguardPeerAttribute::AllowedIps(allowed.map(allowed_ip).to_vec()),
        ]);
        let (key, tunnel) = parse_peer(&peer).expect("a peer");
        assert_eq!(key.bytes(), [5; 32]);
        assert_eq!(tunnel.endpoint, Some(endpoint));
        assert_eq!(tunnel.allowed, allowed.into_iter().collect());
    }
}
