//! Which nodes of a large cluster are asked about a few pods.
//!
//! To ask 10,000 nodes about ten pods costs more than all else that happens to those pods. Where nothing but room and company makes one
//! node better than another, the best of some hundreds is as good: those with the fewest pods, so that a new machine is never overlooked,
//! and others from all over the cluster, since names that follow each other stand in one rack. Nobody is refused by a sample: when it has
//! no place, all are asked.

use super::candidates::Candidates;
use crate::pod::Spec;

/// Up to so many nodes all are asked, and the best is the best.
const SMALL: usize = 1_000;
/// So many nodes that can take a pod are found at least, and [`EACH`] for each pod that is to come.
const FEWEST: usize = 128;
const EACH: usize = 4;
/// So many of those with the fewest pods are asked first.
const EMPTIEST: usize = 32;
/// A prime beyond any number of nodes: steps of it come to each node once.
const STRIDE: usize = 2_654_435_761;

/// How many nodes to find for so many pods; `None` if all are to be asked.
pub(super) fn size(candidates: &Candidates<'_>, pods: usize) -> Option<usize> {
    let (nodes, size) = (candidates.nodes.len(), pods.saturating_mul(EACH).max(FEWEST));
    (nodes > SMALL && size < nodes / 2).then_some(size)
}

/// All candidates, in the order in which they are asked; the first few come again later. It is another for each group of each pass.
pub(super) fn order<'c>(candidates: &'c Candidates<'_>) -> impl Iterator<Item = usize> + 'c {
    let (world, nodes) = (candidates.world, candidates.nodes.len());
    let emptiest = world.nodes().emptiest().take(EMPTIEST).filter_map(|id| candidates.place_of(id));
    let from = (world.revision() as usize).wrapping_mul(STRIDE) % nodes + candidates.asked();
    emptiest.chain((from..from + nodes).map(move |step| (step % nodes) * (STRIDE % nodes) % nodes))
}

/// In a large cluster, the one node that a pod asks for by its name, as those of DaemonSets do.
pub(super) fn only(candidates: &Candidates<'_>, spec: &Spec) -> Option<usize> {
    let affinity =
        spec.affinity.node_affinity.as_ref().filter(|_| candidates.nodes.len() > SMALL)?;
    let required = affinity.required_during_scheduling_ignored_during_execution.as_ref()?;
    let [term] = &required.node_selector_terms[..] else { return None };
    let mut fields = term.match_fields.iter().flatten();
    let field = fields.find(|it| it.key == "metadata.name" && it.operator == "In")?;
    let [name] = field.values.as_deref()? else { return None };
    candidates.find(name)
}
