//! Remedies for a MachineOperation that cannot finish.

use podium_qemu_tests::scenario::{Advice, Quote, Rig, Scenario};

use super::RunningCommand;
use crate::machine_removal::{deploy_database, run_in_database};

pub(super) const SCENARIOS: [Scenario; 3] = [
    ("a database that cannot be evicted", protect_database),
    ("the interrupted command", cancel_as_the_command_advises),
    ("the diagnosis", cancel_as_the_diagnosis_advises),
];

const BUDGET: &str = "
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: db}
spec: {minAvailable: 1, selector: {matchLabels: {app: db}}}
";
const REBOOT: [&str; 4] = ["machine", "reboot", "--all", "--yes"];

fn protect_database(rig: &mut Rig) -> anyhow::Result<()> {
    deploy_database(rig, "local")?;
    rig.apply(BUDGET).map(drop)
}

/// Starts a reboot, interrupts the command once the drain is blocked, and returns its output.
fn interrupt_blocked_reboot(rig: &mut Rig) -> anyhow::Result<String> {
    let reboot = RunningCommand::start(&rig.podium_arguments(&REBOOT))?;
    reboot.wait_for_output(rig, "fits no other machine")?;
    reboot.interrupt()
}

/// Runs the command, and checks that the node accepts pods again and that the database was not stopped.
fn cancel(rig: &mut Rig, advice: &Advice) -> anyhow::Result<()> {
    assert_eq!(rig.field("default", "node/n1", ".spec.unschedulable")?, "true");
    let container = ".status.containerStatuses[0].containerID";
    let running_container = rig.field("default", "pod/db-0", container)?;
    rig.follow(advice)?;
    rig.wait_until_resolved("MachineOperation")?;
    rig.until("n1 to be uncordoned", |rig| {
        Ok((rig.field("default", "node/n1", ".spec.unschedulable")? != "true").then_some(()))
    })?;
    assert_eq!(rig.field("default", "pod/db-0", container)?, running_container);
    Ok(())
}

fn cancel_as_the_command_advises(rig: &mut Rig) -> anyhow::Result<()> {
    let advice = Quote("or cancel with `kubectl delete machineoperation {name}`.")
        .find_in(&interrupt_blocked_reboot(rig)?)?;
    cancel(rig, &advice)
}

fn cancel_as_the_diagnosis_advises(rig: &mut Rig) -> anyhow::Result<()> {
    interrupt_blocked_reboot(rig)?;
    let advice =
        rig.wait_for_remedy(Quote("cancel with `kubectl delete machineoperation {name}`"))?;
    cancel(rig, &advice)?;

    let old_boot = rig.field("default", "machine/n1", ".status.bootID")?;
    rig.podium(&[&REBOOT[..], &["--stop-in-place"]].concat())?;
    assert_ne!(rig.field("default", "machine/n1", ".status.bootID")?, old_boot);
    assert_eq!(run_in_database(rig, "cat /data/file")?, "kept");
    Ok(())
}

/// No operator creates the evicted members again, so only the override ends the wait.
pub(super) fn override_wait_for_members(rig: &mut Rig) -> anyhow::Result<()> {
    crate::operators::start_database(rig, ["local"; 2])?;
    let mut reboot = RunningCommand::start(&rig.podium_arguments(&REBOOT))?;
    let advice = rig.wait_for_remedy(Quote(
        "`kubectl annotate {operation} {name} podium.dev/skip-workload-waits={generation} --overwrite`",
    ))?;
    // The wait begins while the evicted member is still terminating.
    let remaining = rig.until("the evicted member to be deleted", |rig| {
        let members = rig.kubectl_in("shop", &["get", "pods", "-o=name"])?.lines().count();
        Ok((members < 2).then_some(members))
    })?;
    assert_eq!(remaining, 1);
    rig.follow(&advice)?;
    assert!(reboot.process.0.wait()?.success());
    rig.wait_until_resolved("MachineOperation")
}
