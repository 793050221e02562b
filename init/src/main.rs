//! PID 1 of a Podium machine, and its children.
//!
//! One program, five roles. Started by the kernel as process 1 it boots, and then serves events until the machine shuts
//! down. Started as `init net` it configures the network ([`network::child`]), as `init modules` it loads kernel modules
//! ([`modules::child`]), as `init record` it writes down what is said ([`recorder_supervisor`]), and as `init install` it puts Podium on a disk
//! ([`install::child`]).
//!
//! Process 1, from the top down; nothing uses what stands above it:
//!
//! ```text
//!  event_loop      waits, and has each event handled: signals, devices, the network child's reports, requests
//!  configure       a first config, or another one on trial
//!  boot            the list of phases, and what each does
//!  init            everything that PID 1 holds: one field for each part
//!  ─ parts ─
//!  active_config   the machine config in force         settings   kernel parameters, hostname, clock
//!  disk · esp      STATE; the EFI system partition     devices    uevents, power buttons, watchdog, the firmware's variables
//!  modules         kernel modules                      release    which image, kernel and boot this is
//!  boots · trial   versions, and whether this one stays
//!  node · network  the two children that are kept running, by a supervisor each
//!  record          the flight recorder: a third one    alarm      what guards the boot until a watchdog does
//!  install         from a medium to a disk             page       the machine at a glance, on screen and serial line
//!  control_socket  connections of other programs       shutdown   what comes when the machine shuts down
//!  hardware_wait   time blocked on drivers and disks
//! ```
//!
//! What process 1 must never do: panic (there is no unwrap, expect or index in this program), block on the network,
//! parse what came from it, or wait for a program it does not supervise. A phase that fails is reported and passed by;
//! the machine stays up with what works.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod active_config;
mod boot;
mod boot_assessment;
mod boot_slots;
mod boot_timeout;
mod configure;
mod console;
mod console_screen;
mod control_socket;
mod devices;
mod disk;
mod esp;
mod event_loop;
mod hardware_wait;
mod init;
mod install;
mod modules;
mod mounts;
mod network;
mod node_supervisor;
mod recorder_supervisor;
mod release;
mod settings;
mod shutdown;
mod spawn;
mod supervisor;

use std::process::ExitCode;

use boot::Boot;
use init::Init;
use podium_init::{native, stderr};

fn main() -> ExitCode {
    // For the children; process 1 replaces the hook.
    stderr::abort_on_panic();
    let role = std::env::args().nth(1);
    match role.as_deref() {
        Some("net") => network::child::run(),
        Some("modules") => modules::child::run(),
        Some("record") => recorder_supervisor::run(),
        Some("install") => install::child::run(),
        Some(native::PROBE_ARGUMENT) => ExitCode::SUCCESS,
        Some(_) | None if std::process::id() == 1 => process_1(),
        Some(_) | None => {
            stderr::write_last_line(
                "init is process 1 of a Podium machine; it is not started by hand",
            );
            ExitCode::from(2)
        }
    }
}

/// Process 1 must not return, so this does not.
fn process_1() -> ! {
    shutdown::reboot_on_panic();
    // Before the first child or thread starts: no exit may be missed, and threads inherit the mask.
    let signals = event_loop::block_signals();
    let phases = if native::is_native() {
        boot::NATIVE_PHASES
    } else {
        boot_timeout::set();
        boot::PHASES
    };
    let mut init = Init::new();
    let mut boot = Boot::new(phases);
    boot.advance(&mut init);
    event_loop::run(init, boot, signals)
}
