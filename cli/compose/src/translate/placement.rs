//! Scheduling: `platform`, `deploy.placement` and resources.

use std::collections::BTreeMap;

use podium_types::Quantity as Amount;
use podium_types::k8s::api::core::v1::{
    NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodAffinityTerm,
    PodAntiAffinity, ResourceRequirements, TopologySpreadConstraint,
};
use podium_types::k8s::apimachinery::pkg::api::resource::Quantity;

use super::Context;
use super::pod::PodBuilder;
use super::section::Section;

pub(super) const HOSTNAME: &str = "kubernetes.io/hostname";
const ARCHITECTURE: &str = "kubernetes.io/arch";
const OPERATING_SYSTEM: &str = "kubernetes.io/os";
const VOTER: &str = "node-role.kubernetes.io/control-plane";

/// Sets a pod's resources, and translates `platform` and `deploy.placement` to node affinity, topology spread
/// constraints and pod anti-affinity.
pub(super) fn configure(
    context: &Context<'_>,
    service: &Section<'_>,
    deploy: &Section<'_>,
    pod: &mut PodBuilder<'_>,
) {
    set_resources(service, deploy, pod);
    let mut requirements = Vec::new();
    requirements.extend(service.parse(
        "platform",
        "a Linux platform such as `linux/amd64`",
        |platform| {
            let architecture = platform.strip_prefix("linux/")?.split('/').next()?;
            Some(build_label_requirement(ARCHITECTURE, true, normalize_architecture(architecture)))
        },
    ));
    if let Some(placement) = deploy.section("placement") {
        for (constraint, location) in placement.located_texts("constraints") {
            let expected =
                "a constraint on node.hostname, node.role, node.platform.* or node.labels.*";
            requirements.extend(
                placement.report.check(
                    parse_constraint(&constraint)
                        .ok_or_else(|| location.invalid(&constraint, expected)),
                ),
            );
        }
        for preference in placement.sections("preferences", "preference") {
            let Some(key) = preference.parse("spread", "node.labels.NAME", |text| {
                text.strip_prefix("node.labels.").map(str::to_owned)
            }) else {
                continue;
            };
            let constraint = TopologySpreadConstraint {
                topology_key: key,
                max_skew: 1,
                when_unsatisfiable: "ScheduleAnyway".to_owned(),
                label_selector: Some(pod.selector(context)),
                ..TopologySpreadConstraint::default()
            };
            pod.spec.topology_spread_constraints.get_or_insert_default().push(constraint);
        }
        match placement.count("max_replicas_per_node") {
            None | Some(0) => {}
            Some(1) => allow_one_pod_per_node(context, pod),
            // A limit that the replicas cannot exceed needs no enforcement.
            Some(limit) if limit >= deploy.count("replicas").unwrap_or(1) => {}
            Some(_) => placement.refuse(
                "max_replicas_per_node",
                "only a limit of 1 can be enforced; replicas are spread evenly without one",
            ),
        }
    }
    if !requirements.is_empty() {
        let term = NodeSelectorTerm { match_expressions: Some(requirements), match_fields: None };
        pod.spec.affinity.get_or_insert_default().node_affinity = Some(NodeAffinity {
            required_during_scheduling_ignored_during_execution: Some(NodeSelector {
                node_selector_terms: vec![term],
            }),
            ..NodeAffinity::default()
        });
    }
}

/// Whether a node with these labels meets a service's `deploy.placement.constraints`.
pub(super) fn allows_node(service: &Section<'_>, labels: &BTreeMap<String, String>) -> bool {
    let placement = service.node.get("deploy").and_then(|deploy| deploy.get("placement"));
    let constraints =
        placement.map(|placement| placement.items_at("constraints")).unwrap_or_default();
    let mut requirements =
        constraints.iter().filter_map(|constraint| parse_constraint(&constraint.as_text()?));
    requirements.all(|NodeSelectorRequirement { key, operator, values }| {
        let has_value =
            labels.get(&key).is_some_and(|value| values.unwrap_or_default().contains(value));
        has_value == (operator == "In")
    })
}

/// Keeps a pod off a machine until the service's other pod there has terminated.
pub(super) fn allow_one_pod_per_node(context: &Context<'_>, pod: &mut PodBuilder<'_>) {
    let term = PodAffinityTerm {
        label_selector: Some(pod.selector(context)),
        topology_key: HOSTNAME.to_owned(),
        ..PodAffinityTerm::default()
    };
    pod.spec.affinity.get_or_insert_default().pod_anti_affinity = Some(PodAntiAffinity {
        required_during_scheduling_ignored_during_execution: Some(vec![term]),
        ..PodAntiAffinity::default()
    });
}

