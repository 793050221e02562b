//! NFS volume driver (`nfs.podium.dev`). Also handles the `nfs` volume source of pods and PersistentVolumes.
//!
//! Each pod has its own mount. While the server is unreachable, I/O blocks without data loss. Pending calls are failed
//! only after the pod is deleted and its grace period has expired, so that it can terminate.

use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use jiff::{SignedDuration, Timestamp};
use podium_agent::{
    Agent, DriverError, NodeVolume, PodRef, PublishRequest, VolumeDriver, VolumeLocation,
    VolumeUsage, is_mount_point, unmount_all,
};
use podium_disks::nfs::{self, Client, Export, MountedExport};
use podium_store::{StoreHandle, View};
use podium_types::kind::resources;
use podium_types::{ObjectKey, object};
use serde_json::Value;
use tokio::sync::Notify;

use super::{driver_error, ensure_module};

/// The interval for checking pods while NFS mounts exist.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time after the end of a pod's grace period by which the pod is certain to have been killed, allowing for clock skew.
const KILL_MARGIN: SignedDuration = SignedDuration::from_secs(2);
/// Time to wait for an unmount. The mount point is released immediately; disconnecting from the server may take minutes
/// and need not be awaited.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why an NFS server's name has no address.
#[derive(Debug, thiserror::Error)]
enum ResolveError {
    #[error("cannot resolve NFS server: there is no Service {0}")]
    NoService(String),
    #[error("cannot resolve NFS server: Service {0} has no cluster IP")]
    NoClusterIp(String),
    #[error("cannot resolve NFS server {host}: {source}")]
    Lookup { host: String, source: std::io::Error },
    #[error("cannot resolve NFS server {0}: no addresses found")]
    NoAddress(String),
}

pub struct NfsDriver {
    state: Arc<dyn StoreHandle>,
    pub(super) client: Client,
    /// Wakes [`Self::release_overdue`].
    pub(super) mounted: Notify,
}

impl NfsDriver {
    pub fn new(state: Arc<dyn StoreHandle>) -> Self {
        Self { state, client: Client::default(), mounted: Notify::new() }
    }

    /// Unblocks deleted pods that are stuck on an unresponsive NFS server. Sleeps while nothing is mounted.
    pub fn release_overdue(self: Arc<Self>, agent: Agent) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            loop {
                let (state, pods) = (self.state.local(), agent.admitted_pods());
                let scan = podium_tasks::spawn_blocking(move || {
                    let mounts = MountedExport::all();
                    interrupt_overdue(&mounts, &pods, &state);
                    mounts.is_empty()
                });
                let has_no_mounts = scan.await;
                match has_no_mounts {
                    Ok(true) => self.mounted.notified().await,
                    Ok(false) | Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        })
    }

    /// Resolves an NFS export and loads the kernel modules. Blocks during DNS lookups.
    pub(super) fn export(
        &self,
        server: &str,
        path: String,
        options: Vec<String>,
    ) -> Result<Export, DriverError> {
        let address = resolve(&self.state.local(), server)
            .map_err(|error| DriverError::new(error.to_string()))?;
        nfs::MODULES.into_iter().try_for_each(ensure_module)?;
        Ok(Export { address, path, options, client_name: None })
    }
}

impl VolumeDriver for NfsDriver {
    /// No-op: pods do not share NFS mounts.
    fn stage(&self, _: &NodeVolume) -> Result<(), DriverError> {
        Ok(())
    }

    /// Mounts the NFS export that the volume's attributes name at the request's target, unless that is a mount point
    /// already.
    fn publish(&self, volume: &NodeVolume, request: &PublishRequest) -> Result<(), DriverError> {
        if is_mount_point(&request.target)? {
            return Ok(());
        }
        let attribute = |name| volume.attributes.get(name).filter(|value| !value.is_empty());
        let (Some(server), Some(share), false) =
            (attribute("server"), attribute("share"), volume.block)
        else {
            let requirements = "the attributes server and share, and volumeMode Filesystem";
            return Err(DriverError::new(format!("an NFS volume requires {requirements}")));
        };
        let path = match attribute("subDir") {
            Some(directory) => format!("{}/{directory}", share.trim_end_matches('/')),
            None => share.clone(),
        };
        let mut options = volume.mount_options.clone();
        if request.read_only || volume.read_only {
            options.push("ro".to_owned());
        }
        self.client
            .mount(&self.export(server, path, options)?, &request.target)
            .map_err(driver_error)?;
        self.mounted.notify_one();
        Ok(())
    }

    /// No-op: an NFS volume has no size.
    fn expand(&self, _: &NodeVolume, _: &Path) -> Result<(), DriverError> {
        Ok(())
    }

    /// Reports no usage, because the NFS server would report the usage of its entire disk, or block the caller.
    fn usage(&self, _: &VolumeLocation, _: &Path) -> Result<Option<VolumeUsage>, DriverError> {
        Ok(None)
    }

    fn unpublish(&self, _: &VolumeLocation, target: &Path) -> Result<(), DriverError> {
        detach(target)
    }

    fn unstage(&self, _: &VolumeLocation) -> Result<(), DriverError> {
        Ok(())
    }
}

/// Unmounts an NFS file system without waiting for its server.
pub(super) fn detach(target: &Path) -> Result<(), DriverError> {
    let directory = target.to_owned();
    match nfs::within(UNMOUNT_TIMEOUT, move || unmount_all(&directory)) {
        Some(result) => result,
        None if !is_mount_point(target)? => Ok(()),
        None => Err(DriverError::new(format!("{} is still being unmounted", target.display()))),
    }
}

