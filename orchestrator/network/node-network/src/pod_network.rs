//! Pods' addresses and links: the agent's view of the data path.
//!
//! Addresses come out of the node's part of the pod network, one after the other, so that an address rests as long as
//! possible before another pod gets it. Who has which is written down before it is used. A record that is lost costs no pod
//! its address as long as the kernel has its link.
//!
//! That is IPv4. A pod that is attached while the cluster has IPv6 also gets its address' twin ([`crate::ip_families`]).

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, bail};
use podium_agent::{BoxFuture, NetworkError, PodNetwork, PodRef};
use podium_dataplane::{Dataplane, FamilyConfig, PodLink, link_name};
use podium_link::Cidr;
use podium_node_common::atomic_file;
use podium_store::StoreHandle;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_uplink::endpoint_draining::{self, DrainProgress};
use serde::{Deserialize, Serialize};

use crate::ip_families;

/// Shared with the part that programs services.
pub type SharedDataplane = Arc<Mutex<Dataplane>>;

/// Who has which address. On the disk as JSON: it is read by people when things go wrong.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Addresses {
    /// By the pod's uid.
    taken: BTreeMap<String, Ipv4Addr>,
    /// The one given last.
    last: Option<Ipv4Addr>,
    /// What the kernel has and no record explains, by the names of pods' links.
    #[serde(skip)]
    unexplained: BTreeMap<String, Ipv4Addr>,
}

impl Addresses {
    /// What a file holds. One that cannot be read is set aside: it is no reason for a node not to start.
    fn read(file: &Path) -> Self {
        let known = atomic_file::read(file).map_err(anyhow::Error::from);
        let parse = |bytes: Vec<u8>| serde_json::from_slice(&bytes).map_err(anyhow::Error::from);
        match known.and_then(|bytes| bytes.map_or_else(|| Ok(Self::default()), parse)) {
            Ok(addresses) => addresses,
            Err(error) => {
                let aside = file.with_extension("damaged");
                let kept = std::fs::rename(file, &aside).is_ok().then_some(aside);
                tracing::error!(file = %file.display(), ?kept, error = format!("{error:#}"),
                    "which pod has which address cannot be read; the kernel is asked instead");
                Self::default()
            }
        }
    }

    /// Takes in what the kernel has.
    fn explain(&mut self, attached: BTreeMap<String, Vec<IpAddr>>) {
        let is_known = |link: &String| self.taken.keys().any(|pod| link_name(pod) == *link);
        let of_ipv4 = |address: IpAddr| match address {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        };
        let unknown = attached.into_iter().filter(|(link, _)| !is_known(link));
        self.unexplained = unknown
            .filter_map(|(link, all)| Some((link, all.into_iter().find_map(of_ipv4)?)))
            .collect();
    }

    /// Gives a pod back what it has in the kernel.
    fn recover(&mut self, pod: &str) {
        if let Some(address) = self.unexplained.remove(&link_name(pod)) {
            self.taken.insert(pod.to_owned(), address);
        }
    }

    fn is_taken(&self, address: Ipv4Addr) -> bool {
        self.taken.values().chain(self.unexplained.values()).any(|taken| *taken == address)
    }

    /// The pod's address: the one it has, or the next free one after the last given.
    fn take(&mut self, pod: &str, range: Cidr) -> anyhow::Result<Ipv4Addr> {
        self.recover(pod);
        if let Some(address) = self.taken.get(pod) {
            return Ok(*address);
        }
        let (first, last) = bounds(range)?;
        let after = self.last.map_or(first, |last| u32::from(last).wrapping_add(1));
        let start = if (first..=last).contains(&after) { after } else { first };
        let free = (start..=last).chain(first..start).map(Ipv4Addr::from);
        let Some(address) = free.into_iter().find(|address| !self.is_taken(*address)) else {
            bail!("all {} addresses of {range} are taken", self.taken.len());
        };
        self.taken.insert(pod.to_owned(), address);
        self.last = Some(address);
        Ok(address)
    }
}

