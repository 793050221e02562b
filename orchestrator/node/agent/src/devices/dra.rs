//! Node side of Dynamic Resource Allocation (`dra/v1`): drivers prepare a pod's ResourceClaims before it starts, and unprepare each claim
//! after the last pod on the node that uses it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use podium_plugin_api::client::Service;
use podium_plugin_api::dra as api;
use podium_plugin_api::registration::PluginInfo;
use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::{Pod, PodResourceClaim};
use podium_types::kind::resources;
use podium_types::object::{self, list_at};

use super::DeviceManager;
use super::record::{PreparedClaim, PreparedDevice};
use crate::interface::PodRef;
use crate::plugin_watcher::Socket;

/// The supported versions of the DRA gRPC service, the preferred one first. They use the same messages.
const SERVICES: [(&str, &str); 2] = [
    ("v1.DRAPlugin", "k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin"),
    ("v1beta1.DRAPlugin", "k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin"),
];
/// Timeout for calls to a DRA driver. Matches the kubelet's, which drivers are designed for.
const CALL_TIMEOUT: Duration = Duration::from_secs(45);

pub(super) struct Driver {
    name: String,
    registration: Socket,
    service: Service,
}

impl DeviceManager {
    pub(crate) fn register_driver(
        &self,
        registration: &Socket,
        info: &PluginInfo,
        socket: PathBuf,
    ) -> Result<(), String> {
        let versions = &info.supported_versions;
        let supported =
            SERVICES.into_iter().find(|(version, _)| versions.iter().any(|it| it == version));
        let (_, name) = supported.ok_or_else(|| {
            format!("supported_versions: {versions:?} does not include v1.DRAPlugin")
        })?;
        let service = Service { socket, name, timeout: CALL_TIMEOUT };
        self.deregister_driver(registration);
        self.state().drivers.push(Driver {
            name: info.name.clone(),
            registration: registration.clone(),
            service,
        });
        tracing::info!(driver = info.name, "DRA driver registered");
        self.retry_waiting_pods();
        Ok(())
    }

    pub(crate) fn deregister_driver(&self, registration: &Socket) {
        self.state().drivers.retain(|it| it.registration != *registration);
    }

    pub(super) async fn prepare_claims(&self, pod: &Pod) -> Result<(), String> {
        let owner = PodRef::of(pod);
        let entries = pod.spec.as_ref().and_then(|it| it.resource_claims.as_deref());
        for entry in entries.unwrap_or_default() {
            let Some(name) = claim_name(pod, entry)? else { continue };
            let failed = |why| format!("cannot prepare ResourceClaim {name}: {why}");
            for claim in self.read_claim(&owner, &entry.name, name).await.map_err(failed)? {
                self.prepare_claim(&owner.uid, claim).await.map_err(failed)?;
            }
        }
        Ok(())
    }

    /// Reads a ResourceClaim and checks that it is reserved for the pod, because `nodeName` bypasses the scheduler. Returns one record for
    /// each driver.
    async fn read_claim(
        &self,
        pod: &PodRef,
        entry: &str,
        name: &str,
    ) -> Result<Vec<PreparedClaim>, String> {
        let key = ObjectKey::new(resources::RESOURCE_CLAIMS, &pod.namespace, name);
        let claim =
            self.api.read(&key).await.map_err(|it| it.to_string())?.ok_or("it does not exist")?;
        if !list_at(&claim, &["status", "reservedFor"]).iter().any(|it| it["uid"] == *pod.uid) {
            return Err("it is not allocated and reserved for this pod".to_owned());
        }
        let results = list_at(&claim, &["status", "allocation", "devices", "results"]);
        let drivers: BTreeSet<&str> =
            results.iter().filter_map(|it| it["driver"].as_str()).collect();
        let record = |driver: &str| PreparedClaim {
            entry: entry.to_owned(),
            namespace: pod.namespace.clone(),
            name: name.to_owned(),
            uid: object::uid(&claim).to_owned(),
            driver: driver.to_owned(),
            devices: Vec::new(),
        };
        Ok(drivers.into_iter().map(record).collect())
    }

