//! Framing of the shim protocol: length (u32), version (u16), both little endian, then a postcard message. The length
//! excludes itself. File descriptors are sent with a frame's first byte.

use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::{Serialize, de::DeserializeOwned};
use thiserror::Error;

/// The protocol's version. The agent and the shim always come from the same OS image, because an upgrade reboots the
/// machine.
pub const VERSION: u16 = 7;

/// The maximum frame length. A container's environment may contain several ConfigMaps of 1 MiB.
pub const FRAME_BYTES_MAX: usize = 16 << 20;

/// The maximum descriptors per frame: standard input, output and error.
pub const FRAME_FDS_MAX: usize = 3;

/// An encoding or decoding error.
#[derive(Debug, Error)]
pub enum FrameError {
    #[error(
        "shim protocol version mismatch: the peer uses version {0}, but this process uses {VERSION}"
    )]
    Version(u16),
    /// The frame is longer than [`FRAME_BYTES_MAX`], or too short to hold the version number.
    #[error("invalid shim protocol frame length {0}")]
    Length(usize),
    #[error("invalid message in a shim protocol frame")]
    Message(#[source] postcard::Error),
}

/// Encodes a message as one frame.
///
/// # Errors
///
/// [`FrameError::Length`] if the message is too long to be sent.
pub fn encode<T: Serialize>(message: &T) -> Result<Vec<u8>, FrameError> {
    let mut bytes = vec![0; 4];
    bytes.extend_from_slice(&VERSION.to_le_bytes());
    let mut bytes = postcard::to_extend(message, bytes).map_err(FrameError::Message)?;
    let length = bytes.len() - 4;
    if length > FRAME_BYTES_MAX {
        return Err(FrameError::Length(length));
    }
    // In range: FRAME_BYTES_MAX fits.
    bytes[..4].copy_from_slice(&(length as u32).to_le_bytes());
    Ok(bytes)
}

/// An incremental frame decoder.
#[derive(Debug, Default)]
pub struct Decoder {
    bytes: Vec<u8>,
    fds: VecDeque<OwnedFd>,
}

impl Decoder {
    /// Adds received bytes to the decoder's buffer.
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Adds received file descriptors to the decoder's queue.
    pub fn push_fds(&mut self, fds: impl IntoIterator<Item = OwnedFd>) {
        self.fds.extend(fds);
    }

    /// Returns the next complete message, if there is one.
    ///
    /// # Errors
    ///
    /// Any error is final: the stream cannot be trusted any more and should be closed.
    pub fn next_message<T: DeserializeOwned>(&mut self) -> Result<Option<T>, FrameError> {
        let Some((length, rest)) = self.bytes.split_first_chunk::<4>() else { return Ok(None) };
        let length = u32::from_le_bytes(*length) as usize;
        if !(2..=FRAME_BYTES_MAX).contains(&length) {
            return Err(FrameError::Length(length));
        }
        let Some(frame) = rest.get(..length) else { return Ok(None) };
        let (version, body) = frame.split_first_chunk::<2>().ok_or(FrameError::Length(length))?;
        let version = u16::from_le_bytes(*version);
        if version != VERSION {
            return Err(FrameError::Version(version));
        }
        let message = postcard::from_bytes(body).map_err(FrameError::Message)?;
        self.bytes.drain(..4 + length);
        if self.bytes.is_empty() && self.bytes.capacity() > 64 << 10 {
            // Release the memory of a large frame, to keep the shim small.
            self.bytes = Vec::new();
        }
        Ok(Some(message))
    }

    /// Takes the oldest received file descriptor that has not been taken yet.
    pub fn take_fd(&mut self) -> Option<OwnedFd> {
        self.fds.pop_front()
    }

