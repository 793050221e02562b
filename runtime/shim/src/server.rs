//! The shim's event loop for clients, signals and container streams. Each event is handled to completion.
//!
//! libcontainer waits for its own helper processes while it creates a container. Only this single-threaded loop reaps
//! children, so the loop cannot reap those helpers first.

mod populations;
mod requests;
mod streams;

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::os::unix::net::UnixListener;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use podium_shim_protocol::{Event, ExecExit, PodStatus, Reply, paths, record};
use rustix::event::epoll::EventFlags;
use rustix::process::{WaitOptions, wait};

use self::populations::Population;
use crate::cgroup::ManagedCgroup;
use crate::client::{Client, Mode};
use crate::container::{Container, ProcessExit, State, decode_wait_status};
use crate::log::Stream;
use crate::pod::Pod;
use crate::poll::{Poll, Source};
use crate::uevents::Removals;
use crate::{failure, time};

/// The poll interval while a container is exiting or a cgroup is draining. SIGCHLD normally wakes the loop earlier.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Interval for checking whether slow attached clients or populations have timed out.
const LIMIT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Size of one read from a container's output. It is small, because output of empty lines grows forty-fold when
/// formatted for the log.
const READ_BYTES: usize = 16 << 10;

pub(crate) struct Server {
    pod: Pod,
    poll: Poll,
    listener: UnixListener,
    signals: SignalFd,
    /// Open once a container has changeable devices.
    removals: Option<Removals>,
    clients: BTreeMap<u64, Client>,
    containers: Vec<Container>,
    populations: Vec<Population>,
    /// Cgroups of removed containers that could not be deleted yet.
    leftovers: Vec<ManagedCgroup>,
    buffer: Vec<u8>,
    is_shutting_down: bool,
}

impl Server {
    /// Creates the server, which takes ownership of the listening socket.
    pub(crate) fn new(pod: Pod, listener: UnixListener) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        // At shutdown PID 1 signals every process; the shim stays until its containers are gone and it is told to end.
        let mut handled = SigSet::empty();
        for signal in
            [Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGQUIT]
        {
            handled.add(signal);
        }
        handled.thread_block()?;
        let signals =
            SignalFd::with_flags(&handled, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        let mut poll = Poll::new()?;
        poll.add(&listener, Source::Listener, EventFlags::IN)?;
        poll.add(&signals, Source::Signals, EventFlags::IN)?;
        Ok(Self {
            pod,
            poll,
            listener,
            signals,
            removals: None,
            clients: BTreeMap::new(),
            containers: Vec::new(),
            populations: Vec::new(),
            leftovers: Vec::new(),
            buffer: vec![0; READ_BYTES],
            is_shutting_down: false,
        })
    }

    /// Serves until shutdown.
    pub(crate) fn run(mut self) -> io::Result<()> {
        while !self.is_shutting_down {
            for (number, flags) in self.poll.wait(self.timeout())? {
                match self.poll.source(number) {
                    Some(Source::Listener) => self.accept(),
                    Some(Source::Signals) => self.reap(),
                    Some(Source::Uevents) => self.revoke_removed_devices(),
                    Some(Source::Client) => self.serve(number, flags),
                    Some(Source::Output(container, stream)) => self.pump(container, stream),
                    Some(Source::Input(container)) => self.flush_input(container),
                    Some(Source::Attached(client)) => self.read_client_input(client),
                    Some(Source::Outlet(client)) => self.resume_output(client),
                    None => {}
                }
            }
            self.settle();
        }
        Ok(())
    }

    /// The longest time to wait for an event, which is unlimited unless something must be polled.
    fn timeout(&self) -> Option<Duration> {
        let is_exiting =
            self.containers.iter().any(|container| matches!(container.state, State::Ending { .. }));
        if is_exiting || !self.leftovers.is_empty() {
            return Some(EXIT_POLL_INTERVAL);
        }
        let is_paused = self.containers.iter().any(|container| container.is_output_paused);
        let mut attachments = self.containers.iter().flat_map(|container| &container.attachments);
        let input_ended = attachments.any(|attachment| attachment.input_ended_at.is_some());
        (is_paused || input_ended || !self.populations.is_empty()).then_some(LIMIT_POLL_INTERVAL)
    }

    fn watch_removals(&mut self) -> io::Result<()> {
        if self.removals.is_none() {
            let removals = Removals::open()?;
            self.poll.add(&removals, Source::Uevents, EventFlags::IN)?;
            self.removals = Some(removals);
        }
        Ok(())
    }

    fn revoke_removed_devices(&mut self) {
        let removed = self.removals.as_ref().map(Removals::receive).unwrap_or_default();
        for device in removed {
            self.containers.iter_mut().for_each(|container| container.revoke_device(device));
        }
    }

    fn accept(&mut self) {
        let Ok((stream, _)) = self.listener.accept() else { return };
        let Ok(client) = Client::new(stream) else { return };
        if let Ok(number) = self.poll.add(&client.stream, Source::Client, EventFlags::IN) {
            self.clients.insert(number, client);
        }
    }

