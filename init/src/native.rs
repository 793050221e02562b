//! The contract between the native provider (`podium up --provider native`) and the programs of a machine that it runs.
//!
//! A native machine is a process tree in its own namespaces on the host's kernel. The provider mounts its file systems,
//! including STATE, before it starts `init`. Hardware, the clock, modules and global kernel parameters belong to the
//! host.

use std::path::Path;
use std::sync::LazyLock;

/// A directory that only native machines have. The shim checks for it too.
pub const DIRECTORY: &str = "/native";
/// The machine config.
pub const CONFIG: &str = "/native/config.yaml";
/// With this argument, an `init` that implements the contract exits successfully. Older ones must not run on a shared
/// kernel.
pub const PROBE_ARGUMENT: &str = "supports-native";
/// The exit code with which `init` requests a reboot, as in systemd-nspawn. Zero powers the machine off.
pub const EXIT_REBOOT: i32 = 133;
/// The exit code with which `init` requests a reboot with a blank disk.
pub const EXIT_WIPE: i32 = 134;

/// Whether this process belongs to a native machine.
pub fn is_native() -> bool {
    static IS_NATIVE: LazyLock<bool> = LazyLock::new(|| Path::new(CONFIG).exists());
    *IS_NATIVE
}
