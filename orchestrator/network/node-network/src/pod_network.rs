//! Pod network attachment and IP address management (the counterpart of a CNI plugin with host-local IPAM).
//!
//! IPv4 addresses are allocated round-robin from the node's pod CIDR, to delay reuse as long as possible. Each
//! allocation is persisted before use. If the record is lost, a pod keeps its address as long as its interface exists
//! in the kernel.
//!
//! In a dual-stack cluster, a newly attached pod also gets an IPv6 address derived from its IPv4 address
//! ([`crate::ip_families`]).

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use podium_agent::{BoxFuture, NetworkError, PodNetwork, PodRef};
use podium_dataplane::{Dataplane, FamilyConfig, FlowCleaner, PodLink, link_name};
use podium_link::Cidr;
use podium_node_common::atomic_file;
use podium_std_ext::MutexExt as _;
use podium_store::StoreHandle;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_uplink::endpoint_draining::{self, DrainProgress};
use serde::{Deserialize, Serialize};

use crate::ip_families;

/// The pause after a scan of the conntrack table, as a multiple of the scan's time. Scans therefore use a tenth of a
/// core at most.
const PAUSE_PER_SCAN: u32 = 9;
/// The shortest pause, in which the pods and endpoints of one rollout step gather for a single scan.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The pause after a failed scan.
const RETRY: Duration = Duration::from_secs(5);

/// The data plane handle, shared with the service proxy.
pub type SharedDataplane = Arc<Mutex<Dataplane>>;

/// Pod IP allocations. Stored as JSON so that operators can read them when debugging.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Addresses {
    /// Addresses by pod UID.
    taken: BTreeMap<String, Ipv4Addr>,
    /// The most recently allocated address.
    last: Option<Ipv4Addr>,
    /// Addresses that exist in the kernel but have no recorded allocation, by interface name.
    #[serde(skip)]
    unowned_links: BTreeMap<String, Ipv4Addr>,
}

impl Addresses {
    /// Loads the allocations. An unreadable file is moved aside, so that it does not prevent the node from starting.
    fn read(file: &Path) -> Self {
        let stored = atomic_file::read(file).map_err(anyhow::Error::from);
        let parse = |bytes: Vec<u8>| serde_json::from_slice(&bytes).map_err(anyhow::Error::from);
        match stored.and_then(|bytes| bytes.map_or_else(|| Ok(Self::default()), parse)) {
            Ok(addresses) => addresses,
            Err(error) => {
                let aside = file.with_extension("damaged");
                let kept = std::fs::rename(file, &aside).is_ok().then_some(aside);
                tracing::error!(file = %file.display(), ?kept, error = format!("{error:#}"),
                    "cannot read pod IP allocations; recovering them from the kernel");
                Self::default()
            }
        }
    }

    /// Records the addresses in the kernel that have no allocation.
    fn record_attached(&mut self, attached: BTreeMap<String, Vec<IpAddr>>) {
        let is_known = |link: &String| self.taken.keys().any(|pod| link_name(pod) == *link);
        let of_ipv4 = |address: IpAddr| match address {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        };
        let unknown = attached.into_iter().filter(|(link, _)| !is_known(link));
        self.unowned_links = unknown
            .filter_map(|(link, addresses)| Some((link, addresses.into_iter().find_map(of_ipv4)?)))
            .collect();
    }

    /// Restores a pod's allocation from its address in the kernel.
    fn recover(&mut self, pod: &str) {
        if let Some(address) = self.unowned_links.remove(&link_name(pod)) {
            self.taken.insert(pod.to_owned(), address);
        }
    }

    fn is_taken(&self, address: Ipv4Addr) -> bool {
        self.taken.values().chain(self.unowned_links.values()).any(|taken| *taken == address)
    }

    /// Returns the pod's existing address, or allocates the next free one.
    fn allocate(&mut self, pod: &str, range: Cidr) -> anyhow::Result<Ipv4Addr> {
        self.recover(pod);
        if let Some(address) = self.taken.get(pod) {
            return Ok(*address);
        }
        let (first, last) = bounds(range)?;
        // The search starts after the previous allocation and wraps around.
        let next = self.last.map_or(first, |previous| u32::from(previous).wrapping_add(1));
        let start = if (first..=last).contains(&next) { next } else { first };
        let mut candidates = (start..=last).chain(first..start).map(Ipv4Addr::from);
        let Some(address) = candidates.find(|address| !self.is_taken(*address)) else {
            bail!("all {} addresses of {range} are taken", self.taken.len());
        };
        self.taken.insert(pod.to_owned(), address);
        self.last = Some(address);
        Ok(address)
    }
}

