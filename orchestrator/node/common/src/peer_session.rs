//! Outgoing sessions to other machines, by machine name.

use podium_peer::{Peers, Protocol, ReachError};
use podium_uplink::machine_directory::MachineDirectory;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsStream;

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("the machine is not a member of this cluster")]
    UnknownMachine,
    #[error(transparent)]
    Unreachable(#[from] ReachError),
}

/// Opens a session with a machine in the cluster.
pub async fn open(
    peers: &Peers,
    machines: &watch::Receiver<MachineDirectory>,
    machine: &str,
    protocol: Protocol,
) -> Result<TlsStream<TcpStream>, OpenError> {
    let key = machines.borrow().get(machine).map(|entry| entry.key.clone());
    let key = key.ok_or(OpenError::UnknownMachine)?;
    Ok(peers.open(&key, protocol).await?.stream)
}
