//! Node side of Dynamic Resource Allocation (`dra/v1`): drivers prepare a pod's ResourceClaims before it starts, and
//! unprepare each claim after the last pod on the node that uses it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use podium_plugin_api::client::{CallError, Service};
use podium_plugin_api::dra as api;
use podium_plugin_api::registration::PluginInfo;
use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::{Pod, PodResourceClaim};
use podium_types::kind::resources;
use podium_types::object::{self, list_at};

use super::DeviceManager;
use super::record::{DeviceRecordError, PreparedClaim, PreparedDevice};
use crate::interface::PodRef;
use crate::plugin_watcher::Socket;
use crate::volume_manager::StorageError;

/// The supported versions of the DRA gRPC service, the preferred one first. They use the same messages.
const SERVICES: [(&str, &str); 2] = [
    ("v1.DRAPlugin", "k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin"),
    ("v1beta1.DRAPlugin", "k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin"),
];
/// Timeout for calls to a DRA driver. Matches the kubelet's, which drivers are designed for.
const CALL_TIMEOUT: Duration = Duration::from_secs(45);

/// A failure to register a driver, or to prepare or unprepare a pod's claims.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DraError {
    #[error("supported_versions: {0:?} does not include v1.DRAPlugin")]
    UnsupportedVersions(Vec<String>),
    #[error("the ResourceClaim for {entry} is not created yet")]
    ClaimNotCreated { entry: String },
    #[error("cannot prepare ResourceClaim {claim}: {source}")]
    Prepare { claim: String, source: ClaimError },
    #[error("cannot unprepare ResourceClaim {claim}: {source}")]
    Unprepare { claim: String, source: ClaimError },
}

/// The reason why one ResourceClaim cannot be prepared or unprepared.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClaimError {
    #[error(transparent)]
    Read(#[from] StorageError),
    #[error("it does not exist")]
    NotFound,
    #[error("it is not allocated and reserved for this pod")]
    NotReserved,
    #[error(
        "old ResourceClaim with same name {name} and different UID {uid} still exists (previous pod force-deleted?!)"
    )]
    PredecessorPrepared { name: String, uid: String },
    #[error("DRA driver {driver} is not registered")]
    DriverNotRegistered { driver: String },
    #[error(transparent)]
    Record(#[from] DeviceRecordError),
    #[error(transparent)]
    Call(CallError),
    #[error("driver {driver}: {message:.700}")]
    Refused { driver: String, message: String },
    #[error("driver {driver} returned no result for it")]
    NoResult { driver: String },
}

pub(super) struct Driver {
    pub(super) name: String,
    registration: Socket,
    pub(super) service: Service,
}

impl DeviceManager {
    /// Registers a DRA driver that serves at `socket`, replacing an earlier one with the same `registration` socket.
    pub(crate) fn register_driver(
        &self,
        registration: &Socket,
        info: &PluginInfo,
        socket: PathBuf,
    ) -> Result<(), DraError> {
        let versions = &info.supported_versions;
        let supported = SERVICES
            .into_iter()
            .find(|(version, _)| versions.iter().any(|offered| offered == version));
        let (_, service_name) =
            supported.ok_or_else(|| DraError::UnsupportedVersions(versions.clone()))?;
        let service = Service { socket, name: service_name, timeout: CALL_TIMEOUT };
        self.deregister_driver(registration);
        self.state().drivers.push(Driver {
            name: info.name.clone(),
            registration: registration.clone(),
            service,
        });
        tracing::info!(driver = info.name, "DRA driver registered");
        self.track_driver(&info.name);
        self.retry_waiting_pods();
        Ok(())
    }

    pub(crate) fn deregister_driver(&self, registration: &Socket) {
        self.state().drivers.retain(|driver| driver.registration != *registration);
    }

    pub(super) async fn prepare_claims(&self, pod: &Pod) -> Result<(), DraError> {
        let owner = PodRef::from_pod(pod);
        let entries = pod.spec.as_ref().and_then(|spec| spec.resource_claims.as_deref());
        for entry in entries.unwrap_or_default() {
            let Some(name) = claim_name(pod, entry)? else { continue };
            let failed = |source| DraError::Prepare { claim: name.to_owned(), source };
            for claim in self.read_claim(&owner, &entry.name, name).await.map_err(failed)? {
                self.prepare_claim(&owner.uid, claim).await.map_err(failed)?;
            }
        }
        Ok(())
    }