/// Returns the first and last pod address, excluding the network, node and broadcast addresses.
fn bounds(range: Cidr) -> anyhow::Result<(u32, u32)> {
    let IpAddr::V4(network) = range.network().address else {
        bail!("pod CIDR {range} is not an IPv4 range")
    };
    let size =
        1u32.checked_shl(32_u32.saturating_sub(u32::from(range.prefix_length))).unwrap_or(u32::MAX);
    if size < 4 {
        bail!("pod CIDR {range} is too small for any pod");
    }
    Ok((
        u32::from(network).saturating_add(2),
        u32::from(network).saturating_add(size.saturating_sub(2)),
    ))
}

/// Returns a pod's IPv4 address and, in a dual-stack cluster, the derived IPv6 address.
fn dual_stack_addresses(address: Ipv4Addr, ipv6: Option<FamilyConfig>) -> Vec<IpAddr> {
    let twin = ipv6.and_then(|ipv6| ipv6.cluster_pods.embed_ipv4(Cidr::v4(address, 32)));
    std::iter::once(address.into()).chain(twin.map(|twin| twin.address)).collect()
}

/// Returns the addresses to attach a pod with. A pod that is attached already gains no IP family, because its processes
/// have bound theirs.
fn choose_addresses(
    address: Ipv4Addr,
    ipv6: Option<FamilyConfig>,
    attached: Option<&[IpAddr]>,
) -> Vec<IpAddr> {
    let is_ipv4_only = attached == Some(&[address.into()]);
    dual_stack_addresses(address, if is_ipv4_only { None } else { ipv6 })
}

/// Attaches pods to the data plane.
pub struct Network {
    dataplane: SharedDataplane,
    range: Cidr,
    file: PathBuf,
    addresses: Arc<Mutex<Addresses>>,
    store: Arc<dyn StoreHandle>,
    progress: Arc<DrainProgress>,
}

impl Network {
    /// Loads the allocations from `file` and recovers missing ones from the kernel. The store and the service proxy's
    /// progress determine when a pod has been drained from its Services.
    pub fn open(
        dataplane: SharedDataplane,
        range: Cidr,
        file: PathBuf,
        (store, progress): (Arc<dyn StoreHandle>, Arc<DrainProgress>),
    ) -> anyhow::Result<Self> {
        bounds(range)?;
        let mut addresses = Addresses::read(&file);
        let attached = dataplane.lock_unpoisoned().attached();
        addresses.record_attached(attached.context("cannot list pod network interfaces")?);
        let addresses = Arc::new(Mutex::new(addresses));
        let cleaner = dataplane.lock_unpoisoned().flow_cleaner();
        let thread = std::thread::Builder::new().name("conntrack".to_owned());
        thread
            .spawn(move || clean_flows(&cleaner))
            .context("cannot start the conntrack cleanup")?;
        Ok(Self { dataplane, range, file, addresses, store, progress })
    }

    fn ipv6(&self) -> Option<FamilyConfig> {
        ip_families::ipv6(&self.store.local(), self.range)
    }

    /// Runs `work` on a blocking thread.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Dataplane, &mut Addresses, Cidr, &Path) -> anyhow::Result<T>
        + Send
        + 'static,
    ) -> Result<T, NetworkError> {
        let dataplane = Arc::clone(&self.dataplane);
        let addresses = Arc::clone(&self.addresses);
        let range = self.range;
        let file = self.file.clone();
        let task = podium_tasks::spawn_blocking(move || {
            // Lock poisoning is harmless: every call re-examines the state on disk and in the kernel.
            let mut addresses = addresses.lock_unpoisoned();
            let mut dataplane = dataplane.lock_unpoisoned();
            work(&mut dataplane, &mut addresses, range, &file)
        });
        let result = task.await.map_err(|error| NetworkError(error.to_string()))?;
        result.map_err(|error| NetworkError(format!("{error:#}")))
    }
}

