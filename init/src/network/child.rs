//! Main loop of the network process: manages links and DHCP, with time synchronization in a second thread.

use std::io::{self, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::Duration;

use podium_init::native::is_native;
use podium_init::protocol::NetworkStatus;
use podium_init::protocol::frame::{self, FrameBuffer};
use podium_std_ext::format_chain;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::thread::CapabilitySet;

use super::links::Links;
use super::{NetworkConfig, Report, time};
use crate::console::uptime;

/// Only the capabilities needed to configure links, send raw DHCP frames and bind the DHCP port for renewals.
const CAPABILITIES: CapabilitySet =
    CapabilitySet::NET_ADMIN.union(CapabilitySet::NET_RAW).union(CapabilitySet::NET_BIND_SERVICE);

/// Runs until PID 1 closes the pipe.
pub(crate) fn run() -> ExitCode {
    match configure() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            report(&Report::Warning(format!(
                "the network process failed: {}",
                format_chain(&error)
            )));
            ExitCode::FAILURE
        }
    }
}

/// Main loop of the network process: configures the links, and reports status changes to PID 1 and time sources to the
/// clock thread. Returns when PID 1 closes standard input.
fn configure() -> io::Result<()> {
    // Permanently drop all other capabilities before reading any network input.
    crate::spawn::keep_capabilities(CAPABILITIES)?;
    let config = read_config()?;
    let (source_sender, source_receiver) = mpsc::channel();
    let configured_servers = config.time_servers.clone();
    let hypervisor = time::hypervisor_clock();
    std::thread::Builder::new()
        .name("clock".to_owned())
        .spawn(move || time::follow(&source_receiver))?;
    let mut links = Links::open(config).map_err(io::Error::other)?;
    let stdin = io::stdin();
    let mut last_status = None;
    loop {
        links.step(uptime());
        let status = links.status();
        if last_status.as_ref() != Some(&status) {
            // A native machine cannot set the clock, and has no use for a default source.
            let network = if is_native() { &NetworkStatus::default() } else { &status };
            let leased_servers = links.time_servers();
            let _ = source_sender.send(time::Source::select(
                &configured_servers,
                &leased_servers,
                hypervisor.as_deref(),
                network,
            ));
            report(&Report::Network { status: status.clone(), hostname: links.hostname() });
            last_status = Some(status);
        }
        let wait =
            links.next_wake().map(|due| due.saturating_sub(uptime()).max(Duration::from_millis(1)));
        let mut fds = vec![PollFd::from_borrowed_fd(stdin.as_fd(), PollFlags::IN)];
        fds.extend(links.fds().into_iter().map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)));
        let timeout = wait.and_then(|wait| rustix::time::Timespec::try_from(wait).ok());
        match poll(&mut fds, timeout.as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        if fds.first().is_some_and(|fd| fd.revents().intersects(PollFlags::HUP | PollFlags::ERR)) {
            return Ok(());
        }
    }
}

fn read_config() -> io::Result<NetworkConfig> {
    let mut inbox = FrameBuffer::default();
    let mut buffer = [0u8; 4096];
    loop {
        if let Some(config) = inbox.next().map_err(io::Error::other)? {
            return Ok(config);
        }
        match io::stdin().read(&mut buffer)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => inbox.push(buffer.get(..count).unwrap_or_default()),
        }
    }
}

/// Sends a report to PID 1. Holds the lock for the whole frame, so that frames from different threads do not
/// interleave.
pub(super) fn report(report: &Report) {
    if let Ok(bytes) = frame::encode(report) {
        let mut stdout = io::stdout().lock();
        let _ = stdout.write_all(&bytes);
        let _ = stdout.flush();
    }
}
