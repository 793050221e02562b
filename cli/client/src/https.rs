//! Blocking HTTPS client, with one request per connection or a keep-alive session.
//!
//! The CLI and local clusters use it for API requests, readiness checks and CA discovery.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::Value;

mod ca_discovery;
mod session;
mod verifier;

pub use ca_discovery::cluster_authority;
pub use session::{AbortHandle, Events, Session};

/// An emulated machine can take seconds to respond while it boots.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Size limit for a response.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;

/// A server address and its TLS configuration.
#[derive(Clone, Debug)]
pub struct HttpsClient {
    address: SocketAddr,
    name: ServerName<'static>,
    config: Arc<ClientConfig>,
}

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct HttpResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The body, without its transfer coding.
    pub body: Vec<u8>,
}

impl HttpResponse {
    /// Parses the body as JSON. A non-2xx status is an error that includes the body, which is usually a Status object.
    pub fn json(&self) -> anyhow::Result<Value> {
        let text = String::from_utf8_lossy(&self.body);
        ensure!((200..300).contains(&self.status), "HTTP {}: {}", self.status, text.trim());
        Ok(serde_json::from_slice(&self.body)?)
    }
}

impl HttpsClient {
    /// Creates a client for the server at `address`, whose certificate must be valid for `name` and signed by `ca_pem`.
    pub fn new(address: SocketAddr, name: &str, ca_pem: &str) -> anyhow::Result<Self> {
        let config = builder()?
            .dangerous()
            .with_custom_certificate_verifier(verifier::trust(roots(ca_pem)?)?)
            .with_no_client_auth();
        Self::with_config(address, name, config)
    }

    /// Creates a client that verifies the server and authenticates with a client certificate.
    pub fn with_client(
        address: SocketAddr,
        name: &str,
        ca_pem: &str,
        certificate_pem: &str,
        key_pem: &str,
    ) -> anyhow::Result<Self> {
        let chain = CertificateDer::pem_slice_iter(certificate_pem.as_bytes())
            .collect::<Result<Vec<_>, _>>()?;
        let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes())?;
        let config = builder()?
            .dangerous()
            .with_custom_certificate_verifier(verifier::trust(roots(ca_pem)?)?)
            .with_client_auth_cert(chain, key)?;
        Self::with_config(address, name, config)
    }

    /// Creates a client with a custom TLS configuration.
    pub fn with_config(
        address: SocketAddr,
        name: &str,
        config: ClientConfig,
    ) -> anyhow::Result<Self> {
        let name = ServerName::try_from(name.to_owned()).context("invalid TLS server name")?;
        Ok(Self { address, name, config: Arc::new(config) })
    }

    /// Sends a GET request for `path`.
    pub fn get(&self, path: &str) -> anyhow::Result<HttpResponse> {
        let (_, answer) = self.exchange(path)?;
        Ok(answer)
    }

    /// Sends a GET request for `path`, and also returns the server's certificate.
    fn exchange(&self, path: &str) -> anyhow::Result<(CertificateDer<'static>, HttpResponse)> {
        self.exchange_in_time(path).map_err(|error| {
            // The kernel reports a socket timeout as EAGAIN (socket(7), SO_RCVTIMEO), which would confuse users.
            let kind = error.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
            if kind == Some(std::io::ErrorKind::WouldBlock) {
                anyhow::anyhow!("no response within {RESPONSE_TIMEOUT:?}")
            } else {
                error
            }
        })
    }

    fn exchange_in_time(
        &self,
        path: &str,
    ) -> anyhow::Result<(CertificateDer<'static>, HttpResponse)> {
        let socket = TcpStream::connect_timeout(&self.address, RESPONSE_TIMEOUT)?;
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        socket.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        let connection = ClientConnection::new(Arc::clone(&self.config), self.name.clone())?;
        let mut stream = StreamOwned::new(connection, socket);
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nHost: {}\r\nAccept: application/json\r\nConnection: close\r\n\r\n",
            self.address
        )?;
        let mut bytes = Vec::new();
        match std::io::Read::by_ref(&mut stream).take(RESPONSE_BYTES_MAX).read_to_end(&mut bytes) {
            // A missing TLS close_notify is tolerated, because the body length is checked below.
            Err(error) if error.kind() != std::io::ErrorKind::UnexpectedEof => {
                return Err(error.into());
            }
            _ => {}
        }
        let shown = stream
            .conn
            .peer_certificates()
            .and_then(<[_]>::first)
            .context("the server presented no certificate")?;
        Ok((shown.clone().into_owned(), parse(&bytes)?))
    }
}

