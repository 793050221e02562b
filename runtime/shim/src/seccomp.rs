//! The default seccomp profile (`RuntimeDefault`): an allow-list, with more system calls for containers that have the
//! matching capability.
//!
//! Deliberately blocked calls fail with EPERM. Calls that are newer than this list or libseccomp fail with ENOSYS, so
//! that applications use their fallback for older kernels (`clone3`, `fchmodat2` and others), which EPERM would break.
//!
//! Compiling a filter takes twice as long as the rest of container creation, so filters are cached in files, one per
//! set of relevant capabilities.
#![allow(unsafe_code)]

mod ranges;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::rc::Rc;

use libseccomp::error::SeccompError;
use libseccomp::{ScmpAction, ScmpArgCompare, ScmpCompareOp, ScmpFilterContext, ScmpSyscall};
use nix::errno::Errno;
use nix::libc;

use ranges::{ABIS, Verdict};

const REFUSE: ScmpAction = ScmpAction::Errno(libc::EPERM);
const UNKNOWN: ScmpAction = ScmpAction::Errno(libc::ENOSYS);

/// Always allowed.
#[rustfmt::skip]
const ALLOWED: &[&str] = &[
    // Files and directories
    "access", "chdir", "chmod", "chown", "chown32", "close", "close_range", "copy_file_range", "creat", "dup", "dup2", "dup3",
    "faccessat", "faccessat2", "fadvise64", "fadvise64_64", "fallocate", "fchdir", "fchmod", "fchmodat", "fchmodat2", "fchown",
    "fchown32", "fchownat", "fcntl", "fcntl64", "fdatasync", "fgetxattr", "flistxattr", "flock", "fremovexattr", "fsetxattr", "fstat",
    "fstat64", "fstatat64", "fstatfs", "fstatfs64", "fsync", "ftruncate", "ftruncate64", "futimesat", "getcwd", "getdents",
    "getdents64", "getxattr", "getxattrat", "inotify_add_watch", "inotify_init", "inotify_init1", "inotify_rm_watch", "ioctl",
    "lchown", "lchown32", "lgetxattr", "link", "linkat", "listxattr", "listxattrat", "llistxattr", "_llseek", "lremovexattr", "lseek",
    "lsetxattr", "lstat", "lstat64", "memfd_create", "mkdir", "mkdirat", "mknod", "mknodat", "name_to_handle_at", "newfstatat",
    "open", "openat", "openat2", "pipe", "pipe2", "pread64", "preadv", "preadv2", "pwrite64", "pwritev", "pwritev2", "read",
    "readahead", "readlink", "readlinkat", "readv", "removexattr", "removexattrat", "rename", "renameat", "renameat2", "rmdir",
    "sendfile", "sendfile64", "setxattr", "setxattrat", "splice", "stat", "stat64", "statfs", "statfs64", "statx", "symlink",
    "symlinkat", "sync", "sync_file_range", "syncfs", "tee", "truncate", "truncate64", "umask", "unlink", "unlinkat", "utime",
    "utimensat", "utimensat_time64", "utimes", "vmsplice", "write", "writev",
    // Asynchronous input and output, waiting
    "epoll_create", "epoll_create1", "epoll_ctl", "epoll_ctl_old", "epoll_pwait", "epoll_pwait2", "epoll_wait", "epoll_wait_old",
    "eventfd", "eventfd2", "io_cancel", "io_destroy", "io_getevents", "io_pgetevents", "io_pgetevents_time64", "io_setup", "io_submit",
    "_newselect", "poll", "ppoll", "ppoll_time64", "pselect6", "pselect6_time64", "select", "signalfd", "signalfd4", "timerfd_create",
    "timerfd_gettime", "timerfd_gettime64", "timerfd_settime", "timerfd_settime64",
    // Memory
    "brk", "cachestat", "get_thread_area", "madvise", "map_shadow_stack", "membarrier", "mincore", "mlock", "mlock2", "mlockall", "mmap",
    "mmap2", "mprotect", "mremap", "mseal", "msync", "munlock", "munlockall", "munmap", "pkey_alloc", "pkey_free", "pkey_mprotect",
    "process_mrelease", "remap_file_pages", "rseq", "set_thread_area",
    // Processes, threads and signals
    "alarm", "arch_prctl", "capget", "capset", "execve", "execveat", "exit", "exit_group", "fork", "futex", "futex_requeue", "futex_time64",
    "futex_wait", "futex_waitv", "futex_wake", "getcpu", "getegid", "getegid32", "geteuid", "geteuid32", "getgid", "getgid32",
    "getgroups", "getgroups32", "getitimer", "getpgid", "getpgrp", "getpid", "getppid", "getpriority", "getresgid", "getresgid32",
    "getresuid", "getresuid32", "getrlimit", "get_robust_list", "getrusage", "getsid", "gettid", "getuid", "getuid32", "ioprio_get",
    "ioprio_set", "kill", "landlock_add_rule", "landlock_create_ruleset", "landlock_restrict_self", "modify_ldt", "pause",
    "pidfd_getfd", "pidfd_open", "pidfd_send_signal", "prctl", "prlimit64", "process_vm_readv", "process_vm_writev", "ptrace",
    "restart_syscall", "rt_sigaction", "rt_sigpending", "rt_sigprocmask", "rt_sigqueueinfo", "rt_sigreturn", "rt_sigsuspend",
    "rt_sigtimedwait", "rt_sigtimedwait_time64", "rt_tgsigqueueinfo", "sched_getaffinity", "sched_getattr", "sched_getparam",
    "sched_get_priority_max", "sched_get_priority_min", "sched_getscheduler", "sched_rr_get_interval",
    "sched_rr_get_interval_time64", "sched_setaffinity", "sched_setattr", "sched_setparam", "sched_setscheduler", "sched_yield",
    "seccomp", "setfsgid", "setfsgid32", "setfsuid", "setfsuid32", "setgid", "setgid32", "setgroups", "setgroups32", "setitimer",
    "setpgid", "setpriority", "setregid", "setregid32", "setresgid", "setresgid32", "setresuid", "setresuid32", "setreuid",
    "setreuid32", "setrlimit", "set_robust_list", "setsid", "set_tid_address", "setuid", "setuid32", "sigaltstack", "sigprocmask",
    "sigreturn", "tgkill", "tkill", "ugetrlimit", "vfork", "wait4", "waitid", "waitpid",
    // Time and the machine
    "adjtimex", "clock_adjtime", "clock_adjtime64", "clock_getres", "clock_getres_time64", "clock_gettime", "clock_gettime64",
    "clock_nanosleep", "clock_nanosleep_time64", "getrandom", "gettimeofday", "nanosleep", "sysinfo", "time", "timer_create",
    "timer_delete", "timer_getoverrun", "timer_gettime", "timer_gettime64", "timer_settime", "timer_settime64", "times", "uname",
    // Sockets and System V
    "accept", "accept4", "bind", "connect", "getpeername", "getsockname", "getsockopt", "ipc", "listen", "mq_getsetattr", "mq_notify",
    "mq_open", "mq_timedreceive", "mq_timedreceive_time64", "mq_timedsend", "mq_timedsend_time64", "mq_unlink", "msgctl", "msgget",
    "msgrcv", "msgsnd", "recv", "recvfrom", "recvmmsg", "recvmmsg_time64", "recvmsg", "semctl", "semget", "semop", "semtimedop",
    "semtimedop_time64", "send", "sendmmsg", "sendmsg", "sendto", "setsockopt", "shmat", "shmctl", "shmdt", "shmget", "shutdown",
    "socketcall", "socketpair",
    // Only 32-bit ARM has these
    "arm_fadvise64_64", "arm_sync_file_range", "breakpoint", "cacheflush", "get_tls", "set_tls", "sync_file_range2",
];

