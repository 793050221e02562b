//! Device allocation for ResourceClaims (the counterpart of kube-scheduler's DynamicResources plugin).
//!
//! A pod is bound only once the cache shows all its claims as allocated and reserved for it. Before that, one cycle
//! adds the claim's finalizer and the next writes the allocation. Each write is conditional on the claim's
//! resourceVersion and each cycle sees the writes of the previous one, so no device is allocated twice. A pod that no
//! longer fits gives up its reservations, which frees the devices.

mod allocator;
mod capacity;
mod inventory;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use podium_types::ObjectKey;
use podium_types::k8s::api::resource::v1::{AllocationResult, ResourceClaimConsumerReference};
use podium_types::kind::resources::{DEVICE_CLASSES, RESOURCE_CLAIM_TEMPLATES, RESOURCE_CLAIMS};
use serde_json::json;

use super::candidates::Candidates;
use super::device_selectors::{RETRY_DELAY, Selectors};
use super::filter::Reason;
use crate::cache::Cache;
use crate::object::Object;
use crate::plan::Plan;
use crate::pod::{Pod, ResourceClaimUse, Spec};
use crate::workloads::resource_claim::views::{ClaimView, NamedRequest, as_claim, as_class};
use crate::workloads::resource_claim::{
    FINALIZER, RESERVATIONS_MAX, build_reservation, includes, references,
};

use allocator::{Alternative, Failure, Request};
use inventory::Inventory;

/// The device state of one scheduling cycle. It costs nothing unless a pending pod has claims.
#[derive(Default)]
pub(super) struct AssumedClaims<'a> {
    inventory: OnceCell<Inventory<'a>>,
    updates: BTreeMap<&'a ObjectKey, ClaimUpdate<'a>>,
    selectors: RefCell<BTreeSet<Selectors>>,
}

/// A ResourceClaim in the cache.
#[derive(Clone, Copy)]
struct Claim<'a> {
    object: &'a Object,
    view: &'a ClaimView,
}

impl<'a> Claim<'a> {
    fn find(cache: &'a Cache, key: &ObjectKey) -> Option<Self> {
        let object = cache.object(key)?;
        Some(Self { object, view: as_claim(object)? })
    }

    fn is_reserved_for(&self, pod: &Pod) -> bool {
        includes(&self.view.reserved_for, pod)
    }
}

impl PartialEq for Claim<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.object.key == other.object.key
    }
}

/// The status that a claim should have after this cycle.
struct ClaimUpdate<'a> {
    claim: Claim<'a>,
    allocation: Option<AllocationResult>,
    reserved: Vec<ResourceClaimConsumerReference>,
}

impl<'a> AssumedClaims<'a> {
    /// Returns the number of claims that this cycle writes.
    pub(super) fn count(&self) -> usize {
        self.updates.len()
    }

    /// Adds the claim writes and the selectors in use to the cycle's plan. A claim gets its finalizer first, and its
    /// allocation in a later cycle.
    pub(super) fn finish(self, cache: &Cache, plan: &mut Plan) {
        for ClaimUpdate { claim, allocation, reserved } in self.updates.into_values() {
            let Claim { object, view } = claim;
            if view.allocation.is_none() && !object.metadata.has_finalizer(FINALIZER) {
                plan.push(object.add_finalizer(FINALIZER));
            } else {
                let patch = json!({"status": {"allocation": allocation, "reservedFor": reserved}});
                plan.push(object.patch(Some("status"), patch));
            }
        }
        plan.device_selectors = self.selectors.into_inner();
        let mut results =
            plan.device_selectors.iter().filter_map(|selectors| cache.selectors.get(selectors));
        if results.any(|results| results.aborted.is_some()) {
            plan.wake(RETRY_DELAY);
        }
    }

    /// Removes an unschedulable pod from the `reservedFor` lists of its ResourceClaims.
    pub(super) fn unreserve(&mut self, cache: &'a Cache, pod: &Pod) {
        for claim in references(pod).filter_map(|key| Claim::find(cache, &key)) {
            if claim.is_reserved_for(pod) {
                self.update(claim).reserved.retain(|consumer| consumer.uid != *pod.metadata.uid);
            }
        }
    }

