//! Control protocol between the CLI and a local cluster's supervisor.
//!
//! Newline-delimited JSON over a Unix socket: the client sends one [`Request`], and the supervisor replies with
//! [`Event`]s and closes. The cluster directory has a symlink to the socket, whose path is limited to 107 bytes
//! (unix(7)).

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use podium_client::exit::ExitReason;
use podium_local_cluster::Cluster;
use podium_local_cluster::cluster::port_forward::PortForward;
use podium_local_cluster::fault::Fault;
use podium_local_cluster::layout::Layout;
use podium_local_cluster::links::LinkEnd;
use podium_remedy::remedy;
use serde::{Deserialize, Serialize};

use crate::progress;

/// A request to the supervisor.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Request {
    /// Stream progress until the cluster is ready. Disconnecting earlier stops the cluster.
    Follow,
    /// Report machine and link state.
    Status,
    /// Inject or clear a fault.
    Fault(Fault),
    /// Start capturing the traffic between these endpoints, or all traffic.
    Capture {
        /// Machines and the host.
        between: Vec<LinkEnd>,
    },
    /// End a capture and write it.
    EndCapture {
        id: u64,
        /// Absolute path of the output file.
        out: PathBuf,
    },
    /// Forward a port of the host.
    Forward(PortForward),
    /// Save a snapshot.
    Save {
        /// Absolute path of the snapshot directory, which must not exist.
        folder: PathBuf,
    },
    /// Stop all machines and exit.
    Down {
        /// Cut the power instead of shutting down gracefully.
        force: bool,
    },
}

/// A message from the supervisor.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Event {
    /// A boot progress message.
    Progress {
        /// Seconds since the supervisor started.
        seconds: f64,
        text: String,
    },
    /// All nodes are ready.
    Ready {
        /// Seconds since the supervisor started.
        seconds: f64,
        /// Path of the admin kubeconfig.
        kubeconfig: PathBuf,
        /// The table of boot timings; empty after a snapshot restore.
        phases: String,
        forwards: Vec<OpenPort>,
    },
    /// The answer to [`Request::Forward`].
    Forwarded(OpenPort),
    /// The answer to [`Request::Status`].
    Status(RigStatus),
    /// The answer to [`Request::Fault`] and [`Request::Save`].
    Done,
    /// The answer to [`Request::Capture`].
    Capturing {
        /// The ID for stopping the capture.
        id: u64,
    },
    /// The answer to [`Request::EndCapture`].
    Captured {
        /// How many frames are in the file.
        frames: usize,
        /// Frames dropped because the buffer was full.
        missed: u64,
    },
    /// The response to [`Request::Down`]; the supervisor exits next.
    Down,
    /// The request failed.
    Failed(String),
    /// The machines were not ready in time, and are off again.
    Late(String),
}

/// A forwarded port.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct OpenPort {
    /// The address on the host.
    pub(crate) address: std::net::SocketAddr,
    /// `[MACHINE|ADDRESS:]PORT[/udp]`.
    target: String,
}

impl OpenPort {
    pub(crate) fn open(cluster: &Cluster, ports: PortForward) -> anyhow::Result<Self> {
        let target = ports.to_string().split_once(':').unwrap_or_default().1.to_owned();
        Ok(Self { address: cluster.forward(ports)?, target })
    }
}

impl std::fmt::Display for OpenPort {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} is forwarded to {}", self.address, self.target)
    }
}

/// The state of a local cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RigStatus {
    pub(crate) machines: Vec<MachineStatus>,
    /// Descriptions of the active link faults.
    pub(crate) links: Vec<String>,
    /// Host address that forwards to any responsive API server.
    pub(crate) api: std::net::SocketAddr,
}

/// The state of one local machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MachineStatus {
    pub(crate) name: String,
    /// Whether the machine is powered on.
    pub(crate) on: bool,
    pub(crate) paused: bool,
    /// The machine's LAN address.
    pub(crate) address: std::net::Ipv4Addr,
    /// Host address of the machine's API server.
    pub(crate) api: std::net::SocketAddr,
    /// The machine's process ID on the host.
    pub(crate) process: Option<u32>,
    /// The node's latest report on the console.
    pub(crate) report: Option<String>,
}

/// Sends one request to the supervisor and returns its response.
pub(crate) fn send_request(rig: &Layout, request: &Request) -> anyhow::Result<Event> {
    let Some(mut connection) = Connection::open(&rig.cluster())? else {
        return Err(ExitReason::Unreachable.because(
            remedy!(
                "the local cluster {name} is not up: start it with `podium up --name {name}`",
                name = rig.name()
            )
            .to_string(),
        ));
    };
    connection.send(request)?;
    progress::during("waiting for the local cluster", || connection.event())
}

/// Fetches a local cluster's state.
pub(crate) fn status(rig: &Layout) -> anyhow::Result<RigStatus> {
    match send_request(rig, &Request::Status)? {
        Event::Status(status) => Ok(status),
        other => Err(unexpected(&other)),
    }
}

/// Builds the error for a response of the wrong type.
pub(crate) fn unexpected(event: &Event) -> anyhow::Error {
    anyhow::anyhow!(
        "unexpected response {event:?}: the cluster was started by another version of podium"
    )
}

/// The link to a cluster's control socket.
pub(crate) fn link(cluster: &Path) -> PathBuf {
    cluster.join("control")
}

/// A connection on the supervisor's control socket.
#[derive(Debug)]
pub(crate) struct Connection(BufReader<UnixStream>);

impl Connection {
    /// Connects to the supervisor of the directory `cluster`. Returns `None` if none is running.
    pub(crate) fn open(cluster: &Path) -> anyhow::Result<Option<Self>> {
        let Ok(socket) = std::fs::read_link(link(cluster)) else { return Ok(None) };
        match UnixStream::connect(&socket) {
            Ok(stream) => Ok(Some(Self::new(stream))),
            // A killed supervisor leaves a stale link.
            Err(error)
                if matches!(
                    error.kind(),
                    std::io::ErrorKind::NotFound | std::io::ErrorKind::ConnectionRefused
                ) =>
            {
                Ok(None)
            }
            Err(error) => Err(error).with_context(|| format!("connect to {}", socket.display())),
        }
    }

    /// A connection over an accepted stream.
    pub(crate) fn new(stream: UnixStream) -> Self {
        Self(BufReader::new(stream))
    }

    /// Sends one value.
    pub(crate) fn send(&mut self, value: &impl Serialize) -> anyhow::Result<()> {
        let mut line = serde_json::to_string(value)?;
        line.push('\n');
        Ok(self.0.get_mut().write_all(line.as_bytes())?)
    }

    /// Receives the next value, or `None` at EOF.
    pub(crate) fn receive<T: for<'a> Deserialize<'a>>(&mut self) -> anyhow::Result<Option<T>> {
        let mut line = String::new();
        if self.0.read_line(&mut line)? == 0 {
            return Ok(None);
        }
        Ok(Some(serde_json::from_str(&line)?))
    }

    /// Receives the next event. A reported failure or EOF is an error.
    pub(crate) fn event(&mut self) -> anyhow::Result<Event> {
        match self.receive()? {
            Some(Event::Failed(reason)) => bail!(reason),
            Some(Event::Late(reason)) => Err(ExitReason::Late.because(reason)),
            Some(event) => Ok(event),
            None => bail!(
                "the cluster's supervisor exited; see supervisor.log in the cluster directory"
            ),
        }
    }

    /// Returns the socket, for polling.
    pub(crate) fn stream(&self) -> &UnixStream {
        self.0.get_ref()
    }
}
