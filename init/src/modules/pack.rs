//! The module pack: one file with all modules that most machines never load, compressed one by one.
//!
//! The kernel cannot reclaim the memory of the initramfs, so the pack moves to STATE on every boot. STATE is not
//! trusted: the index, which stays in the image, has each module's digest, and the kernel gets a copy of the bytes that
//! were checked.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use rustix::fs::{MemfdFlags, memfd_create};
use sha2::{Digest as _, Sha256};

const IN_IMAGE: &str = "/lib/modules/pack";
const ON_STATE: &str = "/var/lib/podium/modules.pack";

/// The position and digest of a module in the pack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    offset: u64,
    length: usize,
    sha256: String,
}

impl Entry {
    /// Parses `OFFSET:LENGTH:SHA256`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split(':');
        let offset = fields.next()?.parse().ok()?;
        let length = fields.next()?.parse().ok()?;
        Some(Self { offset, length, sha256: fields.next()?.to_owned() })
    }

    /// Returns the verified module as an anonymous file.
    pub(super) fn open(&self) -> io::Result<File> {
        let pack = File::open(IN_IMAGE).or_else(|_| File::open(ON_STATE))?;
        let mut copy = File::from(memfd_create("module", MemfdFlags::CLOEXEC)?);
        copy.write_all(&self.read(&pack)?)?;
        Ok(copy)
    }

    fn read(&self, pack: &File) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.length];
        pack.read_exact_at(&mut bytes, self.offset)?;
        let digest = hex::encode(Sha256::digest(&bytes));
        if digest != self.sha256 {
            return Err(io::Error::other(format!(
                "{ON_STATE} differs from the image; a reboot restores it"
            )));
        }
        Ok(bytes)
    }
}

/// Moves the pack from memory to STATE. After an error, such as a full disk, the pack remains usable in memory.
pub(crate) fn move_to_state() -> io::Result<()> {
    if !Path::new(IN_IMAGE).exists() {
        return Ok(());
    }
    // The previous file is not opened, because it could be a symlink or a FIFO.
    let _ = fs::remove_file(ON_STATE);
    let copied = io::copy(&mut File::open(IN_IMAGE)?, &mut File::create_new(ON_STATE)?);
    copied.inspect_err(|_| drop(fs::remove_file(ON_STATE)))?;
    crate::mounts::remove_from_root(IN_IMAGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn module_pack_rejects_changed_and_truncated_modules() {
        let abc = "2:3:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        let read = |contents: &str| {
            let mut pack = tempfile::tempfile().expect("a file");
            pack.write_all(contents.as_bytes()).expect("written");
            Entry::parse(abc).expect("an entry").read(&pack).map_err(|error| error.kind())
        };
        assert_eq!(read("..abc.."), Ok(b"abc".to_vec()));
        assert_eq!(read("..abd.."), Err(io::ErrorKind::Other));
        assert_eq!(read("..ab"), Err(io::ErrorKind::UnexpectedEof));
    }
}
