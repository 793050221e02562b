//! Packing of endpoints into EndpointSlices with the fewest writes.
//!
//! An endpoint never moves between slices. New endpoints fill slices that must be written anyway, then others with
//! capacity, then new slices. An empty slice is deleted unless it is the Service's only one.

use std::collections::{BTreeMap, HashMap, VecDeque};

use podium_types::k8s::api::core::v1::Service;
use podium_types::k8s::api::discovery::v1::{Endpoint, EndpointSlice};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use podium_types::names::derived;
use podium_types::{Propagation, Step};

use super::backend::Backend;
use super::{ShapeKey, SliceShape, shape_key};
use crate::cache::{Cache, SERVICE_NAME};
use crate::object::{Object, Typed};
use crate::selector::Labels;

/// Maximum endpoints per slice. Slices are kept small because any endpoint change rewrites the whole slice.
pub const MOST: usize = 100;

pub(crate) const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
pub(crate) const CONTROLLER_NAME: &str = "endpointslice-controller.k8s.io";
pub(crate) const HEADLESS: &str = "service.kubernetes.io/headless";

struct Slice<'a> {
    object: &'a Object,
    stored: &'a EndpointSlice,
    backends: Vec<Backend<'a>>,
    changed: bool,
}

/// Returns the API calls that make the Service's EndpointSlices contain exactly the endpoints in `desired`.
pub(super) fn pack<'a>(
    cache: &'a Cache,
    service: &Object,
    typed: &Service,
    desired: impl Iterator<Item = (SliceShape, Vec<Backend<'a>>)>,
) -> Vec<Step> {
    let labels = labels(typed);
    let mut managed = list_managed(cache, service, &labels);
    let mut factory = SliceFactory { cache, service, labels, names_generated: 0 };
    let mut steps = Vec::new();
    for (shape, backends) in desired {
        let slices = managed.remove(&shape_key(&shape)).unwrap_or_default();
        fill(slices, &shape, backends, &mut factory, &mut steps);
    }
    for slice in managed.into_values().flatten() {
        steps.push(delete(slice.object));
    }
    steps.extend(abandoned(cache, service).map(delete));
    steps
}

/// Slices orphaned by a deleted Service of the same name. They are unmaintained, but their label still routes this
/// Service's clients to possibly stale addresses.
fn abandoned<'a>(cache: &'a Cache, service: &'a Object) -> impl Iterator<Item = &'a Object> {
    cache.slices_of(&service.key.namespace, &service.key.name).filter(|object| {
        let managed =
            object.metadata.labels.get(MANAGED_BY).is_some_and(|by| by == CONTROLLER_NAME);
        managed && object.metadata.owners.is_empty() && !object.terminating()
    })
}

/// Whether a slice is managed by `controller`, owned by `owner` (by UID) and not terminating.
pub(crate) fn is_managed_for(slice: &Object, owner: &Object, controller: &str) -> bool {
    let managed = slice.metadata.labels.get(MANAGED_BY).is_some_and(|by| by == controller);
    let owned = slice.metadata.owners.iter().any(|reference| reference.uid == owner.metadata.uid);
    managed && owned && !slice.terminating()
}

/// The Service's slices that this controller manages, by address family and ports.
fn list_managed<'a>(
    cache: &'a Cache,
    service: &Object,
    labels: &Labels,
) -> BTreeMap<ShapeKey, Vec<Slice<'a>>> {
    let mut managed: BTreeMap<_, Vec<Slice<'_>>> = BTreeMap::new();
    for object in cache.slices_of(&service.key.namespace, &service.key.name) {
        let Some(stored) = EndpointSlice::from_view(&object.view) else { continue };
        let present = &*object.metadata.labels;
        if !is_managed_for(object, service, CONTROLLER_NAME) {
            continue;
        }
        let shape = (stored.address_type.clone(), stored.ports.clone().unwrap_or_default());
        let changed = present != labels;
        let slice = Slice { object, stored, backends: Vec::new(), changed };
        managed.entry(shape_key(&shape)).or_default().push(slice);
    }
    managed
}

