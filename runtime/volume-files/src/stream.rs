//! The messages of a stream, each preceded by its length. The CLI and a machine may have different versions, so the
//! encoding must not change.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{Read, Write};
use std::os::unix::ffi::OsStrExt as _;

use serde::{Deserialize, Serialize};

use crate::FilesError;

/// The most data in one message. Data is read in aligned windows of this size.
pub const WINDOW_BYTES: usize = 1 << 20;
/// A block of zeros becomes a hole.
const BLOCK_BYTES: usize = 4096;
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// A path or the name of an attribute, which may have any bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Name(Vec<u8>);

impl<T: AsRef<OsStr>> From<T> for Name {
    fn from(name: T) -> Self {
        Self(name.as_ref().as_bytes().to_vec())
    }
}

impl std::ops::Deref for Name {
    type Target = OsStr;

    fn deref(&self) -> &OsStr {
        OsStr::from_bytes(&self.0)
    }
}

/// The paths are relative. The stream of a directory starts with the path `.`, and that of one file with its name.
#[derive(Serialize, Deserialize)]
pub(crate) enum Message {
    Directory(Name),
    File(Name, u64),
    /// This many bytes of the last file follow the message.
    Data {
        offset: u64,
        length: usize,
    },
    SymbolicLink(Name, Name),
    HardLink(Name, Name),
    /// A FIFO, a socket or a device.
    Special {
        path: Name,
        mode: u32,
        device: u64,
    },
    /// It follows the contents, which would change the times and inherit a default ACL.
    Attributes(Name, Attributes),
    End,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Attributes {
    pub(crate) user: u32,
    pub(crate) group: u32,
    /// A symbolic link has none.
    pub(crate) mode: Option<u32>,
    pub(crate) seconds: i64,
    pub(crate) nanoseconds: i64,
    pub(crate) extended: BTreeMap<Name, Vec<u8>>,
}

pub(crate) struct Sender<W>(pub(crate) W);

impl<W: Write> Sender<W> {
    pub(crate) fn send(&mut self, message: &Message) -> Result<(), FilesError> {
        let bytes = postcard::to_stdvec(message).map_err(|_| FilesError::Damaged)?;
        self.write(&(bytes.len() as u64).to_le_bytes())?;
        self.write(&bytes)
    }

    /// Sends a part of the last file, except for its blocks of zeros. `start` is a multiple of the block size.
    pub(crate) fn send_data(&mut self, start: u64, data: &[u8]) -> Result<(), FilesError> {
        let has_data: Vec<bool> = data
            .chunks(BLOCK_BYTES)
            .map(|block| block != &[0; BLOCK_BYTES][..block.len()])
            .collect();
        let mut position = 0;
        for run in has_data.chunk_by(PartialEq::eq) {
            let length = (run.len() * BLOCK_BYTES).min(data.len() - position);
            if run[0] {
                self.send(&Message::Data { offset: start + position as u64, length })?;
                self.write(&data[position..][..length])?;
            }
            position += length;
        }
        Ok(())
    }

    pub(crate) fn finish(mut self) -> Result<(), FilesError> {
        self.send(&Message::End)?;
        self.0.flush().map_err(FilesError::Send)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), FilesError> {
        self.0.write_all(bytes).map_err(FilesError::Send)
    }
}

pub(crate) struct Receiver<R> {
    input: R,
    buffer: Vec<u8>,
}

impl<R: Read> Receiver<R> {
    pub(crate) fn new(input: R) -> Self {
        Self { input, buffer: Vec::new() }
    }

    pub(crate) fn receive(&mut self) -> Result<Message, FilesError> {
        let mut length = [0; size_of::<u64>()];
        self.input.read_exact(&mut length).map_err(FilesError::Receive)?;
        let length =
            usize::try_from(u64::from_le_bytes(length)).map_err(|_| FilesError::Damaged)?;
        postcard::from_bytes(self.read(length)?).map_err(|_| FilesError::Damaged)
    }

    pub(crate) fn read(&mut self, length: usize) -> Result<&[u8], FilesError> {
        if length > MESSAGE_BYTES_MAX {
            return Err(FilesError::Damaged);
        }
        if self.buffer.len() < length {
            self.buffer.resize(length, 0);
        }
        let bytes = &mut self.buffer[..length];
        self.input.read_exact(bytes).map_err(FilesError::Receive)?;
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn file_stream_format_matches_its_fixtures() {
        podium_formats::Format::new("file-stream", 1).postcard::<super::Message>("message").check();
    }
}
