//! Reads the header of the PROXY protocol, versions 1 and 2.

use std::io;
use std::net::IpAddr;

use tokio::io::{AsyncRead, AsyncReadExt as _};

const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
const LINE_BYTES_MAX: usize = 107;

/// Reads a PROXY protocol header of version 1 or 2, and nothing beyond it. Returns the client's address and the port
/// that it connected to, or `None` for the proxy's own connection.
pub(crate) async fn read(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<Option<(IpAddr, u16)>> {
    let mut start = vec![0; SIGNATURE.len()];
    stream.read_exact(&mut start).await?;
    let client = if start == SIGNATURE {
        let [command, family] = stream.read_u16().await?.to_be_bytes();
        let mut addresses = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut addresses).await?;
        let read_port =
            |offset: usize| addresses.get(offset..)?.first_chunk().copied().map(u16::from_be_bytes);
        // Version 2. The commands are LOCAL (0x20) and PROXY (0x21). The families are unspecified (0), TCP over IPv4
        // (0x11) and TCP over IPv6 (0x21). The destination port follows both addresses and the source port.
        match (command, family) {
            (0x20, _) | (0x21, 0) => return Ok(None),
            (0x21, 0x11) => {
                addresses.first_chunk::<4>().copied().map(IpAddr::from).zip(read_port(10))
            }
            (0x21, 0x21) => {
                addresses.first_chunk::<16>().copied().map(IpAddr::from).zip(read_port(34))
            }
            _ => None,
        }
    } else {
        while start.starts_with(b"PROXY ")
            && !start.ends_with(b"\r\n")
            && start.len() < LINE_BYTES_MAX
        {
            start.push(stream.read_u8().await?);
        }
        let line = str::from_utf8(&start)
            .ok()
            .and_then(|line| line.strip_suffix("\r\n"))
            .unwrap_or_default();
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["PROXY", "UNKNOWN", ..] => return Ok(None),
            ["PROXY", "TCP4" | "TCP6", source, _, _, port] => {
                source.parse().ok().zip(port.parse().ok())
            }
            _ => None,
        }
    };
    let (address, port) = client.ok_or(io::ErrorKind::InvalidData)?;
    Ok(Some((address.to_canonical(), port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn header_is_required_and_consumed_exactly() {
        let binary =
            [&SIGNATURE[..], &[0x21, 0x11, 0, 12, 192, 0, 2, 7, 192, 0, 2, 1, 4, 0, 0, 80], b"GET"]
                .concat();
        for mut stream in [&b"PROXY TCP4 192.0.2.7 192.0.2.1 1024 80\r\nGET"[..], &binary] {
            assert_eq!(read(&mut stream).await.unwrap(), Some(([192, 0, 2, 7].into(), 80)));
            assert_eq!(stream, b"GET");
        }
        assert_eq!(read(&mut &b"PROXY UNKNOWN\r\n"[..]).await.unwrap(), None);
        assert!(read(&mut &b"GET / HTTP/1.1\r\n\r\n"[..]).await.is_err());
    }
}
