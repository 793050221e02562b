//! Kubelet's `/metrics/resource`, in Prometheus' text format.

use podium_types::kinds::metrics::summary::{Load, PodStats, Summary};

/// A CPU or memory metric: its Prometheus type, and a function that returns its value.
type Family = (&'static str, fn(&Load) -> f64);

const FAMILIES: [Family; 2] = [
    ("counter", |load| load.cpu.usage_core_nano_seconds as f64 / 1e9),
    ("gauge", |load| load.memory.working_set_bytes as f64),
];

/// Renders the CPU and memory use of a node, its pods and their containers.
pub(in crate::http) fn resource(summary: &Summary) -> String {
    let mut pods = Vec::new();
    let mut containers = Vec::new();
    let mut lines = vec!["# TYPE container_start_time_seconds gauge".to_owned()];
    for PodStats { pod_ref, load, containers: pod_containers, .. } in &summary.pods {
        let pod = format!("namespace={:?},pod={:?}", pod_ref.namespace, pod_ref.name);
        pods.push((format!("{{{pod}}}"), load));
        for container in pod_containers {
            let labels = format!("{{container={:?},{pod}}}", container.name);
            lines.push(format!(
                "container_start_time_seconds{labels} {}",
                container.start_time.as_second()
            ));
            containers.push((labels, &container.load));
        }
    }
    let node = vec![(String::new(), &summary.node.load)];
    for (names, series) in [
        (["container_cpu_usage_seconds_total", "container_memory_working_set_bytes"], containers),
        (["node_cpu_usage_seconds_total", "node_memory_working_set_bytes"], node),
        (["pod_cpu_usage_seconds_total", "pod_memory_working_set_bytes"], pods),
    ] {
        for (name, (kind, value)) in names.into_iter().zip(FAMILIES) {
            lines.push(format!("# TYPE {name} {kind}"));
            for (labels, load) in &series {
                lines.push(format!(
                    "{name}{labels} {} {}",
                    value(load),
                    load.cpu.time.as_millisecond()
                ));
            }
        }
    }
    lines.join("\n") + "\n"
}
