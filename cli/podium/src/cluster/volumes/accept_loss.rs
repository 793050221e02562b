//! `podium volume accept-loss`: recovers a volume from a stale replica after all in-sync replicas are lost, or chooses
//! a replica after a rollback of the cluster.
//!
//! It first shows each replica's age, and changes nothing until one is chosen.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use podium_client::exit::ExitReason;
use podium_types::k8s::jiff::Timestamp;
use podium_types::kinds::podium::replicated_volume::health::{ReplicaHealth, VolumeHealth};
use podium_types::kinds::podium::replicated_volume::{AcceptedLoss, CopyOrder, ReplicatedVolume};
use serde_json::json;

use super::target::format_claim_path;
use super::{State, VOLUMES};
use crate::cluster::objects::Claim;
use crate::confirm::Confirmation;
use crate::connect::ClusterArgs;
use crate::{output, progress};

/// Timeout for promotion, which takes a second, or longer under emulation.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(120);
/// Poll interval.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Options of `podium volume accept-loss`.
#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Name of the PersistentVolumeClaim or its volume.
    claim: String,
    /// Namespace of the claim. Defaults to the context's.
    #[arg(long, short)]
    namespace: Option<String>,
    /// Machine whose replica to keep. If omitted, only the age of each replica is shown.
    #[arg(long, value_name = "MACHINE")]
    keep: Option<String>,
    /// Accept a partly resynchronized replica. Its file system may be corrupt.
    #[arg(long = "allow-inconsistent", alias = "even-mixed", requires = "keep")]
    even_mixed: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// The reason why no replica was chosen.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Refusal {
    /// The volume was suspended after a rollback, with this description, and `--keep` is missing.
    #[error("{0}")]
    Suspended(String),
    #[error("the volume is not closed (unavailable), so there is no loss to accept")]
    NotClosed,
    #[error(
        "recovering from a stale replica permanently discards all newer writes, even if the machine that has them \
         returns. Choose the replica with --keep MACHINE"
    )]
    NoChoice,
    #[error("{0} has no replica")]
    NoReplica(String),
    #[error("{0} is not Ready")]
    NotReady(String),
    #[error("the replica on {0} has no usable data")]
    NoData(String),
    #[error(
        "{0} is not known to have a complete replica; pass --allow-inconsistent to use it anyway"
    )]
    Incomplete(String),
    #[error(
        "the replica on {0} was resynchronizing and may be inconsistent; pass --allow-inconsistent to use it anyway"
    )]
    Resynchronizing(String),
}

/// Checks the chosen replica, warns of the loss, records the choice in the volume, and waits for the promotion.
pub(super) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let api = options.cluster.api(dir)?;
    let state = State::read(&api)?;
    let name = &options.claim;
    let namespace = options.namespace.as_deref().unwrap_or(api.namespace());
    // A retained volume still names its old PVC, and a new PVC may have reused that name.
    let claim = api.read_as::<Claim>(&format_claim_path(namespace, name)).unwrap_or_default();
    let handle = claim.spec.volume_name.as_deref().unwrap_or(name);
    let volume =
        state.volumes.iter().find(|volume| volume.metadata.name.as_deref() == Some(handle));
    let volume = volume.ok_or_else(|| {
        ExitReason::NotFound.because(format!(
            "{name} is neither a replicated volume nor a PVC bound to one in {namespace}"
        ))
    })?;
    let description = state.describe_volume(volume).format(Timestamp::now());
    let loss =
        choose(&state, volume, options.keep.as_deref(), options.even_mixed).map_err(|refusal| {
            ExitReason::Trouble.because(format!("{refusal}. Nothing was changed.\n\n{description}"))
        })?;
    progress::note(description);
    options.confirmation.warn(&[format!(
        "all writes to {} that this replica lacks will be lost",
        volume.spec.claim
    )])?;
    let path = format!("{VOLUMES}/{handle}");
    let precondition = json!({"resourceVersion": volume.metadata.resource_version});
    let machine = options.keep.as_deref().unwrap_or_default();
    let spec = if volume.spec.is_member(loss.copy) {
        json!({"acceptedLoss": loss})
    } else {
        let mut copies = volume.spec.copies.clone();
        copies.retain(|copy| copy.node_name != machine);
        copies.push(CopyOrder {
            id: loss.copy,
            node_name: machine.to_owned(),
            ..CopyOrder::default()
        });
        json!({"acceptedLoss": loss, "copies": copies, "lastCopy": loss.copy})
    };
    api.send("PATCH", &path, &json!({"metadata": precondition, "spec": spec}))?;
    let poll_in_sync = || -> anyhow::Result<Option<()>> {
        let current: ReplicatedVolume = serde_json::from_value(api.read(&path)?)?;
        Ok(current.is_in_sync(loss.copy).then_some(()))
    };
    progress::during(&format!("promoting the replica on {machine}"), || {
        progress::until(PROMOTION_TIMEOUT, POLL_INTERVAL, poll_in_sync)
    })?
    .ok_or_else(|| {
        ExitReason::Late.because(format!("timed out promoting the replica on {machine}"))
    })?;
    let summary = format!("{} now uses the replica on {machine}.", volume.spec.claim);
    output::print_result(&json!({"volume": handle, "kept": machine}), summary)
}

