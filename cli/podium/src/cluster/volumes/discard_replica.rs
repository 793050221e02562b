//! `podium volume discard-replica`: erases one replica, which the leader then rebuilds from the others.

use std::path::Path;

use clap::Args;
use podium_client::exit::ExitReason;
use podium_types::kinds::podium::replicated_volume::{CopyId, ReplicatedVolume};
use serde_json::json;

use super::State;
use super::target::{ClaimArgs, Target};
use crate::confirm::Confirmation;
use crate::{output, progress};

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    target: ClaimArgs,
    /// Machine whose replica to erase.
    #[arg(long)]
    machine: String,
    #[command(flatten)]
    confirmation: Confirmation,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Refusal {
    #[error("that machine has no replica; `podium volume list` shows where they are")]
    NoReplica,
    #[error("no other replica is in sync on a Ready machine")]
    LastReplica,
    #[error(
        "pods are reading from it, and could write its data to the other replicas; stop them first"
    )]
    Primary,
    #[error("fewer replicas than minInSyncCopies would remain; stop the volume's pods first")]
    BelowMinimum,
}

/// Marks a replica for erasure, if the others can do without it both before and after the confirmation.
pub(super) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let api = options.target.cluster.api(dir)?;
    let Target { namespace, claim, path, is_replicated } = options.target.resolve(&api)?;
    if !is_replicated {
        return Err(ExitReason::Usage.because(format!("PVC {namespace}/{claim} is not replicated")));
    }
    let machine = &options.machine;
    let subject = format!("the replica of {namespace}/{claim} on {machine}");
    let read_checked = || -> anyhow::Result<(ReplicatedVolume, CopyId)> {
        let state = State::read(&api)?;
        let volume = serde_json::from_value(api.read(&path)?)?;
        match choose(&state, &volume, machine) {
            Ok(id) => Ok((volume, id)),
            Err(refusal) => {
                Err(ExitReason::Trouble.because(format!("cannot discard {subject}: {refusal}")))
            }
        }
    };
    read_checked()?;
    progress::note(
        "Where the replicas differ, this one's data will be lost. The volume has one replica less until it is rebuilt.",
    );
    options.confirmation.require(&format!("Erase {subject}?"))?;
    // The state may have changed during the question.
    let (ReplicatedVolume { metadata, mut spec, .. }, id) = read_checked()?;
    for replica in &mut spec.copies {
        replica.erase |= replica.id == id;
    }
    let patch = json!({"metadata": {"resourceVersion": metadata.resource_version}, "spec": {"copies": spec.copies}});
    api.send("PATCH", &path, &patch)?;
    let summary =
        format!("Discarded {subject}. `podium volume list` shows the progress of the rebuild.");
    output::print_result(&json!({"volume": metadata.name, "discarded": machine}), summary)
}

/// Returns the ID of the machine's replica, unless erasing it would endanger the volume.
fn choose(state: &State, volume: &ReplicatedVolume, machine: &str) -> Result<CopyId, Refusal> {
    let id = volume
        .spec
        .members()
        .find(|replica| replica.node_name == machine)
        .ok_or(Refusal::NoReplica)?
        .id;
    let remaining = volume
        .in_sync()
        .filter(|replica| replica.id != id && state.ready.contains(&replica.node_name))
        .count();
    let is_in_use = volume.status.serving && volume.is_in_sync(id);
    if remaining == 0 {
        Err(Refusal::LastReplica)
    } else if is_in_use && volume.status.writer == Some(id) {
        Err(Refusal::Primary)
    } else if is_in_use && remaining < volume.min_in_sync() {
        Err(Refusal::BelowMinimum)
    } else {
        Ok(id)
    }
}

#[cfg(test)]
mod tests {
    use podium_types::kinds::podium::replicated_volume::MIN_IN_SYNC;

    use super::super::tests::state;
    use super::*;

    #[test]
    fn discard_keeps_the_replicas_that_the_volume_needs() {
        let all_ready = state(&["n1", "n2", "n3"]);
        let mut volume = all_ready.volumes[1].clone();
        volume.status.writer = Some(1);
        volume.status.serving = true;
        assert_eq!(choose(&all_ready, &volume, "n3"), Err(Refusal::NoReplica));
        assert_eq!(choose(&all_ready, &volume, "n1"), Err(Refusal::LastReplica));
        volume.status.in_sync.insert(2);
        assert_eq!(choose(&state(&["n2"]), &volume, "n2"), Err(Refusal::LastReplica));
        assert_eq!(choose(&all_ready, &volume, "n1"), Err(Refusal::Primary));
        assert_eq!(choose(&all_ready, &volume, "n2"), Ok(2));
        volume.metadata.annotations = Some([(MIN_IN_SYNC.to_owned(), "2".to_owned())].into());
        assert_eq!(choose(&all_ready, &volume, "n2"), Err(Refusal::BelowMinimum));
        volume.status.serving = false;
        assert_eq!(choose(&all_ready, &volume, "n1"), Ok(1));
    }
}
