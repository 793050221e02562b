//! The namespaces, mounts and capabilities of a native machine.
//!
//! They keep a machine from changing the host by accident, whatever its `init` does: no host file system or disk is
//! visible unless it is asked for, `/sys` and global sysctls are read-only, and the capabilities for the clock, modules and reboot are gone.
//! They are not a security boundary, because the machine keeps CAP_SYS_ADMIN.
//!
//! Why unsafe: procfs and cgroupfs must be mounted by PID 1 itself, between fork and exec.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;
use nix::libc;
use nix::sched::{CloneFlags, unshare};
use podium_init::native;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{CWD, FileType, Mode, OFlags, makedev, mknodat};
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, mount,
    mount_bind, mount_change, mount_remount, move_mount, open_tree, unmount,
};
use rustix::process::{self, PidfdFlags, Signal};
use rustix::thread::{self, CapabilitySet, CapabilitySets};
use rustix::time::{ClockId, clock_gettime};

use crate::host_mount::HostMount;

/// Capabilities that only act on state which the kernel does not namespace.
const DROPPED: [CapabilitySet; 10] = [
    CapabilitySet::AUDIT_CONTROL,
    CapabilitySet::BLOCK_SUSPEND,
    CapabilitySet::MAC_ADMIN,
    CapabilitySet::SYSLOG,
    CapabilitySet::SYS_BOOT,
    CapabilitySet::SYS_MODULE,
    CapabilitySet::SYS_PACCT,
    CapabilitySet::SYS_RAWIO,
    CapabilitySet::SYS_TIME,
    CapabilitySet::WAKE_ALARM,
];

const NO_DEVICES: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV);
const DATA: MountFlags = NO_DEVICES.union(MountFlags::NOEXEC);

/// The kernel lets a pod with a user namespace mount procfs and sysfs only if the machine has a writable mount of each
/// with nothing masked. Those are `/native/proc` and `/native/covered/sys`, to which no path leads.
const MOUNTS: [(&str, &str, MountFlags, &CStr); 11] = [
    ("tmpfs", native::DIRECTORY, DATA, c"mode=0700"),
    ("tmpfs", "/dev", MountFlags::NOSUID, c"mode=0755,size=4m"),
    ("devpts", "/dev/pts", MountFlags::NOSUID, c"gid=5,mode=0620,ptmxmode=0666"),
    ("tmpfs", "/dev/shm", DATA, c"mode=1777"),
    ("mqueue", "/dev/mqueue", DATA, c""),
    ("tmpfs", "/run", NO_DEVICES, c"mode=0755,size=20%"),
    ("tmpfs", "/tmp", NO_DEVICES, c"mode=1777,size=20%"),
    ("sysfs", "/sys", DATA, c""),
    ("sysfs", "/native/covered/sys", DATA, c""),
    ("tmpfs", "/native/covered", DATA, c""),
    // Hides the mount point of pstore, whose records `init` would move to STATE.
    ("tmpfs", "/sys/fs", DATA, c"mode=0755"),
];

/// The host's firmware, modules and hardware.
const MASKED: [&str; 4] = ["/sys/firmware", "/sys/module", "/sys/bus/pci", "/sys/class/dmi"];
const READ_ONLY: [&CStr; 8] = [
    c"/proc/sys",
    c"/proc/sysrq-trigger",
    c"/proc/acpi",
    c"/proc/bus",
    c"/proc/fs",
    c"/proc/irq",
    c"/proc/mtrr",
    c"/proc/scsi",
];

/// Path, mode, major and minor number.
const DEVICES: [(&str, u32, u32, u32); 9] = [
    ("/dev/null", 0o666, 1, 3),
    ("/dev/zero", 0o666, 1, 5),
    ("/dev/full", 0o666, 1, 7),
    ("/dev/random", 0o666, 1, 8),
    ("/dev/urandom", 0o666, 1, 9),
    ("/dev/tty", 0o666, 5, 0),
    ("/dev/net/tun", 0o666, 10, 200),
    ("/dev/fuse", 0o666, 10, 229),
    ("/dev/loop-control", 0o600, 10, 237),
];

