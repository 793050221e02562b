//! Keeps two machines from using one identity, as they would after a VM is cloned or its backup is restored beside it.
//!
//! A machine looks for its own key at the addresses that it had before, and at those that its Machine lists. Only a
//! machine in service listens, so the one that finds the other is the newcomer. It stays out of service until its next
//! boot. If both have started, one that the cluster does not serve keeps looking, and yields to a stronger [`Claim`].
//! Copies with the same address meet on their [`link`].

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use podium_init::protocol::{Request, ShutdownKind};
use podium_node_common::{atomic_file, init_client};
use podium_peer::clone_probe::{self, Claim};
use podium_peer::{NodeKey, PeerTimeouts, Peers};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

mod link;

use link::{LinkProbe, LinkProbeError};

/// The file with the MAC address with which this disk last started.
const MAC_ADDRESS: &str = "mac-address";
/// The file with this machine's last addresses, one per line.
const ADDRESSES: &str = "addresses";
/// The file with the address of the machine that has kept the identity.
const ORIGINAL: &str = "original";
/// How long a known clone waits for its original at boot, so that the original wins after a power failure.
const ORIGINAL_WAIT: Duration = Duration::from_secs(120);
/// A machine reads its Machine every ten seconds.
const IN_SERVICE_TIMEOUT: Duration = Duration::from_secs(30);
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

pub struct CloneGuard {
    pub key: NodeKey,
    /// The identity directory.
    pub directory: PathBuf,
    pub port: u16,
    pub timeouts: PeerTimeouts,
    pub own_addresses: watch::Receiver<Vec<IpAddr>>,
    /// When the cluster last listed no other machine with this identity.
    pub confirmed_at: watch::Sender<Option<Instant>>,
}

impl CloneGuard {
    /// Runs before this machine contacts its peers. Never returns on a clone. `ORIGINAL` records the address of a
    /// machine that kept this identity earlier. Such a known clone waits `ORIGINAL_WAIT` for that machine to appear,
    /// and then takes its place.
    pub async fn check_at_start(&self, problem: &watch::Sender<Option<String>>) {
        let original = self.read(ORIGINAL);
        let candidates = [self.read(ADDRESSES), original.clone()].concat();
        let started = Instant::now();
        let mut other_copy = self.probe_at_start(&candidates, &original).await;
        while let Some(address) = original.first()
            && other_copy.is_none()
            && started.elapsed() < ORIGINAL_WAIT
        {
            problem.send_replace(Some(format!("this machine is a clone of {address}, and takes its place if that stays off for two minutes")));
            sleep(clone_probe::INTERVAL).await;
            other_copy = self.probe_at_start(&candidates, &original).await;
        }
        let Some(address) = other_copy else {
            if let Err(error) = self.claim_address(&original) {
                tracing::warn!(%error, "cannot record this machine's interface for the detection of clones");
            }
            self.write(ORIGINAL, &[]);
            return drop(problem.send_replace(None));
        };
        self.write(ORIGINAL, &[address]);
        let message = format!(
            "this machine is a clone of {address}, which was in service first, so it neither votes nor runs pods. Either disk may \
             have the newer data, so keep both until you have checked. To use this one, power the other off and reboot this one"
        );
        tracing::error!("{message}");
        problem.send_replace(Some(message));
        loop {
            self.probe_at_start(&[address], &[address]).await;
            sleep(clone_probe::INTERVAL).await;
        }
    }

    /// Tells copies with this machine's address to stop, or stops if one of them was in service first.
    pub async fn defend_address(self: Arc<Self>, peers: Arc<Peers>) {
        let mut addresses = self.own_addresses.clone();
        loop {
            let primary = addresses.borrow_and_update().first().copied();
            let defence = async {
                let Some(address) = primary else { return std::future::pending().await };
                LinkProbe::open(&self.key, address)?.defend(&peers).await.map(|()| address)
            };
            tokio::select! {
                Ok(()) = addresses.changed() => {}
                outcome = defence => match outcome {
                    Ok(address) => self.yield_to(address).await,
                    Err(error) => {
                        // This is usual while the link is down.
                        tracing::debug!(%error, "cannot probe for a clone with the same address");
                        sleep(clone_probe::INTERVAL).await;
                    }
                },
            }
        }
    }

