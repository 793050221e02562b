//! Cleanup of the file descriptors that libcontainer leaks on failure.
//!
//! libcontainer closes its socket pairs only on success, because it expects to exit after one container. A shim lives
//! as long as its pod, and a container with a missing command fails repeatedly.
//!
//! Invariant: the shim is single-threaded, so nothing else opens descriptors meanwhile.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::fd::RawFd;
use std::path::PathBuf;

/// Runs `build`; if it fails, the sockets that it has opened are closed.
pub(crate) fn closed_on_failure<T, E>(build: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
    let before = sockets();
    let built = build();
    if let (Err(_), Ok(before), Ok(after)) = (&built, before, sockets()) {
        for (number, socket) in after {
            if before.get(&number) != Some(&socket) {
                let _ = nix::unistd::close(number);
            }
        }
    }
    built
}

/// The open sockets by descriptor. The link target distinguishes a socket from a later one with the same descriptor.
fn sockets() -> io::Result<BTreeMap<RawFd, PathBuf>> {
    let mut sockets = BTreeMap::new();
    for entry in fs::read_dir("/proc/self/fd")? {
        let entry = entry?;
        let number = entry.file_name().to_str().and_then(|name| name.parse().ok());
        // The directory's own descriptor is listed too, but is not a socket.
        if let (Some(number), Ok(target)) = (number, fs::read_link(entry.path()))
            && target.as_os_str().as_encoded_bytes().starts_with(b"socket:")
        {
            sockets.insert(number, target);
        }
    }
    Ok(sockets)
}