    /// Reads once from `socket`. `Ok(0)` is end-of-stream. A non-blocking socket may return `WouldBlock`.
    pub fn receive(&mut self, socket: impl AsFd) -> io::Result<usize> {
        let mut buffer = [0; 8192];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FRAME_FDS_MAX))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let received = loop {
            match recvmsg(
                &socket,
                &mut [IoSliceMut::new(&mut buffer)],
                &mut ancillary,
                RecvFlags::CMSG_CLOEXEC,
            ) {
                Err(rustix::io::Errno::INTR) => {}
                result => break result?,
            }
        };
        for message in ancillary.drain() {
            if let RecvAncillaryMessage::ScmRights(fds) = message {
                self.fds.extend(fds);
            }
        }
        let length = received.bytes.min(buffer.len());
        self.bytes.extend_from_slice(&buffer[..length]);
        Ok(length)
    }
}

/// Sends as much of `bytes` as the socket accepts, with at most [`FRAME_FDS_MAX`] descriptors, and returns the number
/// of bytes sent. Send the rest without descriptors. On error, including `WouldBlock`, nothing was sent.
pub fn send(socket: impl AsFd, bytes: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FRAME_FDS_MAX))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if !fds.is_empty() && !ancillary.push(SendAncillaryMessage::ScmRights(fds)) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "too many file descriptors in one shim protocol frame",
        ));
    }
    loop {
        match sendmsg(&socket, &[IoSlice::new(bytes)], &mut ancillary, SendFlags::NOSIGNAL) {
            Err(rustix::io::Errno::INTR) => {}
            result => return Ok(result?),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Reply, Request};

    #[test]
    fn version_mismatch_reports_the_version() {
        let mut bytes = encode(&Request::Status).unwrap();
        bytes[4] = 9;
        let mut decoder = Decoder::default();
        decoder.push(&bytes);
        assert!(matches!(decoder.next_message::<Request>(), Err(FrameError::Version(9))));
    }

    #[test]
    fn invalid_length_is_rejected_without_waiting() {
        let mut decoder = Decoder::default();
        decoder.push(&u32::MAX.to_le_bytes());
        assert!(matches!(decoder.next_message::<Request>(), Err(FrameError::Length(_))));
    }

    #[test]
    fn descriptors_arrive_with_their_frame() {
        let (left, right) = std::os::unix::net::UnixStream::pair().unwrap();
        let (reader, writer) = std::io::pipe().unwrap();
        let bytes = encode(&Reply::ExecStarted { pid: 7 }).unwrap();
        assert_eq!(send(&left, &bytes, &[writer.as_fd()]).unwrap(), bytes.len());
        drop(writer);
        let mut decoder = Decoder::default();
        decoder.receive(&right).unwrap();
        assert_eq!(decoder.next_message::<Reply>().unwrap(), Some(Reply::ExecStarted { pid: 7 }));
        let mut writer = std::fs::File::from(decoder.take_fd().unwrap());
        std::io::Write::write_all(&mut writer, b"x").unwrap();
        drop(writer);
        let mut text = String::new();
        std::io::Read::read_to_string(&mut { reader }, &mut text).unwrap();
        assert_eq!(text, "x");
    }

    proptest! {
        #[test]
        fn frames_survive_any_fragmentation(ids in prop::collection::vec("[a-z]{0,300}", 1..8), cuts in prop::collection::vec(1usize..97, 1..40)) {
            let requests: Vec<Request> = ids.into_iter().map(|id| Request::Start { id }).collect();
            let stream: Vec<u8> = requests.iter().flat_map(|request| encode(request).unwrap()).collect();
            let mut decoder = Decoder::default();
            let mut found = Vec::new();
            let (mut rest, mut cuts) = (&stream[..], cuts.iter().cycle());
            while !rest.is_empty() {
                let (now, later) = rest.split_at((*cuts.next().unwrap()).min(rest.len()));
                decoder.push(now);
                rest = later;
                while let Some(request) = decoder.next_message::<Request>().unwrap() {
                    found.push(request);
                }
            }
            prop_assert_eq!(found, requests);
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let mut decoder = Decoder::default();
            decoder.push(&bytes);
            while let Ok(Some(_)) = decoder.next_message::<Request>() {}
        }
    }

    #[test]
    fn shim_protocol_format_matches_its_fixtures() {
        podium_formats::Format::new("shim-protocol", VERSION.into())
            .within_one_image()
            .postcard::<crate::Request>("request")
            .postcard::<crate::Reply>("reply")
            .postcard::<crate::Event>("event")
            .check();
    }
}