    /// Like [`Self::probe`], but also looks for a copy with this machine's own address. Returns the address at which a
    /// copy answered. `original` has the address of the machine that kept the identity earlier, if any.
    async fn probe_at_start(&self, candidates: &[IpAddr], original: &[IpAddr]) -> Option<IpAddr> {
        if let Some(address) = self.probe(candidates).await {
            return Some(address);
        }
        let address = *self.own_addresses.borrow().first()?;
        if !candidates.contains(&address) {
            return None;
        }
        let probed = self.probe_link(address, original.contains(&address)).await;
        let is_found = probed.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot probe for a clone with the same address");
            false
        });
        is_found.then_some(address)
    }

    /// Waits for an answer only on a known clone or on new hardware, so that a normal reboot is not slower.
    async fn probe_link(
        &self,
        address: IpAddr,
        is_known_clone: bool,
    ) -> Result<bool, LinkProbeError> {
        let probe = LinkProbe::open(&self.key, address)?;
        let recorded = atomic_file::read(&self.directory.join(MAC_ADDRESS))?;
        if is_known_clone {
            probe.set_arp(false)?;
        } else if recorded.is_none_or(|mac| mac == probe.mac) {
            return Ok(false);
        }
        probe.find_copy(self.timeouts.connect).await
    }

    /// Turns ARP on again if this machine was a clone, and records its MAC address.
    fn claim_address(&self, original: &[IpAddr]) -> Result<(), LinkProbeError> {
        let Some(address) = self.own_addresses.borrow().first().copied() else { return Ok(()) };
        let probe = LinkProbe::open(&self.key, address)?;
        if original.contains(&address) {
            probe.set_arp(true)?;
        }
        let path = self.directory.join(MAC_ADDRESS);
        if atomic_file::read(&path)?.is_none_or(|mac| mac != probe.mac) {
            atomic_file::replace(&path, &probe.mac)?;
        }
        Ok(())
    }

    /// Checks the addresses that the cluster has for this identity. A clone reboots, which stops its pods, and this
    /// never returns.
    pub async fn check_registered(&self, registered: &[IpAddr]) {
        if let Some(address) = self.probe(registered).await {
            self.yield_to(address).await;
        }
    }

    /// Like [`Self::check_registered`], for addresses from a linearizable read.
    pub async fn confirm(&self, registered: &[IpAddr]) {
        self.check_registered(registered).await;
        self.write(ADDRESSES, &self.own_addresses.borrow().clone());
        self.confirmed_at.send_replace(Some(Instant::now()));
    }

    /// Searches for a copy of this machine whenever the cluster has not confirmed it recently, and yields to a copy
    /// with a stronger [`Claim`] to the identity. The search continues after boot because the leader replicates to only
    /// one of two voters with the same key, so the other never reads the current addresses.
    pub async fn search_while_unconfirmed(self: Arc<Self>, peers: Arc<Peers>) {
        let mut confirmations = self.confirmed_at.subscribe();
        loop {
            let confirmed_at = *confirmations.borrow_and_update();
            if confirmed_at.is_some_and(|time| time.elapsed() < IN_SERVICE_TIMEOUT) {
                peers.set_claim(Claim::InService);
                let _ = tokio::time::timeout(IN_SERVICE_TIMEOUT, confirmations.changed()).await;
                continue;
            }
            let local = self.own_addresses.borrow().clone();
            let mut candidates = self.read(ADDRESSES);
            let claim = if candidates.iter().any(|address| local.contains(address)) {
                Claim::Unmoved
            } else {
                Claim::Moved
            };
            peers.set_claim(claim);
            candidates.extend(peers.take_clone_hints());
            if let Some((address, other_claim)) = self.find(&candidates).await
                && *confirmations.borrow() == confirmed_at
            {
                // Between equal claims, the lower address keeps the identity.
                let has_lower_address = local
                    .iter()
                    .filter(|local| local.is_ipv4() == address.is_ipv4())
                    .all(|local| address < *local);
                if other_claim > claim || (other_claim == claim && has_lower_address) {
                    self.yield_to(address).await;
                }
            }
            let _ = tokio::time::timeout(SEARCH_INTERVAL, confirmations.changed()).await;
        }
    }

    /// Leaves the identity to the copy at `address`: records it as the original and reboots. Never returns.
    async fn yield_to(&self, address: IpAddr) {
        self.write(ORIGINAL, &[address]);
        loop {
            let reason = format!("the machine at {address} has the same identity");
            let request = Request::Shutdown {
                kind: ShutdownKind::Reboot,
                reason,
                grace: Duration::from_secs(1),
            };
            if let Err(error) = init_client::query(move |init| init.call(&request)).await {
                tracing::error!(
                    "this machine is a clone of {address}, and cannot reboot: {error:#}"
                );
            }
            sleep(clone_probe::INTERVAL).await;
        }
    }

    async fn probe(&self, addresses: &[IpAddr]) -> Option<IpAddr> {
        self.find(addresses).await.map(|(address, _)| address)
    }

    async fn find(&self, addresses: &[IpAddr]) -> Option<(IpAddr, Claim)> {
        let others =
            addresses.iter().filter(|address| !self.own_addresses.borrow().contains(address));
        let candidates: Vec<SocketAddr> =
            others.map(|address| SocketAddr::new(*address, self.port)).collect();
        clone_probe::find(&self.key, &candidates, self.timeouts).await
    }

    /// Reads a file of addresses. Without a readable one, the addresses that the cluster lists are still checked.
    fn read(&self, name: &str) -> Vec<IpAddr> {
        let text = std::fs::read_to_string(self.directory.join(name)).unwrap_or_default();
        text.lines().filter_map(|line| line.parse().ok()).collect()
    }

    fn write(&self, name: &str, addresses: &[IpAddr]) {
        let lines: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
        if self.read(name) != addresses
            && let Err(error) =
                atomic_file::replace(&self.directory.join(name), lines.join("\n").as_bytes())
        {
            tracing::warn!(%error, name, "cannot save addresses for the detection of clones");
        }
    }
}