/// The first and last address for pods: not the network's, not the node's, not the broadcast address.
fn bounds(range: Cidr) -> anyhow::Result<(u32, u32)> {
    let IpAddr::V4(network) = range.network().address else { bail!("{range} is not IPv4") };
    let size =
        1u32.checked_shl(32_u32.saturating_sub(u32::from(range.prefix_length))).unwrap_or(u32::MAX);
    if size < 4 {
        bail!("{range} has no room for pods");
    }
    Ok((
        u32::from(network).saturating_add(2),
        u32::from(network).saturating_add(size.saturating_sub(2)),
    ))
}

/// A pod's address, and its twin if the cluster has IPv6.
fn both(address: Ipv4Addr, ipv6: Option<FamilyConfig>) -> Vec<IpAddr> {
    let twin = ipv6.and_then(|ipv6| ipv6.cluster_pods.twin(Cidr::v4(address, 32)));
    std::iter::once(address.into()).chain(twin.map(|twin| twin.address)).collect()
}

/// Pods on the data path.
pub struct Network {
    dataplane: SharedDataplane,
    range: Cidr,
    file: PathBuf,
    addresses: Arc<Mutex<Addresses>>,
    store: Arc<dyn StoreHandle>,
    progress: Arc<DrainProgress>,
}

impl Network {
    /// Reads who has which address from `file`, and from the kernel what is missing there. When a pod is out of its Services
    /// follows from the store and the progress of service tables.
    pub fn open(
        dataplane: SharedDataplane,
        range: Cidr,
        file: PathBuf,
        (store, progress): (Arc<dyn StoreHandle>, Arc<DrainProgress>),
    ) -> anyhow::Result<Self> {
        bounds(range)?;
        let mut addresses = Addresses::read(&file);
        let attached = dataplane.lock().unwrap_or_else(PoisonError::into_inner).attached();
        addresses.explain(attached.context("look for pods' links")?);
        let addresses = Arc::new(Mutex::new(addresses));
        Ok(Self { dataplane, range, file, addresses, store, progress })
    }

    fn ipv6(&self) -> Option<FamilyConfig> {
        ip_families::ipv6(&self.store.local(), self.range)
    }

    /// Runs `work` where it may block.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Dataplane, &mut Addresses, Cidr, &Path) -> anyhow::Result<T>
        + Send
        + 'static,
    ) -> Result<T, NetworkError> {
        let (dataplane, addresses) = (Arc::clone(&self.dataplane), Arc::clone(&self.addresses));
        let (range, file) = (self.range, self.file.clone());
        let done = tokio::task::spawn_blocking(move || {
            // A holder that panicked left what is on the disk and in the kernel, which every call looks at anew.
            let mut addresses = addresses.lock().unwrap_or_else(PoisonError::into_inner);
            let mut dataplane = dataplane.lock().unwrap_or_else(PoisonError::into_inner);
            work(&mut dataplane, &mut addresses, range, &file)
        });
        let done = done.await.map_err(|error| NetworkError(error.to_string()))?;
        done.map_err(|error| NetworkError(format!("{error:#}")))
    }
}

fn save(addresses: &Addresses, file: &Path) -> anyhow::Result<()> {
    let bytes = serde_json::to_vec_pretty(addresses)?;
    atomic_file::replace(file, &bytes).with_context(|| format!("write {}", file.display()))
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
    // An earlier node may have given the pod a twin, and this one not have come to IPv6 yet.
    ipv6.map(|ipv6| dataplane.add_family(ipv6)).transpose()?;
    Ok(dataplane.detach_pod(link, &both(address, ipv6))?)
}

