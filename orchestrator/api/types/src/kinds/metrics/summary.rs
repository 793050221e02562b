//! Node statistics in the format of the kubelet's `/stats/summary`. All other metrics formats are derived from it.
//!
//! Counters are cumulative since the start of the node, pod or container. During an upgrade, consecutive Podium
//! releases read each other's summaries, so fields may only be added.

#![allow(missing_docs, reason = "the fields are kubelet's, and carry their units")]

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Quantity;
use crate::object::at;
use crate::table::{Column, NAME, name, string, text};
use crate::time::print_time;

/// The level of detail to collect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StatsDetail {
    /// Cgroup statistics, and the last measured usage of volumes.
    Load,
    /// Also network and file system usage, which requires walking every file of every pod.
    All,
}

macro_rules! parts {
    ($($part:item)*) => {$(
        #[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
        #[serde(rename_all = "camelCase", default)]
        $part
    )*};
}

parts! {
    pub struct Summary {
        pub node: NodeStats,
        pub pods: Vec<PodStats>,
    }

    pub struct NodeStats {
        pub node_name: String,
        #[serde(flatten)]
        pub load: Load,
        pub network: Network,
        pub fs: Disk,
    }

    pub struct PodStats {
        pub pod_ref: PodReference,
        #[serde(flatten)]
        pub load: Load,
        pub network: Network,
        /// The running containers.
        pub containers: Vec<ContainerStats>,
        #[serde(rename = "ephemeral-storage")]
        pub ephemeral_storage: Disk,
        /// PVC-backed and driver-provided volumes.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub volume: Vec<VolumeStats>,
    }

    pub struct VolumeStats {
        /// The volume's name in the pod spec.
        pub name: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub pvc_ref: Option<ClaimReference>,
        #[serde(flatten)]
        pub disk: Disk,
        pub inodes: u64,
        pub inodes_used: u64,
        pub inodes_free: u64,
    }

    pub struct ClaimReference {
        pub name: String,
        pub namespace: String,
    }

    pub struct PodReference {
        pub name: String,
        pub namespace: String,
        pub uid: String,
    }

    pub struct ContainerStats {
        pub name: String,
        pub start_time: Timestamp,
        #[serde(flatten)]
        pub load: Load,
        /// Usage of the container's writable layer.
        pub rootfs: Disk,
        pub logs: Disk,
    }

    /// The statistics of one cgroup.
    pub struct Load {
        pub cpu: Cpu,
        pub memory: Memory,
        pub io: Io,
    }

    pub struct Cpu {
        pub time: Timestamp,
        pub usage_core_nano_seconds: u64,
        /// Average CPU usage in billionths of a core. `None` until the cgroup has run long enough to have an average.
        pub usage_nano_cores: Option<u64>,
        /// The window over which CPU usage is averaged. The kubelet does not report this field.
        pub window_milliseconds: u64,
        pub psi: Option<Pressure>,
    }

    pub struct Memory {
        pub time: Timestamp,
        pub usage_bytes: u64,
        /// Memory usage minus the inactive file cache.
        pub working_set_bytes: u64,
        pub rss_bytes: u64,
        pub page_faults: u64,
        pub major_page_faults: u64,
        pub psi: Option<Pressure>,
    }

    pub struct Io {
        pub time: Timestamp,
        pub psi: Option<Pressure>,
    }

    /// Pressure stall information (PSI): time in which some or all processes waited for a resource.
    pub struct Pressure {
        pub some: Stall,
        pub full: Stall,
    }

    /// Stall percentages over the last 10, 60 and 300 seconds, and the total in microseconds.
    pub struct Stall {
        pub avg10: f64,
        pub avg60: f64,
        pub avg300: f64,
        pub total: u64,
    }

    pub struct Network {
        /// The interface name.
        pub name: String,
        pub rx_bytes: u64,
        pub rx_errors: u64,
        pub tx_bytes: u64,
        pub tx_errors: u64,
    }

    /// Usage of a file system, with its available space and capacity.
    pub struct Disk {
        pub used_bytes: u64,
        pub available_bytes: u64,
        pub capacity_bytes: u64,
    }
}

impl Load {
    /// The usage in metrics API format.
    pub(super) fn usage(&self) -> Option<Value> {
        let nanos = self.cpu.usage_nano_cores?;
        let kibibytes = self.memory.working_set_bytes / 1024;
        Some(json!({"cpu": format!("{nanos}n"), "memory": format!("{kibibytes}Ki")}))
    }

    /// The common fields of a NodeMetrics or PodMetrics object.
    pub(super) fn head(&self, kind: &str, object: &Value) -> Value {
        let time = print_time(self.cpu.time);
        let mut metadata = json!({"creationTimestamp": time});
        for field in ["name", "namespace", "labels"] {
            if let Some(value) = at(object, &["metadata"]).get(field) {
                metadata[field] = value.clone();
            }
        }
        let window = self.cpu.window_milliseconds;
        json!({
            "apiVersion": "metrics.k8s.io/v1beta1", "kind": kind, "metadata": metadata,
            "timestamp": time, "window": format!("{}.{:03}s", window / 1000, window % 1000),
        })
    }
}

pub(super) fn columns() -> Vec<Column> {
    vec![
        NAME,
        string("CPU", "CPU usage."),
        string("Memory", "Memory working set."),
        string("Window", "Measurement window."),
    ]
}

/// The table row of a metrics object, summing the `usage` of its parts.
pub(super) fn cells(metrics: &Value, parts: &[Value]) -> Vec<Value> {
    let sum = |resource: &str, unit: fn(Quantity) -> i64| -> i64 {
        parts
            .iter()
            .filter_map(|part| crate::quantity::from_value(&part["usage"][resource]))
            .map(unit)
            .fold(0, i64::saturating_add)
    };
    vec![
        name(metrics),
        format!("{}m", sum("cpu", Quantity::milli_value)).into(),
        format!("{}Mi", sum("memory", Quantity::value) >> 20).into(),
        text(metrics, &["window"], ""),
    ]
}

/// The annotation of NodeMetrics and PodMetrics with the used and total bytes of STATE, under the name `state`, or of
/// each PVC.
pub const DISK_USAGE: &str = "podium.dev/disk-usage";

pub(super) fn annotate_disks<'a>(
    metrics: &mut Value,
    disks: impl IntoIterator<Item = (&'a str, &'a Disk)>,
) {
    let measured: std::collections::BTreeMap<_, _> =
        disks.into_iter().filter(|(_, disk)| disk.capacity_bytes > 0).collect();
    if !measured.is_empty() {
        crate::object::set_annotation(metrics, DISK_USAGE, Some(&json!(measured).to_string()));
    }
}

/// Reads [`DISK_USAGE`]. Returns `None` if it was not measured.
#[must_use]
pub fn read_disk(metrics: &Value, name: &str) -> Option<Disk> {
    let disks: Value =
        serde_json::from_str(crate::object::annotation(metrics, DISK_USAGE)?).ok()?;
    Disk::deserialize(disks.get(name)?).ok()
}

impl Disk {
    /// As `df` computes it: space that is reserved for the file system does not count.
    #[must_use]
    pub fn used_percent(&self) -> Option<u64> {
        self.used_bytes
            .saturating_mul(100)
            .checked_div(self.used_bytes.saturating_add(self.available_bytes))
    }
}
