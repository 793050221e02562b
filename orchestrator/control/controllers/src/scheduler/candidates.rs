//! The nodes of one pass, with what it has placed on them.
//!
//! They stand in the order of their names, so that of two equally good ones the same is chosen wherever this is decided. The world's books
//! are read where they are; only those of nodes that get a pod are copied.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;

use podium_pod_lifecycle::resources::{PodRequests, Usage};

use super::fair_share::FairShares;
use super::volume_binding::AssumedBindings;
use crate::cache::{Cache, NodeId, NodeInfo, PodCounts};
use crate::planted_bugs::{self, Bug};
use crate::pod::{Pod, PodClass};

/// One node.
#[derive(Clone)]
pub(super) struct Candidate<'a> {
    pub(super) book: &'a NodeInfo,
    /// What is taken, once this pass has taken some.
    usage: Option<Box<Usage>>,
}

impl Candidate<'_> {
    /// What is taken of it, by this pass too.
    pub(super) fn usage(&self) -> &Usage {
        self.usage.as_deref().unwrap_or(&self.book.usage)
    }

    pub(super) fn usage_mut(&mut self) -> &mut Usage {
        self.usage.get_or_insert_with(|| Box::new(self.book.usage.clone()))
    }

    /// Whether a pod that needs this fits beside what is there.
    pub(super) fn fits(&self, needs: &PodRequests) -> bool {
        let (usage, offered) = (self.usage(), &self.book.allocatable);
        let pods = i64::try_from(usage.pods).unwrap_or(i64::MAX);
        pods < offered.pods()
            && offered.fits(&usage.requests, &needs.requests)
            && !self.port_taken(needs)
    }

    /// Whether a port of the node that it needs is another pod's.
    pub(super) fn port_taken(&self, needs: &PodRequests) -> bool {
        let taken = &self.usage().host_ports;
        needs.host_ports.iter().any(|port| taken.keys().any(|taken| taken.conflicts(port)))
    }
}

/// All of them.
pub(super) struct Candidates<'a> {
    pub(super) world: &'a Cache,
    pub(super) nodes: Vec<Candidate<'a>>,
    /// Where each node of the world's books stands in `nodes`.
    places: Vec<Option<u32>>,
    /// How many pods of each likeness this pass has placed, by the places of their nodes.
    placed: BTreeMap<Arc<PodClass>, BTreeMap<usize, usize>>,
    /// The same pods one by one, each with the place of its node.
    pub(super) arrivals: Vec<(&'a Pod, usize)>,
    pub(super) shares: FairShares<'a>,
    pub(super) promises: AssumedBindings<'a>,
    /// How many nodes and pods have been looked at: the work of the pass.
    asked: Cell<usize>,
}

impl<'a> Candidates<'a> {
    pub(super) fn new(world: &'a Cache) -> Self {
        let mut nodes = Vec::with_capacity(world.nodes().len());
        let mut places = vec![None; world.nodes().len()];
        let forgets = planted_bugs::active(Bug::ForgetTerminatingPods);
        for (id, book) in world.nodes().all() {
            places[id.index()] = u32::try_from(nodes.len()).ok();
            let mut candidate = Candidate { book, usage: None };
            if forgets {
                let going = book.pods().filter(|pod| pod.terminating() && !pod.finished());
                going.for_each(|pod| candidate.usage_mut().release(&pod.spec.needs));
            }
            nodes.push(candidate);
        }
        Self {
            world,
            nodes,
            places,
            placed: BTreeMap::new(),
            arrivals: Vec::new(),
            shares: FairShares::new(world),
            promises: AssumedBindings::default(),
            asked: Cell::new(0),
        }
    }

    /// Enters a placement.
    pub(super) fn place(&mut self, pod: &'a Pod, node: usize) {
        self.nodes[node].usage_mut().take(&pod.spec.needs);
        self.shares.give(pod);
        self.promises.enter(self.world, pod, node);
        self.arrivals.push((pod, node));
        let placed = self.placed.entry(Arc::clone(&pod.likeness)).or_default();
        *placed.entry(node).or_default() += 1;
    }

    /// The place of a node.
    pub(super) fn find(&self, name: &str) -> Option<usize> {
        self.place_of(self.world.nodes().id(name)?)
    }

    /// The same by its book.
    pub(super) fn place_of(&self, id: NodeId) -> Option<usize> {
        self.places[id.index()].map(|place| place as usize)
    }

    /// So many more have been looked at.
    pub(super) fn count(&self, asked: usize) {
        self.asked.set(self.asked.get() + asked);
    }

    /// How many have been.
    pub(super) fn asked(&self) -> usize {
        self.asked.get()
    }

    /// Where the pods of these tallies are, and how many in each place.
    pub(super) fn whereabouts<'t>(
        &self,
        tallies: impl Iterator<Item = &'t PodCounts>,
    ) -> impl Iterator<Item = (usize, usize)> {
        let nodes = tallies.flat_map(PodCounts::nodes);
        nodes.filter_map(|(id, pods)| Some((self.place_of(id)?, pods)))
    }

    /// The same for the pods that this pass has placed.
    pub(super) fn placed(
        &self,
        like: impl Fn(&PodClass) -> bool,
    ) -> impl Iterator<Item = (usize, usize)> {
        let placed = self.placed.iter().filter(move |(likeness, _)| like(likeness));
        placed.flat_map(|(_, nodes)| nodes.iter().map(|(node, pods)| (*node, *pods)))
    }
}
