//! Main event loop of PID 1.
//!
//! The loop uses poll(2) on at most a few dozen descriptors and rebuilds the list on every iteration, so there are no
//! registrations to keep in sync. Stateful decisions live in separate state machines ([`crate::supervisor`],
//! [`crate::shutdown`]); this module only dispatches events to them.

use std::os::fd::{AsFd as _, BorrowedFd};
use std::time::Duration;

use nix::sys::signalfd::SignalFd;
use rustix::event::{PollFd, PollFlags, poll};

use crate::boot::Boot;
use crate::console::uptime;
use crate::control_socket::{ControlSocket, Descriptor};
use crate::devices::watchdog::Watchdog;
use crate::init::{GRACE, Init};
use crate::shutdown::{self, Shutdown};
use crate::{attached_drives, boot_assessment, configure, console_screen};

mod devices;
mod network;
mod requests;
mod signals;

pub(crate) use signals::block_signals;

/// The event source behind a polled descriptor.
#[derive(Clone, Copy, Debug)]
enum EventSource {
    Signals,
    Uevents,
    PowerButton(usize),
    Console,
    Network,
    Modules,
    Control(Descriptor),
}

/// Handles events until the machine shuts down.
pub(crate) fn run(mut init: Init, mut boot: Boot, signals: Option<SignalFd>) -> ! {
    // The devices of a native machine are those of its host.
    if !podium_init::native::is_native() {
        init.block_device_manager.start();
    }
    attached_drives::refresh(&mut init);
    init.screen.start();
    loop {
        for ready in wait(&init, signals.as_ref()) {
            match ready {
                EventSource::Signals => signals::handle(&mut init, signals.as_ref()),
                EventSource::Uevents => devices::handle_uevents(&mut init),
                EventSource::PowerButton(index) => devices::handle_power_button(&mut init, index),
                EventSource::Console => console_screen::handle_command(&mut init),
                EventSource::Network => network::handle_reports(&mut init),
                EventSource::Modules => {
                    if init.modules.receive() {
                        boot.advance(&mut init);
                    }
                }
                EventSource::Control(Descriptor::Listener) => {
                    init.control.iter_mut().for_each(ControlSocket::accept);
                }
                EventSource::Control(Descriptor::Connection { token, .. }) => {
                    requests::serve(&mut init, token);
                }
            }
        }
        tick(&mut init);
    }
}

/// Handles expired timers.
fn tick(init: &mut Init) {
    configure::tick(init);
    init.node.tick();
    if let Some(timeout) = init.node_report_timeout() {
        init.node.kill_if_hung(uptime(), timeout);
    }
    init.network.tick();
    init.recorder.tick();
    init.guest_agent.tick();
    init.block_device_manager.tick();
    init.devices.trim.tick(uptime(), init.state.is_mounted() && init.shutdown.is_none());
    init.step_assessment(boot_assessment::Event::Tick);
    init.feed_watchdog();
    console_screen::show(init);
    init.step_shutdown(shutdown::Event::Tick);
}

/// Returns the earliest timer deadline.
fn next_wake(init: &Init) -> Option<Duration> {
    let due = [
        init.node.next_wake(),
        init.node_report_timeout().and_then(|timeout| init.node.report_deadline(timeout)),
        init.network.next_wake(),
        init.recorder.next_wake(),
        init.guest_agent.next_wake(),
        init.block_device_manager.next_wake(),
        init.screen.next_wake(),
        Some(init.devices.trim.next_wake()),
        init.config.next_wake(),
        init.installer.next_wake(),
        init.boot_slots.next_wake(),
        init.devices.watchdog.as_ref().map(Watchdog::next_wake),
        init.shutdown.as_ref().and_then(Shutdown::next_wake),
    ];
    due.into_iter().flatten().min()
}

/// Waits until a descriptor is ready or a timer expires.
fn wait(init: &Init, signals: Option<&SignalFd>) -> Vec<EventSource> {
    let descriptors = descriptors(init, signals);
    let mut fds: Vec<PollFd<'_>> = descriptors
        .iter()
        .map(|(source, fd)| {
            let wants_write = matches!(
                source,
                EventSource::Control(Descriptor::Connection { has_pending_output: true, .. })
            );
            let flags = if wants_write { PollFlags::IN | PollFlags::OUT } else { PollFlags::IN };
            PollFd::from_borrowed_fd(*fd, flags)
        })
        .collect();
    // A millisecond at least, so that a due time that rounds down does not spin.
    let wait =
        next_wake(init).map(|due| due.saturating_sub(uptime()).max(Duration::from_millis(1)));
    let timeout = wait.and_then(|wait| rustix::time::Timespec::try_from(wait).ok());
    if poll(&mut fds, timeout.as_ref()).is_err() {
        return Vec::new();
    }
    let ready = descriptors.iter().zip(&fds).filter(|(_, fd)| !fd.revents().is_empty());
    ready.map(|((source, _), _)| *source).collect()
}

/// Returns the descriptors to poll.
fn descriptors<'a>(
    init: &'a Init,
    signals: Option<&'a SignalFd>,
) -> Vec<(EventSource, BorrowedFd<'a>)> {
    let mut descriptors = Vec::new();
    descriptors.extend(signals.map(|signals| (EventSource::Signals, signals.as_fd())));
    let uevents = init.devices.uevents.iter();
    descriptors.extend(uevents.map(|uevents| (EventSource::Uevents, uevents.as_fd())));
    let buttons = init.devices.power_buttons.iter().enumerate();
    descriptors
        .extend(buttons.map(|(index, button)| (EventSource::PowerButton(index), button.as_fd())));
    descriptors.extend(init.screen.fd().map(|fd| (EventSource::Console, fd)));
    descriptors.extend(init.network.fd().map(|fd| (EventSource::Network, fd)));
    descriptors.extend(init.modules.fd().map(|fd| (EventSource::Modules, fd)));
    let control = init.control.iter().flat_map(ControlSocket::fds);
    descriptors.extend(control.map(|(descriptor, fd)| (EventSource::Control(descriptor), fd)));
    descriptors
}