/// The inputs of one boot.
pub(super) struct Sandbox<'a> {
    pub(super) root: &'a Path,
    pub(super) cgroup: &'a Path,
    /// The device number of STATE.
    pub(super) state: u64,
    pub(super) config: &'a [u8],
    pub(super) boot_id: &'a str,
    pub(super) command_line: &'a str,
    pub(super) mounts: &'a [HostMount],
    pub(super) console: File,
}

impl Sandbox<'_> {
    /// Starts `init`. The calling thread must already be in the machine's network namespace. It loses sight of the
    /// host's files, and the machine is killed when it exits.
    pub(super) fn start(self) -> anyhow::Result<Child> {
        let cgroup = File::options().write(true).open(self.cgroup.join("cgroup.procs"))?;
        let supervisor = process::pidfd_open(process::getpid(), PidfdFlags::empty())?;
        let namespaces = CloneFlags::CLONE_NEWNS
            | CloneFlags::CLONE_NEWPID
            | CloneFlags::CLONE_NEWUTS
            | CloneFlags::CLONE_NEWIPC;
        unshare(namespaces | CloneFlags::CLONE_FS).context("create namespaces")?;
        // Without a time namespace, the machine reports the host's uptime.
        let _ = reset_uptime();
        // The copies of the host's directories must be private too.
        mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::PRIVATE)?;
        let trees = self.mounts.iter().map(copy_tree).collect::<anyhow::Result<Vec<_>>>()?;
        enter_root(self.root).context("enter the root file system")?;
        self.mount_file_systems()?;
        for (tree, mount) in trees.iter().zip(self.mounts) {
            attach_tree(tree, mount)
                .with_context(|| format!("mount {}", mount.source.display()))?;
        }
        let mut command = Command::new("/init");
        command
            .env_clear()
            .stdin(Stdio::null())
            .stdout(self.console.try_clone()?)
            .stderr(self.console);
        let prepare = move || {
            detach_from(&supervisor)?;
            enter_cgroup(&cgroup)?;
            mount_proc()?;
            // As on any machine, its mounts propagate to its pods. The peer groups are new, so nothing reaches the
            // host.
            mount_change(c"/", MountPropagationFlags::REC | MountPropagationFlags::SHARED)?;
            drop_capabilities()
        };
        // SAFETY: `prepare` only makes system calls with constant strings. It neither allocates nor takes a lock.
        unsafe { command.pre_exec(prepare) };
        command.spawn().context("start init")
    }

    /// Creates the mounts, device nodes and files that `init` expects, inside the machine's new root.
    fn mount_file_systems(&self) -> anyhow::Result<()> {
        process::umask(Mode::from_raw_mode(0o022));
        for (kind, target, flags, options) in MOUNTS {
            fs::create_dir_all(target)?;
            mount(kind, target, kind, flags, options).with_context(|| format!("mount {target}"))?;
        }
        ["/sys/fs/cgroup", "/native/proc", "/dev/net"].into_iter().try_for_each(fs::create_dir)?;
        for path in MASKED.into_iter().filter(|path| Path::new(path).exists()) {
            mount("tmpfs", path, "tmpfs", DATA | MountFlags::RDONLY, c"mode=0755")?;
        }
        [c"/sys", c"/sys/fs"].into_iter().try_for_each(make_read_only)?;
        for (path, mode, major, minor) in DEVICES {
            mknodat(CWD, path, FileType::CharacterDevice, Mode::empty(), makedev(major, minor))?;
            rustix::fs::chmod(path, Mode::from_raw_mode(mode))?;
        }
        symlink("pts/ptmx", "/dev/ptmx")?;
        mknodat(CWD, "/dev/state", FileType::BlockDevice, Mode::RUSR | Mode::WUSR, self.state)?;
        // The options of `init`. The file is sparse, so its inode tables are zero already.
        let options = c"errors=remount-ro,resuid=4294967294,noinit_itable";
        mount("/dev/state", "/var", "ext4", MountFlags::NOATIME | MountFlags::NODEV, options)
            .context("mount STATE")?;
        fs::write(native::CONFIG, self.config)?;
        fs::write("/native/boot_id", format!("{}\n", self.boot_id))?;
        Ok(fs::write("/native/cmdline", format!("{}\n", self.command_line))?)
    }
}