fn read_object(state: &View, key: &ObjectKey) -> Option<Value> {
    serde_json::from_slice(&state.get(&key.storage_key())?.value).ok()
}

fn interrupt_overdue(mounts: &[MountedExport], pods: &[PodRef], state: &View) {
    let now = Timestamp::now();
    // A mount of each superblock, and whether all of its pods are overdue. The pods of a shared volume have the same one.
    let mut superblocks: BTreeMap<&str, (&MountedExport, bool)> = BTreeMap::new();
    for mount in mounts {
        let owner =
            pods.iter().find(|pod| mount.folder.iter().any(|component| *component == *pod.uid));
        let Some(pod) = owner else { continue };
        let (_, are_overdue) = superblocks.entry(&mount.device).or_insert((mount, true));
        *are_overdue &= is_overdue(state, pod, now);
    }
    for (mount, _) in superblocks.into_values().filter(|(_, are_overdue)| *are_overdue) {
        mount.interrupt_if_silent();
    }
}

/// Whether the pod's object is gone, or its grace period has ended.
fn is_overdue(state: &View, pod: &PodRef, now: Timestamp) -> bool {
    let key = ObjectKey::new(resources::PODS, pod.namespace.clone(), pod.name.clone());
    read_object(state, &key).filter(|current| object::uid(current) == pod.uid).is_none_or(|pod| {
        object::deletion_timestamp(&pod).is_some_and(|end| now.duration_since(end) >= KILL_MARGIN)
    })
}

/// Resolves a server given as an IP address, a Service name, or a name known to the machine's DNS servers.
fn resolve(state: &View, server: &str) -> Result<IpAddr, ResolveError> {
    let mut host = server.trim_matches(['[', ']']).to_owned();
    if let Some(key) = parse_service_name(server) {
        let service =
            read_object(state, &key).ok_or_else(|| ResolveError::NoService(server.to_owned()))?;
        let field = |name| object::str_at(&service, &["spec", name]);
        // Headless Services are rejected, because a pod IP may change while the volume is mounted.
        let target =
            field("externalName").or(field("clusterIP")).filter(|target| *target != "None");
        host = target.ok_or_else(|| ResolveError::NoClusterIp(server.to_owned()))?.to_owned();
    }
    match (host.as_str(), 0).to_socket_addrs() {
        Ok(mut addresses) => {
            addresses.next().map(|address| address.ip()).ok_or(ResolveError::NoAddress(host))
        }
        Err(source) => Err(ResolveError::Lookup { host, source }),
    }
}

/// Parses `name.namespace.svc`, with or without the cluster domain.
fn parse_service_name(server: &str) -> Option<ObjectKey> {
    let server = server.trim_end_matches('.');
    let short = server.strip_suffix(".cluster.local").unwrap_or(server).strip_suffix(".svc")?;
    let (name, namespace) = short.split_once('.')?;
    Some(ObjectKey::new(resources::SERVICES, namespace, name))
}

#[cfg(test)]
mod tests {
    use podium_store::{EphemeralStore, Operation, Transaction, TransactionId};
    use serde_json::json;

    use super::*;

    fn state(objects: &[(ObjectKey, Value)]) -> View {
        let put = |(key, object): &(ObjectKey, Value)| Operation::Put {
            key: key.storage_key().into(),
            value: object.to_string().into_bytes().into(),
        };
        let (store, operations) = (EphemeralStore::default(), objects.iter().map(put).collect());
        let transaction = Transaction { id: TransactionId(1), guards: Vec::new(), operations };
        futures::executor::block_on(store.transact(transaction)).expect("committed");
        store.local()
    }

    #[test]
    fn nfs_server_given_as_a_service_name_resolves_to_its_cluster_ip() {
        let service = |name: &str, address: &str| {
            (
                ObjectKey::new(resources::SERVICES, "ns", name),
                json!({"spec": {"clusterIP": address}}),
            )
        };
        let state = state(&[service("files", "10.96.0.7"), service("headless", "None")]);
        let found = |name| resolve(&state, name).map(|address| address.to_string()).map_err(drop);
        assert_eq!(found("files.ns.svc.cluster.local").as_deref(), Ok("10.96.0.7"));
        assert_eq!(found("files.ns.svc").as_deref(), Ok("10.96.0.7"));
        assert_eq!(found("[fd00::1]").as_deref(), Ok("fd00::1"));
        assert!(found("headless.ns.svc").is_err() && found("other.ns.svc").is_err());
    }

    #[test]
    fn pod_is_overdue_once_its_grace_period_ends_or_its_object_is_gone() {
        let pod = |name: &str, metadata| {
            (ObjectKey::new(resources::PODS, "ns", name), json!({"metadata": metadata}))
        };
        let ending = json!({"uid": "u", "deletionTimestamp": "1970-01-01T00:01:00Z"});
        let state = state(&[pod("runs", json!({"uid": "u"})), pod("ends", ending)]);
        let overdue = |name: &str, uid: &str, second| {
            let pod = PodRef { namespace: "ns".into(), name: name.into(), uid: uid.into() };
            is_overdue(&state, &pod, Timestamp::from_second(second).expect("a time"))
        };
        assert!(!overdue("runs", "u", 99) && !overdue("ends", "u", 60));
        assert!(
            overdue("ends", "u", 62) && overdue("runs", "earlier", 0) && overdue("gone", "u", 0)
        );
    }
}
