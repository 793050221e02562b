//! HPA metrics collection: schedules polling rounds and produces a recommendation for each HPA.
//!
//! An HPA is evaluated once the nodes have responded and its own [`MetricsRequest`], if any, has completed. A slow
//! metrics server therefore delays only the HPAs that use it, and each of them has at most one query in flight.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use podium_types::k8s::api::autoscaling::v2::HorizontalPodAutoscaler;
use podium_types::kinds::autoscaling::metric_query::{
    MetricsRequest, MetricsResponse, ObjectRef, Scale,
};
use podium_types::kinds::metrics::summary::Summary;
use podium_types::panic_containment::{Panic, contain};
use podium_types::{Now, ObjectKey};

use super::behavior::{Direction, History};
use super::replica_calculator::TargetPods;
use super::target::{self, Workload};
use super::{ConditionReason, Recommendation, custom_metrics};
use crate::cache::Cache;

/// The polling interval. Nodes average usage over up to the same period, so scaling reacts within two intervals.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

const COMPONENT: &str = "horizontal-pod-autoscaler";

/// Maximum metrics plus policies per HPA. Each costs a scan of the workload's pods or of the rounds in a period.
const MAX_RULES: usize = 32;

/// Stats summaries, keyed by the name of the queried node.
pub type Summaries = BTreeMap<Arc<str>, Summary>;

/// The state of HPA metrics collection.
#[derive(Default)]
pub(crate) struct MetricsPoller {
    /// Whether node queries are in flight.
    is_polling: bool,
    next_round_at: Duration,
    /// The recommendation history of each HPA, by UID.
    histories: BTreeMap<Arc<str>, History>,
    /// HPAs with API queries in flight.
    in_flight: BTreeSet<ObjectKey>,
    /// Query results that arrived before the nodes responded.
    early_responses: BTreeMap<ObjectKey, MetricsResponse>,
    /// The nodes' responses, kept while any query is in flight.
    summaries: Summaries,
    /// The last `scale` subresource read by each HPA that targets a custom resource.
    scales: BTreeMap<ObjectKey, (ObjectRef, Scale)>,
    /// The UIDs of workloads that more than one HPA targets.
    ambiguous_targets: BTreeSet<Arc<str>>,
    /// Autoscalers whose last evaluation panicked. Each round retries them.
    pub(crate) panics: BTreeMap<ObjectKey, Panic>,
}

impl MetricsPoller {
    /// When the next round begins, on the monotonic clock.
    pub(crate) fn next_round(&self, cache: &Cache) -> Option<Duration> {
        let is_needed = cache.all::<HorizontalPodAutoscaler>().next().is_some();
        (is_needed && !self.is_polling).then_some(self.next_round_at)
    }

    /// Starts a round if one is due. Returns the nodes to poll and the API queries to send.
    pub(crate) fn begin(
        &mut self,
        cache: &Cache,
        now: Now,
    ) -> Option<(BTreeSet<Arc<str>>, Vec<MetricsRequest>)> {
        if self.next_round(cache)? > now.monotonic {
            return None;
        }
        self.is_polling = true;
        self.next_round_at = now.monotonic.saturating_add(POLL_INTERVAL);
        let mut nodes = BTreeSet::new();
        let mut requests = Vec::new();
        for (key, autoscaler) in cache.all::<HorizontalPodAutoscaler>() {
            // `evaluate_catching_panic` repeats both look-ups, and reports their panic.
            let request = contain(COMPONENT, || {
                let mut metrics = autoscaler.spec.metrics.iter().flatten();
                if metrics
                    .any(|metric| metric.resource.is_some() || metric.container_resource.is_some())
                    && let Some(workload) = self.workload(cache, key, autoscaler)
                {
                    let ready = workload.pods(cache).filter(|pod| pod.ready());
                    nodes.extend(ready.map(|pod| Arc::clone(&pod.node)));
                }
                self.build_request(cache, key, autoscaler)
            });
            if let Ok(Some(request)) = request
                && self.in_flight.insert((**key).clone())
            {
                requests.push(request);
            }
        }
        Some((nodes, requests))
    }