fn build_label_requirement(key: &str, is_equal: bool, value: &str) -> NodeSelectorRequirement {
    let operator = if is_equal { "In" } else { "NotIn" };
    NodeSelectorRequirement {
        key: key.to_owned(),
        operator: operator.to_owned(),
        values: Some(vec![value.to_owned()]),
    }
}

fn normalize_architecture(name: &str) -> &str {
    match name {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

fn parse_constraint(constraint: &str) -> Option<NodeSelectorRequirement> {
    let is_equal = constraint.contains("==");
    let (key, value) = constraint.split_once(if is_equal { "==" } else { "!=" })?;
    Some(match (key.trim(), value.trim()) {
        ("node.hostname", name) => build_label_requirement(HOSTNAME, is_equal, name),
        ("node.role", "manager") => build_label_requirement(VOTER, is_equal, ""),
        ("node.role", "worker") => build_label_requirement(VOTER, !is_equal, ""),
        ("node.platform.os", name) => build_label_requirement(OPERATING_SYSTEM, is_equal, name),
        ("node.platform.arch", name) => {
            build_label_requirement(ARCHITECTURE, is_equal, normalize_architecture(name))
        }
        (key, value) => build_label_requirement(key.strip_prefix("node.labels.")?, is_equal, value),
    })
}

/// Sets the container's CPU and memory limits and requests. `deploy.resources` takes precedence over the service's own
/// keys.
fn set_resources(service: &Section<'_>, deploy: &Section<'_>, pod: &mut PodBuilder<'_>) {
    let mut limits = read_amounts(service, "cpus", "mem_limit");
    if let Some(quota) = service
        .parse("cpu_quota", "a number of microseconds", |text| text.parse::<i32>().ok())
        .filter(|quota| *quota > 0)
    {
        let period = service.count("cpu_period").filter(|period| *period > 0).unwrap_or(100_000);
        limits.insert(
            "cpu".to_owned(),
            Quantity(format!("{}m", (i64::from(quota) * 1000 / i64::from(period)).max(1))),
        );
    }
    // Marks the key as read, so that it is not reported as unknown if there is no quota.
    service.count("cpu_period");
    let mut requests: BTreeMap<_, _> =
        read_memory(service, "mem_reservation").into_iter().collect();
    if let Some(resources) = deploy.section("resources") {
        limits.extend(
            resources
                .section("limits")
                .iter()
                .flat_map(|limits| read_amounts(limits, "cpus", "memory")),
        );
        requests.extend(
            resources
                .section("reservations")
                .iter()
                .flat_map(|requests| read_amounts(requests, "cpus", "memory")),
        );
    }
    // Kubernetes would reserve the whole limit, which Docker does not.
    for resource in limits.keys() {
        requests.entry(resource.clone()).or_insert_with(|| Quantity("0".to_owned()));
    }
    if !requests.is_empty() {
        let limits = (!limits.is_empty()).then_some(limits);
        pod.container.resources =
            Some(ResourceRequirements { limits, requests: Some(requests), claims: None });
    }
}

/// Reads CPU and memory. Zero means unlimited.
fn read_amounts(
    section: &Section<'_>,
    cpu_key: &'static str,
    memory_key: &'static str,
) -> BTreeMap<String, Quantity> {
    let cpus = section.parse(cpu_key, "a number of CPUs", |text| {
        text.parse::<f64>().ok().filter(|cpus| cpus.is_finite() && *cpus >= 0.0)
    });
    let cpu = cpus
        .filter(|cpus| *cpus > 0.0)
        .map(|cpus| ("cpu".to_owned(), Quantity(format!("{}m", (cpus * 1000.0).round().max(1.0)))));
    cpu.into_iter().chain(read_memory(section, memory_key)).collect()
}

fn read_memory(section: &Section<'_>, key: &'static str) -> Option<(String, Quantity)> {
    section
        .bytes(key)
        .filter(|bytes| *bytes > 0)
        .map(|bytes| ("memory".to_owned(), to_quantity(bytes)))
}

pub(super) fn to_quantity(bytes: u64) -> Quantity {
    Quantity(Amount::from_bytes(bytes.try_into().unwrap_or(i64::MAX)).to_string())
}
