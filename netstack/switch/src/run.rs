//! The virtual switch's event loop thread and its control handle.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::capture::{Capture, Recorder};
use crate::dhcp::Lease;
use crate::fabric::{Delivery, Fabric, LinkCondition, PortId};
use crate::gateway::Gateway;
use crate::port::Port;
use crate::router::Router;
use crate::{MacAddress, PortConfig, SwitchConfig, source_check};

/// The largest datagram that QEMU sends: a full-sized frame of a card with offloads on.
const DATAGRAM_BYTES_MAX: usize = 64 * 1024 + 64;
/// The number of frames read from one port before the next is served.
const BURST: usize = 64;

/// A failure to start or control the switch.
#[derive(Debug, thiserror::Error)]
pub enum SwitchError {
    #[error("bind the switch's socket {}", .0.display())]
    Bind(std::path::PathBuf, #[source] io::Error),
    #[error("start the gateway")]
    Gateway(#[source] io::Error),
    /// A port-forward's host port is taken, or may not be used.
    #[error("listen on 127.0.0.1:{0}")]
    Forward(u16, #[source] io::Error),
    /// The switch's thread has ended.
    #[error("the switch has stopped")]
    Stopped,
}

/// Frame counters since the switch started.
#[derive(Debug, Default)]
pub struct Counters {
    /// Frames delivered to VMs and the gateway.
    pub delivered: AtomicU64,
    /// Frames lost because a VM did not read them, or was off.
    pub dropped: AtomicU64,
    /// Packets dropped by [`Switch::set_source_check`].
    pub foreign: AtomicU64,
}

enum Command {
    Forward(u16, Vec<SocketAddrV4>, mpsc::Sender<io::Result<SocketAddr>>),
    ForwardUdp(u16, Vec<SocketAddrV4>, mpsc::Sender<io::Result<SocketAddr>>),
    Condition(PortId, PortId, LinkCondition),
    ForwardDelay(PortId, Duration),
    Lease(Vec<Lease>),
    TryLast(Ipv4Addr),
    Time(Option<i64>),
    Skew(MacAddress, i64),
    DnsEnabled(bool),
    SourceCheck(bool),
    Record(Recorder),
    Stop,
}

/// A running switch; dropping it stops it.
#[derive(Debug)]
pub struct Switch {
    commands: mpsc::Sender<Command>,
    waker: UnixDatagram,
    counters: Arc<Counters>,
    thread: Option<JoinHandle<()>>,
    gateway_port: PortId,
    started: SystemTime,
}

impl Switch {
    /// Binds every port and starts the switch's thread. VM `i` of `config.ports` is [`PortId`]`(i)`.
    ///
    /// # Errors
    /// A socket cannot be bound.
    pub fn start(config: &SwitchConfig) -> Result<Self, SwitchError> {
        let bind = |port: &PortConfig| {
            Port::bind(port).map_err(|error| SwitchError::Bind(port.switch_path.clone(), error))
        };
        let ports = config.ports.iter().map(bind).collect::<Result<Vec<Port>, _>>()?;
        let gateway = Gateway::new(config);
        let (waker, woken) = wake_pair().map_err(SwitchError::Gateway)?;
        let (commands, command_receiver) = mpsc::channel();
        let counters = Arc::new(Counters::default());
        let gateway_port = PortId(ports.len());
        let mut worker = Worker {
            fabric: Fabric::new(ports.len() + 1, config.seed).with(Router::of(config)),
            ports,
            gateway,
            gateway_port,
            gateway_address: config.gateway,
            checks_sources: false,
            commands: command_receiver,
            woken,
            started: Instant::now(),
            recorders: Vec::new(),
            counters: Arc::clone(&counters),
        };
        let started = SystemTime::now();
        let thread = std::thread::Builder::new()
            .name("switch".to_owned())
            .spawn(move || worker.run())
            .map_err(SwitchError::Gateway)?;
        Ok(Self { commands, waker, counters, thread: Some(thread), gateway_port, started })
    }

    /// The gateway's port, for link conditions between it and a VM.
    #[must_use]
    pub fn gateway_port(&self) -> PortId {
        self.gateway_port
    }

    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Forwards 127.0.0.1:`host_port` (0 for any free port) to `guest`, and returns the bound address.
    pub fn forward(&self, host_port: u16, guest: SocketAddrV4) -> Result<SocketAddr, SwitchError> {
        self.forward_to_any(host_port, vec![guest])
    }

    /// Like [`Self::forward`], with failover between `guests`. The VM that last accepted is tried first, and the next
    /// after a refusal or timeout.
    pub fn forward_to_any(
        &self,
        host_port: u16,
        guests: Vec<SocketAddrV4>,
    ) -> Result<SocketAddr, SwitchError> {
        let (result_sender, result_receiver) = mpsc::channel();
        self.send_command(Command::Forward(host_port, guests, result_sender))?;
        let bound = result_receiver.recv().map_err(|_| SwitchError::Stopped)?;
        bound.map_err(|error| SwitchError::Forward(host_port, error))
    }

    /// Forwards a UDP port to the first of `guests`. [`Self::try_last`] changes which that is.
    pub fn forward_udp(
        &self,
        host_port: u16,
        guests: Vec<SocketAddrV4>,
    ) -> Result<SocketAddr, SwitchError> {
        let (result_sender, result_receiver) = mpsc::channel();
        self.send_command(Command::ForwardUdp(host_port, guests, result_sender))?;
        let bound = result_receiver.recv().map_err(|_| SwitchError::Stopped)?;
        bound.map_err(|error| SwitchError::Forward(host_port, error))
    }

    /// Sets the faults of one directed link.
    pub fn set_condition(
        &self,
        from: PortId,
        to: PortId,
        condition: LinkCondition,
    ) -> Result<(), SwitchError> {
        self.send_command(Command::Condition(from, to, condition))
    }

    /// Drops a VM's frames in both directions until `delay` after its next frame, as a port with spanning tree does
    /// after link-up.
    pub fn set_forward_delay(&self, port: PortId, delay: Duration) -> Result<(), SwitchError> {
        self.send_command(Command::ForwardDelay(port, delay))
    }

    /// Makes the port forwards that have several guests try this one last.
    pub fn try_last(&self, guest: Ipv4Addr) -> Result<(), SwitchError> {
        self.send_command(Command::TryLast(guest))
    }

    /// Replaces the DHCP leases. A machine gets its new lease at its next boot, and port forwards follow it.
    pub fn lease(&self, leases: Vec<Lease>) -> Result<(), SwitchError> {
        self.send_command(Command::Lease(leases))
    }

    /// Sets the offset of the SNTP time from the host's, initially zero. `None` disables replies.
    pub fn set_time(&self, offset_milliseconds: Option<i64>) -> Result<(), SwitchError> {
        self.send_command(Command::Time(offset_milliseconds))
    }

    /// Sets an additional SNTP time offset for one machine.
    pub fn set_skew(&self, machine: MacAddress, milliseconds: i64) -> Result<(), SwitchError> {
        self.send_command(Command::Skew(machine, milliseconds))
    }

    /// Enables or disables the gateway's DNS replies, which are initially enabled.
    pub fn set_dns_enabled(&self, is_enabled: bool) -> Result<(), SwitchError> {
        self.send_command(Command::DnsEnabled(is_enabled))
    }

    /// Enables or disables dropping the VMs' packets whose source is outside the cluster's subnets. It is initially
    /// disabled.
    pub fn set_source_check(&self, is_enabled: bool) -> Result<(), SwitchError> {
        self.send_command(Command::SourceCheck(is_enabled))
    }

    /// Captures traffic between any two of `ports` until the capture is dropped.
    pub fn capture(&self, ports: impl IntoIterator<Item = PortId>) -> Result<Capture, SwitchError> {
        let (recorder, capture) = Recorder::new(ports.into_iter().collect(), self.started);
        self.send_command(Command::Record(recorder))?;
        Ok(capture)
    }

    fn send_command(&self, command: Command) -> Result<(), SwitchError> {
        self.commands.send(command).map_err(|_| SwitchError::Stopped)?;
        // A full wake socket means that the thread will wake anyway.
        let _ = self.waker.send(&[0]);
        Ok(())
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        let _ = self.send_command(Command::Stop);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn wake_pair() -> io::Result<(UnixDatagram, UnixDatagram)> {
    let (waker, woken) = UnixDatagram::pair()?;
    waker.set_nonblocking(true)?;
    woken.set_nonblocking(true)?;
    Ok((waker, woken))
}

struct Worker {
    fabric: Fabric,
    ports: Vec<Port>,
    gateway: Gateway,
    gateway_port: PortId,
    gateway_address: Ipv4Addr,
    checks_sources: bool,
    commands: mpsc::Receiver<Command>,
    woken: UnixDatagram,
    started: Instant,
    recorders: Vec<Recorder>,
    counters: Arc<Counters>,
}

impl Worker {
    fn run(&mut self) {
        let mut leaving = Vec::new();
        while self.handle_commands() {
            let now = self.started.elapsed();
            self.receive_from_ports(now);
            self.gateway.turn(now, &mut leaving);
            let mut out = Vec::new();
            for frame in leaving.drain(..) {
                self.fabric.receive(now, self.gateway_port, &frame, &mut out);
            }
            self.fabric.release(now, &mut out);
            let has_gateway_input = out.iter().any(|delivery| delivery.to == self.gateway_port);
            self.deliver(now, out);
            if !has_gateway_input {
                self.wait();
            }
        }
    }

    /// Handles pending commands. Returns `false` if the thread must stop.
    fn handle_commands(&mut self) -> bool {
        let mut byte = [0; 1];
        while self.woken.recv(&mut byte).is_ok() {}
        loop {
            match self.commands.try_recv() {
                Ok(Command::Forward(host_port, guests, reply)) => {
                    let _ = reply.send(self.gateway.forward(host_port, guests));
                }
                Ok(Command::ForwardUdp(host_port, guests, reply)) => {
                    let _ = reply.send(self.gateway.forward_udp(host_port, guests));
                }
                Ok(Command::Condition(from, to, condition)) => {
                    self.fabric.set_condition(from, to, condition);
                }
                Ok(Command::ForwardDelay(port, delay)) => {
                    if let Some(port) = self.ports.get_mut(port.0) {
                        port.set_forward_delay(delay);
                    }
                }
                Ok(Command::Lease(leases)) => self.gateway.replace_leases(leases),
                Ok(Command::TryLast(guest)) => self.gateway.try_last(guest),
                Ok(Command::Time(offset)) => self.gateway.set_time(offset),
                Ok(Command::Skew(machine, milliseconds)) => {
                    self.gateway.set_skew(machine, milliseconds);
                }
                Ok(Command::DnsEnabled(is_enabled)) => self.gateway.set_dns_enabled(is_enabled),
                Ok(Command::SourceCheck(is_enabled)) => self.checks_sources = is_enabled,
                Ok(Command::Record(recorder)) => self.recorders.push(recorder),
                Err(mpsc::TryRecvError::Empty) => return true,
                Ok(Command::Stop) | Err(mpsc::TryRecvError::Disconnected) => return false,
            }
        }
    }

    fn receive_from_ports(&mut self, now: Duration) {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        for index in 0..self.ports.len() {
            let mut out = Vec::new();
            for _ in 0..BURST {
                let Some(frame) = self.ports[index].receive(&mut buffer) else { break };
                if self.checks_sources && source_check::is_foreign(frame, self.gateway_address) {
                    self.counters.foreign.fetch_add(1, Ordering::Relaxed);
                    continue;
                }
                self.fabric.receive(now, PortId(index), frame, &mut out);
            }
            self.ports[index].flush();
            self.deliver(now, out);
        }
    }

    fn deliver(&mut self, now: Duration, frames: Vec<Delivery>) {
        self.counters.delivered.fetch_add(frames.len() as u64, Ordering::Relaxed);
        self.recorders.retain(Recorder::is_wanted);
        for delivery in frames {
            self.recorders.iter().for_each(|recorder| recorder.record(now, &delivery));
            if delivery.to == self.gateway_port {
                self.gateway.receive(now, delivery.frame);
            } else if let Some(port) = self.ports.get_mut(delivery.to.0) {
                port.send(delivery.frame);
            }
        }
        let dropped = self.ports.iter().map(|port| port.dropped).sum();
        self.counters.dropped.store(dropped, Ordering::Relaxed);
    }

    /// Waits for a frame, a connection, a writable socket, a command or a timer.
    fn wait(&mut self) {
        let now = self.started.elapsed();
        let release = self.fabric.next_release().map(|due| due.saturating_sub(now));
        let idle = self.gateway.idle_for(now).into_iter().chain(release).min();
        let timeout = idle.and_then(|idle| Timespec::try_from(idle).ok());
        let mut fds = vec![PollFd::from_borrowed_fd(self.woken.as_fd(), PollFlags::IN)];
        for port in &self.ports {
            fds.push(PollFd::from_borrowed_fd(port.arriving(), PollFlags::IN));
            fds.extend(port.leaving().map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::OUT)));
        }
        for interest in self.gateway.interests() {
            let mut flags = PollFlags::empty();
            flags.set(PollFlags::IN, interest.read);
            flags.set(PollFlags::OUT, interest.write);
            if !flags.is_empty() {
                fds.push(PollFd::from_borrowed_fd(interest.fd, flags));
            }
        }
        // An interrupted poll only wakes the loop early.
        let _ = poll(&mut fds, timeout.as_ref());
    }
}
