//! Reads the listening sockets of a network namespace from `/proc`. It makes no connection, so applications notice
//! nothing.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::net::IpAddr;
use std::path::Path;

use podium_types::problem::{Exposure, ListeningPorts, Transport};

const TCP_LISTEN: &str = "0A";
const UDP_UNCONNECTED: &str = "07";
const TABLES: [(&str, Transport, &str); 4] = [
    ("net/tcp", Transport::Tcp, TCP_LISTEN),
    ("net/tcp6", Transport::Tcp, TCP_LISTEN),
    ("net/udp", Transport::Udp, UDP_UNCONNECTED),
    ("net/udp6", Transport::Udp, UDP_UNCONNECTED),
];

/// `process` is the `/proc` directory of a process in the namespace.
pub(super) fn read_listening_ports(process: &Path) -> io::Result<ListeningPorts> {
    let mut ports = ListeningPorts::default();
    for (table, transport, listening_state) in TABLES {
        for line in BufReader::new(File::open(process.join(table))?).lines().skip(1) {
            match parse_socket(&line?, listening_state) {
                Some((address, port)) if address.is_loopback() => {
                    ports.add(port, transport, Exposure::LoopbackOnly);
                }
                Some((_, port)) => ports.add(port, transport, Exposure::Open),
                // The kernel lists listening TCP sockets first.
                None if transport == Transport::Tcp => break,
                None => {}
            }
        }
    }
    Ok(ports)
}

/// Returns the local address of a socket in the wanted state. The kernel prints an address as 32-bit words in host byte
/// order.
fn parse_socket(line: &str, wanted_state: &str) -> Option<(IpAddr, u16)> {
    let [_, local, _, state, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else {
        return None;
    };
    if state != wanted_state {
        return None;
    }
    let (address, port) = local.split_once(':')?;
    let mut bytes = Vec::new();
    for word in address.as_bytes().chunks(8) {
        bytes.extend(u32::from_str_radix(str::from_utf8(word).ok()?, 16).ok()?.to_ne_bytes());
    }
    let address = <[u8; 4]>::try_from(&bytes[..])
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from));
    Some((address.ok()?.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn listening_sockets_are_read_from_the_kernel() {
        let read = || read_listening_ports(Path::new("/proc/self")).unwrap();
        for host in ["127.0.0.1:0", "[::ffff:127.0.0.2]:0"] {
            let listener = TcpListener::bind(host).unwrap();
            let port = listener.local_addr().unwrap().port();
            assert_eq!(read().find(port, Transport::Tcp), Some(Exposure::LoopbackOnly));
        }
        let socket = (20_000..30_000).find_map(|port| UdpSocket::bind(("127.0.0.1", port)).ok());
        let port = socket.as_ref().unwrap().local_addr().unwrap().port();
        assert_eq!(read().find(port, Transport::Udp), Some(Exposure::LoopbackOnly));
    }
}