    /// Reads a ResourceClaim and checks that it is reserved for the pod, because `nodeName` bypasses the scheduler.
    /// Returns one record for each driver.
    async fn read_claim(
        &self,
        pod: &PodRef,
        entry: &str,
        name: &str,
    ) -> Result<Vec<PreparedClaim>, ClaimError> {
        let key = ObjectKey::new(resources::RESOURCE_CLAIMS, &pod.namespace, name);
        let claim = self.api.read(&key).await?.ok_or(ClaimError::NotFound)?;
        if !list_at(&claim, &["status", "reservedFor"])
            .iter()
            .any(|consumer| consumer["uid"] == *pod.uid)
        {
            return Err(ClaimError::NotReserved);
        }
        let results = list_at(&claim, &["status", "allocation", "devices", "results"]);
        let drivers: BTreeSet<&str> =
            results.iter().filter_map(|result| result["driver"].as_str()).collect();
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
    async fn prepare_claim(&self, uid: &str, claim: PreparedClaim) -> Result<(), ClaimError> {
        let _exclusive = self.find_lock(&claim.uid).lock_owned().await;
        let service = self.find_driver(&claim.driver)?;
        // Record the claim before the call, so that it is unprepared even after a crash.
        self.add_claim(uid, claim.clone())?;
        self.write_record(uid, false).await?;
        let request = api::NodePrepareResourcesRequest {
            claims: vec![to_api_claim(&claim)],
            ..Default::default()
        };
        let mut response: api::NodePrepareResourcesResponse =
            service.call("NodePrepareResources", request).await.map_err(ClaimError::Call)?;
        let result = response.claims.remove(&claim.uid);
        check_result(&claim, result.as_ref().map(|result| &*result.error))?;
        let devices = result.unwrap_or_default().devices.into_iter().map(|device| PreparedDevice {
            requests: device.request_names,
            pool: device.pool_name,
            name: device.device_name,
            share_id: device.share_id,
            cdi_names: device.cdi_device_ids,
        });
        // Replace the entry that was added above with one that has the devices.
        self.update(uid, |pod| {
            pod.claims.pop();
            pod.claims.push(PreparedClaim { devices: devices.collect(), ..claim });
        });
        Ok(())
    }

    /// Adds a claim to a pod's devices, unless another pod still holds a deleted claim of that name. After a force
    /// deletion, the scheduler considers that claim's devices free while its driver still has them prepared.
    fn add_claim(&self, uid: &str, claim: PreparedClaim) -> Result<(), ClaimError> {
        let pods = &mut self.state().pods;
        let other_pods = pods.iter().filter(|(other_uid, _)| *other_uid != uid);
        let mut other_claims = other_pods.flat_map(|(_, pod)| &pod.claims);
        if let Some(old) = other_claims.find(|other| is_replaced_by(other, &claim)) {
            return Err(ClaimError::PredecessorPrepared { name: claim.name, uid: old.uid.clone() });
        }
        let claims = &mut pods.entry(uid.to_owned()).or_default().claims;
        claims.retain(|recorded| {
            !is_same_claim_and_driver(recorded, &claim) || recorded.entry != claim.entry
        });
        claims.push(claim);
        Ok(())
    }

    /// Releases a pod's ResourceClaims, last first. The driver unprepares a claim only when its last user releases it.
    pub(super) async fn unprepare_claims(&self, uid: &str) -> Result<(), DraError> {
        // `devices_of` returns a copy, so the claim stays recorded until it is unprepared.
        while let Some(claim) = self.devices_of(uid).claims.pop() {
            let _exclusive = self.find_lock(&claim.uid).lock_owned().await;
            let user_count = self
                .state()
                .pods
                .values()
                .flat_map(|pod| &pod.claims)
                .filter(|recorded| is_same_claim_and_driver(recorded, &claim))
                .count();
            if user_count == 1 {
                let result = self.unprepare_claim(&claim).await;
                result.map_err(|source| DraError::Unprepare { claim: claim.name, source })?;
            }
            self.update(uid, |pod| pod.claims.pop());
        }
        Ok(())
    }

    async fn unprepare_claim(&self, claim: &PreparedClaim) -> Result<(), ClaimError> {
        let request = api::NodeUnprepareResourcesRequest {
            claims: vec![to_api_claim(claim)],
            ..Default::default()
        };
        let response: api::NodeUnprepareResourcesResponse = self
            .find_driver(&claim.driver)?
            .call("NodeUnprepareResources", request)
            .await
            .map_err(ClaimError::Call)?;
        check_result(claim, response.claims.get(&claim.uid).map(|result| &*result.error))
    }

    fn find_driver(&self, name: &str) -> Result<Service, ClaimError> {
        match self.state().drivers.iter().rfind(|driver| driver.name == name) {
            Some(driver) => Ok(driver.service.clone()),
            None => Err(ClaimError::DriverNotRegistered { driver: name.to_owned() }),
        }
    }
}

/// Returns the name of the ResourceClaim for an entry of `spec.resourceClaims`, or `None` if the pod's status says that
/// it needs none.
fn claim_name<'a>(pod: &'a Pod, entry: &'a PodResourceClaim) -> Result<Option<&'a str>, DraError> {
    if let Some(name) = &entry.resource_claim_name {
        return Ok(Some(name));
    }
    let mut statuses =
        pod.status.iter().flat_map(|status| status.resource_claim_statuses.iter().flatten());
    let status = statuses.find(|status| status.name == entry.name);
    let status = status.ok_or_else(|| DraError::ClaimNotCreated { entry: entry.name.clone() })?;
    Ok(status.resource_claim_name.as_deref())
}

fn is_same_claim_and_driver(first: &PreparedClaim, second: &PreparedClaim) -> bool {
    first.uid == second.uid && first.driver == second.driver
}

fn is_replaced_by(old: &PreparedClaim, new: &PreparedClaim) -> bool {
    old.namespace == new.namespace && old.name == new.name && old.uid != new.uid
}

fn to_api_claim(claim: &PreparedClaim) -> api::Claim {
    let PreparedClaim { namespace, name, uid, .. } = claim.clone();
    api::Claim { namespace, uid, name, ..Default::default() }
}

/// Checks the `error` field of a driver's result for a claim.
fn check_result(claim: &PreparedClaim, error: Option<&str>) -> Result<(), ClaimError> {
    match error {
        Some("") => Ok(()),
        Some(message) => {
            Err(ClaimError::Refused { driver: claim.driver.clone(), message: message.to_owned() })
        }
        None => Err(ClaimError::NoResult { driver: claim.driver.clone() }),
    }
}
