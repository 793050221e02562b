//! The scheduler's cache of which devices match the CEL selectors of ResourceClaims and DeviceClasses (Dynamic Resource Allocation).
//!
//! CEL runs in separate processes, and a scheduling cycle cannot wait for them. A cycle therefore lists the results that it lacks,
//! `podium_leader` evaluates them asynchronously, and the response triggers the next cycle. Nothing is persisted: a new leader evaluates
//! the selectors again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use podium_types::kind::resources::RESOURCE_SLICES;
use serde_json::Value;

use crate::cache::Cache;
use crate::object::{Object, TypedView};

/// Selectors may occupy half of the CEL workers. Admission needs the others.
const IN_FLIGHT_MAX: usize = 2;
/// Above this many selector lists, those that no pending pod uses are dropped.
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
    /// The cause of an aborted evaluation, and the time of the next attempt.
    pub(super) aborted: Option<(String, Duration)>,
    slices: BTreeMap<SliceVersion, Matches>,
}

impl Results {
    pub(super) fn of(&self, slice: &Object) -> Option<&Matches> {
        self.slices.get(&version(slice))
    }
}

impl SelectorCache {
    pub(super) fn get(&self, selectors: &Selectors) -> Option<&Results> {
        self.0.get(selectors)
    }

    pub(crate) fn record(&mut self, response: SelectorResponse, now: Duration) {
        let results = self.0.entry(response.selectors).or_default();
        (results.is_in_flight, results.aborted) = (false, None);
        match response.slices {
            Ok(slices) => results.slices.extend(slices),
            Err(why) => results.aborted = Some((why, now.saturating_add(RETRY_DELAY))),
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
        .of(&RESOURCE_SLICES)
        .filter_map(|slice| match &slice.view {
            TypedView::Devices(json) => Some((version(slice), Arc::clone(json))),
            _ => None,
        })
        .collect();
    let all = &mut cache.selectors.0;
    if all.len() > CACHED_MAX {
        all.retain(|selectors, it| it.is_in_flight || used.contains(selectors));
    }
    let free = IN_FLIGHT_MAX.saturating_sub(all.values().filter(|it| it.is_in_flight).count());
    // Selectors that were aborted go last, so that they cannot starve the others.
    let mut used: Vec<_> = used.iter().collect();
    used.sort_by_key(|it| all.get(*it).and_then(|it| Some(it.aborted.as_ref()?.1)));
    let request = |selectors: &Selectors| {
        let results = all.entry(selectors.clone()).or_default();
        if results.is_in_flight || results.aborted.as_ref().is_some_and(|(_, retry)| now < *retry) {
            return None;
        }
        results.slices.retain(|version, _| slices.contains_key(version));
        let missing = slices.iter().filter(|(version, _)| !results.slices.contains_key(*version));
        let slices: Vec<_> =
            missing.map(|(version, json)| (version.clone(), Arc::clone(json))).collect();
        results.is_in_flight = !slices.is_empty();
        results.is_in_flight.then(|| SelectorRequest { selectors: selectors.clone(), slices })
    };
    used.into_iter().filter_map(request).take(free).collect()
}

fn version(slice: &Object) -> SliceVersion {
    (Arc::clone(&slice.metadata.uid), slice.revision)
}
