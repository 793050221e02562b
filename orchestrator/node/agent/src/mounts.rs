//! What is mounted on this node: the kernel's table, and taking away what is ours.
//!
//! A mount is known by its place, its kind and its source. That tells ours from one that somebody else has put in the
//! same place, and is as true after a restart of this program as before.
//!
//! Format of the table: proc_pid_mountinfo(5).

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_change};
use serde::{Deserialize, Serialize};

/// One mount. Part of [`crate::volumes`]' records on disk, and so frozen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mount {
    /// Where, with all links resolved.
    pub(crate) path: PathBuf,
    /// `tmpfs`, `ext4`.
    pub(crate) file_system: String,
    /// A device, an export, or a name for what has neither.
    pub(crate) source: String,
}

/// A line of the table.
struct Entry {
    id: u64,
    /// The mount on which this one stands.
    parent: u64,
    /// Those of the mount, not of its file system: `ro,nosuid`.
    options: String,
    mount: Mount,
}

/// Whether it is mounted now.
pub(crate) fn is_mounted(mount: &Mount) -> io::Result<bool> {
    Ok(table()?.iter().any(|entry| entry.mount == *mount))
}

/// The options of what was last mounted at a path, if anything is. That is not looked at: its server may be gone.
pub(crate) fn options_at(path: &Path) -> io::Result<Option<String>> {
    let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else { return Ok(None) };
    let path = match folder.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        folder => folder?.join(name),
    };
    Ok(table()?.into_iter().rfind(|entry| entry.mount.path == path).map(|entry| entry.options))
}

/// Everything that is mounted on a folder or below it.
pub(crate) fn below(folder: &Path) -> io::Result<Vec<Mount>> {
    let folder = match folder.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        folder => folder?,
    };
    let all = table()?.into_iter().map(|entry| entry.mount);
    Ok(all.filter(|mount| mount.path.starts_with(&folder)).collect())
}

/// Unmounts those of these that are mounted. One that carries a mount of somebody else stays, with what it carries.
pub(crate) fn unmount(ours: &[Mount]) -> io::Result<()> {
    if ours.is_empty() {
        return Ok(());
    }
    // A bind mount may still be tied to what it was made from, where everything below would be unmounted with it. So all
    // are parted from their peers before the first goes.
    let all = table()?;
    for entry in all.iter().filter(|entry| ours.contains(&entry.mount)) {
        let covers =
            |above: &Entry| above.parent == entry.id && above.mount.path == entry.mount.path;
        if !all.iter().any(covers) {
            mount_change(&entry.mount.path, MountPropagationFlags::PRIVATE)?;
        }
    }
    loop {
        let all = table()?;
        let is_bare = |entry: &&Entry| !all.iter().any(|above| above.parent == entry.id);
        let mut known = all.iter().filter(|entry| ours.contains(&entry.mount));
        let Some(entry) = known.find(is_bare) else { return Ok(()) };
        // Detached at once, and gone with its last user: whoever only watches the node must not hold up a pod's end.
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

/// Blanks, line ends and backslashes stand in the table as `\` and three octal digits.
fn unescape(text: &[u8]) -> Vec<u8> {
    let octal = |digits: &[u8]| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok();
    let mut plain = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((first, after)) = rest.split_first() {
        let code = after.split_at_checked(3).filter(|_| *first == b'\\');
        if let Some((byte, after)) = code.and_then(|(code, after)| Some((octal(code)?, after))) {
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

    /// Runs `work` on a thread with a mount namespace of its own, of which the machine sees nothing. Needs root.
    pub(crate) fn in_own_mounts(work: impl FnOnce() + Send) {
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
    fn lines_are_read_with_their_blanks_and_optional_fields() {
        let line =
            br"36 35 98:0 /root /mnt/a\040b\134 rw,noatime shared:1 master:2 - nfs4 host:/x rw";
        let entry = parse(line).expect("an entry");
        assert_eq!((entry.id, entry.parent), (36, 35));
        assert_eq!(entry.mount.path.to_str(), Some(r"/mnt/a b\"));
        assert_eq!(
            (entry.mount.file_system.as_str(), entry.mount.source.as_str()),
            ("nfs4", "host:/x")
        );
        assert!(parse(b"").is_none());
    }
}
