//! Signal handling in PID 1: reaping child processes, and shutdown signals.

use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use podium_init::protocol::ShutdownKind;

use super::GRACE;
use crate::boot_assessment;
use crate::configure;
use crate::console::{info, warn};
use crate::init::Init;
use crate::shutdown;

/// Blocks the signals that PID 1 handles and returns a signalfd. They stay pending until it is read.
pub(crate) fn block_signals() -> Option<SignalFd> {
    let mut set = SigSet::empty();
    for signal in [Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGPWR] {
        set.add(signal);
    }
    set.thread_block()
        .and_then(|()| SignalFd::with_flags(&set, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK))
        .map_err(|error| warn(&format!("cannot set up signal handling: {error}")))
        .ok()
}

pub(super) fn handle(init: &mut Init, signals: Option<&SignalFd>) {
    while let Some(signal) = signals.and_then(|signals| signals.read_signal().ok().flatten()) {
        match i32::try_from(signal.ssi_signo).ok().and_then(|number| Signal::try_from(number).ok())
        {
            Some(Signal::SIGINT) => init.shut_down(ShutdownKind::Reboot, "Ctrl-Alt-Del", GRACE),
            Some(Signal::SIGTERM | Signal::SIGPWR) => {
                init.shut_down(ShutdownKind::PowerOff, "a signal to init", GRACE);
            }
            // SIGCHLD signals coalesce, so ignore the PID and reap all children below.
            _ => {}
        }
    }
    reap(init);
}

/// Reaps all exited processes, including orphans reparented to PID 1.
fn reap(init: &mut Init) {
    loop {
        match waitpid(Pid::from_raw(-1), Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(pid, code)) => {
                handle_exit(init, pid, Some(code), format!("exit code {code}"));
            }
            Ok(WaitStatus::Signaled(pid, signal, _)) => {
                handle_exit(init, pid, None, format!("signal {}", signal as i32));
            }
            Ok(WaitStatus::StillAlive) => return,
            Ok(_) | Err(Errno::EINTR) => {}
            Err(_) => {
                init.step_shutdown(shutdown::Event::NothingLeft);
                return;
            }
        }
    }
}

/// Notifies the supervisor of the child process that has exited. `code` is `None` if a signal killed it.
fn handle_exit(init: &mut Init, pid: Pid, code: Option<i32>, description: String) {
    let Ok(pid) = u32::try_from(pid.as_raw()) else { return };
    if init.node.pid() == Some(pid) {
        if init.shutdown.is_none() && !init.node.is_replaced() {
            // The node exits with code 0 to request a restart, for example after its role changes.
            let log = if code == Some(0) { info } else { warn };
            log(&format!("the node ended ({description}); it will be started again"));
        }
        init.node.exited(pid, description);
        init.step_assessment(boot_assessment::Event::NodeExited);
        init.step_shutdown(shutdown::Event::NodeGone);
    } else if init.network.pid() == Some(pid) {
        init.network.exited(pid);
    } else if init.recorder.pid() == Some(pid) {
        init.recorder.exited(pid);
    } else if init.block_device_manager.pid() == Some(pid) {
        init.block_device_manager.exited(pid);
    } else if init.devices.trim.pid() == Some(pid) {
        init.devices.trim.exited();
    } else if init.installer.pid() == Some(pid) {
        configure::setup::handle_installer_exit(init, code == Some(0));
    } else if init.screen.pid() == Some(pid) {
        init.screen.exited(pid);
    } else if init.guest_agent.pid() == Some(pid)
        && let Some(kind) = init.guest_agent.exited(pid, code)
    {
        init.shut_down(kind, "the hypervisor's request to the guest agent", GRACE);
    }
}
