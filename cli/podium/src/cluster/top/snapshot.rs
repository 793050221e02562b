//! One look at a cluster: its troubles, and its nodes and pods with what `metrics.k8s.io` says of them.
//!
//! Only the pods must be had. Whatever else is refused or missing is named, and the rest is shown.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use clap::ValueEnum;
use podium_client::conditions::is_ready;
use podium_client::exit::ExitReason;
use podium_types::quantity;
use serde::Serialize;
use serde_json::Value;

use crate::cluster::objects::{NODES, PodState, list, text};
use crate::connect::Api;
use crate::connect::api::escaped;

const METRICS: &str = "/apis/metrics.k8s.io/v1beta1";

/// What rows are sorted by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum SortOrder {
    Cpu,
    Memory,
    Restarts,
    Name,
}

/// All that is shown.
#[derive(Debug, Serialize)]
pub(super) struct ClusterSnapshot {
    pub(super) cluster: String,
    /// As the API has them, the worst first.
    pub(super) troubles: Vec<Value>,
    pub(super) nodes: Vec<Node>,
    pub(super) pods: Vec<Pod>,
    /// What could not be had, and why.
    pub(super) missing: Vec<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) ready: bool,
    pub(super) cordoned: bool,
    /// Of those that are shown, and have not ended.
    pub(super) pods: usize,
    /// `None`: it is not measured.
    pub(super) usage: Option<ResourceUsage>,
    pub(super) allocatable: Option<ResourceUsage>,
}

#[derive(Debug, Serialize)]
pub(super) struct Pod {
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

/// What the API has listed.
#[derive(Debug, Default)]
pub(super) struct Lists {
    pub(super) troubles: Vec<Value>,
    pub(super) nodes: Vec<Value>,
    pub(super) node_metrics: Vec<Value>,
    pub(super) pods: Vec<Value>,
    pub(super) pod_metrics: Vec<Value>,
}

impl ClusterSnapshot {
    /// Asks the cluster.
    pub(super) fn read(api: &Api, namespace: Option<&str>) -> anyhow::Result<Self> {
        let within = namespace.map(|it| format!("/namespaces/{}", escaped(it))).unwrap_or_default();
        let pods = match api.items(&format!("/api/v1{within}/pods")) {
            Err(error) if namespace.is_none() && ExitReason::of(&error) == ExitReason::Denied => {
                return Self::read(api, Some(api.namespace()));
            }
            pods => pods?,
        };
        let mut missing = Vec::new();
        let mut ask = |what: &str, path: &str| {
            api.items(path).unwrap_or_else(|error| {
                missing.push(match ExitReason::of(&error) {
                    ExitReason::Denied => format!("{what}: you may not see it"),
                    _ => format!("{what}: {error:#}"),
                });
                Vec::new()
            })
        };
        let lists = Lists {
            troubles: ask("what is wrong", &format!("/apis/podium.dev/v1{within}/troubles")),
            nodes: ask("the list of nodes", NODES),
            node_metrics: ask("what nodes use", &format!("{METRICS}/nodes")),
            pod_metrics: ask("what pods use", &format!("{METRICS}{within}/pods")),
            pods,
        };
        Ok(Self { missing, ..Self::of(&api.context().name, lists) })
    }

    /// Joins the lists.
    pub(super) fn of(cluster: &str, lists: Lists) -> Self {
        let of_pod =
            |it: &Value| ResourceUsage::sum(list(it, "/containers").iter().map(|it| &it["usage"]));
        let measured = lists.pod_metrics.iter().map(|it| (key(it), of_pod(it)));
        let measured = measured
            .chain(lists.node_metrics.iter().map(|it| (key(it), ResourceUsage::of(&it["usage"]))));
        let measured: BTreeMap<_, _> = measured.collect();
        let usage = |object: &Value| measured.get(&key(object)).copied().flatten();
        let mut running = BTreeMap::<&str, usize>::new();
        let has_ended = |pod: &Value| ["Succeeded", "Failed"].contains(&text(pod, "/status/phase"));
        for pod in lists.pods.iter().filter(|pod| !has_ended(pod)) {
            *running.entry(text(pod, "/spec/nodeName")).or_default() += 1;
        }
        let node = |node: &Value| Node {
            name: text(node, "/metadata/name").to_owned(),
            ready: is_ready(node),
            cordoned: node["spec"]["unschedulable"] == true,
            pods: running.get(text(node, "/metadata/name")).copied().unwrap_or_default(),
            usage: usage(node),
            allocatable: ResourceUsage::of(&node["status"]["allocatable"]),
        };
        let pod = |pod: &Value| Pod {
            state: PodState::of(pod),
            node: text(pod, "/spec/nodeName").to_owned(),
            usage: usage(pod),
        };
        let (nodes, pods) =
            (lists.nodes.iter().map(node).collect(), lists.pods.iter().map(pod).collect());
        Self {
            cluster: cluster.to_owned(),
            troubles: lists.troubles,
            nodes,
            pods,
            missing: Vec::new(),
        }
    }

    /// What is not well first; then the greatest; then by name, so that rows do not jump.
    pub(super) fn sort(&mut self, order: SortOrder) {
        let weight = |usage: Option<ResourceUsage>, restarts: i64| {
            Reverse(match order {
                SortOrder::Cpu => usage.map(|it| it.cpu_millicores),
                SortOrder::Memory => usage.map(|it| it.memory_bytes),
                SortOrder::Restarts => Some(restarts),
                SortOrder::Name => None,
            })
        };
        self.nodes.sort_by_cached_key(|it| (it.ready, weight(it.usage, 0), it.name.clone()));
        self.pods.sort_by_cached_key(|it| {
            (it.is_well(), weight(it.usage, it.state.restarts), it.name())
        });
    }
}

impl Pod {
    /// With its namespace.
    pub(super) fn name(&self) -> String {
        format!("{}/{}", self.state.namespace, self.state.name)
    }

    /// It serves, or has come to its end in order.
    pub(super) fn is_well(&self) -> bool {
        let PodState { status, ready, containers, .. } = &self.state;
        ready == containers || status == "Succeeded" || status == "Terminating"
    }
}

impl ResourceUsage {
    fn of(resources: &Value) -> Option<Self> {
        Some(Self {
            cpu_millicores: quantity::of(&resources["cpu"])?.milli_value(),
            memory_bytes: quantity::of(&resources["memory"])?.value(),
        })
    }

    fn sum<'a>(all: impl Iterator<Item = &'a Value>) -> Option<Self> {
        all.filter_map(Self::of).reduce(|one, other| Self {
            cpu_millicores: one.cpu_millicores.saturating_add(other.cpu_millicores),
            memory_bytes: one.memory_bytes.saturating_add(other.memory_bytes),
        })
    }
}

/// Nodes have no namespace, so no pod is taken for one.
fn key(object: &Value) -> (String, String) {
    (text(object, "/metadata/namespace").to_owned(), text(object, "/metadata/name").to_owned())
}
