//! Cached views of the `resource.k8s.io` kinds.

use std::sync::Arc;

use podium_types::GroupResource;
use podium_types::k8s::api::resource::v1::{
    AllocationResult, DeviceClaimConfiguration, DeviceClass, DeviceClassSpec, DeviceConstraint,
    DeviceRequest, DeviceSubRequest, ExactDeviceRequest, ResourceClaim,
    ResourceClaimConsumerReference, ResourceSlice, ResourceSliceSpec,
};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use podium_types::kind::resources::{DEVICE_CLASSES, RESOURCE_CLAIMS, RESOURCE_SLICES};
use podium_types::object::from_stored;
use serde::Deserialize;
use serde_json::Value;

use super::POD_CLAIM_NAME;
use crate::object::{Object, TypedView};

/// A DeviceClass, ResourceClaim, ResourceClaimTemplate or ResourceSlice.
#[derive(Debug)]
pub enum DeviceObject {
    Class(Box<DeviceClassSpec>),
    Claim(Box<ClaimView>),
    Template(Box<ClaimTemplate>),
    Slice {
        spec: Box<ResourceSliceSpec>,
        /// The whole object, for the CEL evaluators.
        json: Arc<Value>,
    },
}

/// A ResourceClaim.
#[derive(Debug)]
pub struct ClaimView {
    /// For a generated claim, the name of its entry in the pod's `spec.resourceClaims`.
    pub(crate) pod_claim_name: Option<String>,
    /// The alternatives of each request, the preferred one first.
    pub(crate) requests: Vec<Vec<NamedRequest>>,
    pub(crate) constraints: Vec<DeviceConstraint>,
    pub(crate) config: Vec<DeviceClaimConfiguration>,
    pub(crate) allocation: Option<AllocationResult>,
    pub(crate) reserved_for: Vec<ResourceClaimConsumerReference>,
}

/// An exact request or a subrequest.
#[derive(Debug)]
pub(crate) struct NamedRequest {
    /// `request` or `request/subrequest`.
    pub(crate) name: String,
    pub(crate) spec: ExactDeviceRequest,
}

/// The `spec` of a ResourceClaimTemplate.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ClaimTemplate {
    pub(super) metadata: Option<ObjectMeta>,
    /// Copied to each claim unchanged.
    pub(super) spec: Value,
}

impl DeviceObject {
    /// Decodes an object of a resource for which [`super::is_kind`] is true.
    pub(crate) fn decode(resource: &GroupResource, json: &[u8]) -> Result<Self, serde_json::Error> {
        #[derive(Deserialize)]
        struct StoredTemplate {
            spec: Option<ClaimTemplate>,
        }
        Ok(if *resource == DEVICE_CLASSES {
            Self::Class(Box::new(from_stored::<DeviceClass>(json)?.spec.unwrap_or_default()))
        } else if *resource == RESOURCE_CLAIMS {
            Self::Claim(Box::new(ClaimView::new(from_stored(json)?)))
        } else if *resource == RESOURCE_SLICES {
            let spec = Box::new(from_stored::<ResourceSlice>(json)?.spec);
            Self::Slice { spec, json: Arc::new(from_stored(json)?) }
        } else {
            Self::Template(Box::new(from_stored::<StoredTemplate>(json)?.spec.unwrap_or_default()))
        })
    }
}

impl ClaimView {
    fn new(claim: ResourceClaim) -> Self {
        let devices = claim.spec.unwrap_or_default().devices.unwrap_or_default();
        let status = claim.status.unwrap_or_default();
        Self {
            pod_claim_name: claim.metadata.annotations.unwrap_or_default().remove(POD_CLAIM_NAME),
            requests: devices.requests.into_iter().flatten().map(list_alternatives).collect(),
            constraints: devices.constraints.unwrap_or_default(),
            config: devices.config.unwrap_or_default(),
            allocation: status.allocation,
            reserved_for: status.reserved_for.unwrap_or_default(),
        }
    }
}

/// Lists a request's `exactly` or `firstAvailable`.
fn list_alternatives(request: DeviceRequest) -> Vec<NamedRequest> {
    let exact = request.exactly.map(|spec| NamedRequest { name: request.name.clone(), spec });
    let subrequests = request.first_available.into_iter().flatten();
    exact
        .into_iter()
        .chain(subrequests.map(|subrequest| convert_subrequest(&request.name, subrequest)))
        .collect()
}

fn convert_subrequest(parent_name: &str, subrequest: DeviceSubRequest) -> NamedRequest {
    let spec = ExactDeviceRequest {
        admin_access: None,
        allocation_mode: subrequest.allocation_mode,
        capacity: subrequest.capacity,
        count: subrequest.count,
        derived_attributes: subrequest.derived_attributes,
        device_class_name: subrequest.device_class_name,
        selectors: subrequest.selectors,
        tolerations: subrequest.tolerations,
    };
    NamedRequest { name: format!("{parent_name}/{}", subrequest.name), spec }
}

fn as_device_object(object: &Object) -> Option<&DeviceObject> {
    if let TypedView::Devices(view) = &object.view { Some(view) } else { None }
}

pub(crate) fn as_class(object: &Object) -> Option<&DeviceClassSpec> {
    if let DeviceObject::Class(spec) = as_device_object(object)? { Some(spec) } else { None }
}

pub(crate) fn as_claim(object: &Object) -> Option<&ClaimView> {
    if let DeviceObject::Claim(claim) = as_device_object(object)? { Some(claim) } else { None }
}

pub(super) fn as_template(object: &Object) -> Option<&ClaimTemplate> {
    if let DeviceObject::Template(template) = as_device_object(object)? {
        Some(template)
    } else {
        None
    }
}

pub(crate) fn as_slice(object: &Object) -> Option<&ResourceSliceSpec> {
    if let DeviceObject::Slice { spec, .. } = as_device_object(object)? { Some(spec) } else { None }
}

pub(crate) fn as_slice_json(object: &Object) -> Option<&Arc<Value>> {
    if let DeviceObject::Slice { json, .. } = as_device_object(object)? { Some(json) } else { None }
}