/// Allowed with a capability, refused with EPERM without.
#[rustfmt::skip]
const WITH_CAPABILITY: &[(&str, &[&str])] = &[
    ("SYS_ADMIN", &[
        "bpf", "clone", "clone3", "fanotify_init", "fanotify_mark", "fsconfig", "fsmount", "fsopen", "fspick", "listmount",
        "lookup_dcookie", "lsm_get_self_attr", "lsm_list_modules", "lsm_set_self_attr", "mount", "mount_setattr", "move_mount",
        "open_tree", "perf_event_open", "pivot_root", "quotactl", "quotactl_fd", "setdomainname", "sethostname", "setns", "statmount",
        "swapoff", "swapon", "syslog", "umount", "umount2", "unshare",
    ]),
    ("BPF", &["bpf"]),
    ("DAC_READ_SEARCH", &["open_by_handle_at"]),
    ("PERFMON", &["perf_event_open"]),
    ("SYSLOG", &["syslog"]),
    ("SYS_BOOT", &["kexec_file_load", "kexec_load", "reboot"]),
    ("SYS_CHROOT", &["chroot"]),
    ("SYS_MODULE", &["create_module", "delete_module", "finit_module", "init_module", "query_module"]),
    ("SYS_NICE", &["get_mempolicy", "mbind", "migrate_pages", "move_pages", "set_mempolicy", "set_mempolicy_home_node"]),
    ("SYS_PACCT", &["acct"]),
    ("SYS_PTRACE", &["kcmp", "process_madvise"]),
    ("SYS_RAWIO", &["ioperm", "iopl"]),
    ("SYS_TIME", &["clock_settime", "clock_settime64", "settimeofday", "stime"]),
    ("SYS_TTY_CONFIG", &["vhangup"]),
];

