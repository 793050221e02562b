//! The scheduler's cache of which devices match the CEL selectors of ResourceClaims and DeviceClasses (Dynamic Resource
//! Allocation).
//!
//! CEL runs in separate processes, and a scheduling cycle cannot wait for them. A cycle therefore lists the results
//! that it lacks, `podium_leader` evaluates them asynchronously, and the response triggers the next cycle. Nothing is
//! persisted: a new leader evaluates the selectors again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use podium_types::kind::resources::RESOURCE_SLICES;
use serde_json::Value;

use crate::cache::Cache;
use crate::object::Object;
use crate::workloads::resource_claim::views::as_slice_json;

/// The most concurrent selector evaluations: half of the CEL workers, because admission needs the others.
const IN_FLIGHT_MAX: usize = 2;
/// The number of cached selector lists above which those that no pending pod uses are dropped.
const CACHED_MAX: usize = 256;
/// An aborted evaluation is repeated after this delay, because the cause may have been load.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The expressions of a DeviceClass and then of a request. A device must satisfy all, and they are evaluated in order.
pub type Selectors = Vec<String>;
/// The UID and revision of a ResourceSlice.
pub type SliceVersion = (Arc<str>, u64);
/// The indexes of a ResourceSlice's matching devices, or the evaluation error.
pub type Matches = Result<Vec<usize>, String>;

/// A request to evaluate selectors on ResourceSlices.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SelectorRequest {
    pub selectors: Selectors,
    pub slices: Vec<(SliceVersion, Arc<Value>)>,
}

/// The response to a [`SelectorRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SelectorResponse {
    pub selectors: Selectors,
    /// The result for each slice, or the reason why the evaluation was aborted.
    pub slices: Result<Vec<(SliceVersion, Matches)>, String>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct SelectorCache(BTreeMap<Selectors, Results>);

/// The results of one selector list.
#[derive(Debug, Clone, Default)]
pub(super) struct Results {
    is_in_flight: bool,
    pub(super) aborted: Option<Abort>,
    slices: BTreeMap<SliceVersion, Matches>,
}

/// An evaluation that ended without results.
#[derive(Debug, Clone)]
pub(super) struct Abort {
    pub(super) cause: String,
    retry_at: Duration,
}

impl Results {
    pub(super) fn find_matches(&self, slice: &Object) -> Option<&Matches> {
        self.slices.get(&version(slice))
    }
}

impl SelectorCache {
    pub(super) fn get(&self, selectors: &Selectors) -> Option<&Results> {
        self.0.get(selectors)
    }

    pub(crate) fn record(&mut self, response: SelectorResponse, now: Duration) {
        let results = self.0.entry(response.selectors).or_default();
        results.is_in_flight = false;
        results.aborted = None;
        match response.slices {
            Ok(slices) => results.slices.extend(slices),
            Err(cause) => {
                results.aborted = Some(Abort { cause, retry_at: now.saturating_add(RETRY_DELAY) });
            }
        }
    }
}

/// Returns the requests for the missing results of the selectors that a cycle used, and marks them as in flight.
pub(crate) fn requests(
    cache: &mut Cache,
    used: &BTreeSet<Selectors>,
    now: Duration,
) -> Vec<SelectorRequest> {
    if used.is_empty() {
        return Vec::new();
    }
    let slices: BTreeMap<_, _> = cache
        .list(&RESOURCE_SLICES)
        .filter_map(|slice| Some((version(slice), Arc::clone(as_slice_json(slice)?))))
        .collect();
    let cached = &mut cache.selectors.0;
    if cached.len() > CACHED_MAX {
        cached.retain(|selectors, results| results.is_in_flight || used.contains(selectors));
    }
    let in_flight = cached.values().filter(|results| results.is_in_flight).count();
    // Selectors that were aborted go last, so that they cannot starve the others.
    let mut used: Vec<_> = used.iter().collect();
    used.sort_by_key(|selectors| Some(cached.get(*selectors)?.aborted.as_ref()?.retry_at));
    let requests = used.into_iter().filter_map(|selectors| {
        let results = cached.entry(selectors.clone()).or_default();
        start_evaluation(selectors, results, &slices, now)
    });
    requests.take(IN_FLIGHT_MAX.saturating_sub(in_flight)).collect()
}

/// Returns a request for the slices that have no result yet, unless an evaluation is in flight or was aborted recently.
fn start_evaluation(
    selectors: &Selectors,
    results: &mut Results,
    slices: &BTreeMap<SliceVersion, Arc<Value>>,
    now: Duration,
) -> Option<SelectorRequest> {
    if results.is_in_flight || results.aborted.as_ref().is_some_and(|abort| now < abort.retry_at) {
        return None;
    }
    results.slices.retain(|version, _| slices.contains_key(version));
    let missing = slices.iter().filter(|(version, _)| !results.slices.contains_key(*version));
    let slices: Vec<_> =
        missing.map(|(version, json)| (version.clone(), Arc::clone(json))).collect();
    results.is_in_flight = !slices.is_empty();
    results.is_in_flight.then(|| SelectorRequest { selectors: selectors.clone(), slices })
}

fn version(slice: &Object) -> SliceVersion {
    (Arc::clone(&slice.metadata.uid), slice.revision)
}
