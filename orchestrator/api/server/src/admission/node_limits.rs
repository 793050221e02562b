//! Admission plugin with size and rate limits for writes by nodes.
//!
//! A compromised node can write arbitrary data to its own objects and to Events, and every control-plane machine holds
//! that data in memory. Both limits are far above what a node needs to start a full set of pods. A node that exceeds
//! the rate limit is told to retry later, which the node agent does.
//!
//! Each API server counts independently, using its own clock. Components that run on control-plane machines are exempt.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use futures::future::BoxFuture;
use podium_std_ext::MutexExt as _;
use podium_types::kind::resources;
use podium_types::{GroupResource, canonical, object};
use serde_json::Value;

use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::status::Status;

/// Size limit for an Event written by a node. It holds a message of at most 1 KiB and an object reference.
const EVENT_BYTES: usize = 8 * 1024;
/// Size limit for a Lease written by a node. It holds only a name and a timestamp.
const LEASE_BYTES: usize = 4 * 1024;
/// Status size limit: enough for 50 containers with 1 KiB messages, or 50 images with their names. For a Node or
/// Machine it covers the entire object.
const STATUS_BYTES: usize = 64 * 1024;

/// Rate limit for all writes of one node. Starting 250 pods at once causes 3,000 writes within seconds; ten writes per
/// second sustain one pod start per second.
const WRITES: Rate = Rate { burst: 4000, interval: Duration::from_millis(100) };
/// Rate limit for a node's new Events. Repeats increment an existing Event and do not count.
const NEW_EVENTS: Rate = Rate { burst: 1500, interval: Duration::from_secs(1) };

#[derive(Debug, Default)]
pub struct NodeLimits {
    nodes: Mutex<BTreeMap<String, Budgets>>,
}

impl ValidatingPlugin for NodeLimits {
    /// Enforces the size and rate limits on a node's write.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let Some(node) = review.user.as_node() else { return Ok(()) };
            if review.operation == Operation::Delete {
                return Ok(());
            }
            check_size(review.resource.storage_resource(), review.old, object).map_err(
                |error| {
                    let detail = format!("node {node:?} {error}");
                    Status::forbidden(&review.resource.names, object::name(object), &detail)
                },
            )?;
            let creates_event = review.creates(&resources::EVENTS);
            self.spend(node, creates_event, review.now.monotonic).map_err(|wait| {
                Status::retry_after(
                    format!("node {node:?} exceeded its write rate limit; retry later"),
                    wait,
                )
            })
        })
    }
}

impl NodeLimits {
    /// Counts one write against the node's rate limits, or returns the time to wait.
    fn spend(&self, node: &str, creates_event: bool, now: Duration) -> Result<(), Duration> {
        let mut nodes = self.nodes.lock_unpoisoned();
        if nodes.len().is_power_of_two() && !nodes.contains_key(node) {
            // Drop nodes whose buckets are full. With thousands of nodes, this scan is too costly to run on every
            // write.
            nodes.retain(|_, budgets| !budgets.is_full(now));
        }
        let budgets = nodes.entry(node.to_owned()).or_default();
        if creates_event {
            budgets.new_events.spend(NEW_EVENTS, now)?;
        }
        budgets.writes.spend(WRITES, now)
    }
}

/// A node's write exceeds the size limit. The text completes a sentence about the node.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("may not write {subject} of {bytes} bytes, the limit is {limit}")]
struct TooLarge {
    subject: &'static str,
    bytes: usize,
    limit: usize,
}

