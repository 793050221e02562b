//! Pod and container metrics under cAdvisor's names, read from cgroup v2 (the kernel's `admin-guide/cgroup-v2`). All
//! calls block.
//!
//! As in the kubelet, a pod's own cgroup has no `container` or `image` label, and its network interfaces are reported
//! under the container `POD`.

use std::collections::BTreeMap;
use std::fs::read_to_string;
use std::path::{Path, PathBuf};

use crate::Exposition;
use crate::machine::{find_value, links, parse_numbers};

/// The cgroup of a pod or a running container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cgroup {
    /// The cgroup directory.
    pub path: PathBuf,
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's name.
    pub pod: String,
    /// The container's name. Empty for a pod's cgroup.
    pub container: String,
    /// The container's image. Empty for a pod's cgroup.
    pub image: String,
    /// For a pod with its own network namespace: the `/proc` directory of one of its processes.
    pub process: Option<PathBuf>,
}

/// The contents of one cgroup's files.
struct Files(BTreeMap<&'static str, String>);

const FILES: [&str; 8] = [
    "cpu.max",
    "cpu.stat",
    "io.stat",
    "memory.current",
    "memory.events",
    "memory.max",
    "memory.stat",
    "pids.current",
];

/// A container metric: its name without the prefix `container_`, a function that reads its value, and its help text.
/// Counter names end with `_total`.
type MetricFamily = (&'static str, fn(&Files) -> Option<f64>, &'static str);

#[rustfmt::skip]
const FAMILIES: [MetricFamily; 17] = [
    ("cpu_usage_seconds_total", |files| Some(files.value_of("cpu.stat", "usage_usec")? / 1e6), "Cumulative CPU time in seconds."),
    ("cpu_cfs_periods_total", |files| files.value_of("cpu.stat", "nr_periods"), "Elapsed CPU limit enforcement periods."),
    ("cpu_cfs_throttled_periods_total", |files| files.value_of("cpu.stat", "nr_throttled"), "Periods in which the container was throttled."),
    ("cpu_cfs_throttled_seconds_total", |files| Some(files.value_of("cpu.stat", "throttled_usec")? / 1e6), "Total time throttled, in seconds."),
    ("spec_cpu_quota", |files| files.first_number("cpu.max"), "CPU quota per period, in microseconds."),
    ("spec_cpu_period", |files| parse_numbers(files.0.get("cpu.max")?.split_once(' ')?.1).next(), "CPU period in microseconds."),
    ("memory_usage_bytes", |files| files.first_number("memory.current"), "Memory usage in bytes, including all caches."),
    ("memory_working_set_bytes", Files::working_set, "Memory usage in bytes, excluding inactive page cache."),
    ("memory_rss", |files| files.value_of("memory.stat", "anon"), "Anonymous memory in bytes."),
    ("memory_cache", |files| files.value_of("memory.stat", "file"), "Page cache memory in bytes."),
    ("spec_memory_limit_bytes", |files| Some(files.first_number("memory.max").unwrap_or_default()), "Memory limit in bytes; 0 if unlimited."),
    ("oom_events_total", |files| files.value_of("memory.events", "oom_kill"), "Processes killed by the OOM killer."),
    ("threads", |files| files.first_number("pids.current"), "Number of processes and threads."),
    ("fs_reads_total", |files| files.sum_over_disks("rios="), "Read operations on all disks."),
    ("fs_reads_bytes_total", |files| files.sum_over_disks("rbytes="), "Bytes read from all disks."),
    ("fs_writes_total", |files| files.sum_over_disks("wios="), "Write operations on all disks."),
    ("fs_writes_bytes_total", |files| files.sum_over_disks("wbytes="), "Bytes written to all disks."),
];

/// The suffixes of the `container_network_receive_` and `container_network_transmit_` metrics, in the column order of
/// `net/dev`.
const INTERFACE_COLUMNS: [&str; 4] = ["bytes", "packets", "errors", "packets_dropped"];

/// Writes `container_*` for the cgroups that still exist. `root` is the cgroup2 mount point.
pub fn write(exposition: &mut Exposition, root: &Path, groups: &[Cgroup]) {
    // Returns a cgroup's `id` label, and its value for each metric of `FAMILIES`.
    let read = |group: &Cgroup| {
        let files = Files::read(&group.path)?;
        let id = Path::new("/").join(group.path.strip_prefix(root).ok()?);
        Some((id.display().to_string(), FAMILIES.map(|(_, value, _)| value(&files))))
    };
    let samples: Vec<_> = groups.iter().filter_map(|group| Some((group, read(group)?))).collect();
    for (index, (name, _, help)) in FAMILIES.into_iter().enumerate() {
        let name = format!("container_{name}");
        let exposition = if name.ends_with("_total") {
            exposition.counter(&name, help)
        } else {
            exposition.gauge(&name, help)
        };
        for (Cgroup { namespace, pod, container, image, .. }, (id, values)) in &samples {
            let names = ["container", "id", "image", "namespace", "pod"];
            let texts = [container, id, image, namespace, pod].map(String::as_str);
            let labels: Vec<_> = names.into_iter().zip(texts).collect();
            if let Some(value) = values[index] {
                exposition.value(&labels, value);
            }
        }
    }
    write_network(exposition, groups);
}

/// Writes `container_network_*` from the `net/dev` of each pod that has its own network namespace. Its receive
/// statistics start at column 0, and its transmit statistics at column 8.
fn write_network(exposition: &mut Exposition, groups: &[Cgroup]) {
    let mut interfaces = Vec::new();
    for group in groups {
        let text =
            group.process.as_ref().and_then(|process| read_to_string(process.join("net/dev")).ok());
        let text = text.unwrap_or_default();
        // Limit the count: a pod that may create interfaces can create any number of them.
        let pod_links = links(&text).into_iter().filter(|(name, _)| *name != "lo").take(8);
        interfaces.extend(pod_links.map(|(name, columns)| (group, name.to_owned(), columns)));
    }
    for (direction, first_column) in [("receive", 0), ("transmit", 8)] {
        for (column, statistic) in (first_column..).zip(INTERFACE_COLUMNS) {
            exposition.counter(
                &format!("container_network_{direction}_{statistic}_total"),
                "Pod network interface statistic.",
            );
            for (group, link, columns) in &interfaces {
                let labels = [
                    ("container", "POD"),
                    ("interface", link.as_str()),
                    ("namespace", group.namespace.as_str()),
                    ("pod", group.pod.as_str()),
                ];
                if let Some(value) = columns.get(column) {
                    exposition.value(&labels, *value);
                }
            }
        }
    }
}

impl Files {
    /// Reads a cgroup's files. Returns `None` if the cgroup no longer exists.
    fn read(group: &Path) -> Option<Self> {
        let read = |file| Some((file, read_to_string(group.join(file)).ok()?));
        let files: BTreeMap<_, _> = FILES.into_iter().filter_map(read).collect();
        files.contains_key("cpu.stat").then_some(Self(files))
    }

    fn first_number(&self, file: &str) -> Option<f64> {
        parse_numbers(self.0.get(file)?).next()
    }

    fn value_of(&self, file: &str, key: &str) -> Option<f64> {
        find_value(self.0.get(file)?, key)
    }

    fn working_set(&self) -> Option<f64> {
        Some(
            (self.first_number("memory.current")?
                - self.value_of("memory.stat", "inactive_file")?)
            .max(0.0),
        )
    }

    fn sum_over_disks(&self, field: &str) -> Option<f64> {
        let words = self.0.get("io.stat")?.split_whitespace();
        let values = words.filter_map(|word| word.strip_prefix(field)?.parse::<u64>().ok());
        Some(values.sum::<u64>() as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_metrics_have_pod_labels_and_skip_removed_cgroups() {
        let root = tempfile::tempdir().expect("a folder");
        let path = root.path().join("p/c");
        std::fs::create_dir_all(path.join("net")).expect("a folder");
        for (file, text) in [
            ("cpu.stat", "usage_usec 1500000\nnr_throttled 3\n"),
            ("cpu.max", "max 100000\n"),
            ("memory.current", "170\n"),
            ("memory.stat", "anon_thp 1\nanon 100\ninactive_file 30\n"),
            ("io.stat", "8:0 rbytes=5 wbytes=1\n8:16 rbytes=6 wbytes=1\n"),
            ("net/dev", "lo: 9 9 9 9 0 0 0 0 9 9 9 9\neth0: 1 2 3 4 0 0 0 0 5 6 7 8\n"),
        ] {
            std::fs::write(path.join(file), text).expect("a file");
        }
        let [namespace, pod, container, image] = ["n", "p", "c", "i"].map(str::to_owned);
        let group = Cgroup { process: Some(path.clone()), path, namespace, pod, container, image };
        let gone = Cgroup { path: root.path().join("gone"), ..Cgroup::default() };
        let mut exposition = Exposition::default();
        write(&mut exposition, root.path(), &[group, gone]);
        let text = exposition.into_text();
        let own = "{container=\"c\",id=\"/p/c\",image=\"i\",namespace=\"n\",pod=\"p\"}";
        for line in [
            format!("container_cpu_usage_seconds_total{own} 1.5"),
            format!("container_cpu_cfs_throttled_periods_total{own} 3"),
            format!("container_memory_working_set_bytes{own} 140"),
            format!("container_memory_rss{own} 100"),
            format!("container_fs_reads_bytes_total{own} 11"),
            "container_network_transmit_bytes_total{container=\"POD\",interface=\"eth0\",namespace=\"n\",pod=\"p\"} 5".to_owned(),
        ] {
            assert!(text.lines().any(|it| it == line), "{line}:\n{text}");
        }
        for left_out in ["gone", "container_spec_cpu_quota{", "\"lo\""] {
            assert!(!text.contains(left_out), "{left_out}:\n{text}");
        }
    }
}
