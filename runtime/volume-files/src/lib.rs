//! Turns files into a stream and back, with owners, modes, modification times, holes, links and extended attributes.
//!
//! `podium volume cp`, `podium backup cp` and `podium cluster import` use it. Equal trees give equal streams on any file
//! system, so a digest of the stream verifies a copy. A stream is not trusted: nothing in it leads outside its target.

pub mod digest;
pub mod ext4;
mod pack;
pub mod program;
mod space;
mod stream;
mod unpack;

use std::io;
use std::path::PathBuf;

pub use pack::{Packer, clear_attributes};
pub use space::{fits, fits_selected};
pub use stream::WINDOW_BYTES;
pub use unpack::{InvalidOwner, Owner, Root, Summary, UnpackOptions, unpack};

#[derive(Debug, thiserror::Error)]
pub enum FilesError {
    #[error("cannot read {}", .0.display())]
    Read(PathBuf, #[source] io::Error),
    #[error("cannot write {}", .0.display())]
    Write(PathBuf, #[source] io::Error),
    #[error("cannot send the files")]
    Send(#[source] io::Error),
    #[error("the stream of files has ended early")]
    Receive(#[source] io::Error),
    #[error("the stream of files is damaged")]
    Damaged,
}
