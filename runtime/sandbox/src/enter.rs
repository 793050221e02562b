//! Drops a process's access to files, its privileges and most system calls.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use nix::sched::{CloneFlags, setns, unshare};
use rustix::mount::{self, MountFlags, MountPropagationFlags, OpenTreeFlags};
use rustix::process::{self, DumpableBehavior, Gid, Resource, Rlimit, Signal, Uid};
use rustix::thread::{self, CapabilitySet, CapabilitySets};

use crate::{Mount, Privileges, Sandbox, seccomp};

/// Where the new root is assembled. Any directory that exists and holds no mount source would do.
const STAGING: &str = "/proc";
const MOUNT_FLAGS: MountFlags =
    MountFlags::NODEV.union(MountFlags::NOSUID).union(MountFlags::NOEXEC);

impl Sandbox {
    /// Confines the calling thread and those that it starts later. It must be the only thread.
    ///
    /// # Errors
    /// The kernel refused a step. The process must then exit.
    pub fn enter(&self) -> io::Result<()> {
        thread::set_name(&CString::new(format!("podium-{}", self.role))?)?;
        // Gives up the parent's protection from the OOM killer. This fails only if the parent is less protected than
        // that.
        let _ = fs::write("/proc/self/oom_score_adj", "0");
        // There is no thread limit: it is per UID, so a pod running as this user could exhaust it.
        for (resource, limit) in [(Resource::Data, self.memory_bytes as u64), (Resource::Core, 0)] {
            process::setrlimit(resource, Rlimit { current: Some(limit), maximum: Some(limit) })?;
        }
        change_root(&self.mounts)?;
        drop_privileges(self.privileges)?;
        process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
        seccomp::install(self.privileges).map_err(io::Error::other)
    }
}

/// Assembles the root in a temporary mount namespace and keeps a detached copy. Staying in that namespace would keep
/// every volume of the machine mounted, and `pivot_root` does not work on an initramfs.
fn change_root(mounts: &[Mount]) -> io::Result<()> {
    let original_namespace = File::open("/proc/thread-self/ns/mnt")?;
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount::mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    mount::mount("sandbox", STAGING, "tmpfs", MOUNT_FLAGS, c"mode=0755")?;
    mounts.iter().try_for_each(bind)?;
    mount::mount_remount(STAGING, MOUNT_FLAGS | MountFlags::BIND | MountFlags::RDONLY, "")?;
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::AT_RECURSIVE;
    let root = mount::open_tree(rustix::fs::CWD, STAGING, flags)?;
    setns(original_namespace, CloneFlags::CLONE_NEWNS)?;
    process::fchdir(&root)?;
    process::chroot(".")?;
    // Closing the descriptor would unmount the copy.
    std::mem::forget(root);
    Ok(())
}

fn bind(Mount { source, target, is_writable }: &Mount) -> io::Result<()> {
    let target = Path::new(STAGING).join(target);
    if source.metadata()?.is_dir() {
        fs::create_dir_all(&target)?;
    } else {
        fs::create_dir_all(target.with_file_name(""))?;
        File::create(&target)?;
    }
    mount::mount_bind(source, &target)?;
    let mut flags = MOUNT_FLAGS | MountFlags::BIND;
    flags.set(MountFlags::RDONLY, !is_writable);
    Ok(mount::mount_remount(&target, flags, "")?)
}

fn drop_privileges(privileges: Privileges) -> io::Result<()> {
    let kept = match privileges {
        Privileges::Network { user, binds_low_ports } => {
            let (group, user) = (Gid::from_raw(user), Uid::from_raw(user));
            thread::set_keep_capabilities(true)?;
            thread::set_thread_groups(&[])?;
            thread::set_thread_res_gid(group, group, group)?;
            thread::set_thread_res_uid(user, user, user)?;
            if binds_low_ports { CapabilitySet::NET_BIND_SERVICE } else { CapabilitySet::empty() }
        }
        Privileges::Files => {
            process::set_parent_process_death_signal(Some(Signal::KILL))?;
            // `trusted.*` attributes need SYS_ADMIN. The seccomp filter refuses the other calls that it permits.
            CapabilitySet::CHOWN
                | CapabilitySet::DAC_OVERRIDE
                | CapabilitySet::FOWNER
                | CapabilitySet::FSETID
                | CapabilitySet::SETFCAP
                | CapabilitySet::SYS_ADMIN
        }
    };
    let sets =
        CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() };
    Ok(thread::set_capabilities(None, sets)?)
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::net::UdpSocket;
    use std::os::unix::net::UnixDatagram;
    use std::process::Command;

    use super::*;

    /// Runs `check` in a confined thread, after checking what no sandbox allows.
    fn confined(privileges: Privileges, check: fn()) {
        let state = tempfile::tempdir().unwrap();
        for name in ["store", "lower", "target"] {
            fs::create_dir(state.path().join(name)).unwrap();
            fs::write(state.path().join(name).join("file"), name).unwrap();
        }
        let mounts = ["lower", "target"].map(|name| Mount {
            source: state.path().join(name),
            target: name.into(),
            is_writable: name == "target",
        });
        let sandbox =
            Sandbox { role: "test", privileges, mounts: mounts.into(), memory_bytes: 1 << 30 };
        let secret = state.path().join("store/file");
        let thread = std::thread::spawn(move || {
            sandbox.enter().unwrap();
            for path in [&secret, Path::new("target/../store/file"), Path::new("../proc/self")] {
                assert_eq!(File::open(path).unwrap_err().kind(), ErrorKind::NotFound, "{path:?}");
            }
            assert_eq!(fs::read_to_string("/lower/file").unwrap(), "lower");
            assert!(fs::write("lower/file", "").is_err());
            assert!(fs::write("new", "").is_err());
            assert_eq!(UnixDatagram::unbound().unwrap_err().kind(), ErrorKind::Unsupported);
            assert_eq!(
                Command::new("/target/file").status().unwrap_err().kind(),
                ErrorKind::Unsupported
            );
            assert!(process::test_kill_process(process::getpid()).is_err());
            assert!(process::chroot("target").is_err());
            assert!(mount::mount_remount("lower", MountFlags::BIND, "").is_err());
            assert!(Vec::<u8>::new().try_reserve(2 << 30).is_err());
            check();
        });
        thread.join().unwrap();
    }

    #[test]
    fn network_process_has_sockets_and_threads_but_no_other_files() {
        confined(Privileges::Network { user: crate::DNS_USER, binds_low_ports: false }, || {
            std::thread::spawn(|| UdpSocket::bind("127.0.0.1:0").unwrap()).join().unwrap();
            assert_eq!(
                fs::write("target/file", "").unwrap_err().kind(),
                ErrorKind::PermissionDenied
            );
        });
    }

    #[test]
    fn file_process_writes_only_its_target_and_has_no_sockets() {
        confined(Privileges::Files, || {
            std::os::unix::fs::fchown(File::create("target/new").unwrap(), Some(7), Some(7))
                .unwrap();
            assert_eq!(UdpSocket::bind("127.0.0.1:0").unwrap_err().kind(), ErrorKind::Unsupported);
        });
    }
}
