//! Cluster snapshot for `podium top`: Troubles, nodes and pods, with usage from `metrics.k8s.io`.
//!
//! Only the pod list is required. Other failures are reported beside the available data.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use clap::ValueEnum;
use podium_client::exit::ExitReason;
use podium_types::kinds::metrics::summary::read_disk;
use podium_types::quantity;
use podium_views::{NodeMetrics, PodMetrics};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cluster::objects::{NODES, Node, Pod, PodState, Resources, Trouble, WithJson};
use crate::connect::Api;
use crate::connect::api::{decode_all, escaped};

const METRICS: &str = "/apis/metrics.k8s.io/v1beta1";

/// The sort key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum SortOrder {
    Cpu,
    Memory,
    Restarts,
    Name,
}

/// The data of one `podium top` frame.
#[derive(Debug, Serialize)]
pub(super) struct ClusterSnapshot {
    pub(super) cluster: String,
    /// Trouble objects, most severe first.
    pub(super) troubles: Vec<WithJson<Trouble>>,
    pub(super) nodes: Vec<NodeRow>,
    pub(super) pods: Vec<PodRow>,
    /// Errors for the data that could not be read.
    pub(super) missing: Vec<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct NodeRow {
    pub(super) name: String,
    pub(super) ready: bool,
    pub(super) cordoned: bool,
    /// The number of listed pods on the node that have not terminated.
    pub(super) pods: usize,
    /// Resource usage; `None` without metrics.
    pub(super) usage: Option<ResourceUsage>,
    pub(super) allocatable: Option<ResourceUsage>,
    #[serde(rename = "diskPercent")]
    pub(super) disk_percent: Option<u64>,
}

#[derive(Debug, Serialize)]
pub(super) struct PodRow {
    #[serde(flatten)]
    pub(super) state: PodState,
    pub(super) node: String,
    pub(super) usage: Option<ResourceUsage>,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ResourceUsage {
    pub(super) cpu_millicores: i64,
    pub(super) memory_bytes: i64,
}

/// Raw API list results.
#[derive(Debug, Default)]
pub(super) struct Lists {
    pub(super) troubles: Vec<WithJson<Trouble>>,
    pub(super) nodes: Vec<Node>,
    pub(super) node_metrics: Vec<WithJson<NodeMetrics>>,
    pub(super) pods: Vec<Pod>,
    pub(super) pod_metrics: Vec<PodMetrics>,
}

impl ClusterSnapshot {
    /// Fetches a snapshot from the API.
    pub(super) fn read(api: &Api, namespace: Option<&str>) -> anyhow::Result<Self> {
        let scope =
            namespace.map(|name| format!("/namespaces/{}", escaped(name))).unwrap_or_default();
        let pods = match api.items_as(&format!("/api/v1{scope}/pods")) {
            Err(error) if namespace.is_none() && ExitReason::of(&error) == ExitReason::Denied => {
                return Self::read(api, Some(api.namespace()));
            }
            pods => pods?,
        };
        let mut missing = Vec::new();
        let troubles_path = format!("/apis/podium.dev/v1{scope}/troubles");
        let lists = Lists {
            troubles: list_optional(api, "problems", &troubles_path, &mut missing),
            nodes: decode_all(&list_optional(api, "the list of nodes", NODES, &mut missing))?,
            node_metrics: list_optional(
                api,
                "node metrics",
                &format!("{METRICS}/nodes"),
                &mut missing,
            ),
            pod_metrics: list_optional(
                api,
                "pod metrics",
                &format!("{METRICS}{scope}/pods"),
                &mut missing,
            ),
            pods,
        };
        Ok(Self { missing, ..Self::join(&api.context().name, lists) })
    }

    /// Joins nodes and pods with their metrics.
    pub(super) fn join(cluster: &str, lists: Lists) -> Self {
        let nodes = build_node_rows(&lists);
        let pods = build_pod_rows(&lists);
        Self {
            cluster: cluster.to_owned(),
            troubles: lists.troubles,
            nodes,
            pods,
            missing: Vec::new(),
        }
    }

