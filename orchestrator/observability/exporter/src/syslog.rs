//! Syslog exporter (RFC 5424) over TLS (RFC 5425), TCP with the same framing (RFC 6587), or UDP (RFC 5426).
//!
//! Syslog has no acknowledgements. Each batch therefore uses its own connection, and counts as delivered when the
//! receiver has read to the end and closed its side. Over UDP it counts as delivered unless the receiving host reports
//! the port unreachable.

use std::io::{self, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket, lookup_host};
use tokio::time::sleep;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::Exporter;
use crate::config::{Receiver, ResolvedEndpoint};
use crate::delivery::DeliveryError;
use crate::reader::{Batch, Container, Kind, Source};

/// The structured data ID. It uses the enterprise number reserved by RFC 5612, since Podium has none.
const STRUCTURED_DATA_ID: &str = "k8s@32473";
/// The datagram size that every receiver should accept (RFC 5426).
const DATAGRAM_BYTES: usize = 2048;
/// Datagrams sent between pauses. A receiver's socket buffer holds a few hundred.
const BURST: usize = 32;
/// Time to wait for an ICMP port unreachable error.
const ICMP_WAIT: Duration = Duration::from_millis(100);

/// The syslog client for one receiver.
pub(crate) struct Syslog<'a> {
    exporter: &'a Exporter,
    receiver: &'a Receiver,
    /// The TLS configuration, kept for session resumption so that only the first handshake is a full one.
    tls: Option<Arc<ClientConfig>>,
}

impl<'a> Syslog<'a> {
    pub(crate) fn new(exporter: &'a Exporter, receiver: &'a Receiver) -> Self {
        Self { exporter, receiver, tls: None }
    }

    /// Sends the frames produced by [`messages`].
    pub(crate) async fn send(&mut self, frames: &[u8]) -> Result<(), DeliveryError> {
        let resolved = self.receiver.resolve(self.exporter)?;
        if resolved.url.scheme() == "tls" && self.tls.is_none() {
            self.tls = Some(self.receiver.tls(self.exporter)?);
        }
        let result = self.send_to(&resolved, frames).await;
        result.map_err(|source| DeliveryError::Syslog {
            endpoint: self.receiver.endpoint.clone(),
            source,
        })
    }

    async fn send_to(&self, resolved: &ResolvedEndpoint, frames: &[u8]) -> io::Result<()> {
        let port = resolved.url.port().unwrap_or_default();
        let addresses: Vec<SocketAddr> = match resolved.address {
            Some(address) => vec![(address, port).into()],
            None => lookup_host((resolved.host.as_str(), port)).await?.collect(),
        };
        if resolved.url.scheme() == "udp" {
            return send_datagrams(*addresses.first().ok_or(io::ErrorKind::NotFound)?, frames)
                .await;
        }
        let stream = TcpStream::connect(addresses.as_slice()).await?;
        let Some(tls) = &self.tls else { return send_stream(stream, frames).await };
        let name = ServerName::try_from(resolved.host.clone()).map_err(io::Error::other)?;
        send_stream(TlsConnector::from(Arc::clone(tls)).connect(name, stream).await?, frames).await
    }
}

/// Writes the frames and waits for a clean close. A receiver that closes before reading everything resets the
/// connection.
async fn send_stream(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    frames: &[u8],
) -> io::Result<()> {
    stream.write_all(frames).await?;
    stream.shutdown().await?;
    match stream.read_u8().await {
        // Also covers a TLS close without close_notify, which is common.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
        Err(error) => Err(error),
        Ok(_) => Err(io::Error::other(
            "the endpoint sent a response, which syslog receivers never do; check the address and protocol",
        )),
    }
}

async fn send_datagrams(address: SocketAddr, mut frames: &[u8]) -> io::Result<()> {
    let any =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(address).await?;
    for (number, message) in (1..).zip(std::iter::from_fn(|| unframe(&mut frames))) {
        socket.send(&message.as_bytes()[..message.floor_char_boundary(DATAGRAM_BYTES)]).await?;
        if number % BURST == 0 {
            sleep(Duration::from_millis(1)).await;
        }
    }
    sleep(ICMP_WAIT).await;
    socket.take_error()?.map_or(Ok(()), Err)
}

fn unframe<'a>(frames: &mut &'a [u8]) -> Option<&'a str> {
    let (length, rest) = frames.split_at(frames.iter().position(|byte| *byte == b' ')?);
    let length = str::from_utf8(length).ok()?.parse().ok()?;
    let (message, rest) = rest[1..].split_at_checked(length)?;
    *frames = rest;
    str::from_utf8(message).ok()
}

/// Encodes one length-prefixed message per line, so that pod output cannot inject another message.
#[allow(clippy::arithmetic_side_effects, reason = "facility and severity are small constants")]
pub(crate) fn messages(exporter: &Exporter, batch: &Batch) -> Vec<u8> {
    let mut frames = Vec::new();
    for (source, lines) in &batch.sources {
        // The facilities are kernel (0), daemon (3) and user (1), and a program name has at most 48 characters.
        // Kubernetes names contain no characters that need escaping.
        let (facility, program, data) = match source {
            Source::Machine("kernel") => (0, "kernel", "-".to_owned()),
            Source::Machine(program) => (3, *program, "-".to_owned()),
            Source::Container(Container { namespace, pod, uid, name, .. }) => {
                let data = format!(
                    r#"[{STRUCTURED_DATA_ID} namespace="{namespace}" pod="{pod}" uid="{uid}" container="{name}"]"#
                );
                (1, &name[..name.floor_char_boundary(48)], data)
            }
        };
        for line in lines {
            let (severity, id) = match line.kind {
                Kind::Stdout => (6, "stdout"),
                Kind::Stderr => (3, "stderr"),
                Kind::Error => (3, "-"),
                Kind::Warning => (4, "-"),
                Kind::Info | Kind::Unknown => (6, "-"),
                Kind::Debug => (7, "-"),
            };
            let priority = facility * 8 + severity;
            let host = &exporter.node;
            let message = format!(
                "<{priority}>1 {:.6} {host} {program} - {id} {data} {}",
                line.time, line.text
            );
            // Writing to memory does not fail.
            let _ = write!(frames, "{} {message}", message.len());
        }
    }
    frames
}
