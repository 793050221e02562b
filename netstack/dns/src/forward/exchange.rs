//! A single DNS exchange with an upstream: over UDP, then over TCP if the response is truncated.
//!
//! Each exchange uses its own socket, so an attacker must guess the port as well as the ID (RFC 5452), and a closed
//! port fails immediately. Responses that do not match the query are ignored. The caller applies the timeout.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::LazyLock;

use hickory_resolver::proto::op::{Header, Message, MessageType, Query, ResponseCode};
use hickory_resolver::proto::serialize::binary::{BinDecodable as _, BinDecoder};
use podium_limits::sizing;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::Semaphore;

use super::CacheKey;
use super::cache::CachedResponse;
use crate::wire;

/// The receive buffer size. It is generous because some servers exceed the advertised UDP payload size.
const DATAGRAM_BYTES_MAX: usize = 4096;
/// Limits concurrent TCP exchanges, which are rare and may need 64 KiB each.
static STREAMS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(sizing::DNS_UPSTREAM_CONNECTIONS.get()));

/// Sends one query. `recursive` sets the RD flag.
pub(super) async fn send_query(
    server: SocketAddr,
    key: &CacheKey,
    recursive: bool,
) -> io::Result<CachedResponse> {
    let mut query = Message::query();
    query.queries.push(Query::query(key.name.clone(), key.kind));
    query.metadata.recursion_desired = recursive;
    query.metadata.authentic_data = true;
    query.metadata.checking_disabled = key.dnssec.checking_disabled;
    query.edns = Some(wire::edns(key.dnssec.dnssec_ok));
    let (mut header, mut response) = over_udp(server, &query).await?;
    if header.metadata.response_code == ResponseCode::FormErr {
        // The server does not support EDNS (RFC 6891, 7).
        query.edns = None;
        (header, response) = over_udp(server, &query).await?;
    }
    if header.metadata.truncation {
        // A server that refuses TCP still counts as responsive.
        response = over_tcp(server, &query).await.unwrap_or_default();
    }
    // A response that does not parse counts as SERVFAIL, which is the default.
    Ok(Message::from_vec(&response)
        .map(|message| CachedResponse::new(&response, &message))
        .unwrap_or_default())
}

async fn over_udp(server: SocketAddr, query: &Message) -> io::Result<(Header, Vec<u8>)> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(&query.to_vec().map_err(io::Error::other)?).await?;
    let mut response = Vec::with_capacity(DATAGRAM_BYTES_MAX);
    loop {
        response.clear();
        socket.recv_buf(&mut response).await?;
        if let Some(header) = matching_header(&response, query) {
            return Ok((header, response));
        }
    }
}

async fn over_tcp(server: SocketAddr, query: &Message) -> io::Result<Vec<u8>> {
    let _permit = STREAMS.acquire().await.map_err(io::Error::other)?;
    let bytes = query.to_vec().map_err(io::Error::other)?;
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&[&(bytes.len() as u16).to_be_bytes(), bytes.as_slice()].concat()).await?;
    let mut response = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut response).await?;
    matching_header(&response, query).ok_or(io::ErrorKind::InvalidData)?;
    Ok(response)
}

/// Returns the header if the message is the response to this query.
fn matching_header(message: &[u8], query: &Message) -> Option<Header> {
    let mut decoder = BinDecoder::new(message);
    let header = Header::read(&mut decoder).ok()?;
    let repeats_question = match (header.counts.queries, header.metadata.response_code) {
        (0, ResponseCode::NoError | ResponseCode::NXDomain) => false,
        // An error response may omit the question section.
        (0, _) => true,
        _ => Query::read(&mut decoder).ok().as_ref() == query.queries.first(),
    };
    let is_response = header.metadata.message_type == MessageType::Response;
    (is_response && repeats_question && header.metadata.id == query.metadata.id).then_some(header)
}