    /// Records the nodes' summaries. Returns recommendations, by UID, for all HPAs with no query outstanding.
    pub(crate) fn record_summaries(
        &mut self,
        cache: &Cache,
        summaries: Summaries,
        now: Now,
    ) -> BTreeMap<Arc<str>, Recommendation> {
        self.is_polling = false;
        self.summaries = summaries;
        self.histories.retain(|uid, _| cache.by_uid(uid).is_some());
        self.panics.retain(|key, _| cache.object(key).is_some());
        self.scales.retain(|key, _| cache.object(key).is_some());
        let autoscalers = || cache.all::<HorizontalPodAutoscaler>();
        // A workload that is seen a second time is the target of several HPAs.
        let mut seen = BTreeSet::new();
        let workloads = autoscalers().filter_map(|(key, autoscaler)| {
            contain(COMPONENT, || self.workload(cache, key, autoscaler)).ok()?
        });
        let uids = workloads.map(|workload| Arc::clone(&workload.object.metadata.uid));
        self.ambiguous_targets = uids.filter(|uid| !seen.insert(Arc::clone(uid))).collect();
        let early_responses = mem::take(&mut self.early_responses);
        let recommendations = autoscalers().filter_map(|(key, _)| {
            self.evaluate_catching_panic(cache, key, early_responses.get(&**key), now)
        });
        let recommendations = recommendations.collect();
        self.drop_unneeded_summaries();
        recommendations
    }

    /// Records a query result. Returns a recommendation if the HPA now has all its inputs.
    pub(crate) fn record_query_result(
        &mut self,
        cache: &Cache,
        response: MetricsResponse,
        now: Now,
    ) -> Option<(Arc<str>, Recommendation)> {
        let key = response.request.autoscaler.clone();
        self.in_flight.remove(&key);
        if self.is_polling {
            self.early_responses.insert(key, response);
            return None;
        }
        let recommendation = self.evaluate_catching_panic(cache, &key, Some(&response), now);
        self.drop_unneeded_summaries();
        recommendation
    }

    fn drop_unneeded_summaries(&mut self) {
        if self.in_flight.is_empty() {
            self.summaries.clear();
        }
    }

    /// Runs [`MetricsPoller::evaluate`], and catches and records a panic.
    fn evaluate_catching_panic(
        &mut self,
        cache: &Cache,
        key: &ObjectKey,
        response: Option<&MetricsResponse>,
        now: Now,
    ) -> Option<(Arc<str>, Recommendation)> {
        match contain(COMPONENT, || self.evaluate(cache, key, response, now)) {
            Ok(recommendation) => {
                if recommendation.is_some() {
                    self.panics.remove(key);
                }
                recommendation
            }
            Err(panic) => {
                self.panics.insert(key.clone(), panic);
                self.histories.remove(cache.object(key)?.uid());
                None
            }
        }
    }

    /// Computes an HPA's recommendation, and returns it with the HPA's UID. Returns `None` if `response` belongs to an
    /// outdated query; the next round retries.
    fn evaluate(
        &mut self,
        cache: &Cache,
        key: &ObjectKey,
        response: Option<&MetricsResponse>,
        now: Now,
    ) -> Option<(Arc<str>, Recommendation)> {
        let (object, autoscaler) = cache.get_with_object::<HorizontalPodAutoscaler>(key)?;
        let has_new_selector = response.is_some_and(|response| self.record_scale(response));
        if has_new_selector {
            return None;
        }
        let answered_request = response.map(|response| &response.request);
        if answered_request != self.build_request(cache, key, autoscaler).as_ref() {
            return None;
        }
        let uid = Arc::clone(&object.metadata.uid);
        let generation = autoscaler.metadata.generation;
        let workload = self.workload(cache, key, autoscaler);
        let current = workload.as_ref().map_or(0, |workload| workload.replicas);
        let scale = workload.as_ref().and_then(|workload| workload.scale.cloned());
        let mut recommendation = Recommendation {
            generation,
            from: current,
            to: current,
            scale,
            ..Recommendation::default()
        };
        let target = match response.and_then(|response| response.scale.as_ref()) {
            Some(Err(cause)) => Err(("FailedGetScale", cause.clone())),
            Some(Ok(_)) | None => self.validate_target(autoscaler, workload),
        };
        match target {
            Ok(workload) => {
                let answers = response.map_or(&[][..], |response| &response.results);
                let pods = workload.pods(cache).collect();
                let target_pods =
                    TargetPods { pods, summaries: &self.summaries, metric_results: answers, now };
                let desired = target_pods.compute_replicas(&autoscaler.spec, &mut recommendation);
                let history = self.histories.entry(Arc::clone(&uid)).or_default();
                (recommendation.to, recommendation.limit) =
                    history.apply_behavior(&autoscaler.spec, current, desired, now.monotonic);
            }
            Err(cause) => {
                self.histories.remove(&uid);
                recommendation.failure = Some(cause);
            }
        }
        Some((uid, recommendation))
    }

