//! `podium machine remove`: takes a machine out of the cluster for good.
//!
//! The leader decides what the removal would cost. It refuses an operation with a risk that is not accepted, so the
//! command asks for those and creates another.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use podium_client::exit::ExitReason;
use podium_remedy::remedy;
use podium_types::kinds::podium::machine_operation::{MachineOperationStatus, RemovalRisk};
use serde_json::json;

use super::MachineArgs;
use super::operation::{Operation, Settings};
use crate::cluster::expulsion::connect_elsewhere;
use crate::cluster::objects::list_nodes;
use crate::cluster::volumes::adopt::list_forgotten;
use crate::confirm::Confirmation;
use crate::connect::Api;
use crate::{duration, output, progress};

/// Options of `podium machine remove`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    machine: MachineArgs,
    /// Remove a machine that is not Ready. You confirm that it is off, because its pods start elsewhere.
    #[arg(long)]
    powered_off: bool,
    /// Destructive: give up the volumes and snapshots that only this machine has.
    #[arg(long)]
    discard_volumes: bool,
    /// Let a pod that fits no other machine stop with this one, although its PodDisruptionBudget forbids that.
    #[arg(long)]
    stop_in_place: bool,
    /// Time limit for moving the vote, the replicas and the pods.
    #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = duration::parse)]
    timeout: Duration,
    #[command(flatten)]
    confirmation: Confirmation,
}

pub(super) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let api = options.machine.cluster.api(dir)?;
    let name = &options.machine.machine;
    let machine = options.machine.read(&api)?;
    anyhow::ensure!(
        !machine.is_expelled(),
        remedy!("{name} was expelled: run `kubectl delete node/{name} machine/{name}`", name)
    );
    if !options.powered_off && !options.discard_volumes {
        refuse_forgotten_volumes(&api, name)?;
    }
    let api = connect_elsewhere(&api, &machine)?;
    let power = if options.powered_off { "must be off" } else { "powers off" };
    progress::note(format!(
        "podium: warning: {name} {power}, its hostPath data is left behind, its join tokens are revoked, and it can \
         rejoin only with an erased disk"
    ));
    options.confirmation.require(&format!("Remove {name}?"))?;
    // A machine that has just died still counts as Ready, so the operation would not ask.
    let mut accepted = Vec::from_iter(options.powered_off.then_some(RemovalRisk::Unreachable));
    let (mut operation, mut status) = attempt(&api, options, &accepted)?;
    // A risk can also arise during the drain.
    while status.unaccepted_risks.iter().any(|risk| !accepted.contains(risk)) {
        operation.delete();
        confirm_risks(options, &status)?;
        accepted.extend(status.unaccepted_risks);
        (operation, status) = attempt(&api, options, &accepted)?;
    }
    operation.finish(&status, name)?;
    let summary = format!(
        "{name} is removed. Its disk is unchanged: to reuse the machine, give it a blank disk, or start it and type `erase` on its console."
    );
    output::print_result(&json!({"machine": name, "action": "remove"}), summary)
}

/// Fails if the machine has volumes that the cluster does not know. The operation refuses a machine that does not respond.
fn refuse_forgotten_volumes(api: &Api, name: &str) -> anyhow::Result<()> {
    if !list_nodes(api)?.iter().any(|node| node.name() == name && node.is_ready()) {
        return Ok(());
    }
    let forgotten = list_forgotten(api, name)
        .with_context(|| format!("{name} was not removed: cannot list the volumes on its disks"))?;
    if forgotten.is_empty() {
        return Ok(());
    }
    Err(ExitReason::Trouble.because(format!(
        "{name} was not removed: it has volumes without a claim: {}. See `podium volume adopt`, or give them up with \
         --discard-volumes.",
        forgotten.join(", ")
    )))
}

/// Creates the operation with these accepted risks, and follows it to its end.
fn attempt<'a>(
    api: &'a Api,
    options: &Options,
    risks: &[RemovalRisk],
) -> anyhow::Result<(Operation<'a>, MachineOperationStatus)> {
    let spec =
        json!({"action": "Remove", "machines": [options.machine.machine], "acceptedRisks": risks});
    let settings = Settings { timeout: options.timeout, stops_in_place: options.stop_in_place };
    let operation = Operation::create(api, "remove", spec, settings)?;
    let status = operation.follow(|_| Ok(false))?;
    Ok((operation, status))
}

/// Asks for the risks for which the operation has failed. Those that can lose data need their option even with `--yes`.
fn confirm_risks(options: &Options, status: &MachineOperationStatus) -> anyhow::Result<()> {
    let name = &options.machine.machine;
    let find_missing_option = |risk: &RemovalRisk| match risk {
        RemovalRisk::Unreachable if !options.powered_off => {
            Some("Start the machine, or make sure that it is off and add --powered-off.")
        }
        RemovalRisk::VolumeLoss if !options.discard_volumes && options.powered_off => Some(
            "If you have a backup, first run the restore that `podium why` prints. Otherwise give the data up with --discard-volumes.",
        ),
        RemovalRisk::VolumeLoss if !options.discard_volumes => Some(
            "Keep a volume with `podium volume move CLAIM -n NAMESPACE --to-machine NAME` while the machine runs, or give the data up with \
             --discard-volumes. A moved volume with the reclaim policy Retain leaves its old copy on the machine, which needs that \
             option too.",
        ),
        _ => None,
    };
    let advice: Vec<&str> =
        status.unaccepted_risks.iter().filter_map(find_missing_option).collect();
    if !advice.is_empty() {
        let message = format!("{name} was not removed: {}. {}", status.message, advice.join(" "));
        return Err(ExitReason::Trouble.because(message));
    }
    progress::note(format!("podium: warning: {}", status.message));
    options.confirmation.require("Continue?")
}