    /// Returns a claim's allocation, including one that this cycle has made.
    fn allocation<'s>(&'s self, claim: Claim<'s>) -> Option<&'s AllocationResult> {
        let update = self.updates.get(&*claim.object.key);
        update.map_or(&claim.view.allocation, |update| &update.allocation).as_ref()
    }

    /// Whether a claim has no room for another reservation.
    fn is_full(&self, claim: Claim<'_>) -> bool {
        let update = self.updates.get(&*claim.object.key);
        update.map_or(&claim.view.reserved_for, |update| &update.reserved).len() >= RESERVATIONS_MAX
    }

    fn update(&mut self, claim: Claim<'a>) -> &mut ClaimUpdate<'a> {
        self.updates.entry(&claim.object.key).or_insert_with(|| ClaimUpdate {
            claim,
            allocation: claim.view.allocation.clone(),
            reserved: claim.view.reserved_for.clone(),
        })
    }
}

/// A problem with a pod's ResourceClaims that rules out every node.
#[derive(Debug, thiserror::Error)]
enum ClaimError<'a> {
    #[error("resourceclaimtemplate {0:?} not found")]
    TemplateNotFound(&'a str),
    #[error("resourceclaim {0:?} not found")]
    NotFound(&'a str),
    #[error("resourceclaim {0:?} is being deleted")]
    Terminating(&'a str),
    #[error("request {request}: device class {class} does not exist")]
    DeviceClassNotFound { request: &'a str, class: &'a str },
}

/// The ResourceClaims of a group of equivalent pods.
#[derive(Default)]
pub(super) struct Claims<'a> {
    claims: Vec<Claim<'a>>,
    /// The requests of the claims that are not allocated.
    requests: Vec<Request<'a>>,
    /// The reason why the pods can run on no node, if there is one.
    pub(super) blocking_error: Option<String>,
    /// Whether a ResourceClaim or a selector result is about to arrive, so that a scheduling failure is not worth
    /// reporting.
    pub(super) is_awaiting_input: Cell<bool>,
}

impl<'a> Claims<'a> {
    pub(super) fn new(candidates: &Candidates<'a>, namespace: &str, spec: &Spec) -> Self {
        let mut claims = Self::default();
        let added = spec
            .resource_claims
            .iter()
            .try_for_each(|entry| claims.add(candidates, namespace, entry));
        claims.blocking_error = added.err().map(|error| error.to_string());
        claims
    }

    /// Adds the claim of one entry of `spec.resourceClaims`, and its requests if it is not allocated.
    fn add<'e>(
        &mut self,
        candidates: &Candidates<'a>,
        namespace: &str,
        entry: &'e ResourceClaimUse,
    ) -> Result<(), ClaimError<'e>>
    where
        'a: 'e,
    {
        let cache = candidates.cache;
        let Some(name) = &entry.claim else {
            let template = entry.template.as_deref().unwrap_or_default();
            let key = ObjectKey::new(RESOURCE_CLAIM_TEMPLATES, namespace, template);
            // If the template exists, the claim is about to be created, and the error is not reported.
            self.is_awaiting_input.set(cache.object(&key).is_some());
            return Err(ClaimError::TemplateNotFound(template));
        };
        let key = ObjectKey::new(RESOURCE_CLAIMS, namespace, name);
        let claim = Claim::find(cache, &key).ok_or(ClaimError::NotFound(name))?;
        if claim.object.terminating() {
            return Err(ClaimError::Terminating(name));
        }
        if self.claims.contains(&claim) {
            return Ok(());
        }
        self.claims.push(claim);
        if candidates.devices.allocation(claim).is_none() {
            for alternatives in &claim.view.requests {
                let resolved =
                    alternatives.iter().map(|request| resolve_alternative(candidates, request));
                let alternatives = resolved.collect::<Result<_, _>>()?;
                self.requests.push(Request { claim, alternatives });
            }
        }
        Ok(())
    }

    /// Returns the reason why the claims cannot be satisfied on a node, if there is one.
    pub(super) fn rejection_reason(
        &self,
        candidates: &Candidates<'_>,
        node: usize,
    ) -> Option<Reason> {
        if self.claims.is_empty() && self.blocking_error.is_none() {
            return None;
        }
        Some(match self.allocate(candidates, node).err()? {
            Failure::Rejected(reason) => reason,
            Failure::SelectorsPending => {
                self.is_awaiting_input.set(true);
                "node(s) have devices that are still being evaluated".into()
            }
        })
    }

    /// Returns true if the pod can be bound.
    pub(super) fn are_reserved_for(&self, pod: &Pod) -> bool {
        self.blocking_error.is_none() && self.claims.iter().all(|claim| claim.is_reserved_for(pod))
    }

    /// Allocates the claims for a node and reserves them for the pod. Returns false if a claim has no room for another
    /// pod.
    pub(super) fn reserve(&self, candidates: &mut Candidates<'a>, pod: &Pod, node: usize) -> bool {
        let unreserved = self.claims.iter().filter(|claim| !claim.is_reserved_for(pod));
        if unreserved.clone().any(|claim| candidates.devices.is_full(*claim)) {
            return false;
        }
        let Ok(allocations) = self.allocate(candidates, node) else { return false };
        for (claim, allocation) in allocations {
            if let Some(inventory) = candidates.devices.inventory.get_mut() {
                inventory.add_allocation(&allocation);
            }
            candidates.devices.update(claim).allocation = Some(allocation);
        }
        for claim in unreserved {
            candidates.devices.update(*claim).reserved.push(build_reservation(pod));
        }
        true
    }

    /// Returns an allocation on this node for each claim that has none.
    fn allocate(
        &self,
        candidates: &Candidates<'_>,
        node: usize,
    ) -> Result<Vec<(Claim<'a>, AllocationResult)>, Failure> {
        let unavailable = || Failure::Rejected("resourceclaim not available on the node".into());
        if self.blocking_error.is_some() {
            return Err(unavailable());
        }
        let node = candidates.nodes[node].node_info.node.as_ref().ok_or_else(unavailable)?;
        let assumed = &candidates.devices;
        let mut selectors = self
            .claims
            .iter()
            .filter_map(|claim| assumed.allocation(*claim)?.node_selector.as_ref());
        if !selectors.all(|selector| inventory::selects(selector, node)) {
            return Err(unavailable());
        }
        let is_pending = |claim: Claim<'_>| assumed.allocation(claim).is_none();
        let requests: Vec<_> =
            self.requests.iter().filter(|request| is_pending(request.claim)).collect();
        let inventory = assumed.inventory.get_or_init(|| Inventory::new(candidates.cache));
        let picks =
            allocator::search(inventory, &requests, node, &|work| candidates.add_examined(work))?;
        let pending = self.claims.iter().filter(|claim| is_pending(**claim));
        Ok(pending
            .map(|claim| (*claim, allocator::build_allocation(*claim, &picks, node)))
            .collect())
    }
}

/// Looks up the DeviceClass and the selector results of an exact request or a subrequest, and records that its
/// selectors are in use.
fn resolve_alternative<'a>(
    candidates: &Candidates<'a>,
    NamedRequest { name, spec }: &'a NamedRequest,
) -> Result<Alternative<'a>, ClaimError<'a>> {
    let cache = candidates.cache;
    let class_name = spec.device_class_name.as_str();
    let Some(class) =
        cache.object(&ObjectKey::new(DEVICE_CLASSES, "", class_name)).and_then(as_class)
    else {
        return Err(ClaimError::DeviceClassNotFound { request: name, class: class_name });
    };
    let selectors: Selectors = [&class.selectors, &spec.selectors]
        .into_iter()
        .flatten()
        .flatten()
        .map(|selector| selector.cel.clone().unwrap_or_default().expression)
        .collect();
    let selects_all = selectors.is_empty();
    let results = cache.selectors.get(&selectors);
    if !selects_all {
        candidates.devices.selectors.borrow_mut().insert(selectors);
    }
    Ok(Alternative { name, spec, class, selects_all, results })
}