    /// Handles readiness or hangup of a client socket.
    fn serve(&mut self, number: u64, flags: EventFlags) {
        let Some(client) = self.clients.get_mut(&number) else { return };
        let mut alive = true;
        if flags.contains(EventFlags::OUT) {
            alive = client.flush();
        }
        if flags.intersects(EventFlags::IN | EventFlags::HUP | EventFlags::ERR) {
            alive = alive && client.receive();
        }
        while alive {
            let Some(client) = self.clients.get_mut(&number) else { return };
            match client.next() {
                Ok(Some(request)) if client.mode == Mode::Requesting => {
                    alive = self.handle_request(number, request);
                }
                Ok(None) => break,
                // An invalid frame, or a request on a connection that has been taken over.
                Ok(Some(_)) | Err(_) => alive = false,
            }
        }
        if alive {
            self.renew_interest(number);
        } else {
            self.disconnect(number);
        }
    }

    fn renew_interest(&mut self, number: u64) {
        if let Some(client) = self.clients.get(&number) {
            self.poll.change(&client.stream, number, client.interest());
        }
    }

    /// Sends a reply, and disconnects the client on failure.
    fn send(&mut self, number: u64, reply: &Reply) {
        let Some(client) = self.clients.get_mut(&number) else { return };
        if client.send(reply, None) {
            self.renew_interest(number);
        } else {
            self.disconnect(number);
        }
    }

    fn disconnect(&mut self, number: u64) {
        let Some(client) = self.clients.remove(&number) else { return };
        self.poll.remove(&client.stream, number);
        match client.mode {
            Mode::Requesting | Mode::Subscribed | Mode::Populating => {}
            Mode::Exec(pid) => {
                // The process is a session leader, so this also kills its children unless they left the process group.
                let group = nix::unistd::Pid::from_raw(pid);
                let _ = nix::sys::signal::killpg(group, Signal::SIGKILL);
            }
            Mode::Attached(container) => self.detach(container, number),
        }
    }

    /// Returns the pod status that is reported to clients.
    fn status(&self) -> PodStatus {
        PodStatus {
            uid: self.pod.config.uid.clone(),
            pid: rustix::process::getpid().as_raw_nonzero().get(),
            containers: self.containers.iter().map(Container::status).collect(),
        }
    }

    fn broadcast(&mut self, event: &Event) {
        let subscribed: Vec<u64> = self
            .clients
            .iter()
            .filter(|(_, client)| client.mode == Mode::Subscribed)
            .map(|(number, _)| *number)
            .collect();
        for number in subscribed {
            self.send(number, &Reply::Event(event.clone()));
        }
    }

    /// Reaps all exited children: init processes, exec'd processes and their orphans.
    fn reap(&mut self) {
        while let Ok(Some(_)) = self.signals.read_signal() {}
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            if let Some(end) = decode_wait_status(status) {
                self.process_ended(pid.as_raw_nonzero().get(), end);
            }
        }
    }

    /// Handles the exit of a child: the pause process, a sandbox, a container's init process, a copier or an exec'd
    /// process.
    fn process_ended(&mut self, pid: i32, end: ProcessExit) {
        // When the pause process exits, its PID namespace is empty and unusable, so the pod needs a new shim.
        self.is_shutting_down |= self.pod.pause.as_ref().is_some_and(|pause| pause.pid == pid);
        if let Some(runtime) = &self.pod.external {
            let was_killed = end.signal.is_some();
            let has_sandbox_exited = runtime.child_exited(pid, was_killed);
            self.is_shutting_down |= has_sandbox_exited;
        }
        let now = time::now();
        if let Some(container) =
            self.containers.iter_mut().find(|container| container.init_pid() == Some(pid))
        {
            container.on_init_exit(end, now);
            return;
        }
        self.finish_population(pid, end);
        self.report_exec_exit(pid, end);
    }

    /// Reports the exit of an exec'd process to the client that started it, which may then send requests again.
    fn report_exec_exit(&mut self, pid: i32, end: ProcessExit) {
        let exec_client = self
            .clients
            .iter()
            .find(|(_, client)| client.mode == Mode::Exec(pid))
            .map(|(number, _)| *number);
        if let Some(number) = exec_client {
            if let Some(client) = self.clients.get_mut(&number) {
                // A failed send disconnects the client, which in `Exec` mode would kill a PID that is already free.
                client.mode = Mode::Subscribed;
            }
            self.send(number, &Reply::ExecExited(ExecExit { code: end.code, signal: end.signal }));
            if let Some(client) = self.clients.get_mut(&number) {
                client.mode = Mode::Requesting;
            }
        }
    }

    /// Completes deferred work: cgroup removal, timeouts and exit records.
    fn settle(&mut self) {
        self.limit_populations();
        self.leftovers.retain(|group| !group.remove());
        let attachments = self.containers.iter().flat_map(|container| &container.attachments);
        let ended: Vec<u64> = attachments
            .filter(|attachment| attachment.is_stuck() || attachment.is_finished())
            .map(|attachment| attachment.client)
            .collect();
        ended.into_iter().for_each(|client| self.disconnect(client));
        for index in 0..self.containers.len() {
            let Some(container) = self.containers.get(index) else { return };
            let Some(exit) = container.exit_record() else { continue };
            let number = container.number;
            // All writers have exited, so the pipes can be drained.
            for stream in [Stream::Stdout, Stream::Stderr] {
                self.drain(number, stream);
            }
            let Some(container) = self.containers.get_mut(index) else { return };
            let path = paths::exit_record(&self.pod.dir, &container.id);
            if let Err(error) = record::write(&path, &exit) {
                let _ = writeln!(
                    io::stderr(),
                    "podium-shim: cannot record a container's exit; will retry: {}",
                    failure::chain(&error)
                );
                continue;
            }
            container.state = State::Exited(exit);
            let status = container.status();
            self.close_streams(number);
            self.broadcast(&Event::Changed(status));
        }
    }
}