/// Distributes backends with the same address family and ports over their slices, and appends the resulting writes to
/// `steps`. A backend stays in its slice; new ones fill changed slices first, then the others, then new slices.
fn fill<'a>(
    mut slices: Vec<Slice<'a>>,
    shape: &SliceShape,
    backends: Vec<Backend<'a>>,
    factory: &mut SliceFactory<'_>,
    steps: &mut Vec<Step>,
) {
    // A hash map, because there may be thousands. The remainder is sorted before use, for determinism.
    let mut unplaced: HashMap<&str, Backend<'_>> =
        backends.into_iter().map(|backend| (backend.uid(), backend)).collect();
    for slice in &mut slices {
        for endpoint in slice.stored.endpoints.iter().flatten() {
            let backend = unplaced.remove(target_uid(endpoint));
            slice.changed |= backend.is_none_or(|backend| !backend.matches_endpoint(endpoint));
            slice.backends.extend(backend);
        }
    }
    let mut unplaced: Vec<Backend<'_>> = unplaced.into_values().collect();
    unplaced.sort_unstable_by_key(Backend::uid);
    let mut unplaced = VecDeque::from(unplaced);
    slices.sort_by_key(|slice| !slice.changed);
    for slice in &mut slices {
        let added = MOST.saturating_sub(slice.backends.len()).min(unplaced.len());
        slice.changed |= added > 0;
        slice.backends.extend(unplaced.drain(..added));
    }
    // A Service without endpoints keeps one empty slice.
    let has_no_endpoints =
        slices.iter().all(|slice| slice.backends.is_empty()) && unplaced.is_empty();
    for (index, slice) in slices.iter().enumerate() {
        if slice.backends.is_empty() && !(has_no_endpoints && index == 0) {
            steps.push(delete(slice.object));
        } else if slice.changed {
            steps.extend(rewrite(slice, &factory.labels));
        }
    }
    if slices.is_empty() && unplaced.is_empty() {
        steps.extend(factory.create_slice(shape, Vec::new()));
    }
    while !unplaced.is_empty() {
        let batch = unplaced.drain(..MOST.min(unplaced.len()));
        let batch = batch.map(|backend| backend.endpoint()).collect();
        steps.extend(factory.create_slice(shape, batch));
    }
}

/// The UID of an endpoint's pod.
fn target_uid(endpoint: &Endpoint) -> &str {
    let target = endpoint.target_ref.as_ref();
    target.and_then(|target| target.uid.as_deref()).unwrap_or_default()
}

pub(crate) fn delete(slice: &Object) -> Step {
    Step::Delete {
        key: (*slice.key).clone(),
        uid: slice.uid().to_owned(),
        grace_seconds: None,
        propagation: Propagation::Background,
    }
}

fn rewrite(slice: &Slice<'_>, labels: &Labels) -> Option<Step> {
    let mut object = slice.stored.clone();
    object.endpoints = Some(slice.backends.iter().map(Backend::endpoint).collect());
    object.metadata.labels = Some(labels.clone());
    let object = podium_types::to_value(&object).ok()?;
    Some(Step::Update { key: (*slice.object.key).clone(), subresource: None, object })
}

/// The Service's labels plus the standard EndpointSlice labels.
fn labels(service: &Service) -> Labels {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.remove(HEADLESS);
    labels.insert(SERVICE_NAME.to_owned(), service.metadata.name.clone().unwrap_or_default());
    labels.insert(MANAGED_BY.to_owned(), CONTROLLER_NAME.to_owned());
    let cluster_ip = service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_deref());
    if cluster_ip == Some("None") {
        labels.insert(HEADLESS.to_owned(), String::new());
    }
    labels
}

/// Creates slices with names derived deterministically from the Service and its existing slices.
struct SliceFactory<'a> {
    cache: &'a Cache,
    service: &'a Object,
    labels: Labels,
    names_generated: usize,
}

impl SliceFactory<'_> {
    /// Returns the step that creates an EndpointSlice with these endpoints, owned by the Service.
    fn create_slice(
        &mut self,
        (family, ports): &SliceShape,
        endpoints: Vec<Endpoint>,
    ) -> Option<Step> {
        let base = &self.service.key.name;
        let metadata = ObjectMeta {
            name: Some(self.next_name()),
            namespace: Some(self.service.key.namespace.clone()),
            generate_name: Some(format!("{base}-")),
            labels: Some(self.labels.clone()),
            owner_references: Some(vec![OwnerReference {
                api_version: "v1".to_owned(),
                kind: "Service".to_owned(),
                name: base.clone(),
                uid: self.service.uid().to_owned(),
                controller: Some(true),
                block_owner_deletion: Some(true),
            }]),
            ..ObjectMeta::default()
        };
        let slice = EndpointSlice {
            metadata,
            address_type: family.clone(),
            ports: Some(ports.clone()),
            endpoints: Some(endpoints),
        };
        let object = podium_types::to_value(&slice).ok()?;
        Some(Step::Create { resource: EndpointSlice::RESOURCE, object })
    }

    fn next_name(&mut self) -> String {
        new_name(self.cache, self.service, &mut self.names_generated)
    }
}

/// Generates an unused EndpointSlice name for a Service or its Endpoints. The name derives from the existing slices and
/// from the number of names generated so far.
pub(crate) fn new_name(cache: &Cache, owner: &Object, names_generated: &mut usize) -> String {
    let namespace = &owner.key.namespace;
    let base = &owner.key.name;
    let present = cache.slices_of(namespace, base);
    let present: Vec<String> =
        present.map(|slice| format!("{}@{}", slice.key.name, slice.revision)).collect();
    loop {
        *names_generated += 1;
        let number = names_generated.to_string();
        let mut parts = vec![owner.uid(), number.as_str()];
        parts.extend(present.iter().map(String::as_str));
        let name = derived::join(base, '-', &derived::digest(&parts), 5);
        if cache.named::<EndpointSlice>(namespace, &name).is_none() {
            return name;
        }
    }
}