/// Chooses a replica of a volume that a rollback has suspended. One that the rolled-back store does not list gets a new
/// ID.
fn choose_after_rollback(
    state: &State,
    volume: &ReplicatedVolume,
    node: &str,
    allows_inconsistent: bool,
) -> Result<AcceptedLoss, Refusal> {
    if !state.ready.contains(node) {
        return Err(Refusal::NotReady(node.to_owned()));
    }
    let member = volume.spec.members().find(|copy| copy.node_name == node).map(|copy| copy.id);
    let mut histories = volume.suspension().into_iter().flat_map(|rollback| &rollback.histories);
    let was_in_sync = histories.any(|history| history.in_sync.contains(node))
        || member.is_some_and(|id| volume.status.in_sync.contains(&id));
    if !was_in_sync && !allows_inconsistent {
        return Err(Refusal::Incomplete(node.to_owned()));
    }
    Ok(volume.choose_replica(member.unwrap_or(volume.spec.last_copy.saturating_add(1))))
}

/// Checks that an unavailable volume can continue from the outdated replica on the node `keep`. Returns the
/// `acceptedLoss` for its spec, or the reason for refusing.
fn choose(
    state: &State,
    volume: &ReplicatedVolume,
    keep: Option<&str>,
    allows_inconsistent: bool,
) -> Result<AcceptedLoss, Refusal> {
    if let Some(reason) = volume.describe_suspension() {
        return choose_after_rollback(
            state,
            volume,
            keep.ok_or(Refusal::Suspended(reason))?,
            allows_inconsistent,
        );
    }
    if state.describe_volume(volume).state != VolumeHealth::Closed {
        return Err(Refusal::NotClosed);
    }
    let node = keep.ok_or(Refusal::NoChoice)?;
    let copy = volume.spec.copy_on(node).ok_or_else(|| Refusal::NoReplica(node.to_owned()))?;
    let replica_status = volume.status.copy(copy.id);
    let replica_state = ReplicaHealth::from_status(volume, copy);
    if !state.ready.contains(node) {
        return Err(Refusal::NotReady(node.to_owned()));
    }
    if !replica_status.was_in_sync
        || !matches!(replica_state, ReplicaHealth::Stale | ReplicaHealth::Syncing)
    {
        return Err(Refusal::NoData(node.to_owned()));
    }
    if replica_status.lag.mixed && !allows_inconsistent {
        return Err(Refusal::Resynchronizing(node.to_owned()));
    }
    Ok(AcceptedLoss { copy: copy.id, epoch: volume.status.epoch })
}

#[cfg(test)]
mod tests {
    use super::super::tests::state;
    use super::*;

    #[test]
    fn accept_loss_requires_closed_volume_and_available_replica() {
        let answer = |ready: &[&str], keep, mixed, even_mixed| {
            let mut state = state(ready);
            state.volumes[1].status.copy_mut(2).lag.mixed = mixed;
            choose(&state, &state.volumes[1], keep, even_mixed)
        };
        for (ready, keep, mixed, why) in [
            (&["n1", "n2"][..], Some("n2"), false, "is not closed"),
            (&["n2"], None, false, "--keep"),
            (&["n2"], Some("n1"), false, "n1 is not Ready"),
            (&["n2", "n3"], Some("n3"), false, "has no replica"),
            (&["n2"], Some("n2"), true, "--allow-inconsistent"),
        ] {
            let refusal = answer(ready, keep, mixed, false).expect_err(why).to_string();
            assert!(refusal.contains(why), "{refusal}");
        }
        for mixed in [false, true] {
            assert_eq!(
                answer(&["n2"], Some("n2"), mixed, mixed),
                Ok(AcceptedLoss { copy: 2, epoch: 4 })
            );
        }
    }
}
