//! The system calls that a confined process may make. All others fail with `ENOSYS`, on which libraries fall back to
//! older calls.

use std::collections::BTreeMap;

use nix::libc;
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition,
    SeccompFilter, SeccompRule,
};

use crate::Privileges;

#[rustfmt::skip]
const COMMON: &[i64] = &[
    libc::SYS_brk, libc::SYS_clock_gettime, libc::SYS_clock_nanosleep, libc::SYS_close, libc::SYS_exit, libc::SYS_exit_group,
    libc::SYS_fstat, libc::SYS_futex, libc::SYS_getpid, libc::SYS_getrandom, libc::SYS_gettid, libc::SYS_gettimeofday,
    libc::SYS_lseek, libc::SYS_madvise, libc::SYS_mmap, libc::SYS_mprotect, libc::SYS_mremap, libc::SYS_munmap,
    libc::SYS_newfstatat, libc::SYS_openat, libc::SYS_read, libc::SYS_readv, libc::SYS_restart_syscall, libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask, libc::SYS_rt_sigreturn, libc::SYS_sched_getaffinity, libc::SYS_sched_yield, libc::SYS_sigaltstack,
    libc::SYS_statx, libc::SYS_write, libc::SYS_writev,
];
#[rustfmt::skip]
const NETWORK: &[i64] = &[
    libc::SYS_accept4, libc::SYS_bind, libc::SYS_connect, libc::SYS_epoll_create1, libc::SYS_epoll_ctl, libc::SYS_epoll_pwait,
    libc::SYS_eventfd2, libc::SYS_getpeername, libc::SYS_getsockname, libc::SYS_getsockopt, libc::SYS_listen, libc::SYS_ppoll,
    libc::SYS_recvfrom, libc::SYS_recvmmsg, libc::SYS_recvmsg, libc::SYS_rseq, libc::SYS_sendmmsg, libc::SYS_sendmsg,
    libc::SYS_sendto, libc::SYS_set_robust_list, libc::SYS_setsockopt, libc::SYS_shutdown, libc::SYS_uname,
];
#[rustfmt::skip]
const FILES: &[i64] = &[
    libc::SYS_fchmod, libc::SYS_fchown, libc::SYS_fchownat, libc::SYS_fgetxattr, libc::SYS_flistxattr, libc::SYS_fremovexattr,
    libc::SYS_fsetxattr, libc::SYS_fsync, libc::SYS_ftruncate, libc::SYS_getdents64, libc::SYS_lgetxattr, libc::SYS_linkat,
    libc::SYS_mkdirat, libc::SYS_mknodat, libc::SYS_openat2, libc::SYS_pwrite64, libc::SYS_readlinkat, libc::SYS_symlinkat,
    libc::SYS_syncfs, libc::SYS_unlinkat, libc::SYS_utimensat,
];
/// Older forms of the calls above.
#[cfg(target_arch = "x86_64")]
const LEGACY: &[i64] = &[libc::SYS_epoll_wait, libc::SYS_poll, libc::SYS_readlink, libc::SYS_time];
#[cfg(not(target_arch = "x86_64"))]
const LEGACY: &[i64] = &[];

pub(crate) fn install(privileges: Privileges) -> Result<(), seccompiler::Error> {
    let descriptor_commands =
        [libc::F_GETFD, libc::F_SETFD, libc::F_GETFL, libc::F_SETFL, libc::F_DUPFD_CLOEXEC];
    let mut rules = BTreeMap::from([
        (libc::SYS_fcntl, allow_values(1, &descriptor_commands)?),
        // `abort` signals its own process.
        (libc::SYS_tgkill, allow_values(0, &[std::process::id().cast_signed()])?),
    ]);
    let specific = match privileges {
        Privileges::Files => FILES,
        Privileges::Network { .. } => {
            rules.extend([
                (libc::SYS_clone, allow_masked(0, libc::CLONE_THREAD, libc::CLONE_THREAD)?),
                (libc::SYS_ioctl, allow_values(1, &[libc::FIONBIO as i32, libc::FIONREAD as i32])?),
                (libc::SYS_prctl, allow_values(0, &[libc::PR_SET_NAME])?),
                (libc::SYS_socket, allow_values(0, &[libc::AF_INET, libc::AF_INET6])?),
                // Tokio needs a pair. A datagram pair could send to the machine's abstract sockets.
                (libc::SYS_socketpair, allow_masked(1, 0xf, libc::SOCK_STREAM)?),
            ]);
            NETWORK
        }
    };
    rules.extend([COMMON, LEGACY, specific].concat().into_iter().map(|call| (call, Vec::new())));
    let refusal = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());
    let filter = SeccompFilter::new(
        rules,
        refusal,
        SeccompAction::Allow,
        std::env::consts::ARCH.try_into()?,
    )?;
    seccompiler::apply_filter(&BpfProgram::try_from(filter)?)
}

fn allow_values(argument: u8, values: &[i32]) -> Result<Vec<SeccompRule>, BackendError> {
    values.iter().map(|value| compare(argument, SeccompCmpOp::Eq, *value)).collect()
}

fn allow_masked(argument: u8, mask: i32, value: i32) -> Result<Vec<SeccompRule>, BackendError> {
    Ok(vec![compare(argument, SeccompCmpOp::MaskedEq(mask.cast_unsigned().into()), value)?])
}

fn compare(argument: u8, operator: SeccompCmpOp, value: i32) -> Result<SeccompRule, BackendError> {
    let condition = SeccompCondition::new(
        argument,
        SeccompCmpArgLen::Dword,
        operator,
        value.cast_unsigned().into(),
    )?;
    SeccompRule::new(vec![condition])
}