/// Deletes stale conntrack entries until the process exits.
fn clean_flows(cleaner: &FlowCleaner) {
    loop {
        cleaner.wait();
        let started = Instant::now();
        let pause = match cleaner.clean(started) {
            Ok(()) => started.elapsed().saturating_mul(PAUSE_PER_SCAN).max(PAUSE_MIN),
            Err(error) => {
                tracing::error!("{:#}", anyhow::Error::from(error));
                RETRY
            }
        };
        std::thread::sleep(pause);
    }
}

fn save(addresses: &Addresses, file: &Path) -> anyhow::Result<()> {
    let bytes = serde_json::to_vec_pretty(addresses)?;
    atomic_file::replace(file, &bytes).with_context(|| format!("cannot write {}", file.display()))
}

fn release(
    dataplane: &mut Dataplane,
    addresses: &mut Addresses,
    file: &Path,
    pod: &str,
    ipv6: Option<FamilyConfig>,
) -> anyhow::Result<()> {
    let Some(address) = addresses.taken.get(pod).copied() else { return Ok(()) };
    disconnect(dataplane, &link_name(pod), address, ipv6)?;
    addresses.taken.remove(pod);
    save(addresses, file)
}

fn disconnect(
    dataplane: &mut Dataplane,
    link: &str,
    address: Ipv4Addr,
    ipv6: Option<FamilyConfig>,
) -> anyhow::Result<()> {
    // A previous node process may have given the pod an IPv6 address, while this one has not enabled IPv6 yet.
    if let Some(ipv6) = ipv6 {
        dataplane.add_family(ipv6)?;
    }
    Ok(dataplane.detach_pod(link, &dual_stack_addresses(address, ipv6))?)
}

