//! Mutual TLS 1.3 with raw public keys (RFC 7250).
//!
//! Any key is accepted: TLS proves possession, and each protocol does its own authorization. Resumption is disabled, so
//! every connection presents its keys.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use podium_bootstrap::Fingerprint;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage};
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme,
};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use crate::identity::NodeKey;

/// A connection's ALPN protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Discovery and bootstrap between machines that share the token.
    Meet,
    /// Raft traffic between members.
    Store,
    /// Messages between a node and a voter.
    Node,
    /// Pod streams between a voter and the pod's node.
    Streams,
    /// Node heartbeats to a voter, kept separate so that other traffic cannot delay them.
    Beat,
    /// Transfer of an OS image between two nodes' boot slots.
    Image,
    /// Replication of a node's own and kernel logs to another node.
    Record,
    /// Maintenance of a machine that cannot start as a node yet.
    Setup,
    /// Multiplexes all of a worker's [`Protocol::Node`] and [`Protocol::Beat`] sessions to a voter. An older voter
    /// negotiates a plain node session instead.
    Mux,
}

impl Protocol {
    pub(crate) fn carries_heartbeats(self) -> bool {
        matches!(self, Self::Beat | Self::Mux)
    }

    /// Whether a failed session fails a user's command. The clients of the other protocols retry or fail over.
    #[must_use]
    pub fn carries_user_requests(self) -> bool {
        self == Self::Streams
    }

    /// In the server's order of preference.
    const ALL: [Self; 9] = [
        Self::Mux,
        Self::Meet,
        Self::Store,
        Self::Node,
        Self::Streams,
        Self::Beat,
        Self::Image,
        Self::Record,
        Self::Setup,
    ];

    fn name(self) -> &'static [u8] {
        match self {
            Self::Meet => b"podium-meet/1",
            Self::Store => b"podium-store/1",
            Self::Node => b"podium-node/1",
            Self::Streams => b"podium-streams/1",
            Self::Beat => b"podium-beat/1",
            Self::Image => b"podium-image/1",
            Self::Record => b"podium-record/1",
            Self::Setup => b"podium-setup/1",
            Self::Mux => b"podium-trunk/1",
        }
    }

    fn from_alpn(name: Option<&[u8]>) -> Option<Self> {
        Self::ALL.into_iter().find(|protocol| name == Some(protocol.name()))
    }
}

/// A connection whose other end has proven its key.
#[derive(Debug)]
pub(crate) struct AuthenticatedStream {
    pub(crate) stream: TlsStream<TcpStream>,
    pub(crate) protocol: Protocol,
    /// The other end's key (SubjectPublicKeyInfo, DER).
    pub(crate) key: Vec<u8>,
    pub(crate) fingerprint: Fingerprint,
    pub(crate) remote: SocketAddr,
    /// TLS exporter value, known only to the two ends.
    pub(crate) exported: [u8; 32],
}

/// An authenticated connection for a protocol implemented outside this crate.
#[derive(Debug)]
pub struct Session {
    pub stream: TlsStream<TcpStream>,
    /// The peer's verified public key (SubjectPublicKeyInfo, DER).
    pub key: Vec<u8>,
    pub fingerprint: Fingerprint,
    pub remote: SocketAddr,
}

impl Session {
    /// Returns the negotiated protocol.
    #[must_use]
    pub fn protocol(&self) -> Protocol {
        // Every session has a negotiated protocol.
        Protocol::from_alpn(self.stream.get_ref().1.alpn_protocol()).unwrap_or(Protocol::Meet)
    }
}

impl From<AuthenticatedStream> for Session {
    fn from(secured: AuthenticatedStream) -> Self {
        let AuthenticatedStream { stream, key, fingerprint, remote, .. } = secured;
        Self { stream, key, fingerprint, remote }
    }
}

/// TLS client and server configuration for one identity.
#[derive(Clone)]
pub(crate) struct Tls {
    acceptor: TlsAcceptor,
    client: ClientConfig,
    peer_timeout: Duration,
}