/// Always denied with EPERM: keyrings are not namespaced, and the others expose kernel internals.
#[rustfmt::skip]
const REFUSED: &[&str] = &[
    "_sysctl", "add_key", "get_kernel_syms", "io_uring_enter", "io_uring_register", "io_uring_setup", "keyctl", "memfd_secret",
    "nfsservctl", "request_key", "sysfs", "uselib", "userfaultfd", "ustat", "vm86", "vm86old",
];

/// `clone` flags that make namespaces: CLONE_NEWNS, NEWCGROUP, NEWUTS, NEWIPC, NEWUSER, NEWPID, NEWNET. (NEWTIME shares
/// its bit with the signal number and exists for `clone3` only.)
const CLONE_NAMESPACES: u64 = 0x7e02_0000;

/// The allowed personality(2) values: default, PER_LINUX32, UNAME26, both, and query.
const PERSONALITIES: [u64; 5] = [0, 8, 0x2_0000, 0x2_0008, 0xffff_ffff];

/// The end of the allowed address families. AF_ALG (38) and later ones have a history of kernel bugs, and AF_VSOCK (40)
/// is not namespaced.
const ORDINARY_FAMILIES_END: u64 = 38;

/// A compiled BPF filter.
#[derive(Clone, Debug)]
pub(crate) struct Filter(Rc<[u8]>);

impl Filter {
    /// Loads the filter for `capabilities` from the cache in `folder`, and compiles it if it is missing.
    pub(crate) fn load_cached(capabilities: &BTreeSet<&str>, folder: &Path) -> io::Result<Self> {
        let relevant = WITH_CAPABILITY.iter().filter(|(name, _)| capabilities.contains(name));
        let path = folder.join(
            relevant.fold("filter".to_owned(), |file_name, (name, _)| file_name + "-" + name),
        );
        if !path.exists() {
            fs::create_dir_all(folder)?;
            // Other shims may compile the same filter concurrently, so publish it by rename.
            let temporary = path.with_extension(std::process::id().to_string());
            let file = File::create(&temporary)?;
            compile(capabilities, &file)?;
            // libseccomp ignores a short write on a full disk. An extra write detects that.
            let length = file.metadata()?.len();
            (&file).write_all(&[0])?;
            file.set_len(length)?;
            fs::rename(&temporary, &path)?;
        }
        Self::read(&path)
    }

    pub(crate) fn read(path: &Path) -> io::Result<Self> {
        Ok(Self(fs::read(path)?.into()))
    }

    pub(crate) fn write(&self, path: &Path) -> io::Result<()> {
        fs::write(path, &self.0)
    }

    /// Applies the filter to the calling thread. Needs CAP_SYS_ADMIN or `no_new_privs`.
    pub(crate) fn load(&self) -> io::Result<()> {
        let count = self.0.len() / size_of::<libc::sock_filter>();
        let program = libc::sock_fprog {
            len: u16::try_from(count).map_err(io::Error::other)?,
            filter: self.0.as_ptr().cast_mut().cast(),
        };
        // SAFETY: the kernel only copies `len` instructions, at any alignment, and so many are there.
        Errno::result(unsafe {
            libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &raw const program)
        })?;
        Ok(())
    }
}

