//! The supervisor's request handlers: status, faults, captures and shutdown.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use podium_local_cluster::Capture;
use podium_local_cluster::Cluster;
use podium_local_cluster::Snapshot;
use podium_local_cluster::cluster::port_forward::PortForward;
use podium_local_cluster::console::Console;
use podium_local_cluster::fault::Fault;
use podium_local_cluster::links::{LinkEnd, describe, machine_name};

use super::{LoopControl, SHUT_DOWN_LIMIT};
use crate::rig::boot::BootProgress;
use crate::rig::control::{Connection, Event, MachineStatus, OpenPort, Request, RigStatus};

/// Timeout for a client to send its request.
const REQUEST_LIMIT: Duration = Duration::from_secs(5);

/// A local cluster and its supervisor's state.
pub(super) struct RigState {
    pub(super) cluster: Cluster,
    machines: Vec<ConsoleState>,
    /// The machines that are meant to be on.
    expected_on: BTreeSet<u16>,
    captures: BTreeMap<u64, Capture>,
    next_capture: u64,
    /// The forwards that were requested from any free port.
    free_port_forwards: Vec<(PortForward, OpenPort)>,
}

struct ConsoleState {
    console: Console,
    boot: BootProgress,
    boots: u32,
}

impl RigState {
    pub(super) fn new(mut cluster: Cluster) -> Self {
        let expected_on = cluster.on().into_iter().collect();
        let open_console = |machine: &podium_local_cluster::vm::Vm| ConsoleState {
            console: Console::open(&machine.console()),
            boot: BootProgress::default(),
            boots: machine.boots(),
        };
        let machines = cluster.machines().iter().map(open_console).collect();
        Self {
            cluster,
            machines,
            expected_on,
            captures: BTreeMap::new(),
            next_capture: 1,
            free_port_forwards: Vec::new(),
        }
    }

    /// Reads the new console lines of each machine, and returns the progress messages with the machine's index. A
    /// machine that has rebooted starts with a new console and boot progress.
    pub(super) fn read_consoles(&mut self) -> Vec<(u16, String)> {
        let mut messages = Vec::new();
        for (index, state) in (0..).zip(&mut self.machines) {
            let machine = self.cluster.machine(index);
            if machine.boots() != state.boots {
                state.boots = machine.boots();
                state.console = Console::open(&machine.console());
                state.boot = BootProgress::default();
            }
            let lines = state.console.lines();
            messages.extend(
                lines.iter().filter_map(|line| Some((index, state.boot.process_line(line)?))),
            );
        }
        messages
    }

    /// Returns each machine's boot timings.
    pub(super) fn boots(&self) -> impl Iterator<Item = &BootProgress> {
        self.machines.iter().map(|state| &state.boot)
    }

    /// Returns a machine that powered off unexpectedly, if any.
    pub(super) fn find_unexpectedly_off(&mut self) -> Option<u16> {
        let on: BTreeSet<u16> = self.cluster.on().into_iter().collect();
        self.expected_on.difference(&on).next().copied()
    }

    /// Answers one request.
    pub(super) fn handle_client(&mut self, client: &mut Connection) -> anyhow::Result<LoopControl> {
        client.stream().set_read_timeout(Some(REQUEST_LIMIT))?;
        let Some(request) = client.receive()? else { return Ok(LoopControl::Next) };
        let is_down = matches!(request, Request::Down { .. });
        let response = self.execute(request);
        let should_exit = is_down && response.is_ok();
        let _ = client.send(&response.unwrap_or_else(|error| Event::Failed(format!("{error:#}"))));
        Ok(if should_exit { LoopControl::Down } else { LoopControl::Next })
    }

    /// Performs a client's request, and returns the event that answers it.
    fn execute(&mut self, request: Request) -> anyhow::Result<Event> {
        match request {
            Request::Status => Ok(Event::Status(self.status())),
            Request::Fault(fault) => self.inject(&fault).map(|()| Event::Done),
            Request::Forward(ports) => self.forward(ports).map(Event::Forwarded),
            Request::Save { folder } => {
                Snapshot::save(&mut self.cluster, &folder).map(|_| Event::Done)
            }
            Request::Capture { between } => self.start_capture(&between),
            Request::EndCapture { id, out } => self.end_capture(id, &out),
            Request::Down { force } => {
                let limit = if force { Duration::ZERO } else { SHUT_DOWN_LIMIT };
                self.cluster.shut_down(limit).map(|()| Event::Down)
            }
            Request::Follow => Ok(Event::Failed("the cluster is up already".to_owned())),
        }
    }

    fn inject(&mut self, fault: &Fault) -> anyhow::Result<()> {
        let done = self.cluster.inject(fault);
        self.expected_on = self.cluster.on().into_iter().collect();
        done
    }

    /// Starts a packet capture between these link ends, or between all if none is given. The event has the capture's
    /// ID.
    fn start_capture(&mut self, between: &[LinkEnd]) -> anyhow::Result<Event> {
        let machines = (0..).take(self.machines.len()).map(LinkEnd::Machine);
        let all_ends: Vec<LinkEnd> = machines.chain([LinkEnd::Host]).collect();
        let ends = if between.is_empty() { &all_ends } else { between };
        for end in ends {
            if let LinkEnd::Machine(index) = end {
                self.cluster.existing(*index)?;
            }
        }
        let ports: Vec<_> = ends.iter().map(|end| self.cluster.port(*end)).collect();
        let id = self.next_capture;
        self.next_capture += 1;
        self.captures.insert(id, self.cluster.switch().capture(ports)?);
        self.cluster.set_capturing(true)?;
        Ok(Event::Capturing { id })
    }

    fn end_capture(&mut self, id: u64, out: &Path) -> anyhow::Result<Event> {
        let capture = self.captures.remove(&id).context("there is no such capture")?;
        self.cluster.set_capturing(!self.captures.is_empty())?;
        let context = || out.display().to_string();
        let mut file = std::io::BufWriter::new(std::fs::File::create(out).with_context(context)?);
        capture.write_pcap(&mut file).and_then(|()| file.flush()).with_context(context)?;
        Ok(Event::Captured { frames: capture.frames().len(), missed: capture.missed() })
    }

    /// Opens a port. Ports stay open until the cluster stops, so a repeated request for any free port gets the same one.
    fn forward(&mut self, ports: PortForward) -> anyhow::Result<OpenPort> {
        let earlier = self.free_port_forwards.iter().find(|(requested, _)| *requested == ports);
        if let Some((_, port)) = earlier {
            return Ok(port.clone());
        }
        let port = OpenPort::open(&self.cluster, ports)?;
        if ports.host == 0 {
            self.free_port_forwards.push((ports, port.clone()));
        }
        Ok(port)
    }

    fn status(&mut self) -> RigStatus {
        self.read_consoles();
        let links = self.cluster.links().list_faulty();
        let links = links.map(|(from, to, link)| format!("{from} → {to}: {}", describe(&link)));
        let links = links.collect();
        let machines =
            (0..).take(self.machines.len()).map(|index| self.read_machine_status(index)).collect();
        RigStatus { machines, links, api: self.cluster.api_balancer() }
    }

    fn read_machine_status(&mut self, index: u16) -> MachineStatus {
        let address = self.cluster.address(index);
        let api = self.cluster.api_address(index);
        let report = self.machines.get(usize::from(index)).and_then(|state| state.boot.report());
        let report = report.map(str::to_owned);
        let machine = self.cluster.machine(index);
        MachineStatus {
            name: machine_name(index),
            on: machine.is_on(),
            paused: machine.is_paused(),
            address,
            api,
            process: machine.process_id(),
            report,
        }
    }
}
