//! Kubelet's `/metrics/resource`, in Prometheus' text format.

use podium_types::kinds::metrics::summary::{Load, PodStats, Summary};

/// Name, type, and where the value is.
type Family = (&'static str, &'static str, fn(&Load) -> f64);

const FAMILIES: [Family; 2] = [
    ("cpu_usage_seconds_total", "counter", |it| it.cpu.usage_core_nano_seconds as f64 / 1e9),
    ("memory_working_set_bytes", "gauge", |it| it.memory.working_set_bytes as f64),
];

pub(in crate::http) fn resource(summary: &Summary) -> String {
    let (mut pods, mut containers) = (Vec::new(), Vec::new());
    let mut lines = vec!["# TYPE container_start_time_seconds gauge".to_owned()];
    for PodStats { pod_ref, load, containers: own, .. } in &summary.pods {
        let pod = format!("namespace={:?},pod={:?}", pod_ref.namespace, pod_ref.name);
        pods.push((format!("{{{pod}}}"), load));
        for container in own {
            let labels = format!("{{container={:?},{pod}}}", container.name);
            lines.push(format!(
                "container_start_time_seconds{labels} {}",
                container.start_time.as_second()
            ));
            containers.push((labels, &container.load));
        }
    }
    let node = vec![(String::new(), &summary.node.load)];
    for (level, all) in [("container", containers), ("node", node), ("pod", pods)] {
        for (name, kind, value) in FAMILIES {
            lines.push(format!("# TYPE {level}_{name} {kind}"));
            for (labels, load) in &all {
                lines.push(format!(
                    "{level}_{name}{labels} {} {}",
                    value(load),
                    load.cpu.time.as_millisecond()
                ));
            }
        }
    }
    lines.join("\n") + "\n"
}
