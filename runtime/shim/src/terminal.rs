//! The console socket, which receives the master side of a container's terminal from libcontainer.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use podium_shim_protocol::TerminalSize;
use podium_shim_protocol::frame::Decoder;
use rustix::process::Uid;
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer};
use rustix::termios::{Winsize, tcsetwinsize};

/// The console socket, over which libcontainer sends the master side of a container's terminal.
#[derive(Debug)]
pub(crate) struct Console {
    listener: UnixListener,
    path: PathBuf,
}

impl Console {
    /// Listens in the pod's directory, because a container's directory may be too long for a socket path.
    pub(crate) fn listen(folder: &Path) -> io::Result<Self> {
        let path = folder.join("tty.sock");
        let _ = fs::remove_file(&path);
        Ok(Self { listener: UnixListener::bind(&path)?, path })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Receives the terminal's master side. Call it once the process runs: libcontainer has sent the descriptor by
    /// then, so this never waits.
    pub(crate) fn receive(self) -> io::Result<OwnedFd> {
        self.listener.set_nonblocking(true)?;
        let (stream, _) = self.listener.accept()?;
        let master = receive(&stream)?;
        rustix::io::ioctl_fionbio(&master, true)?;
        Ok(master)
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Receives a terminal's descriptor from a socket.
pub(crate) fn receive(stream: &UnixStream) -> io::Result<OwnedFd> {
    stream.set_nonblocking(true)?;
    let mut decoder = Decoder::default();
    decoder.receive(stream)?;
    Ok(decoder.take_fd().ok_or(io::ErrorKind::UnexpectedEof)?)
}

/// Sets a terminal's size, which notifies its processes.
pub(crate) fn resize(terminal: impl AsFd, size: TerminalSize) -> io::Result<()> {
    let size = Winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 };
    Ok(tcsetwinsize(terminal, size)?)
}

/// Makes the container's user the owner of the terminal's container side. That user could not open `/dev/stdout`
/// otherwise. The group stays `tty`.
pub(crate) fn set_owner(master: &OwnedFd, uid: u32) -> io::Result<()> {
    let peer =
        ioctl_tiocgptpeer(master, OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
    Ok(rustix::fs::fchown(peer, Some(Uid::from_raw(uid)), None)?)
}
