//! How much a node may write, in size and in number.
//!
//! A node that was taken over writes what it likes into its own objects and into Events, and all of it is in the memory of every
//! voter. So none of it is large, and there is an end to how often it comes. Both limits are far above what a node has to say that
//! is full of pods and starts them all; one that has said too much is told to wait, and its agent does.
//!
//! Each server counts by itself what it is asked, in its own time. Parts of voters are not looked at.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use podium_types::kind::resources;
use podium_types::{GroupResource, canonical, object};
use serde_json::Value;

use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::status::Status;

/// An event is a sentence of a kilobyte at the most, and what it is about.
const EVENT_BYTES: usize = 8 * 1024;
/// A lease is a name and a time.
const LEASE_BYTES: usize = 4 * 1024;
/// Statuses: 50 containers that say 1 KiB each, 50 images with their names. For a Node or a Machine, all of it.
const STATUS_BYTES: usize = 64 * 1024;

/// Writes of any kind. 250 pods that start at once make 3,000 in some seconds; ten a second is one pod that starts each second.
const WRITES: Rate = Rate { burst: 4000, interval: Duration::from_millis(100) };
/// New events. Those that say the same again are counted up, and are no new ones.
const NEW_EVENTS: Rate = Rate { burst: 1500, interval: Duration::from_secs(1) };

/// See the module.
#[derive(Debug, Default)]
pub struct NodeLimits {
    nodes: Mutex<BTreeMap<String, Budgets>>,
}

impl ValidatingPlugin for NodeLimits {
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
            check_size(review.resource.stored_as(), review.old, object).map_err(|why| {
                let why = format!("node {node:?} {why}");
                Status::forbidden(&review.resource.names, object::name(object), &why)
            })?;
            let makes_event = review.creates(&resources::EVENTS);
            self.spend(node, makes_event, review.now.monotonic).map_err(|wait| {
                Status::too_often(format!("node {node:?} writes too much, and has to wait"), wait)
            })
        })
    }
}

impl NodeLimits {
    fn spend(&self, node: &str, makes_event: bool, now: Duration) -> Result<(), Duration> {
        let mut nodes = self.nodes.lock().unwrap_or_else(PoisonError::into_inner);
        if nodes.len().is_power_of_two() && !nodes.contains_key(node) {
            // Who has all of its budget again need not be remembered; among thousands, that is not looked for at each write.
            nodes.retain(|_, budgets| !budgets.is_whole(now));
        }
        let budgets = nodes.entry(node.to_owned()).or_default();
        if makes_event {
            budgets.new_events.spend(NEW_EVENTS, now)?;
        }
        budgets.writes.spend(WRITES, now)
    }
}

/// What a node writes may not be larger than this, unless it was so before.
fn check_size(resource: &GroupResource, old: Option<&Value>, new: &Value) -> Result<(), String> {
    let limit = match resource {
        it if *it == resources::EVENTS => EVENT_BYTES,
        it if *it == resources::LEASES => LEASE_BYTES,
        _ => STATUS_BYTES,
    };
    // The rest of a pod is not the node's.
    let is_pod = *resource == resources::PODS;
    let size = |object: &Value| match is_pod {
        true => canonical::encode_value(object::at(object, &["status"])).len(),
        false => canonical::encode(object).len(),
    };
    let bytes = size(new);
    if bytes <= limit || old.is_some_and(|old| bytes <= size(old)) {
        return Ok(());
    }
    let what = if is_pod { "a status" } else { "an object" };
    Err(format!("may not write {what} of {bytes} bytes, the limit is {limit}"))
}

#[derive(Debug, Default)]
struct Budgets {
    writes: TokenBucket,
    new_events: TokenBucket,
}

impl Budgets {
    fn is_whole(&self, now: Duration) -> bool {
        self.writes.whole_at <= now && self.new_events.whole_at <= now
    }
}

/// So many at once, and one more after each interval.
#[derive(Debug, Clone, Copy)]
struct Rate {
    burst: u32,
    interval: Duration,
}

/// A token bucket, told by the time at which it is full again.
#[derive(Debug, Clone, Copy, Default)]
struct TokenBucket {
    whole_at: Duration,
}

impl TokenBucket {
    /// Takes one, or says how long to wait for it.
    fn spend(&mut self, rate: Rate, now: Duration) -> Result<(), Duration> {
        let missing = self.whole_at.saturating_sub(now).saturating_add(rate.interval);
        let most = rate.interval.saturating_mul(rate.burst);
        if missing > most {
            return Err(missing.saturating_sub(most));
        }
        self.whole_at = now.saturating_add(missing);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_budget_gives_its_burst_and_then_one_an_interval() {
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
    fn one_node_does_not_spend_what_another_has() {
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
    fn only_what_grows_beyond_its_limit_is_refused() {
        let text = |bytes: usize| "x".repeat(bytes);
        let event = json!({"message": text(EVENT_BYTES)});
        let why = check_size(&resources::EVENTS, None, &event).expect_err("too large");
        assert!(why.ends_with("the limit is 8192"), "{why}");
        assert_eq!(check_size(&resources::EVENTS, Some(&event), &event), Ok(()));
        let pod = |spec, status| json!({"spec": text(spec), "status": {"message": text(status)}});
        assert_eq!(check_size(&resources::PODS, None, &pod(STATUS_BYTES, 10)), Ok(()));
        assert!(check_size(&resources::PODS, None, &pod(10, STATUS_BYTES)).is_err());
    }
}
