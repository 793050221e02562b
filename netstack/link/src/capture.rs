//! Packet capture on all links, in pcap format with Linux cooked headers (`LINKTYPE_LINUX_SLL`), like `tcpdump -i any`.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::time::SystemTime;

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, LinkAddr, SockFlag, SockProtocol, SockType, recvfrom, setsockopt, socket,
    sockopt,
};
use nix::sys::time::TimeVal;

/// Offloading merges packets up to this size.
const PACKET_BYTES_MAX: usize = 65536;
const SOCKET_BUFFER_BYTES: usize = 2 << 20;
const TCP: u8 = 6;
const UDP: u8 = 17;
/// The size of the Linux cooked header that precedes each packet.
const COOKED_HEADER_BYTES: u32 = 16;

/// Selects the packets that meet all of its conditions.
#[derive(Debug, Default)]
pub struct Filter {
    /// A link index.
    pub link: Option<u32>,
    /// The source or destination address.
    pub host: Option<IpAddr>,
    /// The source or destination port of TCP or UDP.
    pub port: Option<u16>,
    pub ignored_tcp_ports: Vec<u16>,
    /// Longer packets are truncated.
    pub snapshot_length: Option<usize>,
}

#[derive(Debug)]
pub struct Capture {
    socket: OwnedFd,
    filter: Filter,
    buffer: Vec<u8>,
}

/// Returns the start of a pcap file: magic, version 2.4, two reserved fields, snapshot length and link type.
pub fn file_header() -> Vec<u8> {
    [0xa1b2_c3d4, 0x0002_0004, 0, 0, 262_144, 113].map(u32::to_be_bytes).concat()
}

impl Capture {
    /// Needs CAP_NET_RAW and CAP_NET_ADMIN.
    pub fn open(filter: Filter) -> io::Result<Self> {
        let socket = socket(
            AddressFamily::Packet,
            SockType::Datagram,
            SockFlag::SOCK_CLOEXEC,
            SockProtocol::EthAll,
        )?;
        setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::new(0, 200_000))?;
        setsockopt(&socket, sockopt::RcvBufForce, &SOCKET_BUFFER_BYTES)?;
        Ok(Self { socket, filter, buffer: vec![0; PACKET_BYTES_MAX] })
    }

    /// Waits briefly for one packet, and returns its pcap record if the filter selects it.
    pub fn receive(&mut self) -> io::Result<Option<Vec<u8>>> {
        let (length, source) = match recvfrom::<LinkAddr>(self.socket.as_raw_fd(), &mut self.buffer)
        {
            Ok((length, Some(source))) => (length, source),
            Ok((_, None)) => {
                return Err(io::Error::other("the kernel did not report a packet's link"));
            }
            Err(Errno::EAGAIN | Errno::EINTR) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let packet = self.buffer.get(..length).unwrap_or_default();
        let ether_type = u16::from_be(source.protocol());
        if self.filter.link.is_some_and(|link| link as usize != source.ifindex())
            || !self.filter.selects(ether_type, packet)
        {
            return Ok(None);
        }
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let captured =
            self.filter.snapshot_length.and_then(|limit| packet.get(..limit)).unwrap_or(packet);
        let [record_bytes, original_bytes] = [captured.len(), length].map(|bytes| {
            u32::try_from(bytes).unwrap_or_default().saturating_add(COOKED_HEADER_BYTES)
        });
        let seconds = u32::try_from(now.as_secs()).unwrap_or_default();
        let record_header = [seconds, now.subsec_micros(), record_bytes, original_bytes];
        let mut record = record_header.map(u32::to_be_bytes).concat();

        // The cooked header: packet type, hardware type, address length, an address padded to 8 bytes, and EtherType.
        let address_length = u16::try_from(source.halen()).unwrap_or_default();
        let link_fields = [source.pkttype().into(), source.hatype(), address_length];
        record.extend(link_fields.map(u16::to_be_bytes).concat());
        record.extend(source.addr().unwrap_or_default());
        record.extend([0, ether_type].map(u16::to_be_bytes).concat());

        record.extend(captured);
        Ok(Some(record))
    }
}

impl Filter {
    fn selects(&self, ether_type: u16, packet: &[u8]) -> bool {
        let Some(IpPacket { addresses, protocol, payload }) = parse_ip(ether_type, packet) else {
            return self.host.is_none() && self.port.is_none();
        };
        let has_port = |port: u16| {
            [TCP, UDP].contains(&protocol)
                && payload.chunks(2).take(2).any(|bytes| bytes == port.to_be_bytes())
        };
        let is_ignored = protocol == TCP && self.ignored_tcp_ports.iter().copied().any(has_port);
        self.host.is_none_or(|host| addresses.contains(&host))
            && self.port.is_none_or(has_port)
            && !is_ignored
    }
}

struct IpPacket<'a> {
    /// The source and the destination.
    addresses: [IpAddr; 2],
    protocol: u8,
    payload: &'a [u8],
}

/// Extracts the source and destination addresses, the protocol and the payload of an IPv4 or IPv6 packet.
fn parse_ip(ether_type: u16, packet: &[u8]) -> Option<IpPacket<'_>> {
    let v4 = |offset: usize| packet.get(offset..)?.first_chunk::<4>().copied().map(IpAddr::from);
    let v6 = |offset: usize| packet.get(offset..)?.first_chunk::<16>().copied().map(IpAddr::from);
    match ether_type {
        0x0800 => {
            let header_bytes = usize::from(packet.first()? & 15) << 2;
            Some(IpPacket {
                addresses: [v4(12)?, v4(16)?],
                protocol: *packet.get(9)?,
                payload: packet.get(header_bytes..)?,
            })
        }
        0x86dd => Some(IpPacket {
            addresses: [v6(8)?, v6(24)?],
            protocol: *packet.get(6)?,
            payload: packet.get(40..)?,
        }),
        _ => None,
    }
}