    /// Sorts unhealthy rows first, then by descending value, then by name for a stable order.
    pub(super) fn sort(&mut self, order: SortOrder) {
        let sort_value = |usage: Option<ResourceUsage>, restarts: i64| {
            Reverse(match order {
                SortOrder::Cpu => usage.map(|usage| usage.cpu_millicores),
                SortOrder::Memory => usage.map(|usage| usage.memory_bytes),
                SortOrder::Restarts => Some(restarts),
                SortOrder::Name => None,
            })
        };
        self.nodes
            .sort_by_cached_key(|node| (node.ready, sort_value(node.usage, 0), node.name.clone()));
        self.pods.sort_by_cached_key(|pod| {
            (pod.is_healthy(), sort_value(pod.usage, pod.state.restarts), pod.name())
        });
    }
}

impl PodRow {
    /// Returns the namespace-qualified name.
    pub(super) fn name(&self) -> String {
        format!("{}/{}", self.state.namespace, self.state.name)
    }

    /// Returns whether the pod is ready or has succeeded.
    pub(super) fn is_healthy(&self) -> bool {
        let PodState { status, ready, containers, .. } = &self.state;
        ready == containers || status == "Succeeded" || status == "Terminating"
    }
}

impl ResourceUsage {
    fn parse(resources: &Resources) -> Option<Self> {
        Some(Self {
            cpu_millicores: quantity::from_value(&resources.cpu)?.milli_value(),
            memory_bytes: quantity::from_value(&resources.memory)?.value(),
        })
    }

    fn sum<'a>(usages: impl Iterator<Item = &'a Resources>) -> Option<Self> {
        usages.filter_map(Self::parse).reduce(|total, usage| Self {
            cpu_millicores: total.cpu_millicores.saturating_add(usage.cpu_millicores),
            memory_bytes: total.memory_bytes.saturating_add(usage.memory_bytes),
        })
    }
}

/// Lists objects that the snapshot can do without. A failure is added to `missing`.
fn list_optional<T: DeserializeOwned>(
    api: &Api,
    subject: &str,
    path: &str,
    missing: &mut Vec<String>,
) -> Vec<T> {
    api.items_as(path).unwrap_or_else(|error| {
        missing.push(match ExitReason::of(&error) {
            ExitReason::Denied => format!("{subject}: permission denied"),
            _ => format!("{subject}: {error:#}"),
        });
        Vec::new()
    })
}

fn build_node_rows(lists: &Lists) -> Vec<NodeRow> {
    let metrics_by_name: BTreeMap<&str, _> = lists
        .node_metrics
        .iter()
        .map(|metrics| (metrics.metadata.name.as_str(), metrics))
        .collect();
    let mut pod_counts = BTreeMap::<&str, usize>::new();
    for pod in lists.pods.iter().filter(|pod| !pod.has_terminated()) {
        *pod_counts.entry(&pod.spec.node_name).or_default() += 1;
    }
    let rows = lists.nodes.iter().map(|node| {
        let metrics = metrics_by_name.get(node.name());
        NodeRow {
            name: node.name().to_owned(),
            ready: node.is_ready(),
            cordoned: node.spec.unschedulable,
            pods: pod_counts.get(node.name()).copied().unwrap_or_default(),
            usage: metrics.and_then(|metrics| ResourceUsage::parse(&metrics.usage)),
            allocatable: ResourceUsage::parse(&node.status.allocatable),
            disk_percent: metrics
                .and_then(|metrics| read_disk(&metrics.json, "state")?.used_percent()),
        }
    });
    rows.collect()
}

fn build_pod_rows(lists: &Lists) -> Vec<PodRow> {
    let mut usage_by_pod = BTreeMap::new();
    for metrics in &lists.pod_metrics {
        let key = (metrics.metadata.namespace.as_str(), metrics.metadata.name.as_str());
        let usages = metrics.containers.iter().map(|container| &container.usage);
        usage_by_pod.insert(key, ResourceUsage::sum(usages));
    }
    let rows = lists.pods.iter().map(|pod| {
        let key = (pod.metadata.namespace.as_str(), pod.metadata.name.as_str());
        PodRow {
            state: pod.summarize(),
            node: pod.spec.node_name.clone(),
            usage: usage_by_pod.get(&key).copied().flatten(),
        }
    });
    rows.collect()
}
