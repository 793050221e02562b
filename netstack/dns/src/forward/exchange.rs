//! One question to one server: by UDP, and by TCP if the answer is cut.
//!
//! Each has a socket of its own, so a forger has to guess the port beside the id (RFC 5452); and the kernel tells at once when nothing
//! listens there. What does not repeat the question is not heard. The caller limits the time.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use hickory_resolver::proto::op::{Header, Message, MessageType, Query, ResponseCode};
use hickory_resolver::proto::serialize::binary::{BinDecodable as _, BinDecoder};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::Semaphore;

use super::CacheKey;
use super::cache::CachedResponse;
use crate::wire;

/// Some servers send more than they were told to.
const DATAGRAM_BYTES_MAX: usize = 4096;
/// Answers by TCP are rare, and each may have 64 KiB.
static STREAMS: Semaphore = Semaphore::const_new(16);

/// `recursive`: whether the server is to ask others.
pub(super) async fn ask(
    server: SocketAddr,
    key: &CacheKey,
    recursive: bool,
) -> io::Result<CachedResponse> {
    let mut question = Message::query();
    question.queries.push(Query::query(key.name.clone(), key.kind));
    question.metadata.recursion_desired = recursive;
    question.metadata.authentic_data = true;
    question.metadata.checking_disabled = key.signatures.1;
    question.edns = Some(wire::edns(key.signatures.0));
    let (mut header, mut answer) = by_datagram(server, &question).await?;
    if header.metadata.response_code == ResponseCode::FormErr {
        // It is older than EDNS (RFC 6891, 7).
        question.edns = None;
        (header, answer) = by_datagram(server, &question).await?;
    }
    if header.metadata.truncation {
        // One that refuses the connection has answered all the same.
        answer = by_stream(server, &question).await.unwrap_or_default();
    }
    Ok(Message::from_vec(&answer).map(|it| CachedResponse::new(&answer, &it)).unwrap_or_default())
}

async fn by_datagram(server: SocketAddr, question: &Message) -> io::Result<(Header, Vec<u8>)> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(&question.to_vec().map_err(io::Error::other)?).await?;
    let mut answer = Vec::with_capacity(DATAGRAM_BYTES_MAX);
    loop {
        answer.clear();
        socket.recv_buf(&mut answer).await?;
        if let Some(header) = answers(&answer, question) {
            return Ok((header, answer));
        }
    }
}

async fn by_stream(server: SocketAddr, question: &Message) -> io::Result<Vec<u8>> {
    let _turn = STREAMS.acquire().await.map_err(io::Error::other)?;
    let bytes = question.to_vec().map_err(io::Error::other)?;
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&[&(bytes.len() as u16).to_be_bytes(), bytes.as_slice()].concat()).await?;
    let mut answer = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut answer).await?;
    answers(&answer, question).ok_or(io::ErrorKind::InvalidData)?;
    Ok(answer)
}

/// The header of a message that is the answer to this question.
fn answers(message: &[u8], question: &Message) -> Option<Header> {
    let mut decoder = BinDecoder::new(message);
    let header = Header::read(&mut decoder).ok()?;
    let is_repeated = match (header.counts.queries, header.metadata.response_code) {
        (0, ResponseCode::NoError | ResponseCode::NXDomain) => false,
        // Who refuses need not have read it.
        (0, _) => true,
        _ => Query::read(&mut decoder).ok().as_ref() == question.queries.first(),
    };
    let is_response = header.metadata.message_type == MessageType::Response;
    (is_response && is_repeated && header.metadata.id == question.metadata.id).then_some(header)
}
