//! Loopback stand-ins for a nameserver, a web server, an HTTP proxy and Docker Hub.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;

use podium_local_cluster::cluster::GATEWAY;
use podium_local_cluster::registry::{Registry, content};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

pub(super) const HUB: &str = "registry-1.docker.io";
/// Many TCP windows.
pub(super) const BODY_BYTES: usize = 16 << 20;

/// Resolves `name` to `address`. No other name exists.
pub(super) fn nameserver(name: &str, address: Ipv4Addr) -> io::Result<SocketAddr> {
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    let local = socket.local_addr();
    let labels = name.split('.').flat_map(|it| [&[it.len() as u8], it.as_bytes()].concat());
    let known: Vec<u8> = labels.collect();
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((_, client)) = socket.recv_from(&mut query) {
            let end = 12 + query[12..].iter().position(|byte| *byte == 0).expect("a name");
            let exists = query[12..end].eq_ignore_ascii_case(&known);
            let has_record = exists && query[end + 2] == 1;
            let code = if exists { 0x80 } else { 0x83 };
            let header = [0x81, code, 0, 1, 0, has_record.into(), 0, 0, 0, 0];
            let mut response = [&query[..2], &header, &query[12..end + 5]].concat();
            if has_record {
                response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4]);
                response.extend(address.octets());
            }
            let _ = socket.send_to(&response, client);
        }
    });
    local
}

/// Responds to every request with [`BODY_BYTES`].
pub(super) fn web() -> io::Result<SocketAddr> {
    serve(|_, mut client| {
        client.write_all(b"HTTP/1.0 200 OK\r\n\r\n")?;
        client.write_all(&vec![b'x'; BODY_BYTES])
    })
}

/// Tunnels CONNECT requests for [`HUB`] to `hub`, and denies all others.
pub(super) fn proxy(hub: SocketAddr) -> io::Result<SocketAddr> {
    serve(move |request, mut client| {
        if !request.starts_with(&format!("CONNECT {HUB}:443 ")) {
            return client.write_all(b"HTTP/1.1 403 Forbidden\r\n\r\n");
        }
        let server = TcpStream::connect(hub)?;
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
        let copy = |mut from: &TcpStream, mut to: &TcpStream| {
            let _ = io::copy(&mut from, &mut to);
            to.shutdown(Shutdown::Write)
        };
        std::thread::scope(|scope| {
            scope.spawn(|| copy(&client, &server));
            copy(&server, &client)
        })
    })
}

/// A registry with a certificate for [`HUB`] and the image `only-on-hub`. Its CA is `ca.crt` in `directory`.
pub(super) fn hub(cache: &Path, directory: &Path) -> anyhow::Result<Registry> {
    let (ca_key, key) = (KeyPair::generate()?, KeyPair::generate()?);
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.distinguished_name.push(DnType::CommonName, "stand-in CA");
    std::fs::write(directory.join("ca.crt"), ca.self_signed(&ca_key)?.pem())?;
    let certificate = CertificateParams::new([HUB, "127.0.0.1"].map(str::to_owned))?
        .signed_by(&key, &Issuer::new(ca, &ca_key))?;
    std::fs::write(directory.join("registry.crt"), certificate.pem())?;
    std::fs::write(directory.join("registry.key"), key.serialize_pem())?;
    let registry = Registry::start(cache, directory, GATEWAY)?;
    registry.push(&content::labelled(cache, "library/only-on-hub", "hub")?)?;
    Ok(registry)
}

fn serve(
    handle: impl Fn(&str, TcpStream) -> io::Result<()> + Copy + Send + 'static,
) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            std::thread::spawn(move || {
                let lines = BufReader::new(&client).lines().map_while(Result::ok);
                let head: String = lines.take_while(|line| !line.is_empty()).collect();
                handle(&head, client)
            });
        }
    });
    address
}
