//! The nf_tables netlink socket: commits transactions and dumps kernel state.

use std::io;

use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_NETFILTER};

use super::message::{Batch, received};

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
/// The maximum size of one reply datagram.
const RECEIVE_BYTES: usize = 64 * 1024;

/// A failed nf_tables request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NftError {
    #[error("cannot communicate with nf_tables")]
    Io(#[source] io::Error),
    #[error("nf_tables rejected message {message} of a transaction")]
    Rejected {
        message: u32,
        #[source]
        source: io::Error,
    },
}

/// A connection to nf_tables of the network namespace in which it was opened.
#[derive(Debug)]
pub(crate) struct NftSocket(Socket);

impl NftSocket {
    pub(crate) fn open() -> Result<Self, NftError> {
        let mut socket = Socket::new(NETLINK_NETFILTER).map_err(NftError::Io)?;
        socket.bind_auto().map_err(NftError::Io)?;
        // A transaction is one datagram, and thousands of Services exceed the default buffer. Without the privilege to
        // enlarge it, an oversized transaction fails when it is sent.
        let _ = nix::sys::socket::setsockopt(
            &socket,
            nix::sys::socket::sockopt::SndBufForce,
            &(128 << 20),
        );
        // Errors would otherwise echo the whole request, and many of them would overflow the buffer.
        socket.set_cap_ack(true).map_err(NftError::Io)?;
        Ok(Self(socket))
    }

    /// Applies a transaction atomically.
    pub(crate) fn commit(&self, batch: Batch) -> Result<(), NftError> {
        if batch.is_empty() {
            return Ok(());
        }
        let (bytes, last) = batch.finish();
        self.send(&bytes)?;
        let mut first_error = None;
        loop {
            let datagram = self.receive()?;
            for message in received(&datagram).filter(|message| message.kind == NLMSG_ERROR) {
                let code = message.error_code();
                if code != 0 && first_error.is_none() {
                    let source = io::Error::from_raw_os_error(-code);
                    first_error = Some(NftError::Rejected { message: message.sequence, source });
                }
                // Sequence 1 is the batch itself. No further reply need follow its error.
                if message.sequence == last || (message.sequence == 1 && code != 0) {
                    return first_error.map_or(Ok(()), Err);
                }
            }
        }
    }

    /// Returns the payloads (after the nfgenmsg) of a dump. A missing object yields an empty dump.
    pub(crate) fn dump(&self, request: &[u8]) -> Result<Vec<Vec<u8>>, NftError> {
        let mut payloads = Vec::new();
        self.dump_each(request, |payload| payloads.push(payload.to_vec()))?;
        Ok(payloads)
    }

    /// Sends a dump request and calls `visit` with the attributes of each reply, without holding the whole dump in
    /// memory. A missing table or set counts as empty.
    pub(crate) fn dump_each(
        &self,
        request: &[u8],
        mut visit: impl FnMut(&[u8]),
    ) -> Result<(), NftError> {
        self.send(request)?;
        loop {
            let datagram = self.receive()?;
            for message in received(&datagram) {
                match message.kind {
                    NLMSG_DONE => return Ok(()),
                    NLMSG_ERROR => {
                        let error = io::Error::from_raw_os_error(-message.error_code());
                        return if error.kind() == io::ErrorKind::NotFound {
                            Ok(())
                        } else {
                            Err(NftError::Io(error))
                        };
                    }
                    // Skip the 4-byte `nfgenmsg` header.
                    _ => visit(message.payload.get(4..).unwrap_or_default()),
                }
            }
        }
    }

    /// Sends one request outside a transaction. The request must set [`ACK`](super::message::ACK).
    pub(crate) fn execute(&self, request: &[u8]) -> Result<(), NftError> {
        self.send(request)?;
        loop {
            let datagram = self.receive()?;
            if let Some(reply) = received(&datagram).find(|message| message.kind == NLMSG_ERROR) {
                return match reply.error_code() {
                    0 => Ok(()),
                    code => Err(NftError::Io(io::Error::from_raw_os_error(-code))),
                };
            }
        }
    }

    /// Sends a request after discarding leftover replies. A failed request may produce more errors than were read or
    /// fit in the buffer, and they would be mistaken for the next reply.
    fn send(&self, request: &[u8]) -> Result<(), NftError> {
        let nonblocking = nix::sys::socket::MsgFlags::MSG_DONTWAIT.bits();
        while self.0.recv(&mut Vec::<u8>::new(), nonblocking).is_ok() {}
        self.0.send_to(request, &SocketAddr::new(0, 0), 0).map(drop).map_err(NftError::Io)
    }

    fn receive(&self) -> Result<Vec<u8>, NftError> {
        let mut buffer = Vec::with_capacity(RECEIVE_BYTES);
        self.0.recv(&mut buffer, 0).map_err(NftError::Io)?;
        Ok(buffer)
    }
}