    /// Asks the driver to prepare a ResourceClaim. The call is idempotent, so each pod that shares the claim makes it.
    async fn prepare_claim(&self, uid: &str, claim: PreparedClaim) -> Result<(), String> {
        let _exclusive = self.find_lock(&claim.uid).lock_owned().await;
        let service = self.driver(&claim.driver)?;
        self.update(uid, |pod| {
            pod.claims.retain(|it| !is_same(it, &claim) || it.entry != claim.entry);
            pod.claims.push(claim.clone());
        });
        self.save(uid, false).await?;
        let request = api::NodePrepareResourcesRequest {
            claims: vec![reference(&claim)],
            ..Default::default()
        };
        let mut response: api::NodePrepareResourcesResponse =
            service.call("NodePrepareResources", request).await?;
        let result = response.claims.remove(&claim.uid);
        check(&claim, result.as_ref().map(|it| &*it.error))?;
        let devices = result.unwrap_or_default().devices.into_iter().map(|it| PreparedDevice {
            requests: it.request_names,
            pool: it.pool_name,
            name: it.device_name,
            share_id: it.share_id,
            cdi_names: it.cdi_device_ids,
        });
        self.update(uid, |pod| {
            pod.claims.pop();
            pod.claims.push(PreparedClaim { devices: devices.collect(), ..claim });
        });
        Ok(())
    }

    pub(super) async fn unprepare_claims(&self, uid: &str) -> Result<(), String> {
        while let Some(claim) = self.devices_of(uid).claims.pop() {
            let _exclusive = self.find_lock(&claim.uid).lock_owned().await;
            let users = self
                .state()
                .pods
                .values()
                .flat_map(|it| &it.claims)
                .filter(|it| is_same(it, &claim))
                .count();
            if users == 1 {
                let result = self.unprepare_claim(&claim).await;
                result.map_err(|why| {
                    format!("cannot unprepare ResourceClaim {}: {why}", claim.name)
                })?;
            }
            self.update(uid, |pod| pod.claims.pop());
        }
        Ok(())
    }

    async fn unprepare_claim(&self, claim: &PreparedClaim) -> Result<(), String> {
        let request = api::NodeUnprepareResourcesRequest {
            claims: vec![reference(claim)],
            ..Default::default()
        };
        let response: api::NodeUnprepareResourcesResponse =
            self.driver(&claim.driver)?.call("NodeUnprepareResources", request).await?;
        check(claim, response.claims.get(&claim.uid).map(|it| &*it.error))
    }

    fn driver(&self, name: &str) -> Result<Service, String> {
        let service =
            self.state().drivers.iter().rfind(|it| it.name == name).map(|it| it.service.clone());
        service.ok_or_else(|| format!("DRA driver {name} is not registered"))
    }
}

/// Returns the name of the ResourceClaim for an entry of `spec.resourceClaims`, or `None` if the pod's status says that it needs none.
fn claim_name<'a>(pod: &'a Pod, entry: &'a PodResourceClaim) -> Result<Option<&'a str>, String> {
    if let Some(name) = &entry.resource_claim_name {
        return Ok(Some(name));
    }
    let mut statuses = pod.status.iter().flat_map(|it| it.resource_claim_statuses.iter().flatten());
    let status = statuses.find(|it| it.name == entry.name);
    let status =
        status.ok_or_else(|| format!("the ResourceClaim for {} is not created yet", entry.name))?;
    Ok(status.resource_claim_name.as_deref())
}

fn is_same(first: &PreparedClaim, second: &PreparedClaim) -> bool {
    first.uid == second.uid && first.driver == second.driver
}

fn reference(claim: &PreparedClaim) -> api::Claim {
    let PreparedClaim { namespace, name, uid, .. } = claim.clone();
    api::Claim { namespace, uid, name, ..Default::default() }
}

/// Checks the `error` field of a driver's result for a claim.
fn check(claim: &PreparedClaim, error: Option<&str>) -> Result<(), String> {
    match error {
        Some("") => Ok(()),
        Some(error) => Err(format!("driver {}: {error:.700}", claim.driver)),
        None => Err(format!("driver {} returned no result for it", claim.driver)),
    }
}
