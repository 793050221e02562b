//! Effective resource requests and limits of a pod.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde_json::Value;

use crate::object::{at, child_mut, ensure_map, list_at};
use crate::quantity::{self, Quantity};

/// Quantities by resource name.
pub type ResourceAmounts = BTreeMap<String, Quantity>;

/// Selects the requests or the limits in a container's `resources`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequirementKind {
    Requests,
    Limits,
}

impl RequirementKind {
    /// The field name, which is also the prefix in quota resource names.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Requests => "requests",
            Self::Limits => "limits",
        }
    }

    /// One container's requests or limits.
    #[must_use]
    pub fn of_container(self, container: &Value) -> ResourceAmounts {
        amounts(at(container, &["resources", self.as_str()]))
    }

    /// Combines the containers as [`Self::of_pod`] does, without pod-level resources and overhead.
    #[must_use]
    pub fn of_containers(self, spec: &Value) -> ResourceAmounts {
        let mut total = ResourceAmounts::new();
        for container in list_at(spec, &["containers"]) {
            add(&mut total, self.of_container(container));
        }
        let mut sidecars = ResourceAmounts::new();
        let mut largest = ResourceAmounts::new();
        for container in list_at(spec, &["initContainers"]) {
            // An init container runs together with the sidecars that started before it.
            let mut running_together = self.of_container(container);
            if container["restartPolicy"] == "Always" {
                add(&mut sidecars, running_together);
                running_together = ResourceAmounts::new();
            }
            add(&mut running_together, sidecars.clone());
            raise(&mut largest, running_together);
        }
        add(&mut total, sidecars);
        raise(&mut total, largest);
        total
    }

    /// A pod's effective requests or limits: the sum over its containers or, if larger, an init container plus the
    /// sidecars started before it; plus the overhead. Pod-level resources replace the sum.
    #[must_use]
    pub fn of_pod(self, spec: &Value) -> ResourceAmounts {
        let mut total = self.of_pod_without_overhead(spec);
        let overhead = amounts(at(spec, &["overhead"]));
        // Overhead is not added to an unset limit.
        let counts = |name: &String| self == Self::Requests || total.contains_key(name);
        let overhead = overhead.into_iter().filter(|(name, _)| counts(name)).collect();
        add(&mut total, overhead);
        total
    }

    /// The amounts that a LimitRange checks.
    #[must_use]
    pub fn of_pod_without_overhead(self, spec: &Value) -> ResourceAmounts {
        let mut total = self.of_containers(spec);
        total.extend(amounts(at(spec, &["resources", self.as_str()])));
        total
    }
}

/// The pod's spec, but with a container's actual resources wherever a resize to smaller values is still pending.
#[must_use]
pub fn effective_spec(pod: &Value) -> Cow<'_, Value> {
    let mut spec = Cow::Borrowed(at(pod, &["spec"]));
    for (list, statuses) in
        [("containers", "containerStatuses"), ("initContainers", "initContainerStatuses")]
    {
        for (index, container) in list_at(pod, &["spec", list]).iter().enumerate() {
            let mut statuses = list_at(pod, &["status", statuses]).iter();
            let status = statuses.find(|status| status["name"] == container["name"]);
            let Some(status) =
                status.filter(|status| status["resources"] != container["resources"])
            else {
                continue;
            };
            for kind in [RequirementKind::Requests, RequirementKind::Limits] {
                let requested = kind.of_container(container);
                for (name, actual) in kind.of_container(status) {
                    if requested.get(&name).is_some_and(|requested| actual > *requested) {
                        let resources = ensure_map(&mut spec.to_mut()[list][index]["resources"]);
                        child_mut(resources, kind.as_str()).insert(name, actual.to_string().into());
                    }
                }
            }
        }
    }
    spec
}

/// Parses a map of quantities. Validation has already rejected invalid values.
#[must_use]
pub fn amounts(map: &Value) -> ResourceAmounts {
    let entries = map.as_object().into_iter().flatten();
    entries
        .filter_map(|(name, amount)| Some((name.clone(), quantity::from_value(amount)?)))
        .collect()
}

/// The prefix of huge page resources, such as `hugepages-2Mi`.
pub const HUGE_PAGES: &str = "hugepages-";

/// Returns the page size of a huge page resource.
#[must_use]
pub fn huge_page_bytes(resource: &str) -> Option<i64> {
    let size = Quantity::parse(resource.strip_prefix(HUGE_PAGES)?).ok()?;
    Some(size.value()).filter(|bytes| *bytes > 0)
}

/// Adds `more` to `to`, per resource.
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

/// Whether this is an extended resource such as `example.com/dongle`, which administrators advertise on nodes and only
/// the scheduler accounts for.
#[must_use]
pub fn is_extended(resource: &str) -> bool {
    resource.contains('/')
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::RequirementKind;

    #[test]
    fn pod_request_is_container_sum_or_largest_init_container() {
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
