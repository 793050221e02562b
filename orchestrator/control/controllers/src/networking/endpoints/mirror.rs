//! EndpointSlice mirroring controller: creates slices from user-written Endpoints of Services without a selector.
//!
//! Endpoints labelled `endpointslice.kubernetes.io/skip-mirror` and leader election locks are skipped. Surplus slices
//! are deleted; the garbage collector removes the slices of deleted Endpoints. An Endpoints object is deleted with its
//! Service, whose past existence is inferred from the remaining slices.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use podium_types::k8s::api::core::v1::{EndpointAddress, Endpoints, Service};
use podium_types::k8s::api::discovery::v1::{
    Endpoint, EndpointConditions, EndpointPort, EndpointSlice,
};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use podium_types::{Now, ObjectKey, Step};

use super::selects_pods;
use crate::cache::{Cache, Change, SERVICE_NAME};
use crate::controller::Controller;
use crate::networking::endpoint_slice::packing::{self, MANAGED_BY};
use crate::networking::endpoint_slice::{ShapeKey, SliceShape, service_of, shape_key};
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::selector::Labels;

const CONTROLLER_NAME: &str = "endpointslicemirroring-controller.k8s.io";
const SKIP: &str = "endpointslice.kubernetes.io/skip-mirror";
/// The legacy leader election annotation on Endpoints.
const LOCK: &str = "control-plane.alpha.kubernetes.io/leader";
/// Bookkeeping annotations that are not mirrored.
const HISTORY: [&str; 2] = [
    "endpoints.kubernetes.io/last-change-trigger-time",
    "kubectl.kubernetes.io/last-applied-configuration",
];
/// The API's limit on endpoints per slice.
const MAX_ENDPOINTS: usize = 1000;

#[derive(Debug, Clone, Copy, Default)]
pub struct MirrorController;

impl Controller for MirrorController {
    fn name(&self) -> &'static str {
        "endpointslicemirroring-controller"
    }

    fn keys_for(&self, _: &Cache, change: &Change) -> Vec<ObjectKey> {
        let ObjectKey { resource, namespace, name } = &*change.key;
        let key = |name: &str| ObjectKey::new(Endpoints::RESOURCE, namespace, name);

        if *resource == Endpoints::RESOURCE
            || (*resource == Service::RESOURCE
                && change.versions_of::<Service>().any(|service| !selects_pods(service)))
        {
            return vec![key(name)];
        }
        if *resource == EndpointSlice::RESOURCE {
            return change
                .versions()
                .filter(|slice| is_mirror(slice))
                .filter_map(service_of)
                .map(key)
                .collect();
        }
        Vec::new()
    }

    /// Mirrors an Endpoints object into slices, and deletes orphaned slices. If it has slices but no Service, the
    /// Service was deleted, and the Endpoints object is deleted too.
    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let slices = cache.slices_of(&key.namespace, &key.name).filter(|slice| is_mirror(slice));
        let slices: Vec<&Object> = slices.filter(|slice| !slice.terminating()).collect();
        // Slices orphaned by a deleted Endpoints object.
        let abandoned = slices.iter().filter(|slice| slice.metadata.owners.is_empty());
        let mut steps: Vec<Step> = abandoned.map(|slice| packing::delete(slice)).collect();
        if let (Some(object), Some(endpoints)) = (cache.object(key), cache.get::<Endpoints>(key))
            && !object.terminating()
        {
            let mirrored = slices
                .into_iter()
                .filter(|slice| packing::is_managed_for(slice, object, CONTROLLER_NAME));
            let mirrored: Vec<&Object> = mirrored.collect();
            if cache.named::<Service>(&key.namespace, &key.name).is_none() && !mirrored.is_empty() {
                steps.push(packing::delete(object));
            } else {
                let desired = if should_mirror(cache, key, endpoints) {
                    list_desired_slices(endpoints)
                } else {
                    Vec::new()
                };
                steps.extend(reconcile(cache, (object, endpoints), mirrored.into_iter(), desired));
            }
        }
        Plan::from_steps(steps)
    }
}

fn is_mirror(slice: &Object) -> bool {
    slice.metadata.labels.get(MANAGED_BY).is_some_and(|by| by == CONTROLLER_NAME)
}

/// Whether an Endpoints object should be mirrored.
fn should_mirror(cache: &Cache, key: &ObjectKey, endpoints: &Endpoints) -> bool {
    let metadata = &endpoints.metadata;
    let skips = metadata.labels.as_ref().and_then(|labels| labels.get(SKIP));
    let is_lock =
        metadata.annotations.as_ref().is_some_and(|annotations| annotations.contains_key(LOCK));
    let service = cache.named::<Service>(&key.namespace, &key.name);
    service.is_some_and(|service| !selects_pods(service))
        && skips.is_none_or(|skips| skips != "true")
        && !is_lock
}

