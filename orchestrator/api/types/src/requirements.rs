//! What a pod asks for: the sums of its containers' requests and limits.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde_json::Value;

use crate::object::{at, child_mut, list_at, map_of};
use crate::quantity::{self, Quantity};

/// Amounts by the name of the resource.
pub type ResourceAmounts = BTreeMap<String, Quantity>;

/// Which of the two a container's `resources` have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequirementKind {
    /// What it is sure to get.
    Requests,
    /// What it gets at the most.
    Limits,
}

impl RequirementKind {
    /// As in the field, and in the names of quotas.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Requests => "requests",
            Self::Limits => "limits",
        }
    }

    /// What one container says.
    #[must_use]
    pub fn of_container(self, container: &Value) -> ResourceAmounts {
        amounts(at(container, &["resources", self.as_str()]))
    }

    /// What a pod with this spec has: its containers together or, where larger, what an init container has beside the sidecars
    /// started before it; plus its overhead. What the pod says as a whole takes the place of the sum.
    #[must_use]
    pub fn of_pod(self, spec: &Value) -> ResourceAmounts {
        let mut total = ResourceAmounts::new();
        for container in list_at(spec, &["containers"]) {
            add(&mut total, self.of_container(container));
        }
        let (mut sidecars, mut largest) = (ResourceAmounts::new(), ResourceAmounts::new());
        for container in list_at(spec, &["initContainers"]) {
            let mut beside = self.of_container(container);
            if container["restartPolicy"] == "Always" {
                add(&mut sidecars, beside);
                beside = ResourceAmounts::new();
            }
            add(&mut beside, sidecars.clone());
            raise(&mut largest, beside);
        }
        add(&mut total, sidecars);
        raise(&mut total, largest);
        total.extend(amounts(at(spec, &["resources", self.as_str()])));
        let overhead = amounts(at(spec, &["overhead"]));
        // A limit that there is not is not raised by the overhead.
        let counts = |name: &String| self == Self::Requests || total.contains_key(name);
        let overhead = overhead.into_iter().filter(|(name, _)| counts(name)).collect();
        add(&mut total, overhead);
        total
    }
}

/// The spec of a pod, with the size that its containers still have where a resize has not made them smaller yet.
#[must_use]
pub fn held(pod: &Value) -> Cow<'_, Value> {
    let mut spec = Cow::Borrowed(at(pod, &["spec"]));
    for (list, statuses) in
        [("containers", "containerStatuses"), ("initContainers", "initContainerStatuses")]
    {
        for (index, container) in list_at(pod, &["spec", list]).iter().enumerate() {
            let mut statuses = list_at(pod, &["status", statuses]).iter();
            let status = statuses.find(|it| it["name"] == container["name"]);
            let Some(status) = status.filter(|it| it["resources"] != container["resources"]) else {
                continue;
            };
            for bound in [RequirementKind::Requests, RequirementKind::Limits] {
                let wanted = bound.of_container(container);
                for (name, has) in bound.of_container(status) {
                    if wanted.get(&name).is_some_and(|wanted| has > *wanted) {
                        let resources = map_of(&mut spec.to_mut()[list][index]["resources"]);
                        child_mut(resources, bound.as_str()).insert(name, has.to_string().into());
                    }
                }
            }
        }
    }
    spec
}

/// The quantities of a map; what does not parse was refused before.
#[must_use]
pub fn amounts(map: &Value) -> ResourceAmounts {
    let entries = map.as_object().into_iter().flatten();
    entries.filter_map(|(name, amount)| Some((name.clone(), quantity::of(amount)?))).collect()
}

/// Adds amounts to others.
pub fn add(to: &mut ResourceAmounts, more: ResourceAmounts) {
    for (name, amount) in more {
        *to.entry(name).or_default() += amount;
    }
}

fn raise(to: &mut ResourceAmounts, at_least: ResourceAmounts) {
    for (name, amount) in at_least {
        let present = to.entry(name).or_default();
        *present = amount.max(*present);
    }
}

/// Whether a resource is one that administrators give to nodes, and that only the scheduler counts: `example.com/dongle`.
#[must_use]
pub fn is_extended(resource: &str) -> bool {
    resource.contains('/')
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::RequirementKind;

    #[test]
    fn a_pod_has_its_containers_together_or_its_largest_init_container() {
        let cpu = |amount: &str| json!({"resources": {"requests": {"cpu": amount}}});
        let sum = |spec: &Value| RequirementKind::Requests.of_pod(spec)["cpu"].to_string();
        assert_eq!(sum(&json!({"containers": [cpu("100m"), cpu("200m")]})), "300m");
        assert_eq!(sum(&json!({"containers": [cpu("100m")], "initContainers": [cpu("1")]})), "1");
        let mut sidecar = cpu("500m");
        sidecar["restartPolicy"] = json!("Always");
        let with_sidecar =
            json!({"containers": [cpu("100m")], "initContainers": [sidecar, cpu("1")]});
        assert_eq!(sum(&with_sidecar), "1500m");
        let overhead = json!({"containers": [cpu("100m")], "overhead": {"cpu": "50m"}});
        assert_eq!(sum(&overhead), "150m");
        assert!(RequirementKind::Limits.of_pod(&overhead).is_empty());
    }
}
