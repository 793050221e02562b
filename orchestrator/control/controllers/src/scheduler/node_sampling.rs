//! Node sampling in large clusters (comparable to kube-scheduler's `percentageOfNodesToScore`).
//!
//! Scanning 10,000 nodes to place ten pods costs more than all other work for those pods. If nodes differ only in free
//! capacity and in the pods that they run, the best of a few hundred is good enough. The sample contains the emptiest
//! nodes, so that a new node is never missed. It also contains nodes from across the sorted list of names, because
//! nodes with consecutive names tend to share a rack. If no node in the sample fits, all nodes are scanned.

use super::candidates::Candidates;
use crate::pod::Spec;

/// Clusters of up to this many nodes are always scanned in full, without sampling.
const SMALL: usize = 1_000;
/// The minimum number of feasible nodes in a sample. A sample also has at least [`EACH`] nodes per pending pod.
const MIN_SAMPLE: usize = 128;
const EACH: usize = 4;
/// The number of emptiest nodes that are checked first.
const EMPTIEST: usize = 32;
/// A prime larger than any node count, so that stepping by it visits each node once.
const STRIDE: usize = 2_654_435_761;

/// The sample size for this many pods; `None` for a full scan.
pub(super) fn size(candidates: &Candidates<'_>, pods: usize) -> Option<usize> {
    let nodes = candidates.nodes.len();
    let size = pods.saturating_mul(EACH).max(MIN_SAMPLE);
    (nodes > SMALL && size < nodes / 2).then_some(size)
}

/// All candidate nodes in sampling order, which varies by pod group and cycle. The emptiest nodes come first, and
/// appear again later.
pub(super) fn order<'c>(candidates: &'c Candidates<'_>) -> impl Iterator<Item = usize> + 'c {
    let cache = candidates.cache;
    let nodes = candidates.nodes.len();
    let emptiest =
        cache.nodes().least_loaded().take(EMPTIEST).filter_map(|id| candidates.index_of(id));
    let from = (cache.revision() as usize).wrapping_mul(STRIDE) % nodes + candidates.examined();
    emptiest.chain((from..from + nodes).map(move |step| (step % nodes) * (STRIDE % nodes) % nodes))
}

/// In a large cluster, the single node that a pod selects by name, as DaemonSet pods do.
pub(super) fn pinned_node(candidates: &Candidates<'_>, spec: &Spec) -> Option<usize> {
    if candidates.nodes.len() <= SMALL {
        return None;
    }
    let affinity = spec.affinity.node_affinity.as_ref()?;
    let required = affinity.required_during_scheduling_ignored_during_execution.as_ref()?;
    let [term] = &required.node_selector_terms[..] else { return None };
    let mut fields = term.match_fields.iter().flatten();
    let field = fields.find(|field| field.key == "metadata.name" && field.operator == "In")?;
    let [name] = field.values.as_deref()? else { return None };
    candidates.find(name)
}