/// Rejects a write that exceeds the size limit, unless the object was already at least that large.
fn check_size(resource: &GroupResource, old: Option<&Value>, new: &Value) -> Result<(), TooLarge> {
    let limit = if *resource == resources::EVENTS {
        EVENT_BYTES
    } else if *resource == resources::LEASES {
        LEASE_BYTES
    } else {
        STATUS_BYTES
    };
    // A node owns only the status of a pod.
    let is_pod = *resource == resources::PODS;
    let size = |object: &Value| match is_pod {
        true => canonical::encode_value(object::at(object, &["status"])).len(),
        false => canonical::encode(object).len(),
    };
    let bytes = size(new);
    if bytes <= limit || old.is_some_and(|old| bytes <= size(old)) {
        return Ok(());
    }
    let subject = if is_pod { "a status" } else { "an object" };
    Err(TooLarge { subject, bytes, limit })
}

#[derive(Debug, Default)]
struct Budgets {
    writes: TokenBucket,
    new_events: TokenBucket,
}

impl Budgets {
    fn is_full(&self, now: Duration) -> bool {
        self.writes.full_at <= now && self.new_events.full_at <= now
    }
}

/// Token bucket parameters: the burst size and the refill interval per token.
#[derive(Debug, Clone, Copy)]
struct Rate {
    burst: u32,
    interval: Duration,
}

/// A token bucket, represented by the time at which it is full again.
#[derive(Debug, Clone, Copy, Default)]
struct TokenBucket {
    full_at: Duration,
}

impl TokenBucket {
    /// Takes a token, or returns the time until one is available.
    fn spend(&mut self, rate: Rate, now: Duration) -> Result<(), Duration> {
        let time_to_refill = self.full_at.saturating_sub(now).saturating_add(rate.interval);
        let capacity = rate.interval.saturating_mul(rate.burst);
        if time_to_refill > capacity {
            return Err(time_to_refill.saturating_sub(capacity));
        }
        self.full_at = now.saturating_add(time_to_refill);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn token_bucket_allows_burst_then_one_per_interval() {
        let rate = Rate { burst: 3, interval: Duration::from_secs(2) };
        let mut budget = TokenBucket::default();
        let seconds = Duration::from_secs;
        for _ in 0..3 {
            assert_eq!(budget.spend(rate, seconds(100)), Ok(()));
        }
        assert_eq!(budget.spend(rate, seconds(101)), Err(seconds(1)));
        assert_eq!(budget.spend(rate, seconds(102)), Ok(()));
        assert_eq!(budget.spend(rate, seconds(102)), Err(seconds(2)));
        for _ in 0..3 {
            assert_eq!(
                budget.spend(rate, seconds(1000)),
                Ok(()),
                "no more than the burst is saved"
            );
        }
        assert!(budget.spend(rate, seconds(1000)).is_err());
    }

    #[test]
    fn rate_limits_are_per_node() {
        let limits = NodeLimits::default();
        let now = Duration::from_secs(1);
        let made = (0..).take_while(|_| limits.spend("n1", true, now).is_ok()).count();
        assert_eq!(made, NEW_EVENTS.burst as usize);
        assert!(limits.spend("n1", false, now).is_ok(), "its pods' statuses still come");
        assert!(limits.spend("n2", true, now).is_ok());
        limits.spend("n3", true, now + Duration::from_secs(3600)).expect("later");
        assert_eq!(limits.nodes.lock().expect("whole").len(), 1, "others are forgotten");
    }

    #[test]
    fn size_limit_rejects_only_growth_beyond_it() {
        let text = |bytes: usize| "x".repeat(bytes);
        let event = json!({"message": text(EVENT_BYTES)});
        let why = check_size(&resources::EVENTS, None, &event).expect_err("too large").to_string();
        assert!(why.ends_with("the limit is 8192"), "{why}");
        assert_eq!(check_size(&resources::EVENTS, Some(&event), &event), Ok(()));
        let pod = |spec, status| json!({"spec": text(spec), "status": {"message": text(status)}});
        assert_eq!(check_size(&resources::PODS, None, &pod(STATUS_BYTES, 10)), Ok(()));
        assert!(check_size(&resources::PODS, None, &pod(10, STATUS_BYTES)).is_err());
    }
}
