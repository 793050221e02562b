//! Podium's init system (PID 1, in place of systemd) and its helper processes.
//!
//! One binary has ten roles. As PID 1 it boots the machine and then handles events until shutdown. `init net`
//! configures the network ([`network::child`]), `init modules` loads kernel modules ([`modules::child`]), `init record`
//! saves logs ([`recorder_supervisor`]), and `init install` installs Podium to a disk ([`install::child`]).
//! `init console` draws the status screen ([`console_screen`]), and `init guest-agent` answers the hypervisor
//! ([`guest_agent`]). As `modprobe` it serves the kernel's requests ([`modules::modprobe`]).
//! `init trim` trims the disks ([`disk::trim`]), and `init udev` describes them to storage drivers ([`devices::block`]).
//!
//! Layers of PID 1. No module depends on one above it:
//!
//! ```text
//!  event_loop           dispatches signals, device events, network reports and requests
//!  console_screen       supervises the console process, and carries out its commands (erase, attached_drives)
//!  configure            applies an initial config or tries a new one
//!  boot                 the boot phases
//!  init                 top-level state, one field per component
//!  ─ components ─
//!  active_config        the active machine config        settings         sysctls, hostname, clock
//!  disk · esp           STATE, EFI system partition      devices          uevents, power buttons, watchdog, UEFI variables
//!  modules              kernel modules                   release          image, kernel and boot identity
//!  boot_slots           installed OS versions            boot_assessment  whether to keep the running version
//!  node_supervisor      supervises the node              network          supervises the network process
//!  recorder_supervisor  supervises the flight recorder   boot_timeout     detects hangs before the watchdog is armed
//!  install              installation to disk             boot_origin      where the image was loaded from
//!  control_socket       connections of other processes   shutdown         the shutdown sequence
//!  hardware_wait        time blocked on drivers and disks  guest_agent     supervises the QEMU guest agent
//! ```
//!
//! PID 1 must never panic (this binary has no unwrap, expect or indexing), block on the network, parse network input,
//! or wait for a process that it does not supervise. A failed boot phase is reported and skipped, and the machine keeps
//! running with whatever works.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod active_config;
mod attached_drives;
mod boot;
mod boot_assessment;
mod boot_origin;
mod boot_slots;
mod boot_timeout;
mod configure;
mod console;
mod console_screen;
mod control_socket;
mod devices;
mod disk;
mod erase;
mod esp;
mod event_loop;
mod guest_agent;
mod hardware_wait;
mod hypervisor_mounts;
mod init;
mod install;
mod modules;
mod mounts;
mod network;
mod node_supervisor;
mod recorder_supervisor;
mod release;
mod role_supervisor;
mod settings;
mod shutdown;
mod spawn;
mod supervisor;

use std::process::ExitCode;

use boot::Boot;
use init::Init;
use podium_init::{native, stderr};

fn main() -> ExitCode {
    // Applies to the helper processes; PID 1 replaces the hook.
    stderr::abort_on_panic();
    if modules::modprobe::is_invoked() {
        return modules::modprobe::run();
    }
    if let Some(code) = devices::power::forward_kernel_request() {
        return code;
    }
    let role = std::env::args().nth(1);
    match role.as_deref() {
        Some("net") => network::child::run(),
        Some("modules") => modules::child::run(),
        Some(recorder_supervisor::ROLE) => recorder_supervisor::run(),
        Some("install") => install::child::run(),
        Some(console_screen::ROLE) => console_screen::child::run(),
        Some(guest_agent::ROLE) => guest_agent::child::run(),
        Some(devices::block::ROLE) => devices::block::child::run(),
        Some(disk::trim::ROLE) => disk::trim::child::run(),
        Some(native::PROBE_ARGUMENT) => ExitCode::SUCCESS,
        Some(_) | None if std::process::id() == 1 => process_1(),
        Some(_) | None => {
            stderr::write_last_line(
                "init is process 1 of a Podium machine and cannot be run manually",
            );
            ExitCode::from(2)
        }
    }
}

/// Entry point for PID 1, which must never return.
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
