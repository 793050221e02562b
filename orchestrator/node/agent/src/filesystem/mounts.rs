//! Mount table access (proc_pid_mountinfo(5)) and unmounting of the agent's own mounts.
//!
//! A mount is identified by its path, file system type and source. This distinguishes the agent's mounts from foreign
//! mounts at the same path, even after a process restart.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_change};
use serde::{Deserialize, Serialize};

/// A mount. Stored in the on-disk records of [`crate::volumes`], so the format must not change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mount {
    /// The mount point, with symlinks resolved.
    pub(crate) path: PathBuf,
    /// The file system type, such as `tmpfs` or `ext4`.
    pub(crate) file_system: String,
    /// The mount source: a device, an NFS export or an arbitrary name.
    pub(crate) source: String,
}

/// A line of mountinfo.
struct Entry {
    id: u64,
    /// The parent mount's ID.
    parent: u64,
    /// The per-mount options, such as `ro,nosuid`, without the superblock options.
    options: String,
    mount: Mount,
}

pub(crate) fn is_mounted(mount: &Mount) -> io::Result<bool> {
    Ok(table()?.iter().any(|entry| entry.mount == *mount))
}

/// The options of the topmost mount at a path, if any. Never accesses the mount itself, because its server may be down.
pub(crate) fn options_at(path: &Path) -> io::Result<Option<String>> {
    Ok(find_topmost(path)?.map(|entry| entry.options))
}

/// Whether a path is the mount point of a network or FUSE file system, or may be. Never accesses the mount itself.
pub(crate) fn may_be_remote(path: &Path) -> bool {
    let Ok(entry) = find_topmost(path) else { return true };
    entry.is_some_and(|entry| is_remote(&entry.mount.file_system))
}

fn is_remote(file_system: &str) -> bool {
    ["nfs", "ceph", "cifs", "smb", "fuse"].iter().any(|prefix| file_system.starts_with(prefix))
}

fn find_topmost(path: &Path) -> io::Result<Option<Entry>> {
    let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else { return Ok(None) };
    let path = match folder.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        folder => folder?.join(name),
    };
    Ok(table()?.into_iter().rfind(|entry| entry.mount.path == path))
}

/// Lists the mounts at or under a directory.
pub(crate) fn below(folder: &Path) -> io::Result<Vec<Mount>> {
    let folder = match folder.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        folder => folder?,
    };
    let all = table()?.into_iter().map(|entry| entry.mount);
    Ok(all.filter(|mount| mount.path.starts_with(&folder)).collect())
}

/// Unmounts the given mounts if present. If a mount that is not in the list lies on or under one of them, both stay
/// mounted.
pub(crate) fn unmount(ours: &[Mount]) -> io::Result<()> {
    if ours.is_empty() {
        return Ok(());
    }
    // A bind mount may share a peer group with its source, so unmounts would propagate there. Make all mounts private
    // first.
    let mount_table = table()?;
    for entry in mount_table.iter().filter(|entry| ours.contains(&entry.mount)) {
        let is_mounted_over =
            |child: &Entry| child.parent == entry.id && child.mount.path == entry.mount.path;
        if !mount_table.iter().any(is_mounted_over) {
            mount_change(&entry.mount.path, MountPropagationFlags::PRIVATE)?;
        }
    }
    // Unmount from the leaves up.
    loop {
        let mount_table = table()?;
        let has_no_submounts =
            |entry: &&Entry| !mount_table.iter().any(|child| child.parent == entry.id);
        let mut our_entries = mount_table.iter().filter(|entry| ours.contains(&entry.mount));
        let Some(entry) = our_entries.find(has_no_submounts) else { return Ok(()) };
        // Unmount lazily, so that a process that only monitors the node cannot block pod termination.
        let flags = UnmountFlags::DETACH | UnmountFlags::NOFOLLOW;
        rustix::mount::unmount(&entry.mount.path, flags)?;
    }
}

/// The mounts of this thread's namespace.
fn table() -> io::Result<Vec<Entry>> {
    let text = fs::read("/proc/thread-self/mountinfo")?;
    Ok(text.split(|byte| *byte == b'\n').filter_map(parse).collect())
}

fn parse(line: &[u8]) -> Option<Entry> {
    let mut fields = line.split(|byte| *byte == b' ');
    let mut number = || std::str::from_utf8(fields.next()?).ok()?.parse().ok();
    let (id, parent) = (number()?, number()?);
    let path = OsString::from_vec(unescape(fields.nth(2)?)).into();
    let options = String::from_utf8_lossy(fields.next()?).into_owned();
    let mut kind = fields.skip_while(|field| *field != b"-").skip(1);
    let mut text = || Some(String::from_utf8_lossy(&unescape(kind.next()?)).into_owned());
    let (file_system, source) = (text()?, text()?);
    Some(Entry { id, parent, options, mount: Mount { path, file_system, source } })
}

/// Decodes mountinfo's octal escapes for whitespace and backslashes.
fn unescape(text: &[u8]) -> Vec<u8> {
    let parse_octal = |digits: &[u8]| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok();
    let mut plain = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((first, after)) = rest.split_first() {
        if *first == b'\\'
            && let Some((digits, after)) = after.split_at_checked(3)
            && let Some(byte) = parse_octal(digits)
        {
            plain.push(byte);
            rest = after;
        } else {
            plain.push(*first);
            rest = after;
        }
    }
    plain
}

#[cfg(test)]
pub(crate) mod testing {
    use rustix::mount::{MountPropagationFlags, mount_change};

    /// Runs `work` on a thread with a private mount namespace. Requires root.
    pub(crate) fn in_mount_namespace(work: impl FnOnce() + Send) {
        std::thread::scope(|scope| {
            let inside = scope.spawn(|| {
                nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).expect("root is needed");
                let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
                mount_change("/", private).expect("private mounts");
                work();
            });
            inside.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        });
    }
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn mountinfo_parser_handles_escapes_and_optional_fields() {
        let line =
            br"36 35 98:0 /root /mnt/a\040b\134 rw,noatime shared:1 master:2 - nfs4 host:/x rw";
        let entry = parse(line).expect("an entry");
        assert_eq!((entry.id, entry.parent), (36, 35));
        assert_eq!(entry.mount.path.to_str(), Some(r"/mnt/a b\"));
        assert_eq!(
            (entry.mount.file_system.as_str(), entry.mount.source.as_str()),
            ("nfs4", "host:/x")
        );
        assert!(super::is_remote(&entry.mount.file_system) && !super::is_remote("ext4"));
        assert!(parse(b"").is_none());
    }
}
