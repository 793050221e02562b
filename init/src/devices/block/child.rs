//! Block device manager process (`init udev`). Its only capability is CAP_DAC_READ_SEARCH, for the device nodes that
//! belong to a container's user.
//!
//! As udev does, it reads a device again after a uevent, and after a process that had its node open for writing has
//! closed it. Each read runs on its own thread, so a device that hangs delays no other.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, mpsc};
use std::time::Instant;
use std::{iter, thread};

use podium_init::uevent::{Notification, Uevents};
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;
use rustix::thread::CapabilitySet;
use rustix::time::Timespec;

use super::LOG;
use super::description::Description;
use super::inventory::Inventory;
use super::probe::Probe;

/// Entry point of the process.
pub(crate) fn run() -> ExitCode {
    let Err(error) = serve();
    LOG.log(&format!("cannot manage the block devices: {error}"));
    ExitCode::FAILURE
}

fn serve() -> io::Result<std::convert::Infallible> {
    // Subscribe before scanning, and while the size of the socket's buffer can be raised.
    let uevents = Uevents::open()?;
    crate::spawn::keep_capabilities(CapabilitySet::DAC_READ_SEARCH)?;
    let mut watches = Watches::new()?;
    let probes = ProbeThreads::new()?;
    let mut inventory = Inventory::open(Path::new("/"))?;
    inventory.refresh_all()?;
    loop {
        for probe in inventory.take_due_probes(Instant::now()) {
            // Watch first, so that no write is missed.
            watches.add(&probe);
            probes.start(probe)?;
        }
        inventory.publish();
        wait(&uevents, &watches, &probes, inventory.next_probe())?;
        let mut changes = Changes::default();
        changes.add_uevents(&uevents);
        watches.receive(&mut changes);
        if changes.is_incomplete {
            inventory.refresh_all()?;
        }
        changes.device_names.iter().for_each(|name| inventory.refresh(name));
        for (probe, contents) in probes.take_results() {
            inventory.finish_probe(&probe, contents, Instant::now());
        }
    }
}

fn wait(
    uevents: &Uevents,
    watches: &Watches,
    probes: &ProbeThreads,
    deadline: Option<Instant>,
) -> io::Result<()> {
    let mut fds = [
        PollFd::new(uevents, PollFlags::IN),
        PollFd::new(&watches.inotify, PollFlags::IN),
        PollFd::new(&probes.finished, PollFlags::IN),
    ];
    let delay = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
    let timeout = delay.and_then(|delay| Timespec::try_from(delay).ok());
    match poll(&mut fds, timeout.as_ref()) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The devices that a batch of events reports.
#[derive(Default)]
struct Changes {
    /// Whether events were lost, so that any device may have changed.
    is_incomplete: bool,
    device_names: BTreeSet<String>,
}

impl Changes {
    fn add_uevents(&mut self, uevents: &Uevents) {
        for notification in iter::from_fn(|| uevents.receive()) {
            match notification {
                Notification::Overrun => self.is_incomplete = true,
                Notification::Device(event) if event.subsystem == "block" => {
                    self.device_names.insert(event.kernel_name);
                }
                Notification::Device(_) => {}
            }
        }
    }
}

/// inotify watches that report when a writer closes a device node.
struct Watches {
    inotify: OwnedFd,
    /// By watch descriptor.
    device_names: BTreeMap<i32, String>,
}

impl Watches {
    fn new() -> io::Result<Self> {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        Ok(Self { inotify, device_names: BTreeMap::new() })
    }

    /// Watches a device's node until it is deleted. Idempotent.
    fn add(&mut self, probe: &Probe) {
        match inotify::add_watch(&self.inotify, &probe.node, WatchFlags::CLOSE_WRITE) {
            Ok(descriptor) => drop(self.device_names.insert(descriptor, probe.name.clone())),
            // The device is being removed.
            Err(Errno::NOENT) => {}
            Err(error) => LOG.log(&format!("cannot watch {}: {error}", probe.node.display())),
        }
    }

    fn receive(&mut self, changes: &mut Changes) {
        let mut buffer = [MaybeUninit::uninit(); 1024];
        let mut events = inotify::Reader::new(&self.inotify, &mut buffer);
        while let Ok(event) = events.next() {
            changes.is_incomplete |= event.events().contains(ReadFlags::QUEUE_OVERFLOW);
            changes.device_names.extend(self.device_names.get(&event.wd()).cloned());
            if event.events().contains(ReadFlags::IGNORED) {
                self.device_names.remove(&event.wd());
            }
        }
    }
}

type ProbeResult = (Probe, io::Result<Description>);

/// The threads that read devices.
struct ProbeThreads {
    sender: mpsc::Sender<ProbeResult>,
    results: mpsc::Receiver<ProbeResult>,
    /// An eventfd that is readable while there may be results.
    finished: Arc<OwnedFd>,
}

impl ProbeThreads {
    fn new() -> io::Result<Self> {
        let (sender, results) = mpsc::channel();
        let finished = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Self { sender, results, finished: Arc::new(finished) })
    }

    fn start(&self, probe: Probe) -> io::Result<()> {
        let sender = self.sender.clone();
        let finished = Arc::clone(&self.finished);
        let read = move || {
            let contents = probe.run();
            // These fail only while the process exits.
            let _ = sender.send((probe, contents));
            let _ = rustix::io::write(&finished, &1_u64.to_ne_bytes());
        };
        thread::Builder::new().name("probe".to_owned()).spawn(read).map(drop)
    }

    fn take_results(&self) -> impl Iterator<Item = ProbeResult> {
        // This resets the counter, and fails if it is zero.
        let _ = rustix::io::read(&self.finished, &mut [0; 8]);
        self.results.try_iter()
    }
}