/// Returns a bind mount of the host's directory that is attached nowhere yet.
fn copy_tree(HostMount { source, .. }: &HostMount) -> anyhow::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    open_tree(CWD, source, flags).with_context(|| source.display().to_string())
}

fn attach_tree(
    tree: &OwnedFd,
    HostMount { target, is_read_only, .. }: &HostMount,
) -> io::Result<()> {
    fs::create_dir_all(target)?;
    move_mount(tree, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    let mut flags = MountFlags::BIND | NO_DEVICES;
    flags.set(MountFlags::RDONLY, *is_read_only);
    Ok(mount_remount(target, flags, c"")?)
}

fn reset_uptime() -> io::Result<()> {
    unshare(CloneFlags::from_bits_retain(libc::CLONE_NEWTIME))?;
    let now = clock_gettime(ClockId::Boottime);
    let offset =
        format!("boottime {} {}", -now.tv_sec - 1, (1_000_000_000 - now.tv_nsec).min(999_999_999));
    fs::write(format!("/proc/{}/timens_offsets", nix::unistd::gettid()), offset)
}

fn enter_root(root: &Path) -> rustix::io::Result<()> {
    mount_bind(root, root)?;
    process::chdir(root)?;
    process::pivot_root(".", ".")?;
    unmount(".", UnmountFlags::DETACH)?;
    process::chdir("/")?;
    mount_remount("/", MountFlags::BIND | MountFlags::RDONLY, c"")
}

/// Drops the supervisor's terminal, file descriptors and ignored signals, and arranges to die with it.
fn detach_from(supervisor: &OwnedFd) -> io::Result<()> {
    process::set_parent_process_death_signal(Some(Signal::KILL))?;
    let mut exited = [PollFd::new(supervisor, PollFlags::IN)];
    if poll(&mut exited, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))? > 0 {
        return Err(io::ErrorKind::BrokenPipe.into());
    }
    process::setsid()?;
    for signal in 1..32 {
        // SAFETY: no handler is installed.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
    // SAFETY: the call takes only numbers, and with this flag closes nothing before exec.
    let marked =
        unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) };
    Ok(nix::errno::Errno::result(marked).map(drop)?)
}

fn enter_cgroup(processes: &File) -> io::Result<()> {
    rustix::io::write(processes, b"0")?;
    // Before the mount, which in the initial cgroup namespace would change the host's mount options.
    unshare(CloneFlags::CLONE_NEWCGROUP)?;
    mount(c"cgroup2", c"/sys/fs/cgroup", c"cgroup2", DATA, c"")?;
    // Only the real root cgroup may both have processes and delegate controllers.
    rustix::fs::mkdir(c"/sys/fs/cgroup/system", Mode::from_raw_mode(0o755))?;
    let leaf =
        rustix::fs::open(c"/sys/fs/cgroup/system/cgroup.procs", OFlags::WRONLY, Mode::empty())?;
    Ok(rustix::io::write(leaf, b"0").map(drop)?)
}

fn mount_proc() -> rustix::io::Result<()> {
    mount(c"proc", c"/proc", c"proc", DATA, c"")?;
    mount(c"proc", c"/native/proc", c"proc", DATA, c"")?;
    for path in READ_ONLY {
        match mount_bind(path, path) {
            Err(rustix::io::Errno::NOENT) => {}
            bound => bound.and_then(|()| make_read_only(path))?,
        }
    }
    mount_bind(c"/native/proc/sys/net", c"/proc/sys/net")?;
    mount_bind(c"/native/boot_id", c"/proc/sys/kernel/random/boot_id")?;
    mount_bind(c"/native/cmdline", c"/proc/cmdline")
}

/// Changes the mount, not its superblock.
fn make_read_only(path: &CStr) -> rustix::io::Result<()> {
    mount_remount(path, MountFlags::BIND | MountFlags::RDONLY | DATA, c"")
}

/// After exec, root has the union of its bounding and inheritable sets.
fn drop_capabilities() -> io::Result<()> {
    DROPPED.into_iter().try_for_each(thread::remove_capability_from_bounding_set)?;
    let sets =
        CapabilitySets { inheritable: CapabilitySet::empty(), ..thread::capabilities(None)? };
    Ok(thread::set_capabilities(None, sets)?)
}
