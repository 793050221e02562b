//! The owner, mode, modification time and extended attributes of an unpacked file.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;

use rustix::fs::{
    AtFlags, Gid, Mode, Timespec, Timestamps, Uid, XattrFlags, chownat, fchmod, fgetxattr,
    flistxattr, fremovexattr, fsetxattr, futimens, utimensat,
};
use rustix::io::Errno;

use crate::store::ATTRIBUTE_BYTES_MAX;

#[derive(Debug)]
pub(super) struct Attributes {
    /// Permission bits, including set-user-ID, set-group-ID and sticky.
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) mtime: Timespec,
    pub(super) xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Attributes {
    pub(super) fn read(file: &File) -> io::Result<Self> {
        let mut xattrs = Vec::new();
        for name in xattr_names(file)? {
            let mut value = vec![0; ATTRIBUTE_BYTES_MAX];
            let length = fgetxattr(file, name.as_slice(), &mut value[..])?;
            value.truncate(length);
            xattrs.push((name, value));
        }
        Ok(Self { xattrs, ..Self::from_metadata(&file.metadata()?) })
    }

    pub(super) fn from_metadata(metadata: &std::fs::Metadata) -> Self {
        let mtime = Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() };
        Self {
            mode: metadata.mode() & 0o7777,
            uid: metadata.uid(),
            gid: metadata.gid(),
            mtime,
            xattrs: Vec::new(),
        }
    }

    /// Sets the attributes on a file. The order matters: a change of owner clears set-user-ID bits and capabilities,
    /// and an ACL changes the mode.
    pub(super) fn apply(&self, file: &File) -> io::Result<()> {
        std::os::unix::fs::fchown(file, Some(self.uid), Some(self.gid))?;
        for (name, value) in self.xattrs.iter().filter(|(name, _)| is_kept(name)) {
            match fsetxattr(file, name.as_slice(), value, XattrFlags::empty()) {
                // Not every file system or file type supports every attribute.
                Ok(()) | Err(Errno::OPNOTSUPP | Errno::PERM) => {}
                Err(error) => return Err(error.into()),
            }
        }
        fchmod(file, Mode::from_raw_mode(self.mode as _))?;
        Ok(futimens(file, &self.times())?)
    }

    pub(super) fn apply_to_symlink(&self, parent: &File, name: &OsStr) -> io::Result<()> {
        // To chown(2), -1 means "unchanged".
        let valid = |id: u32| (id != u32::MAX).then_some(id);
        let uid = valid(self.uid).map(Uid::from_raw);
        let gid = valid(self.gid).map(Gid::from_raw);
        chownat(parent, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?;
        Ok(utimensat(parent, name, &self.times(), AtFlags::SYMLINK_NOFOLLOW)?)
    }

    pub(super) fn times(&self) -> Timestamps {
        Timestamps { last_access: self.mtime, last_modification: self.mtime }
    }
}

/// Removes the extended attributes that [`Attributes::apply`] can set.
pub(super) fn clear_xattrs(file: &File) -> io::Result<()> {
    Ok(xattr_names(file)?.iter().try_for_each(|name| fremovexattr(file, name.as_slice()))?)
}

fn xattr_names(file: &File) -> io::Result<Vec<Vec<u8>>> {
    let mut list = vec![0_u8; ATTRIBUTE_BYTES_MAX];
    let length = flistxattr(file, &mut list[..])?;
    list.truncate(length);
    Ok(list.split(|byte| *byte == 0).filter(|name| is_kept(name)).map(<[u8]>::to_vec).collect())
}

/// `trusted.*` would control overlayfs, and security labels only have a meaning on the machine that built the image.
fn is_kept(name: &[u8]) -> bool {
    name.starts_with(b"user.")
        || name.starts_with(b"system.posix_acl_")
        || name == b"security.capability"
}
