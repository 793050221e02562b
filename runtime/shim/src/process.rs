//! Settings of the shim's process that its children inherit: panic handling, resource limits and umask.

use rustix::fs::Mode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit, umask};

/// The open file limit of containers. It is the kernel's default for `fs.nr_open`, and what containers get on k3s and
/// Talos.
const OPEN_FILES: u64 = 1 << 20;

/// Makes every panic abort the process, whatever the build profile.
///
/// A forked child that unwound would run the shim's destructors and cleanup code, from inside a container.
pub fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
}

/// Sets the limits and the umask that containers and exec'd processes start with.
///
/// `RLIMIT_NPROC` is lifted because it counts a user's processes across pods; the pod's cgroup limits them instead.
pub(crate) fn set_container_defaults() {
    umask(Mode::from_raw_mode(0o022));
    for (resource, limit) in [(Resource::Nofile, Some(OPEN_FILES)), (Resource::Nproc, None)] {
        // Without CAP_SYS_RESOURCE, or with a lower `fs.nr_open`, the present hard limit is the best available.
        let set = |limit| setrlimit(resource, Rlimit { current: limit, maximum: limit });
        let _ = set(limit).or_else(|_| set(getrlimit(resource).maximum));
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;

    #[test]
    fn panic_aborts_instead_of_unwinding() {
        const CHILD: &str = "PODIUM_TEST_PANIC";
        if std::env::var_os(CHILD).is_some() {
            nix::sys::prctl::set_dumpable(false).unwrap();
            super::abort_on_panic();
            let _ = std::thread::spawn(|| panic!("injected")).join();
            return;
        }
        let mut test = Command::new(std::env::current_exe().unwrap());
        let output = test
            .args(["panic_aborts_instead_of_unwinding", "--nocapture"])
            .env(CHILD, "1")
            .output()
            .unwrap();
        assert_eq!(output.status.signal(), Some(nix::libc::SIGABRT));
        assert!(String::from_utf8_lossy(&output.stderr).contains("injected"));
    }
}