/// A system call, its action, and an optional condition on its first argument.
type Rule = (&'static str, ScmpAction, Option<ScmpArgCompare>);

/// Lists the filter's rules for a container with these capabilities.
fn rules(capabilities: &BTreeSet<&str>) -> Vec<Rule> {
    let mut allowed: BTreeSet<&str> = ALLOWED.iter().copied().collect();
    let mut refused: BTreeSet<&str> = REFUSED.iter().copied().collect();
    for (capability, names) in WITH_CAPABILITY {
        if capabilities.contains(capability) {
            allowed.extend(*names);
        } else {
            refused.extend(*names);
        }
    }
    // A filter cannot inspect the flags of `clone3`, which are in memory, so it gets ENOSYS.
    refused.retain(|name| !allowed.contains(name) && !["clone", "clone3"].contains(name));
    let allow = ScmpAction::Allow;
    let first_argument = |comparison, value| Some(ScmpArgCompare::new(0, comparison, value));
    let mut rules: Vec<Rule> = allowed.iter().map(|name| (*name, allow, None)).collect();
    if !allowed.contains("clone") {
        rules.push((
            "clone",
            allow,
            first_argument(ScmpCompareOp::MaskedEqual(CLONE_NAMESPACES), 0),
        ));
    }
    rules.extend(PERSONALITIES.map(|personality| {
        ("personality", allow, first_argument(ScmpCompareOp::Equal, personality))
    }));
    rules.push(("socket", allow, first_argument(ScmpCompareOp::Less, ORDINARY_FAMILIES_END)));
    rules.push((
        "socket",
        REFUSE,
        first_argument(ScmpCompareOp::GreaterEqual, ORDINARY_FAMILIES_END),
    ));
    rules.extend(refused.iter().map(|name| (*name, REFUSE, None)));
    rules
}

/// Writes the filter: first the unconditional rules as ranges, then libseccomp's code for the others.
fn compile(capabilities: &BTreeSet<&str>, mut file: &File) -> io::Result<()> {
    let mut verdicts = Vec::new();
    let mut other_rules = Vec::new();
    for (name, action, condition) in rules(capabilities) {
        if condition.is_some() || ranges::is_multiplexed(name) {
            other_rules.push((name, action, condition));
        } else if action == ScmpAction::Allow {
            verdicts.push((name, Verdict::Allow));
        } else {
            verdicts.push((name, Verdict::Refuse));
        }
    }
    file.write_all(&ranges::compile(&verdicts).map_err(io::Error::other)?)?;
    compile_with_libseccomp(&other_rules, file).map_err(io::Error::other)
}

fn compile_with_libseccomp(rules: &[Rule], file: &File) -> Result<(), SeccompError> {
    let mut context = ScmpFilterContext::new(UNKNOWN)?;
    for abi in ABIS {
        if !context.is_arch_present(abi.architecture)? {
            context.add_arch(abi.architecture)?;
        }
    }
    for (name, action, condition) in rules {
        if let Ok(call) = ScmpSyscall::from_name(name) {
            context.add_rule_conditional(*action, call, condition.as_slice())?;
        }
    }
    context.export_bpf(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn action(capabilities: &[&str], name: &str) -> Option<ScmpAction> {
        let rules = rules(&capabilities.iter().copied().collect());
        let mut named = rules.iter().filter(|rule| rule.0 == name).map(|rule| rule.1);
        let found = named.next();
        assert_eq!(named.next(), None, "{name} is listed twice");
        found
    }

    #[test]
    fn capability_allows_its_system_calls() {
        assert_eq!(action(&[], "mount"), Some(REFUSE));
        assert_eq!(action(&["SYS_ADMIN"], "mount"), Some(ScmpAction::Allow));
        assert_eq!(action(&[], "bpf"), Some(REFUSE));
        assert_eq!(action(&["BPF"], "bpf"), Some(ScmpAction::Allow));
        assert_eq!(action(&["SYS_ADMIN"], "keyctl"), Some(REFUSE));
        assert_eq!(action(&[], "clone3"), None);
    }

    #[test]
    fn filter_is_compiled_once_for_the_capabilities_that_matter() {
        let folder = tempfile::tempdir().unwrap();
        let of = |name| Filter::load_cached(&BTreeSet::from([name]), folder.path()).unwrap().0;
        assert_ne!(of("KILL"), of("SYS_ADMIN"));
        fs::write(folder.path().join("filter"), "kept").unwrap();
        assert_eq!(&*of("CHOWN"), b"kept");
    }

    /// Runs a filter as the kernel does, on the words of `struct seccomp_data`.
    fn verdict(program: &[u8], data: [u32; 6]) -> u32 {
        let (mut at, mut held) = (0, 0);
        loop {
            let [code, _, yes, no, value @ ..] = *program[at * 8..].first_chunk::<8>().unwrap();
            let value = u32::from_ne_bytes(value);
            let jump = |holds| usize::from(if holds { yes } else { no });
            match code {
                0x20 => held = data[value as usize / 4],
                0x54 => held &= value,
                0x05 => at += value as usize,
                0x15 => at += jump(held == value),
                0x25 => at += jump(held > value),
                0x35 => at += jump(held >= value),
                0x06 => return value,
                _ => panic!("instruction {code:#x}"),
            }
            at += 1;
        }
    }

    /// No capability, each one alone, and all.
    fn capability_sets() -> Vec<BTreeSet<&'static str>> {
        let names = WITH_CAPABILITY.iter().map(|(name, _)| *name);
        let single = names.clone().map(|name| BTreeSet::from([name]));
        single.chain([BTreeSet::new(), names.collect()]).collect()
    }

    #[test]
    fn filter_matches_that_of_libseccomp() {
        let folder = tempfile::tempdir().unwrap();
        for capabilities in capability_sets() {
            let ours = Filter::load_cached(&capabilities, folder.path()).unwrap().0;
            let file = tempfile::NamedTempFile::new().unwrap();
            compile_with_libseccomp(&rules(&capabilities), file.as_file()).unwrap();
            let theirs = fs::read(file.path()).unwrap();
            for machine in [0xc000_003e, 0x4000_0003, 0xc000_00b7, 0x4000_0028] {
                // The ordinary calls, those of x32, the private calls of 32-bit ARM, and negative numbers.
                let calls = (0..560).flat_map(|call| [call, 1 << 30 | call]);
                for call in calls.chain(0xf_0000..0xf_0010).chain([1 << 31, u32::MAX]) {
                    for argument in [1, 8, 40, 0x1000_0000] {
                        let data = [call, machine, 0, 0, argument, 0];
                        assert_eq!(verdict(&ours, data), verdict(&theirs, data), "{data:x?}");
                    }
                }
            }
        }
    }

    /// libseccomp alone needs more than 1,100 instructions on x86-64.
    #[test]
    fn filter_stays_short() {
        let folder = tempfile::tempdir().unwrap();
        for capabilities in capability_sets() {
            let filter = Filter::load_cached(&capabilities, folder.path()).unwrap();
            let instructions = filter.0.len() / size_of::<libc::sock_filter>();
            assert!(instructions < 500, "{instructions} for {capabilities:?}");
        }
    }

    /// The kernel rejects this flag combination with EINVAL, so nothing is created if the filter allows the call.
    #[test]
    fn clone_with_namespace_flags_needs_the_capability() {
        let folder = tempfile::tempdir().unwrap();
        let tried = |name: &'static str| {
            let folder = folder.path().to_owned();
            let thread = std::thread::spawn(move || {
                rustix::thread::set_no_new_privs(true).unwrap();
                Filter::load_cached(&BTreeSet::from([name]), &folder).unwrap().load().unwrap();
                let flags = libc::c_long::from(libc::CLONE_NEWUSER | libc::CLONE_FS);
                // SAFETY: the call fails before it touches anything.
                Errno::result(unsafe { libc::syscall(libc::SYS_clone, flags, 0, 0, 0, 0) })
            });
            thread.join().unwrap()
        };
        assert_eq!((tried("KILL"), tried("SYS_ADMIN")), (Err(Errno::ENOSYS), Err(Errno::EINVAL)));
    }
}