    /// Caches the fetched scale. Returns whether its selector differs from the one used in this round's queries.
    fn record_scale(
        &mut self,
        MetricsResponse { request: metrics_request, scale, .. }: &MetricsResponse,
    ) -> bool {
        let before = self.scales.remove(&metrics_request.autoscaler);
        let (Some(named), Some(Ok(scale))) = (&metrics_request.target, scale) else { return false };
        self.scales.insert(metrics_request.autoscaler.clone(), (named.clone(), scale.clone()));
        before.is_none_or(|(_, before)| before.selector != scale.selector)
    }

    /// Returns the API queries that an HPA needs in addition to node stats, if any.
    fn build_request(
        &self,
        cache: &Cache,
        key: &ObjectKey,
        autoscaler: &HorizontalPodAutoscaler,
    ) -> Option<MetricsRequest> {
        let target = target::custom(autoscaler);
        let metrics = || {
            autoscaler.spec.metrics.iter().flatten().filter_map(custom_metrics::Metric::from_spec)
        };
        if target.is_none() && metrics().next().is_none() {
            return None;
        }
        let workload = self.validate_target(autoscaler, self.workload(cache, key, autoscaler));
        let queries = match workload.ok().and_then(|workload| workload.selector()) {
            Some(pods) => metrics().map(|metric| metric.query(&pods)).collect(),
            None => Vec::new(),
        };
        let is_needed = target.is_some() || !queries.is_empty();
        is_needed.then(|| MetricsRequest { autoscaler: key.clone(), target, queries })
    }

    fn workload<'a>(
        &'a self,
        cache: &'a Cache,
        key: &ObjectKey,
        autoscaler: &HorizontalPodAutoscaler,
    ) -> Option<Workload<'a>> {
        let cached = self.scales.get(key);
        let cached = cached.filter(|(named, _)| target::custom(autoscaler).as_ref() == Some(named));
        Workload::resolve(cache, autoscaler, cached.map(|(_, scale)| scale))
    }

    /// Returns the workload if the HPA may scale it.
    fn validate_target<'a>(
        &self,
        autoscaler: &HorizontalPodAutoscaler,
        workload: Option<Workload<'a>>,
    ) -> Result<Workload<'a>, ConditionReason> {
        let target = &autoscaler.spec.scale_target_ref;
        let target_name = format!("{}/{}", target.kind, target.name);
        let Some(workload) = workload else {
            return Err((
                "FailedGetScale",
                format!("scale target {target_name} does not exist or is not scalable"),
            ));
        };
        if workload.replicas == 0 {
            let cause =
                format!("scaling is disabled because {target_name} has been scaled to zero");
            return Err(("ScalingDisabled", cause));
        }
        if self.ambiguous_targets.contains(workload.object.uid()) {
            return Err((
                "AmbiguousSelector",
                format!("{target_name} is also targeted by another autoscaler"),
            ));
        }
        if workload.selector().is_none() {
            return Err((
                "InvalidSelector",
                format!("the scale subresource of {target_name} has no pod selector"),
            ));
        }
        let spec = &autoscaler.spec;
        let directions = [Direction::Up, Direction::Down];
        let policies: usize =
            directions.map(|direction| direction.policies(spec).len()).iter().sum();
        if spec.metrics.as_ref().map_or(0, Vec::len) + policies > MAX_RULES {
            return Err((
                "TooManyRules",
                format!("the autoscaler has more than {MAX_RULES} metrics and policies"),
            ));
        }
        Ok(workload)
    }
}
