//! Replica invariants: a ReplicaSet never exceeds its recent desired count, and a Deployment never exceeds its surge.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use podium_types::ObjectKey;
use serde_json::Value;

use super::{Change, MEMORY, controller, is_deleting, is_over, number, text};

/// A replica limit that a user may change at any time, with its recent values.
#[derive(Default)]
struct Bound {
    /// Values with their start times; the last is current.
    values: VecDeque<(Duration, i64)>,
}

impl Bound {
    fn set(&mut self, at: Duration, value: i64) {
        if self.values.back().is_some_and(|(_, last)| *last == value) {
            return;
        }
        self.values.push_back((at, value));
        while self.values.get(1).is_some_and(|(since, _)| *since + MEMORY < at) {
            self.values.pop_front();
        }
    }

    /// The highest value that was in force recently enough before `at` for a controller to still act on it.
    fn highest(&mut self, at: Duration) -> i64 {
        while self.values.get(1).is_some_and(|(since, _)| *since + MEMORY < at) {
            self.values.pop_front();
        }
        self.values.iter().map(|(_, value)| *value).max().unwrap_or(0)
    }
}

#[derive(Default)]
pub(super) struct Replicas {
    /// The maximum pod count of each ReplicaSet, by UID.
    sets: BTreeMap<String, Bound>,
    /// The maximum total replicas of each Deployment's ReplicaSets, by Deployment UID.
    deployments: BTreeMap<String, Bound>,
    /// Active pods by controller UID.
    pods: BTreeMap<String, BTreeSet<ObjectKey>>,
    /// Desired replicas of each ReplicaSet, by Deployment UID.
    asked: BTreeMap<String, BTreeMap<ObjectKey, i64>>,
}

impl Replicas {
    pub(super) fn judge(&mut self, change: &Change<'_>) -> Result<(), String> {
        match &*change.key.resource.resource {
            "deployments" => self.deployment(change),
            "replicasets" => return self.replica_set(change),
            "pods" => return self.pod(change),
            _ => {}
        }
        Ok(())
    }

    fn deployment(&mut self, change: &Change<'_>) {
        let Some(deployment) = change.after else { return };
        let replicas = number(deployment, "/spec/replicas").unwrap_or(1);
        let surge = match text(deployment, "/spec/strategy/type") {
            "Recreate" => 0,
            _ => surge_of(deployment, replicas),
        };
        let bound =
            self.deployments.entry(text(deployment, "/metadata/uid").to_owned()).or_default();
        bound.set(change.at, replicas + surge);
    }

    fn replica_set(&mut self, change: &Change<'_>) -> Result<(), String> {
        let Some(set) = change.after.or(change.before) else { return Ok(()) };
        let owner = controller(set).unwrap_or_default().to_owned();
        let asked = self.asked.entry(owner.clone()).or_default();
        if change.after.is_none() {
            asked.remove(change.key);
            return Ok(());
        }
        let replicas = number(set, "/spec/replicas").unwrap_or(1);
        asked.insert(change.key.clone(), replicas);
        let total: i64 = asked.values().sum();
        self.sets
            .entry(text(set, "/metadata/uid").to_owned())
            .or_default()
            .set(change.at, replicas);
        let Some(bound) = self.deployments.get_mut(&owner) else { return Ok(()) };
        let most = bound.highest(change.at);
        // Adoption is not scaling; the new owner scales the ReplicaSet later.
        let kept = change.before.is_none_or(|before| controller(before) == Some(&*owner));
        let before = change.before.and_then(|before| number(before, "/spec/replicas")).unwrap_or(0);
        if kept && replicas > before && total > most {
            let name = &change.key.name;
            return Err(format!(
                "{name} was scaled from {before} to {replicas}: its Deployment has {total}, at most {most} are allowed"
            ));
        }
        Ok(())
    }

    fn pod(&mut self, change: &Change<'_>) -> Result<(), String> {
        let Some(pod) = change.after.or(change.before) else { return Ok(()) };
        let Some(owner) = controller(pod).map(str::to_owned) else { return Ok(()) };
        let lives = change.after.is_some_and(|pod| !is_deleting(pod) && !is_over(pod));
        let pods = self.pods.entry(owner.clone()).or_default();
        if !lives {
            pods.remove(change.key);
            return Ok(());
        }
        pods.insert(change.key.clone());
        let count = i64::try_from(pods.len()).unwrap_or(i64::MAX);
        let Some(bound) = self.sets.get_mut(&owner) else { return Ok(()) };
        let most = bound.highest(change.at);
        if change.before.is_none() && count > most {
            let others: Vec<&str> = pods.iter().map(|key| &*key.name).collect();
            return Err(format!(
                "pod {} is one of {count} of its ReplicaSet, which may have {most}: {others:?}",
                change.key.name
            ));
        }
        Ok(())
    }
}

/// Resolves `maxSurge`: percentages round up, and the default is 25%.
fn surge_of(deployment: &Value, replicas: i64) -> i64 {
    let surge = deployment.pointer("/spec/strategy/rollingUpdate/maxSurge");
    let percent = |text: &str| text.strip_suffix('%').and_then(|number| number.parse::<i64>().ok());
    match surge {
        Some(Value::Number(number)) => number.as_i64().unwrap_or(0),
        Some(Value::String(text)) => percent(text)
            .map_or_else(|| text.parse().unwrap_or(0), |percent| (replicas * percent + 99) / 100),
        _ => (replicas * 25 + 99) / 100,
    }
}
