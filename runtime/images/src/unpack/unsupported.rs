//! Replaces `linux.rs` on other systems, where the CLI pulls images but never unpacks them.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{ErrorKind::Unsupported, Result};
use std::path::Path;

use rustix::fs::{FileType, Mode, OFlags};

pub(super) fn open_beneath(_: &File, _: &Path, _: OFlags) -> Result<File> {
    Err(Unsupported.into())
}

pub(super) fn mknodat(_: &File, _: &OsStr, _: FileType, _: Mode, _: u64) -> Result<()> {
    Err(Unsupported.into())
}

pub(super) fn syncfs(_: &File) -> Result<()> {
    Err(Unsupported.into())
}
