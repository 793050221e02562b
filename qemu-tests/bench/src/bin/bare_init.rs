//! Minimal PID 1, the baseline for boot time and idle benchmarks. It prints a line and powers off, or sleeps forever if the kernel command
//! line has `bare.stay`.

use rustix::system::{RebootCommand, reboot};

fn main() {
    println!("bare: process {}", std::process::id());
    let proc =
        rustix::mount::mount("proc", "/proc", "proc", rustix::mount::MountFlags::empty(), None);
    let line = proc.map(|()| std::fs::read_to_string("/proc/cmdline").unwrap_or_default());
    if line.is_ok_and(|line| line.split_whitespace().any(|word| word == "bare.stay")) {
        println!("bare: stays");
        loop {
            std::thread::park();
        }
    }
    // Power off only as PID 1, in case this binary is run on a host by mistake.
    if std::process::id() == 1 {
        let _ = reboot(RebootCommand::PowerOff);
    }
}