impl PodNetwork for Network {
    /// Allocates the pod's addresses, and connects its network namespace to the pod network.
    fn attach<'a>(
        &'a self,
        pod: &'a PodRef,
        namespace: &'a Path,
    ) -> BoxFuture<'a, Result<Vec<IpAddr>, NetworkError>> {
        let uid = pod.uid.clone();
        let namespace = namespace.to_owned();
        let ipv6 = self.ipv6();
        Box::pin(self.blocking(move |dataplane, addresses, range, file| {
            addresses.recover(&uid);
            let was_allocated = addresses.taken.contains_key(&uid);
            let address = addresses.allocate(&uid, range)?;
            save(addresses, file)?;
            let opened = File::open(&namespace).with_context(|| namespace.display().to_string())?;
            let name = link_name(&uid);
            if let Some(ipv6) = ipv6 {
                dataplane.add_family(ipv6)?;
            }
            let attached = if was_allocated && ipv6.is_some() {
                dataplane.attached()?.remove(&name)
            } else {
                None
            };
            let pod_addresses = choose_addresses(address, ipv6, attached.as_deref());
            let link =
                PodLink { name: &name, namespace: opened.as_fd(), addresses: &pod_addresses };
            if dataplane.attach_pod(&link).is_err() {
                // If the pod sandbox was recreated, an interface with this name may still lead to the old network
                // namespace.
                dataplane.detach_pod(&name, &pod_addresses)?;
                dataplane.attach_pod(&link)?;
            }
            Ok(pod_addresses)
        }))
    }

    fn detach<'a>(&'a self, pod: &'a PodRef) -> BoxFuture<'a, Result<(), NetworkError>> {
        let uid = pod.uid.clone();
        let ipv6 = self.ipv6();
        Box::pin(self.blocking(move |dataplane, addresses, _, file| {
            release(dataplane, addresses, file, &uid, ipv6)
        }))
    }

    /// Releases the addresses and interfaces that belong to none of `pods`.
    fn reconcile<'a>(&'a self, pods: &'a [PodRef]) -> BoxFuture<'a, Result<(), NetworkError>> {
        let uids: Vec<String> = pods.iter().map(|pod| pod.uid.clone()).collect();
        let ipv6 = self.ipv6();
        Box::pin(self.blocking(move |dataplane, addresses, _, file| {
            if !addresses.unowned_links.is_empty() {
                uids.iter().for_each(|uid| addresses.recover(uid));
                save(addresses, file)?;
            }
            let gone: Vec<String> =
                addresses.taken.keys().filter(|uid| !uids.contains(uid)).cloned().collect();
            gone.iter().try_for_each(|uid| release(dataplane, addresses, file, uid, ipv6))?;
            while let Some((link, address)) = addresses.unowned_links.first_key_value() {
                disconnect(dataplane, link, *address, ipv6)?;
                addresses.unowned_links.pop_first();
            }
            Ok(())
        }))
    }

    fn withdrawn<'a>(&'a self, pod: &'a PodRef) -> BoxFuture<'a, ()> {
        let key = ObjectKey::new(resources::PODS, pod.namespace.clone(), pod.name.clone());
        Box::pin(endpoint_draining::withdrawn(
            Arc::clone(&self.store),
            &self.progress,
            key,
            &pod.uid,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(text: &str) -> Cidr {
        text.parse().expect(text)
    }

    #[test]
    fn pod_addresses_are_stable_and_unique() {
        let mut addresses = Addresses::default();
        let range = range("10.244.0.0/24");
        let one = addresses.allocate("one", range).expect("an address");
        assert_eq!(one, Ipv4Addr::new(10, 244, 0, 2));
        assert_eq!(
            addresses.allocate("two", range).expect("an address"),
            Ipv4Addr::new(10, 244, 0, 3)
        );
        assert_eq!(addresses.allocate("one", range).expect("the same"), one);
    }

    #[test]
    fn released_address_is_reused_last() {
        let mut addresses = Addresses::default();
        let range = range("10.244.0.0/29");
        let first = addresses.allocate("0", range).expect("an address");
        addresses.taken.remove("0");
        let next: Vec<_> = (1..5)
            .map(|pod| addresses.allocate(&pod.to_string(), range).expect("an address"))
            .collect();
        assert!(!next.contains(&first), "{next:?}");
        assert_eq!(addresses.allocate("5", range).expect("the first again"), first);
        let error = addresses.allocate("6", range).expect_err("none left");
        assert_eq!(error.to_string(), "all 5 addresses of 10.244.0.0/29 are taken");
    }

    #[test]
    fn pods_keep_addresses_when_allocation_file_is_corrupt() {
        let directory = tempfile::tempdir().expect("a folder");
        let file = directory.path().join("addresses.json");
        std::fs::write(&file, "{\"taken\": {\"one").expect("half a file");
        let mut addresses = Addresses::read(&file);
        assert_eq!(addresses, Addresses::default());
        assert!(!file.exists() && file.with_extension("damaged").exists());
        let range = range("10.244.0.0/24");
        let (one, two) = (Ipv4Addr::new(10, 244, 0, 2), Ipv4Addr::new(10, 244, 0, 3));
        let attached = |pod, address: Ipv4Addr| (link_name(pod), vec![address.into()]);
        addresses.record_attached([attached("one", one), attached("two", two)].into());
        let new = addresses.allocate("new", range).expect("an address");
        assert!(new != one && new != two, "{new}");
        assert_eq!(addresses.allocate("two", range).expect("its address"), two);
        assert_eq!(addresses.unowned_links, [(link_name("one"), one)].into());
    }

    #[test]
    fn running_pod_gains_no_ipv6_address() {
        let ipv6 = FamilyConfig {
            node_pods: range("fd00::af4:0/120"),
            cluster_pods: range("fd00::/64"),
            services: range("fd01::/112"),
            dns: None,
        };
        let address = Ipv4Addr::new(10, 244, 0, 2);
        let both = choose_addresses(address, Some(ipv6), None);
        assert_eq!(both.len(), 2);
        for attached in [&both[..1], &both[..]] {
            assert_eq!(choose_addresses(address, Some(ipv6), Some(attached)), attached);
        }
    }

    #[test]
    fn too_small_pod_cidr_is_rejected() {
        assert!(bounds(range("10.244.0.0/31")).is_err());
        assert!(bounds(range("10.244.0.0/30")).is_ok());
    }

    #[test]
    fn pod_addresses_format_matches_its_fixtures() {
        podium_formats::Format::new("pod-addresses", 1).json::<Addresses>("record").check();
    }
}
