//! PID 1, as the node talks to it: config and addresses at the start, reports of readiness, and word when the machine ends.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, bail};
use podium_init::config::{Cidr, MachineConfig};
use podium_init::os_image::OsVersion;
use podium_init::protocol::{
    Client, ClientError, ConfigStatus, Event, NodeReport, Request, SOCKET, SlotsStatus, Status,
};
use tokio::sync::watch;

/// What PID 1 tells while the node runs.
#[derive(Clone, Debug)]
pub struct InitEvents {
    /// The machine's addresses, those of IPv4 first.
    pub addresses: watch::Receiver<Vec<IpAddr>>,
    /// Where names outside the cluster are asked.
    pub nameservers: watch::Receiver<Vec<IpAddr>>,
    /// Set when the machine ends: how long pods may take.
    pub ending: watch::Receiver<Option<Duration>>,
    /// The machine's slots, as PID 1 knows them.
    pub slots: watch::Receiver<SlotsStatus>,
    /// Whether the config stays: it is not on trial.
    pub config_stays: watch::Receiver<bool>,
    /// What became of configs that are not in force.
    pub config: watch::Receiver<ConfigStatus>,
    /// Of the link that has the first address.
    pub mtu_bytes: watch::Receiver<u32>,
}

/// Asks PID 1 for its config and status, once.
pub async fn introduce() -> anyhow::Result<(MachineConfig, Status)> {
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
    .context("ask PID 1")
}

/// Listens to PID 1 from now on. The thread ends with the process.
pub fn listen() -> anyhow::Result<InitEvents> {
    let mut events = Client::connect(SOCKET)?.subscribe()?;
    let (addresses_tx, addresses) = watch::channel(Vec::new());
    let (nameservers_tx, nameservers) = watch::channel(Vec::new());
    let (ending_tx, ending) = watch::channel(None);
    let (slots_tx, slots) = watch::channel(SlotsStatus::default());
    let (stays_tx, config_stays) = watch::channel(false);
    let (config_tx, config) = watch::channel(ConfigStatus::default());
    let (mtu_tx, mtu_bytes) = watch::channel(0);
    std::thread::Builder::new().name("machine".to_owned()).spawn(move || {
        loop {
            match events.wait() {
                Ok(Event::Network(network)) => {
                    let usable = network.addresses();
                    let is_first = |it: &Cidr| usable.first() == Some(&it.address);
                    let first = network.links.iter().find(|it| it.addresses.iter().any(is_first));
                    mtu_tx.send_if_modified(|known| replace(known, first.map_or(0, |it| it.mtu)));
                    addresses_tx.send_if_modified(|known| replace(known, usable));
                    nameservers_tx.send_if_modified(|known| replace(known, network.nameservers));
                }
                Ok(Event::ShuttingDown { grace, reason, .. }) => {
                    tracing::info!(%reason, "the machine ends");
                    ending_tx.send_replace(Some(grace));
                }
                Ok(Event::Slots(status)) => {
                    slots_tx.send_if_modified(|known| replace(known, status));
                }
                Ok(Event::Config(status)) => {
                    stays_tx.send_if_modified(|known| replace(known, !status.on_trial));
                    config_tx.send_replace(status);
                }
                Ok(Event::ClockSet(_)) => {}
                Err(error) => {
                    // PID 1 never dies before the machine does; there is nothing that the node could do about it.
                    tracing::error!(%error, "PID 1 is not heard any more");
                    return;
                }
            }
        }
    })?;
    Ok(InitEvents { addresses, nameservers, ending, slots, config_stays, config, mtu_bytes })
}

/// Tells PID 1, and so the console, how the node is.
pub async fn report(report: NodeReport) {
    let told = blocking(move || Ok(Client::connect(SOCKET)?.report(report)?)).await;
    if let Err(error) = told {
        tracing::warn!("cannot report to PID 1: {error:#}");
    }
}

/// Has the machine boot the version in its other slot, once the pods have ended.
pub async fn boot_slot(version: OsVersion, grace: Duration) -> anyhow::Result<()> {
    let request = Request::BootSlot { version, grace };
    blocking(move || Ok(Client::connect(SOCKET)?.call(&request).map(drop)?)).await
}

/// Asks PID 1 for anything. The error is its reason, in its own words.
pub async fn ask<T: Send + 'static>(
    question: impl FnOnce(&mut Client) -> Result<T, ClientError> + Send + 'static,
) -> anyhow::Result<T> {
    blocking(|| match question(&mut Client::connect(SOCKET)?) {
        Err(ClientError::Refused(reason)) => bail!(reason),
        answer => Ok(answer?),
    })
    .await
}

fn replace<T: PartialEq>(known: &mut T, new: T) -> bool {
    let changed = *known != new;
    *known = new;
    changed
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    tokio::task::spawn_blocking(work).await?
}
