//! What a child gives up before it reads a word of a user's, and the clock that ends it.

use std::time::Duration;

use nix::sys::prctl;
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::{SigEvent, SigevNotify, Signal};
use nix::sys::timer::{Expiration, Timer, TimerSetTimeFlags};
use nix::time::ClockId;
use nix::unistd::{Gid, Uid, setgid, setgroups, setuid};

/// Owns nothing on a machine.
const NOBODY: u32 = 65_534;

/// Leaves the calling thread its socket, so much memory and nothing else: no privilege, no other file, no other process.
pub(crate) fn confine(memory_bytes: u64) -> nix::Result<()> {
    // The node is the last to go when memory runs out, and its children would be so too.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    setrlimit(Resource::RLIMIT_DATA, memory_bytes, memory_bytes)?;
    if Uid::effective().is_root() {
        setgroups(&[])?;
        setgid(Gid::from_raw(NOBODY))?;
        setuid(Uid::from_raw(NOBODY))?;
    }
    for resource in [Resource::RLIMIT_CORE, Resource::RLIMIT_NOFILE, Resource::RLIMIT_NPROC] {
        setrlimit(resource, 0, 0)?;
    }
    prctl::set_dumpable(false)?;
    prctl::set_no_new_privs()
}

/// Has the kernel kill this process when it has computed for too long. Any other signal might have come ignored from the parent.
pub(crate) struct CpuTimer(Timer);

impl CpuTimer {
    pub(crate) fn new() -> nix::Result<Self> {
        let event =
            SigEvent::new(SigevNotify::SigevSignal { signal: Signal::SIGKILL, si_value: 0 });
        Timer::new(ClockId::CLOCK_PROCESS_CPUTIME_ID, event).map(Self)
    }

    /// So much from now on, whatever was left.
    pub(crate) fn grant(&mut self, time: Duration) -> nix::Result<()> {
        self.0.set(Expiration::OneShot(time.into()), TimerSetTimeFlags::empty())
    }
}
