//! Digests of single files, by which two trees are compared without copying them.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use sha2::{Digest as _, Sha256};

/// The digest of every directory.
pub const DIRECTORY: &str = "directory";
/// The digest of every socket, FIFO and device.
const SPECIAL: &str = "special";

/// Returns a word that differs if the type, the content or a link's target does. `None` means that nothing has this path.
pub fn of_path(path: &Path) -> io::Result<Option<String>> {
    let metadata = match fs::symlink_metadata(path) {
        Err(error)
            if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
        {
            return Ok(None);
        }
        metadata => metadata?,
    };
    Ok(Some(if metadata.is_dir() {
        DIRECTORY.to_owned()
    } else if metadata.is_symlink() {
        of_link(&fs::read_link(path)?)
    } else if metadata.is_file() {
        of_content(File::open(path)?)?
    } else {
        SPECIAL.to_owned()
    }))
}

#[must_use]
pub fn of_link(target: &Path) -> String {
    format!("link:{}", hex::encode(Sha256::digest(target.as_os_str().as_bytes())))
}

pub fn of_content(mut content: impl Read) -> io::Result<String> {
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; 64 << 10];
    loop {
        match content.read(&mut buffer)? {
            0 => return Ok(hex::encode(hasher.finalize())),
            length => hasher.update(&buffer[..length]),
        }
    }
}
