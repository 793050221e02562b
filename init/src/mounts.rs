//! Early mounts: a root that supports pivot_root, and the kernel's virtual file systems.

use std::ffi::CStr;
use std::fs;
use std::io;
use std::path::Path;

use rustix::mount::{MountFlags, mount, mount_bind, mount_change, mount_move, mount_remount};

/// Error setting up an early mount.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MountError {
    /// The kernel stopped unpacking the initramfs, which may take only half of the free memory.
    #[error("the root file system is incomplete: this machine has too little memory for the image")]
    Incomplete,
    /// The root could not be made a mount of its own.
    #[error("making the root pivotable: {step}")]
    Root {
        step: &'static str,
        #[source]
        source: rustix::io::Errno,
    },
    /// A file system could not be mounted.
    #[error("mounting {kind} on {target}")]
    Mount {
        /// File system type.
        kind: &'static str,
        target: &'static str,
        #[source]
        source: io::Error,
    },
    /// The root could not be made read-only.
    #[error("making the root read-only")]
    ReadOnly(#[source] rustix::io::Errno),
}

/// A kernel file system and its mount point.
struct Mount {
    kind: &'static str,
    target: &'static str,
    flags: MountFlags,
    options: &'static CStr,
}

/// Flags for data-only mounts: no executables, devices or setuid.
const DATA: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV).union(MountFlags::NOEXEC);

/// In mount order: later entries are mounted inside earlier ones.
const MOUNTS: &[Mount] = &[
    Mount { kind: "proc", target: "/proc", flags: DATA, options: c"" },
    Mount { kind: "sysfs", target: "/sys", flags: DATA, options: c"" },
    Mount { kind: "devtmpfs", target: "/dev", flags: MountFlags::NOSUID, options: c"mode=0755" },
    Mount {
        kind: "devpts",
        target: "/dev/pts",
        flags: MountFlags::NOSUID.union(MountFlags::NOEXEC),
        options: c"gid=5,mode=0620,ptmxmode=0666",
    },
    Mount { kind: "tmpfs", target: "/dev/shm", flags: DATA, options: c"mode=1777" },
    Mount { kind: "mqueue", target: "/dev/mqueue", flags: DATA, options: c"" },
    Mount {
        kind: "tmpfs",
        target: "/run",
        flags: MountFlags::NOSUID.union(MountFlags::NODEV),
        options: c"mode=0755,size=20%",
    },
    Mount {
        kind: "tmpfs",
        target: "/tmp",
        flags: MountFlags::NOSUID.union(MountFlags::NODEV),
        options: c"mode=1777,size=20%",
    },
    Mount {
        kind: "cgroup2",
        target: "/sys/fs/cgroup",
        flags: DATA,
        // Without `favordynmods`, moving a process into a cgroup waits for an RCU grace period, which dominates the
        // time to start a container or exec probe. The cost is that fork and exit take a lock's slow path.
        options: c"nsdelegate,memory_recursiveprot,favordynmods",
    },
    // eBPF agents pin their objects and find tracepoints in these.
    Mount { kind: "bpf", target: "/sys/fs/bpf", flags: DATA, options: c"mode=0700" },
    Mount { kind: "tracefs", target: "/sys/kernel/tracing", flags: DATA, options: c"" },
    Mount { kind: "debugfs", target: "/sys/kernel/debug", flags: DATA, options: c"" },
    Mount { kind: "securityfs", target: "/sys/kernel/security", flags: DATA, options: c"" },
    Mount { kind: "hugetlbfs", target: "/dev/hugepages", flags: DATA, options: c"" },
];

/// cgroup controllers used for pod limits. A kernel may lack some.
const CONTROLLERS: &[&str] = &["cpuset", "cpu", "io", "memory", "hugetlb", "pids", "misc"];

/// Temporary bind mount point, used to turn the root into a regular mount.
const NEW_ROOT: &str = "/newroot";

/// Turns the initramfs into a regular mount. Containers need pivot_root, which fails with EINVAL on the kernel's
/// initial root.
pub(crate) fn pivotable_root() -> Result<(), MountError> {
    let at = |step| move |source| MountError::Root { step, source };
    mount_bind("/", NEW_ROOT).map_err(at("binding it"))?;
    rustix::process::chdir(NEW_ROOT).map_err(at("entering it"))?;
    mount_move(".", "/").map_err(at("moving it"))?;
    rustix::process::chroot(".").map_err(at("making it the root"))?;
    rustix::process::chdir("/").map_err(at("entering the root"))
}

/// Checks that the kernel has unpacked the whole initramfs, whose last entry is `/var`.
pub(crate) fn check_root_is_complete() -> Result<(), MountError> {
    if Path::new("/var").is_dir() { Ok(()) } else { Err(MountError::Incomplete) }
}

/// Tries to mount every kernel file system. Returns their number, or the first error.
pub(crate) fn kernel_file_systems() -> Result<usize, MountError> {
    let mut first_error = None;
    let mut mounted = 0_usize;
    for entry in MOUNTS {
        let Mount { kind, target, flags, options } = entry;
        // Mount points inside devtmpfs do not exist yet.
        let _ = fs::create_dir_all(target);
        match mount(*kind, *target, *kind, *flags, Some(*options)) {
            Ok(()) => mounted = mounted.saturating_add(1),
            Err(error) => {
                let source = error.into();
                first_error = first_error.or(Some(MountError::Mount { kind, target, source }));
            }
        }
    }
    // Host mounts must propagate into containers but not back. Containers set the propagation of their own mounts.
    let _ = mount_change(
        "/",
        rustix::mount::MountPropagationFlags::REC | rustix::mount::MountPropagationFlags::SHARED,
    );
    first_error.map_or(Ok(mounted), Err)
}

/// Enables the controllers for child cgroups, so that pod limits work. Returns those that the kernel supports.
pub(crate) fn delegate_controllers() -> String {
    let mut delegated = Vec::new();
    for controller in CONTROLLERS {
        if fs::write("/sys/fs/cgroup/cgroup.subtree_control", format!("+{controller}")).is_ok() {
            delegated.push(*controller);
        }
    }
    delegated.join(" ")
}

/// Remounts the root read-only. Other mounts (`/dev`, `/run`, `/tmp`, `/var`) are unaffected.
pub(crate) fn read_only_root() -> Result<(), MountError> {
    mount_remount("/", MountFlags::BIND | MountFlags::RDONLY, c"").map_err(MountError::ReadOnly)
}

/// Deletes a file of the initramfs to free its memory, also if the root is already read-only.
pub(crate) fn remove_from_root(path: &str) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            mount_remount("/", MountFlags::BIND, c"")?;
            let removed = fs::remove_file(path);
            read_only_root().map_err(io::Error::other).and(removed)
        }
        removed => removed,
    }
}
