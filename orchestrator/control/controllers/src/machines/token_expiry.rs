//! Records the expiry of a JoinToken in its status, so that the token stays expired if the clock is set back.

use std::time::Duration;

use podium_types::kinds::podium::join_token::JoinToken;
use podium_types::{Now, ObjectKey};
use serde_json::json;

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::plan::Plan;

/// Timers use the monotonic clock, so they do not notice a step of the wall clock.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
pub struct TokenExpiry;

impl Controller for TokenExpiry {
    fn name(&self) -> &'static str {
        "join-token-expiry-controller"
    }

    fn keys_for(&self, _: &Cache, change: &Change) -> Vec<ObjectKey> {
        change.after::<JoinToken>().map(|_| (*change.key).clone()).into_iter().collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let mut plan = Plan::nothing();
        let Some((object, token)) = cache.get_with_object::<JoinToken>(key) else { return plan };
        let Some(expires) = &token.spec.expires else { return plan };
        if token.status.expired.as_ref() == Some(expires) {
            return plan;
        }
        if expires.0 <= now.wall {
            plan.push(object.patch(Some("status"), json!({"status": {"expired": expires}})));
        } else {
            let time_left = expires.0.duration_since(now.wall).unsigned_abs();
            plan.wake(time_left.min(CLOCK_CHECK_INTERVAL));
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use podium_types::Step;
    use podium_types::kinds::podium::join_token::{self, RESOURCE};
    use serde_json::Value;

    use super::*;
    use crate::ObjectEvent;

    fn time(clock: &str) -> Timestamp {
        format!("2027-01-08T{clock}Z").parse().expect("a time")
    }

    fn plan_at(token: &Value, clock: &str) -> Plan {
        let key = ObjectKey::new(RESOURCE, "", "rack");
        let mut cache = Cache::new();
        cache.apply(&ObjectEvent::put(key.clone(), 1, token.to_string().as_bytes()));
        TokenExpiry.plan(&cache, &key, Now { monotonic: Duration::ZERO, wall: time(clock) })
    }

    #[test]
    fn token_stays_expired_after_the_clock_is_set_back_until_it_is_renewed() {
        let mut token = json!({"metadata": {"uid": "u"}, "spec": {"expires": time("12:00:00")}});
        assert_eq!(plan_at(&token, "10:00:00").wake_after, Some(CLOCK_CHECK_INTERVAL));
        assert_eq!(plan_at(&token, "11:59:55").wake_after, Some(Duration::from_secs(5)));

        let plan = plan_at(&token, "12:00:00");
        let [Step::Patch { subresource: Some("status"), patch, .. }] = &plan.steps[..] else {
            panic!("{:?}", plan.steps);
        };
        token["status"] = patch["status"].clone();
        assert_eq!(join_token::state(&token, time("10:00:00")), "Expired");
        let settled = plan_at(&token, "12:00:00");
        assert_eq!((settled.steps.len(), settled.wake_after), (0, None));

        token["spec"]["expires"] = json!(time("11:00:00"));
        assert_eq!(join_token::state(&token, time("10:00:00")), "Open");
        assert_eq!(plan_at(&token, "11:00:00").steps.len(), 1);
    }
}
