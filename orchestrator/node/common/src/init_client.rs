//! Client for init (PID 1): machine config, addresses, readiness reports and shutdown notification.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, bail};
use podium_init::config::{Cidr, MachineConfig};
use podium_init::os_image::OsVersion;
use podium_init::protocol::{
    Client, ClientError, ConfigStatus, Event, NodeReport, Request, SOCKET, SlotsStatus, Status,
};
use tokio::sync::watch;

/// State updates from PID 1.
#[derive(Clone, Debug)]
pub struct InitEvents {
    /// The machine's addresses, IPv4 first.
    pub addresses: watch::Receiver<Vec<IpAddr>>,
    /// The upstream DNS servers.
    pub nameservers: watch::Receiver<Vec<IpAddr>>,
    /// Set to the pods' grace period when the machine shuts down.
    pub shutdown: watch::Receiver<Option<Duration>>,
    /// The status of the machine's boot slots.
    pub slots: watch::Receiver<SlotsStatus>,
    /// Whether the machine config is committed, as opposed to being tried with automatic rollback.
    pub config_committed: watch::Receiver<bool>,
    /// The status of machine configs that are not active, such as a rejected or rolled-back one.
    pub config: watch::Receiver<ConfigStatus>,
    /// The MTU of the interface with the first address.
    pub mtu_bytes: watch::Receiver<u32>,
}

/// Fetches the machine config and status from PID 1.
pub async fn fetch_config_and_status() -> anyhow::Result<(MachineConfig, Status)> {
    blocking(|| {
        let mut client = Client::connect(SOCKET)?;
        let status = client.status()?;
        let Some(config) = client.config()? else {
            let problems: Vec<String> =
                status.config.problems.iter().map(ToString::to_string).collect();
            bail!("this machine has no config: {}", problems.join("; "));
        };
        Ok((config, status))
    })
    .await
    .context("cannot query PID 1")
}

/// Subscribes to PID 1 events on a thread that runs until the process exits.
pub fn listen() -> anyhow::Result<InitEvents> {
    let mut events = Client::connect(SOCKET)?.subscribe()?;
    let (addresses_tx, addresses) = watch::channel(Vec::new());
    let (nameservers_tx, nameservers) = watch::channel(Vec::new());
    let (shutdown_tx, shutdown) = watch::channel(None);
    let (slots_tx, slots) = watch::channel(SlotsStatus::default());
    let (committed_tx, config_committed) = watch::channel(false);
    let (config_tx, config) = watch::channel(ConfigStatus::default());
    let (mtu_tx, mtu_bytes) = watch::channel(0);
    std::thread::Builder::new().name("machine".to_owned()).spawn(move || {
        loop {
            match events.wait() {
                Ok(Event::Network(network)) => {
                    let usable = network.addresses();
                    let is_primary = |cidr: &Cidr| usable.first() == Some(&cidr.address);
                    let primary_link =
                        network.links.iter().find(|link| link.addresses.iter().any(is_primary));
                    let mtu = primary_link.map_or(0, |link| link.mtu);
                    mtu_tx.send_if_modified(|current| replace(current, mtu));
                    addresses_tx.send_if_modified(|current| replace(current, usable));
                    nameservers_tx
                        .send_if_modified(|current| replace(current, network.nameservers));
                }
                Ok(Event::ShuttingDown { grace, reason, .. }) => {
                    tracing::info!(%reason, "the machine is shutting down");
                    shutdown_tx.send_replace(Some(grace));
                }
                Ok(Event::Slots(status)) => {
                    slots_tx.send_if_modified(|current| replace(current, status));
                }
                Ok(Event::Config(status)) => {
                    committed_tx.send_if_modified(|current| replace(current, !status.on_trial));
                    config_tx.send_replace(status);
                }
                Ok(Event::ClockSet(_)) => {}
                Err(error) => {
                    // PID 1 runs as long as the machine does, and the node cannot recover from its loss.
                    tracing::error!(%error, "lost the connection to PID 1");
                    return;
                }
            }
        }
    })?;
    Ok(InitEvents { addresses, nameservers, shutdown, slots, config_committed, config, mtu_bytes })
}

/// Reports the node's status to PID 1, which shows it on the console.
pub async fn report(report: NodeReport) {
    let result = blocking(move || Ok(Client::connect(SOCKET)?.report(report)?)).await;
    if let Err(error) = result {
        tracing::warn!("cannot report to PID 1: {error:#}");
    }
}

/// Terminates the pods, then reboots into the OS version in the other boot slot.
pub async fn boot_slot(version: OsVersion, grace: Duration) -> anyhow::Result<()> {
    let request = Request::BootSlot { version, grace };
    blocking(move || Ok(Client::connect(SOCKET)?.call(&request).map(drop)?)).await
}

/// Sends a request to PID 1. A rejection is returned with PID 1's message unchanged.
pub async fn query<T: Send + 'static>(
    operation: impl FnOnce(&mut Client) -> Result<T, ClientError> + Send + 'static,
) -> anyhow::Result<T> {
    blocking(|| match operation(&mut Client::connect(SOCKET)?) {
        Err(ClientError::Refused(reason)) => bail!(reason),
        answer => Ok(answer?),
    })
    .await
}

fn replace<T: PartialEq>(current: &mut T, new: T) -> bool {
    let changed = *current != new;
    *current = new;
    changed
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    podium_tasks::spawn_blocking(work).await?
}
