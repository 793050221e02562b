//! Copies of files that are mostly holes, or reserved and never written: only what was written is read.

use std::fs::File;
use std::io::{self, Read as _, Seek as _};

use rustix::fs::{Advice, SeekFrom, fadvise, seek};

/// A part of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Piece {
    pub(crate) at: u64,
    pub(crate) bytes: u64,
}

/// The parts behind its head that hold something, counted from there. All are found before any is read: zeroes that are read ahead count as written while they are cached.
pub(crate) fn written(file: &File, head_bytes: u64) -> io::Result<Vec<Piece>> {
    forget(file);
    let (mut pieces, mut end) = (Vec::new(), head_bytes);
    loop {
        let at = match seek(file, SeekFrom::Data(end)) {
            Err(rustix::io::Errno::NXIO) => return Ok(pieces),
            at => at?,
        };
        end = seek(file, SeekFrom::Hole(at))?;
        pieces.push(Piece { at: at - head_bytes, bytes: end - at });
    }
}

pub(crate) fn sum(pieces: &[Piece]) -> u64 {
    pieces.iter().map(|piece| piece.bytes).sum()
}

/// Each to the same place behind the other file's head.
pub(crate) fn pieces(
    (mut from, from_head): (&File, u64),
    (mut to, to_head): (&File, u64),
    pieces: &[Piece],
) -> io::Result<()> {
    for piece in pieces {
        from.seek(io::SeekFrom::Start(from_head + piece.at))?;
        to.seek(io::SeekFrom::Start(to_head + piece.at))?;
        if io::copy(&mut from.take(piece.bytes), &mut to)? < piece.bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    forget(from);
    Ok(())
}

/// Takes the file out of the kernel's cache, which its loop device goes around. It is advice, and nothing rests on it.
pub(crate) fn forget(file: &File) {
    let _ = fadvise(file, 0, None, Advice::DontNeed);
}
