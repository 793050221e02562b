//! What a node measures, in the form of kubelet's `/stats/summary`. All other forms of metrics are made of it.
//!
//! Counters count from the start of what they are about. Machines of neighbouring versions read each other's: fields are only added.

#![allow(missing_docs, reason = "the fields are kubelet's, and carry their units")]

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Quantity;
use crate::object::at;
use crate::table::{Column, NAME, name, string, text};
use crate::time::print_time;

/// How much is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StatsDetail {
    /// What control groups say.
    Load,
    /// Links and files too, for which every file of every pod is looked at.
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
        /// Those that run.
        pub containers: Vec<ContainerStats>,
        #[serde(rename = "ephemeral-storage")]
        pub ephemeral_storage: Disk,
        /// Those of claims and of drivers.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub volume: Vec<VolumeStats>,
    }

    pub struct VolumeStats {
        /// In the pod's spec.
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
        /// What it has written over its image.
        pub rootfs: Disk,
        pub logs: Disk,
    }

    /// What a control group says.
    pub struct Load {
        pub cpu: Cpu,
        pub memory: Memory,
        pub io: Io,
    }

    pub struct Cpu {
        pub time: Timestamp,
        pub usage_core_nano_seconds: u64,
        /// `None` while it is too young to have an average.
        pub usage_nano_cores: Option<u64>,
        /// Over how long that is the average. Kubelet does not say.
        pub window_milliseconds: u64,
        pub psi: Option<Pressure>,
    }

    pub struct Memory {
        pub time: Timestamp,
        pub usage_bytes: u64,
        /// Without the cache of files that have not been used lately.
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

    /// How long some, and all, of the processes have waited for a resource.
    pub struct Pressure {
        pub some: Stall,
        pub full: Stall,
    }

    /// Per cent of the last so many seconds, and microseconds in all.
    pub struct Stall {
        pub avg10: f64,
        pub avg60: f64,
        pub avg300: f64,
        pub total: u64,
    }

    pub struct Network {
        /// Of the link.
        pub name: String,
        pub rx_bytes: u64,
        pub rx_errors: u64,
        pub tx_bytes: u64,
        pub tx_errors: u64,
    }

    /// What something uses of a file system, and what that has.
    pub struct Disk {
        pub used_bytes: u64,
        pub available_bytes: u64,
        pub capacity_bytes: u64,
    }
}

impl Load {
    /// As metrics say it.
    pub(super) fn usage(&self) -> Option<Value> {
        let (nanos, kibibytes) = (self.cpu.usage_nano_cores?, self.memory.working_set_bytes / 1024);
        Some(json!({"cpu": format!("{nanos}n"), "memory": format!("{kibibytes}Ki")}))
    }

    /// What metrics of an object begin with.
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
        string("CPU", "The processors that it uses."),
        string("Memory", "Its working set."),
        string("Window", "Over how long it was measured."),
    ]
}

/// The row of metrics whose parts each have a `usage`.
pub(super) fn cells(metrics: &Value, parts: &[Value]) -> Vec<Value> {
    let sum = |resource: &str, unit: fn(Quantity) -> i64| -> i64 {
        parts
            .iter()
            .filter_map(|part| crate::quantity::of(&part["usage"][resource]))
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
