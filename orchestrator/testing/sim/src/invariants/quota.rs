//! ResourceQuota invariants: reported usage equals actual usage at every revision, and nothing is admitted above a limit.
//!
//! The API counts incrementally, and this check recounts. A limit may be lowered below current usage, which then must not grow.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::{GroupResource, ObjectKey};
use serde_json::Value;

use super::{is_over, milli, milli_cpu_of};

static PODS: GroupResource = GroupResource::new("", "pods");
const RESOURCE_QUOTAS: GroupResource = GroupResource::new("", "resourcequotas");

/// Milli-units by resource name.
type Amounts = BTreeMap<String, u64>;

/// The usage of each ResourceQuota when its namespace last changed.
#[derive(Default)]
pub(super) struct Quotas(BTreeMap<ObjectKey, Amounts>);

impl Quotas {
    /// Checks the quotas of the namespaces that a revision changed.
    pub(super) fn judge(
        &mut self,
        namespaces: &BTreeSet<String>,
        objects: &BTreeMap<ObjectKey, Value>,
    ) -> Result<(), String> {
        for namespace in namespaces {
            let mut before = self.take(namespace);
            for (key, quota) in those_in(namespace, &RESOURCE_QUOTAS, objects) {
                let before = before.remove(key).unwrap_or_default();
                let counted = judge(quota, &before, |name| count(name, namespace, objects));
                let name = || format!("quota {namespace}/{}", key.name);
                let counted = counted.map_err(|what| format!("{}: {what}", name()))?;
                self.0.insert(key.clone(), counted);
            }
        }
        Ok(())
    }

    fn take(&mut self, namespace: &str) -> BTreeMap<ObjectKey, Amounts> {
        self.0.extract_if(.., |key, _| key.namespace == namespace).collect()
    }
}

/// Checks one quota and returns the actual usage.
fn judge(quota: &Value, before: &Amounts, count: impl Fn(&str) -> u64) -> Result<Amounts, String> {
    let (hard, used) = (amounts(quota, "/spec/hard"), amounts(quota, "/status/used"));
    let counted: Amounts = hard.keys().map(|name| (name.clone(), count(name))).collect();
    if quota.pointer("/status/used").is_none() {
        // The quota was just written. Any change before its first recount must trigger that recount.
        let differs = |(name, now): (&String, &u64)| before.get(name).is_some_and(|it| it != now);
        if counted.iter().any(differs) {
            return Err("something came or went, and it was not counted".to_owned());
        }
        return Ok(counted);
    }
    if counted != used {
        return Err(format!("{used:?} are said to be used, and {counted:?} are"));
    }
    let grew = |name: &String| before.get(name).is_some_and(|before| counted[name] > *before);
    match hard.iter().find(|(name, limit)| counted[*name] > **limit && grew(name)) {
        None => Ok(counted),
        Some((name, limit)) => {
            Err(format!("{} of {name} are there, more than the limit of {limit}", counted[name]))
        }
    }
}

fn amounts(quota: &Value, pointer: &str) -> Amounts {
    let amounts = quota.pointer(pointer).and_then(Value::as_object).into_iter().flatten();
    amounts
        .map(|(name, amount)| (name.clone(), milli(amount.as_str().unwrap_or_default())))
        .collect()
}

/// All objects of one resource in one namespace.
fn those_in<'a>(
    namespace: &'a str,
    resource: &'a GroupResource,
    objects: &'a BTreeMap<ObjectKey, Value>,
) -> impl Iterator<Item = (&'a ObjectKey, &'a Value)> {
    let first = ObjectKey::new(resource.clone(), namespace, "");
    objects
        .range(first..)
        .take_while(move |(key, _)| key.resource == *resource && key.namespace == namespace)
}

fn count(name: &str, namespace: &str, objects: &BTreeMap<ObjectKey, Value>) -> u64 {
    let pods = || those_in(namespace, &PODS, objects).filter(|(_, pod)| !is_over(pod));
    match name {
        "pods" => 1_000 * pods().count() as u64,
        "requests.cpu" => pods().map(|(_, pod)| milli_cpu_of(pod)).sum(),
        _ => {
            let kind = name.strip_prefix("count/").unwrap_or(name);
            let (resource, group) = kind.split_once('.').unwrap_or((kind, ""));
            let resource = GroupResource::named(group, resource);
            1_000 * those_in(namespace, &resource, objects).count() as u64
        }
    }
}