impl PodNetwork for Network {
    fn attach<'a>(
        &'a self,
        pod: &'a PodRef,
        namespace: &'a Path,
    ) -> BoxFuture<'a, Result<Vec<IpAddr>, NetworkError>> {
        let (uid, namespace, ipv6) = (pod.uid.clone(), namespace.to_owned(), self.ipv6());
        Box::pin(self.blocking(move |dataplane, addresses, range, file| {
            let address = addresses.take(&uid, range)?;
            save(addresses, file)?;
            let opened = File::open(&namespace).with_context(|| namespace.display().to_string())?;
            let name = link_name(&uid);
            ipv6.map(|ipv6| dataplane.add_family(ipv6)).transpose()?;
            let given = both(address, ipv6);
            let link = PodLink { name: &name, namespace: opened.as_fd(), addresses: &given };
            if dataplane.attach_pod(&link).is_err() {
                // A link of that name may lead into a namespace that is gone: the pod's sandbox was made anew.
                dataplane.detach_pod(&name, &given)?;
                dataplane.attach_pod(&link)?;
            }
            Ok(given)
        }))
    }

    fn detach<'a>(&'a self, pod: &'a PodRef) -> BoxFuture<'a, Result<(), NetworkError>> {
        let (uid, ipv6) = (pod.uid.clone(), self.ipv6());
        Box::pin(self.blocking(move |dataplane, addresses, _, file| {
            release(dataplane, addresses, file, &uid, ipv6)
        }))
    }

    fn reconcile<'a>(&'a self, pods: &'a [PodRef]) -> BoxFuture<'a, Result<(), NetworkError>> {
        let known: Vec<String> = pods.iter().map(|pod| pod.uid.clone()).collect();
        let ipv6 = self.ipv6();
        Box::pin(self.blocking(move |dataplane, addresses, _, file| {
            if !addresses.unexplained.is_empty() {
                known.iter().for_each(|uid| addresses.recover(uid));
                save(addresses, file)?;
            }
            let gone: Vec<String> =
                addresses.taken.keys().filter(|uid| !known.contains(uid)).cloned().collect();
            gone.iter().try_for_each(|uid| release(dataplane, addresses, file, uid, ipv6))?;
            while let Some((link, address)) = addresses.unexplained.first_key_value() {
                disconnect(dataplane, link, *address, ipv6)?;
                addresses.unexplained.pop_first();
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
    fn a_pod_keeps_its_address_and_no_two_share_one() {
        let mut addresses = Addresses::default();
        let range = range("10.244.0.0/24");
        let one = addresses.take("one", range).expect("an address");
        assert_eq!(one, Ipv4Addr::new(10, 244, 0, 2));
        assert_eq!(addresses.take("two", range).expect("an address"), Ipv4Addr::new(10, 244, 0, 3));
        assert_eq!(addresses.take("one", range).expect("the same"), one);
    }

    #[test]
    fn a_freed_address_rests_until_all_others_were_used() {
        let mut addresses = Addresses::default();
        let range = range("10.244.0.0/29");
        let first = addresses.take("0", range).expect("an address");
        addresses.taken.remove("0");
        let next: Vec<_> = (1..5)
            .map(|pod| addresses.take(&pod.to_string(), range).expect("an address"))
            .collect();
        assert!(!next.contains(&first), "{next:?}");
        assert_eq!(addresses.take("5", range).expect("the first again"), first);
        let error = addresses.take("6", range).expect_err("none left");
        assert_eq!(error.to_string(), "all 5 addresses of 10.244.0.0/29 are taken");
    }

    #[test]
    fn a_record_that_cannot_be_read_costs_no_pod_its_address() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("addresses.json");
        std::fs::write(&file, "{\"taken\": {\"one").expect("half a file");
        let mut addresses = Addresses::read(&file);
        assert_eq!(addresses, Addresses::default());
        assert!(!file.exists() && file.with_extension("damaged").exists());
        let range = range("10.244.0.0/24");
        let (one, two) = (Ipv4Addr::new(10, 244, 0, 2), Ipv4Addr::new(10, 244, 0, 3));
        let attached = |pod, address: Ipv4Addr| (link_name(pod), vec![address.into()]);
        addresses.explain([attached("one", one), attached("two", two)].into());
        let new = addresses.take("new", range).expect("an address");
        assert!(new != one && new != two, "{new}");
        assert_eq!(addresses.take("two", range).expect("its address"), two);
        assert_eq!(addresses.unexplained, [(link_name("one"), one)].into());
    }

    #[test]
    fn a_range_without_room_is_refused() {
        assert!(bounds(range("10.244.0.0/31")).is_err());
        assert!(bounds(range("10.244.0.0/30")).is_ok());
    }

    #[test]
    fn pod_addresses_format_matches_its_fixtures() {
        podium_formats::Format::new("pod-addresses", 1).json::<Addresses>("record").check();
    }
}