/// The desired slice contents for an Endpoints object, grouped by address family and ports.
fn list_desired_slices(endpoints: &Endpoints) -> Vec<(SliceShape, Vec<Endpoint>)> {
    let mut shapes: BTreeMap<ShapeKey, (SliceShape, BTreeMap<String, Endpoint>)> = BTreeMap::new();
    for subset in endpoints.subsets.iter().flatten() {
        let ports: Vec<EndpointPort> = subset.ports.iter().flatten().map(port).collect();
        let ready = subset.addresses.iter().flatten().map(|address| (address, true));
        let others = subset.not_ready_addresses.iter().flatten().map(|address| (address, false));
        for (address, ready) in ready.chain(others) {
            let family = if address.ip.contains(':') { "IPv6" } else { "IPv4" };
            let shape = (family.to_owned(), ports.clone());
            let entry = shapes.entry(shape_key(&shape));
            let (_, endpoints) = match entry {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert((shape, BTreeMap::new())),
            };
            endpoints.entry(address.ip.clone()).or_insert_with(|| endpoint(address, ready));
        }
    }
    let mut desired = Vec::new();
    for (shape, endpoints) in shapes.into_values() {
        let endpoints: Vec<Endpoint> = endpoints.into_values().collect();
        desired.extend(endpoints.chunks(MAX_ENDPOINTS).map(|some| (shape.clone(), some.to_vec())));
    }
    desired
}

fn port(port: &podium_types::k8s::api::core::v1::EndpointPort) -> EndpointPort {
    EndpointPort {
        app_protocol: port.app_protocol.clone(),
        name: Some(port.name.clone().unwrap_or_default()),
        port: Some(port.port),
        protocol: Some(port.protocol.clone().unwrap_or_else(|| "TCP".to_owned())),
    }
}

fn endpoint(address: &EndpointAddress, ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![address.ip.clone()],
        conditions: Some(EndpointConditions {
            ready: Some(ready),
            ..EndpointConditions::default()
        }),
        hostname: address.hostname.clone().filter(|hostname| !hostname.is_empty()),
        node_name: address.node_name.clone(),
        target_ref: address.target_ref.clone(),
        ..Endpoint::default()
    }
}

/// The steps that turn the existing slices into the desired ones.
fn reconcile<'a>(
    cache: &Cache,
    (object, endpoints): (&Object, &Endpoints),
    existing: impl Iterator<Item = &'a Object>,
    desired: Vec<(SliceShape, Vec<Endpoint>)>,
) -> Vec<Step> {
    let mut unused: BTreeMap<ShapeKey, Vec<(&Object, &EndpointSlice)>> = BTreeMap::new();
    for slice in existing {
        let Some(view) = EndpointSlice::from_view(&slice.view) else { continue };
        let shape = (view.address_type.clone(), view.ports.clone().unwrap_or_default());
        unused.entry(shape_key(&shape)).or_default().push((slice, view));
    }
    let mut steps = Vec::new();
    let mut names_generated = 0;
    for (shape, list) in desired {
        let reused = unused.get_mut(&shape_key(&shape)).and_then(Vec::pop);
        let mut slice = match reused {
            Some((_, view)) => view.clone(),
            None => {
                new_slice(object, packing::new_name(cache, object, &mut names_generated), &shape)
            }
        };
        slice.endpoints = Some(list);
        slice.metadata.labels = Some(labels(endpoints));
        slice.metadata.annotations = annotations(endpoints);
        if reused.is_some_and(|(_, view)| *view == slice) {
            continue;
        }
        let Ok(value) = podium_types::to_value(&slice) else { continue };
        steps.push(match reused {
            Some((existing, _)) => {
                Step::Update { key: (*existing.key).clone(), subresource: None, object: value }
            }
            None => Step::Create { resource: EndpointSlice::RESOURCE, object: value },
        });
    }
    steps.extend(unused.into_values().flatten().map(|(slice, _)| packing::delete(slice)));
    steps
}

fn new_slice(owner: &Object, name: String, (family, ports): &SliceShape) -> EndpointSlice {
    let metadata = ObjectMeta {
        name: Some(name),
        namespace: Some(owner.key.namespace.clone()),
        generate_name: Some(format!("{}-", owner.key.name)),
        owner_references: Some(vec![OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Endpoints".to_owned(),
            name: owner.key.name.clone(),
            uid: owner.uid().to_owned(),
            controller: Some(true),
            block_owner_deletion: Some(true),
        }]),
        ..ObjectMeta::default()
    };
    EndpointSlice {
        metadata,
        address_type: family.clone(),
        ports: Some(ports.clone()),
        endpoints: None,
    }
}

/// The labels of the Endpoints object plus the service name and managed-by labels.
fn labels(endpoints: &Endpoints) -> Labels {
    let mut labels = endpoints.metadata.labels.clone().unwrap_or_default();
    labels.insert(SERVICE_NAME.to_owned(), endpoints.metadata.name.clone().unwrap_or_default());
    labels.insert(MANAGED_BY.to_owned(), CONTROLLER_NAME.to_owned());
    labels
}

fn annotations(endpoints: &Endpoints) -> Option<BTreeMap<String, String>> {
    let mut annotations = endpoints.metadata.annotations.clone()?;
    annotations.retain(|name, _| !HISTORY.contains(&name.as_str()));
    Some(annotations).filter(|annotations| !annotations.is_empty())
}