fn builder() -> anyhow::Result<rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier>> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    Ok(ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?)
}

fn roots(ca_pem: &str) -> anyhow::Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca_pem.as_bytes()) {
        roots.add(certificate?)?;
    }
    ensure!(!roots.is_empty(), "the CA bundle contains no certificate");
    Ok(roots)
}

/// Parses an HTTP/1.1 response (RFC 9112) that is delimited by Content-Length, chunked encoding or EOF.
fn parse(bytes: &[u8]) -> anyhow::Result<HttpResponse> {
    let split =
        bytes.windows(4).position(|window| window == b"\r\n\r\n").context("no HTTP response")?;
    let (head, body) = bytes.split_at(split);
    let body = body.get(4..).unwrap_or_default();
    let head = std::str::from_utf8(head)?;
    let mut lines = head.split("\r\n");
    let status =
        lines.next().and_then(|line| line.split(' ').nth(1)).context("no status line")?.parse()?;
    let header = |name: &str| {
        lines.clone().filter_map(|line| line.split_once(':')).find_map(|(key, value)| {
            key.eq_ignore_ascii_case(name).then(|| value.trim().to_ascii_lowercase())
        })
    };
    let body = if header("transfer-encoding").is_some_and(|coding| coding.contains("chunked")) {
        unchunk(body)?
    } else if let Some(length) = header("content-length") {
        body.get(..length.parse()?).context("the HTTP response is truncated")?.to_vec()
    } else {
        body.to_vec()
    };
    Ok(HttpResponse { status, body })
}

fn unchunk(mut bytes: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let end = bytes
            .windows(2)
            .position(|window| window == b"\r\n")
            .context("an HTTP chunk has no size line")?;
        let line = std::str::from_utf8(bytes.get(..end).unwrap_or_default())?;
        let size = usize::from_str_radix(line.split(';').next().unwrap_or_default().trim(), 16)?;
        let start = end + 2;
        if size == 0 {
            return Ok(body);
        }
        let Some(chunk) = bytes.get(start..start.saturating_add(size)) else {
            bail!("an HTTP chunk is truncated")
        };
        body.extend_from_slice(chunk);
        bytes = bytes.get(start + size + 2..).context("an HTTP chunk is not terminated")?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts a server that sends these responses in order on one connection.
    pub(super) fn served(answers: &[&str]) -> HttpsClient {
        let key = rcgen::KeyPair::generate().expect("key");
        let params = rcgen::CertificateParams::new(vec!["127.0.0.1".to_owned()]).expect("params");
        let certificate = params.self_signed(&key).expect("certificate");
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_no_client_auth()
            .with_single_cert(
                vec![certificate.der().clone()],
                PrivateKeyDer::from_pem_slice(key.serialize_pem().as_bytes()).expect("key"),
            )
            .expect("config");
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("listen");
        let address = listener.local_addr().expect("address");
        let answers: Vec<String> = answers.iter().map(|&answer| answer.to_owned()).collect();
        std::thread::spawn(move || {
            let (socket, _) = listener.accept().expect("accept");
            let connection =
                rustls::ServerConnection::new(Arc::new(config)).expect("a TLS connection");
            let mut stream = StreamOwned::new(connection, socket);
            for answer in answers {
                let mut request = vec![0; 4096];
                assert!(stream.read(&mut request).expect("a request") > 0);
                stream.write_all(answer.as_bytes()).expect("answer");
                stream.flush().expect("answer");
            }
        });
        HttpsClient::new(address, "127.0.0.1", &certificate.pem()).expect("client")
    }

    #[test]
    fn body_is_delimited_by_length_chunks_or_eof() {
        for response in [
            "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi and more",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\nh\r\n1;x=y\r\ni\r\n0\r\n\r\n",
            "HTTP/1.1 200 OK\r\n\r\nhi",
        ] {
            let answer = parse(response.as_bytes()).expect(response);
            assert_eq!((answer.status, answer.body.as_slice()), (200, &b"hi"[..]), "{response}");
        }
    }

    #[test]
    fn truncated_response_is_an_error() {
        for response in [
            "",
            "HTTP/1.1 200 OK\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nhi",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhi",
        ] {
            assert!(parse(response.as_bytes()).is_err(), "{response:?}");
        }
    }
}
