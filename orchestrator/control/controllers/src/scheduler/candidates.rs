//! Node snapshot for one scheduling cycle, including that cycle's placements.
//!
//! Nodes are sorted by name, so ties break deterministically. Their accounting is borrowed from the cache, and copied
//! only for nodes that receive a pod.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;

use podium_pod_lifecycle::resources::{PodRequests, Usage};

use super::devices::AssumedClaims;
use super::fair_share::FairShares;
use super::volume_binding::AssumedBindings;
use crate::cache::{Cache, NodeId, NodeInfo, PodCounts};
use crate::planted_bugs::{self, Bug};
use crate::pod::{Pod, PodClass};

/// A node that the scheduling cycle may place pods on.
#[derive(Clone)]
pub(super) struct Candidate<'a> {
    pub(super) node_info: &'a NodeInfo,
    /// The node's resource usage, if this cycle has changed it; `None` while the cached usage applies.
    usage: Option<Box<Usage>>,
}

impl Candidate<'_> {
    /// The node's usage, including this cycle's placements.
    pub(super) fn usage(&self) -> &Usage {
        self.usage.as_deref().unwrap_or(&self.node_info.usage)
    }

    pub(super) fn usage_mut(&mut self) -> &mut Usage {
        self.usage.get_or_insert_with(|| Box::new(self.node_info.usage.clone()))
    }

    /// Whether a pod with these requirements fits on the node.
    pub(super) fn fits(&self, needs: &PodRequests) -> bool {
        let usage = self.usage();
        let allocatable = &self.node_info.allocatable;
        let pods = i64::try_from(usage.pods).unwrap_or(i64::MAX);
        pods < allocatable.pods()
            && allocatable.fits(&usage.requests, &needs.requests)
            && !self.port_taken(needs)
    }

    /// Whether a requested host port is already in use.
    pub(super) fn port_taken(&self, needs: &PodRequests) -> bool {
        let taken = &self.usage().host_ports;
        needs.host_ports.iter().any(|port| taken.keys().any(|taken| taken.conflicts(port)))
    }
}

/// All candidate nodes of a scheduling cycle.
pub(super) struct Candidates<'a> {
    pub(super) cache: &'a Cache,
    pub(super) nodes: Vec<Candidate<'a>>,
    /// Maps each cached node ID to its index in `nodes`.
    indexes: Vec<Option<u32>>,
    /// The number of pods placed in this cycle, by pod group and node index.
    placed: BTreeMap<Arc<PodClass>, BTreeMap<usize, usize>>,
    /// Each pod placed in this cycle, with its node index.
    pub(super) placements: Vec<(&'a Pod, usize)>,
    pub(super) shares: FairShares<'a>,
    pub(super) bindings: AssumedBindings<'a>,
    pub(super) devices: AssumedClaims<'a>,
    /// The number of nodes and pods examined, as a measure of the cycle's work.
    examined: Cell<usize>,
}

impl<'a> Candidates<'a> {
    /// Takes a snapshot of the cached nodes, sorted by name, with no placements yet.
    pub(super) fn new(cache: &'a Cache) -> Self {
        let mut nodes = Vec::with_capacity(cache.nodes().len());
        let mut indexes = vec![None; cache.nodes().len()];
        let ignores_terminating = planted_bugs::active(Bug::ForgetTerminatingPods);
        for (id, node_info) in cache.nodes().all() {
            indexes[id.index()] = u32::try_from(nodes.len()).ok();
            let mut candidate = Candidate { node_info, usage: None };
            if ignores_terminating {
                let terminating =
                    node_info.pods().filter(|pod| pod.terminating() && !pod.finished());
                terminating.for_each(|pod| candidate.usage_mut().release(&pod.spec.resources));
            }
            nodes.push(candidate);
        }
        Self {
            cache,
            nodes,
            indexes,
            placed: BTreeMap::new(),
            placements: Vec::new(),
            shares: FairShares::new(cache),
            bindings: AssumedBindings::default(),
            devices: AssumedClaims::default(),
            examined: Cell::new(0),
        }
    }

    /// Records a placement.
    pub(super) fn record_placement(&mut self, pod: &'a Pod, node: usize) {
        self.nodes[node].usage_mut().take(&pod.spec.resources);
        self.shares.add_pod(pod);
        self.bindings.record_placement(self.cache, pod, node);
        self.placements.push((pod, node));
        let placed = self.placed.entry(Arc::clone(&pod.pod_class)).or_default();
        *placed.entry(node).or_default() += 1;
    }

    /// The index of the node with this name.
    pub(super) fn find(&self, name: &str) -> Option<usize> {
        self.index_of(self.cache.nodes().id(name)?)
    }

    /// The index of the node with this ID.
    pub(super) fn index_of(&self, id: NodeId) -> Option<usize> {
        self.indexes[id.index()].map(|index| index as usize)
    }

    /// Adds to the number of nodes and pods examined in this cycle.
    pub(super) fn add_examined(&self, examined: usize) {
        self.examined.set(self.examined.get() + examined);
    }

    /// The number of nodes and pods examined so far.
    pub(super) fn examined(&self) -> usize {
        self.examined.get()
    }

    /// Yields `(node index, pod count)` for these pod groups.
    pub(super) fn pod_locations<'t>(
        &self,
        pod_groups: impl Iterator<Item = &'t PodCounts>,
    ) -> impl Iterator<Item = (usize, usize)> {
        let nodes = pod_groups.flat_map(PodCounts::nodes);
        nodes.filter_map(|(id, pods)| Some((self.index_of(id)?, pods)))
    }

    /// Yields `(node index, pod count)` for matching pods placed in this cycle.
    pub(super) fn placed_pods(
        &self,
        is_selected: impl Fn(&PodClass) -> bool,
    ) -> impl Iterator<Item = (usize, usize)> {
        let placed = self.placed.iter().filter(move |(pod_class, _)| is_selected(pod_class));
        placed.flat_map(|(_, nodes)| nodes.iter().map(|(node, pods)| (*node, *pods)))
    }
}
