//! Events for NetworkPolicies that exceed the node's limits. A node may record Events only about itself and its pods,
//! so each namespace gets one on its first affected pod.

use std::collections::BTreeMap;

use podium_network_policy::allow_list::{LIMIT_REMEDY, Omission};
use podium_types::{EventRecord, ObjectKey, Regarding, Severity};

/// The current Event of each namespace, and those that are not recorded yet.
#[derive(Default)]
pub(super) struct LimitEvents {
    current: BTreeMap<String, EventRecord>,
    new: Vec<EventRecord>,
}

impl LimitEvents {
    /// Queues one Event per namespace in which the firewall omits rules, unless it equals the previous one. `affected`
    /// has the key and UID of each pod, with the rules that are omitted for it.
    pub(super) fn update<'a>(
        &mut self,
        affected: impl Iterator<Item = ((ObjectKey, &'a str), &'a [Omission])>,
    ) {
        let mut current = BTreeMap::new();
        for ((key, uid), omissions) in affected {
            let Some(first) = omissions.first() else { continue };
            current.entry(key.namespace.clone()).or_insert_with(|| describe(key, uid, first));
        }
        let changed = current
            .iter()
            .filter(|(namespace, event)| self.current.get(*namespace) != Some(*event));
        self.new.extend(changed.map(|(_, event)| event.clone()));
        self.current = current;
    }

    pub(super) fn take_new(&mut self) -> Vec<EventRecord> {
        std::mem::take(&mut self.new)
    }
}

/// Builds the Event for a pod to which a NetworkPolicy is not fully applied.
fn describe(key: ObjectKey, uid: &str, omission: &Omission) -> EventRecord {
    let regarding = Regarding {
        key,
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        uid: uid.to_owned(),
        resource_version: String::new(),
        field_path: String::new(),
    };
    let policy = &omission.policy;
    EventRecord {
        regarding,
        severity: Severity::Warning,
        reason: "NetworkPolicyLimit".to_owned(),
        message: format!(
            "NetworkPolicy {policy} is not fully applied: {omission}. {LIMIT_REMEDY}. `podium why` lists all such policies"
        ),
        action: "",
        component: super::COMPONENT,
    }
}

#[cfg(test)]
mod tests {
    use podium_network_policy::Direction;
    use podium_network_policy::allow_list::Limit;
    use podium_types::kind::resources;

    use super::*;

    #[test]
    fn namespace_gets_one_event_each_time_it_exceeds_a_limit() {
        let omissions = [Omission {
            policy: "web".to_owned(),
            direction: Direction::Ingress,
            applied_rules: 0,
            limit: Limit::PodRules,
        }];
        let mut events = LimitEvents::default();
        let mut count_new = |pods: &[&'static str]| {
            events.update(pods.iter().map(|name| {
                ((ObjectKey::new(resources::PODS, "shop", *name), *name), &omissions[..])
            }));
            events.take_new().len()
        };
        assert_eq!(
            [count_new(&["a", "b"]), count_new(&["a"]), count_new(&[]), count_new(&["a"])],
            [1, 0, 0, 1]
        );
    }
}