impl Tls {
    pub(crate) fn new(key: &NodeKey, peer_timeout: Duration) -> Result<Self, rustls::Error> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let any = Arc::new(AnyKey(provider.clone()));
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(any.clone())
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(key.certified())));
        server.alpn_protocols =
            Protocol::ALL.iter().map(|protocol| protocol.name().to_vec()).collect();
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        let resolver = AlwaysResolvesClientRawPublicKeys::new(key.certified());
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(any)
            .with_client_cert_resolver(Arc::new(resolver));
        client.resumption = Resumption::disabled();
        client.enable_sni = false;
        Ok(Self { acceptor: TlsAcceptor::from(Arc::new(server)), client, peer_timeout })
    }

    /// Connects and runs the handshake. The caller must apply a timeout.
    pub(crate) async fn connect(
        &self,
        to: SocketAddr,
        protocol: Protocol,
    ) -> io::Result<AuthenticatedStream> {
        self.secure(TcpStream::connect(to).await?, to, protocol).await
    }

    /// Runs the client handshake. The caller must apply a timeout.
    pub(crate) async fn secure(
        &self,
        stream: TcpStream,
        to: SocketAddr,
        protocol: Protocol,
    ) -> io::Result<AuthenticatedStream> {
        self.tune(&stream);
        let mut client = self.client.clone();
        // An older voter has no multiplexed protocol, so offer a plain node session as the fallback.
        let offered = [Some(protocol), (protocol == Protocol::Mux).then_some(Protocol::Node)];
        client.alpn_protocols =
            offered.iter().flatten().map(|protocol| protocol.name().to_vec()).collect();
        let connector = TlsConnector::from(Arc::new(client));
        let name = ServerName::IpAddress(to.ip().into());
        let stream = connector.connect(name, stream).await?;
        let session = stream.get_ref().1;
        let negotiated = Protocol::from_alpn(session.alpn_protocol());
        let Some(protocol) = negotiated.filter(|protocol| offered.contains(&Some(*protocol)))
        else {
            return Err(io::Error::other("the peer does not support the requested protocol"));
        };
        let exported = session
            .export_keying_material([0; 32], EXPORT_LABEL, None)
            .map_err(io::Error::other)?;
        let key = peer_key(session.peer_certificates())?;
        let fingerprint = Fingerprint::from_public_key(&key);
        let stream = TlsStream::Client(stream);
        Ok(AuthenticatedStream { stream, protocol, key, fingerprint, remote: to, exported })
    }

    /// Runs the server handshake. The caller must apply a timeout.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
        remote: SocketAddr,
    ) -> io::Result<AuthenticatedStream> {
        self.tune(&stream);
        let stream = self.acceptor.accept(stream).await?;
        let session = stream.get_ref().1;
        let protocol = Protocol::from_alpn(session.alpn_protocol())
            .ok_or_else(|| io::Error::other("the peer did not negotiate an ALPN protocol"))?;
        let exported = session
            .export_keying_material([0; 32], EXPORT_LABEL, None)
            .map_err(io::Error::other)?;
        let key = peer_key(session.peer_certificates())?;
        let fingerprint = Fingerprint::from_public_key(&key);
        let stream = TlsStream::Server(stream);
        Ok(AuthenticatedStream { stream, protocol, key, fingerprint, remote, exported })
    }

    /// Sets TCP keepalive and the user timeout, so that the kernel detects a peer that has lost power.
    fn tune(&self, stream: &TcpStream) {
        let socket = SockRef::from(stream);
        let keepalive = TcpKeepalive::new()
            .with_time(self.peer_timeout)
            .with_interval(self.peer_timeout.checked_div(2).unwrap_or_default())
            .with_retries(3);
        // Failing to set these options only delays detection of a broken connection.
        let _ = socket.set_tcp_nodelay(true);
        let _ = socket.set_tcp_keepalive(&keepalive);
        #[cfg(target_os = "linux")]
        let _ = socket.set_tcp_user_timeout(Some(self.peer_timeout.saturating_mul(2)));
    }
}

/// The prefix follows RFC 5705, section 4.
const EXPORT_LABEL: &[u8] = b"EXPORTER-podium-peer-1";

fn peer_key(keys: Option<&[CertificateDer<'_>]>) -> io::Result<Vec<u8>> {
    let key = keys.and_then(<[_]>::first).map(|key| key.to_vec());
    key.ok_or_else(|| io::Error::other("the peer presented no public key"))
}

/// A verifier that accepts any key with a valid handshake signature.
#[derive(Debug)]
struct AnyKey(Arc<CryptoProvider>);

impl AnyKey {
    fn verify(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let key = SubjectPublicKeyInfoDer::from(key.as_ref());
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &key, signature, algorithms)
    }

    fn reject_tls12() -> rustls::Error {
        rustls::Error::General("TLS 1.2 is not supported".to_owned())
    }
}

impl ServerCertVerifier for AnyKey {
    fn verify_server_cert(
        &self,
        _key: &CertificateDer<'_>,
        _chain: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _key: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(Self::reject_tls12())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify(message, key, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for AnyKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _key: &CertificateDer<'_>,
        _chain: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _key: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(Self::reject_tls12())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify(message, key, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}
