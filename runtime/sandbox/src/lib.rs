//! Confinement of the child processes of `node` that parse untrusted input, and the connections to them.
//!
//! A child starts as root, opens what it needs, and calls [`Sandbox::enter`] before it reads any input. Both sides run
//! the same binary, so messages need no stable format. The parent does not trust the child: its responses are limited
//! in size.

#[cfg(target_os = "linux")]
mod enter;
pub mod frame;
#[cfg(target_os = "linux")]
mod seccomp;
pub mod service;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The UID and GID of the DNS server.
pub const DNS_USER: u32 = 65_481;
/// The UID and GID of image downloads.
pub const DOWNLOAD_USER: u32 = 65_482;

/// Cloud metadata services. They serve the machine config as user data, so neither pods nor confined processes may
/// reach them.
pub const METADATA_SERVICES: [IpAddr; 8] = [
    // Most clouds, Azure, Alibaba Cloud, Volcengine and Oracle Cloud Classic.
    IpAddr::V4(Ipv4Addr::new(169, 254, 169, 254)),
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(100, 96, 0, 96)),
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 192)),
    // AWS, Google Cloud and Oracle Cloud.
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe)),
];

#[derive(Debug)]
pub struct Sandbox {
    /// The process is named `podium-ROLE`.
    pub role: &'static str,
    pub privileges: Privileges,
    /// The whole content of the process's root directory.
    pub mounts: Vec<Mount>,
    /// Allocations beyond this fail, which ends the process.
    pub memory_bytes: usize,
}

/// What a confined process may do. None may start, signal or trace another process.
#[derive(Clone, Copy, Debug)]
pub enum Privileges {
    /// Use IP sockets.
    Network { user: u32, binds_low_ports: bool },
    /// Create files with any owner and attributes. The process has no sockets, and is killed when its parent thread
    /// ends.
    Files,
}

/// A file or directory that is visible in the sandbox.
#[derive(Debug)]
pub struct Mount {
    pub source: PathBuf,
    /// The path in the sandbox, relative to its root, which is also the working directory.
    pub target: PathBuf,
    pub is_writable: bool,
}

#[cfg(not(target_os = "linux"))]
impl Sandbox {
    pub fn enter(&self) -> std::io::Result<()> {
        Err(std::io::ErrorKind::Unsupported.into())
    }
}

/// Prepares to run `program` with `role` as its first argument and an empty environment.
#[must_use]
pub fn command(program: &Path, role: &str) -> Command {
    let mut command = Command::new(program);
    command.arg0(format!("podium-{role}")).arg(role).env_clear();
    command
}
