//! DNS over UDP. Local names and cache hits are answered inline, with two system calls for all queries that are
//! waiting. Only forwarded queries spawn a task.

use std::array;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;

use nix::sys::socket::{MsgFlags, MultiHeaders, SockaddrStorage, recvmmsg};
use rustix::net::{MMsgHdr, SendAncillaryBuffer, SendFlags, SocketAddrAny, sendmmsg};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use crate::resolver::{DnsResolver, QueryBuffers, Resolution};
use crate::wire::{DATAGRAM_BYTES, Transport};

/// The maximum number of datagrams per system call.
const BATCH: usize = 16;

type Datagrams = [Vec<u8>; BATCH];

/// Receives and answers queries in batches, until the socket fails.
pub(crate) async fn serve(socket: Arc<UdpSocket>, resolver: DnsResolver) -> io::Result<()> {
    let mut queries: Datagrams = array::from_fn(|_| vec![0; DATAGRAM_BYTES.into()]);
    let mut buffers: [QueryBuffers; BATCH] = Default::default();
    socket.writable().await?;
    loop {
        let received =
            socket.async_io(Interest::READABLE, || receive(&socket, &mut queries)).await?;
        let mut responses = Vec::with_capacity(received.len());
        for (((length, client), query), buffers) in
            received.into_iter().zip(&queries).zip(&mut buffers)
        {
            let Some(client) = client else { continue };
            match resolver.answer(&query[..length], (client.ip(), Transport::Udp), buffers) {
                Resolution::Answered => {
                    responses.push((client.into(), [IoSlice::new(&buffers.out)]));
                }
                Resolution::Deferred(deferred) => {
                    // Hold a weak reference, so that the address is released as soon as the server stops.
                    let socket = Arc::downgrade(&socket);
                    tokio::spawn(async move {
                        if let Some((answer, socket)) =
                            deferred.answer().await.zip(socket.upgrade())
                        {
                            let _ = socket.try_send_to(&answer, client);
                        }
                    });
                }
                Resolution::Ignored => {}
            }
        }
        send(&socket, &responses);
    }
}

/// Receives the waiting datagrams, and returns the length and sender of each.
fn receive(
    socket: &UdpSocket,
    datagrams: &mut Datagrams,
) -> io::Result<Vec<(usize, Option<SocketAddr>)>> {
    let mut headers = MultiHeaders::<SockaddrStorage>::preallocate(BATCH, None);
    let mut slices = datagrams.each_mut().map(|datagram| [IoSliceMut::new(datagram)]);
    let sender = |address: SockaddrStorage| match address.as_sockaddr_in() {
        Some(address) => Some(SocketAddr::from(*address)),
        None => address.as_sockaddr_in6().map(|address| SocketAddr::from(*address)),
    };
    let messages =
        recvmmsg(socket.as_raw_fd(), &mut headers, &mut slices, MsgFlags::MSG_DONTWAIT, None)?;
    Ok(messages.map(|message| (message.bytes, message.address.and_then(sender))).collect())
}

/// Sends responses. One that fails or would block is dropped, so that one client cannot affect the others.
fn send(socket: &UdpSocket, responses: &[(SocketAddrAny, [IoSlice<'_>; 1])]) {
    let mut controls: [SendAncillaryBuffer<'_, '_, '_>; BATCH] = Default::default();
    let messages = responses.iter().zip(&mut controls);
    let mut messages: Vec<_> = messages
        .map(|((client, data), control)| MMsgHdr::new_with_addr(client, data, control))
        .collect();
    let mut done = 0;
    while done < messages.len() {
        done += sendmmsg(socket, &mut messages[done..], SendFlags::DONTWAIT).unwrap_or(0).max(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn batch_continues_after_a_datagram_that_cannot_be_sent() -> io::Result<()> {
        let socket = UdpSocket::bind("127.0.0.1:0").await?;
        let own = socket.local_addr()?;
        let batch = [(own, "a"), (SocketAddr::new(own.ip(), 0), "invalid port"), (own, "bc")];
        send(&socket, &batch.map(|(to, text)| (to.into(), [IoSlice::new(text.as_bytes())])));
        let (mut datagrams, mut received) = (array::from_fn(|_| vec![0; 16]), Vec::new());
        while received.len() < 2 {
            received.extend(
                socket.async_io(Interest::READABLE, || receive(&socket, &mut datagrams)).await?,
            );
        }
        received.sort_unstable();
        assert_eq!(received, [(1, Some(own)), (2, Some(own))]);
        Ok(())
    }
}
