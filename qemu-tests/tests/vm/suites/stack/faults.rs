//! The faults of the stack test, with the steps that an administrator takes afterwards.

use anyhow::ensure;
use podium_local_cluster::fault::Fault;
use podium_local_cluster::links::{LinkFault, machine_name};
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, podium};

use super::{MACHINES, Stack};

#[derive(Clone, Copy, Debug)]
pub(super) enum Disruption {
    Reboot(u16),
    Isolate(u16),
    Replace(u16),
    PowerOffAll,
    RotateCa,
    Undelete,
}

impl Disruption {
    /// Whether a pod in this place may restart.
    pub(super) fn affects(self, namespace: &str, node: &str) -> bool {
        match self {
            Self::Reboot(machine) | Self::Isolate(machine) | Self::Replace(machine) => {
                machine_name(machine) == node
            }
            Self::PowerOffAll => true,
            Self::RotateCa => false,
            Self::Undelete => namespace == "shop",
        }
    }

    pub(super) fn inject(self, stack: &mut Stack) -> anyhow::Result<()> {
        let rig = &mut stack.rig;
        match self {
            Self::Reboot(machine) => run_beside(
                rig,
                machine,
                &["machine", "reboot", &machine_name(machine), "--wait", "--yes"],
            )
            .map(drop),
            Self::Isolate(machine) => {
                rig.cluster.change_links(&LinkFault::Isolate(machine))?;
                wait_for_failover(stack, machine)?;
                stack.rig.cluster.change_links(&LinkFault::Heal(None))
            }
            Self::Replace(machine) => replace(stack, machine),
            Self::PowerOffAll => {
                rig.cut_all_power()?;
                rig.cluster.power_on()
            }
            Self::RotateCa => {
                rig.podium(&["rotate", "authority"])?;
                rig.cluster.forget_authority();
                rig.wait_ready()
            }
            Self::Undelete => {
                rig.kubectl.run(&["delete", "namespace", "shop", POD_LIMIT])?;
                rig.podium(&["undelete", "namespace/shop", "--yes"]).map(drop)
            }
        }
    }
}

/// Runs `podium` against another machine than this one.
fn run_beside(rig: &Rig, machine: u16, arguments: &[&str]) -> anyhow::Result<String> {
    let endpoint = rig.cluster.api_address((machine + 1) % 3).to_string();
    let credentials = rig.cluster.layout().cluster().display().to_string();
    podium(&[arguments, &["--endpoint", &endpoint, "--credentials", &credentials]].concat())
}

fn wait_for_failover(stack: &mut Stack, failed: u16) -> anyhow::Result<()> {
    let others: Vec<u16> = MACHINES.into_iter().filter(|machine| *machine != failed).collect();
    stack.rig.wait_for_ready(&others)?;
    stack.writers.wait_for_rows(&mut stack.rig, &others)
}

fn replace(stack: &mut Stack, machine: u16) -> anyhow::Result<()> {
    let node = machine_name(machine);
    let pods = stack.rig.list(&format!("/api/v1/pods?fieldSelector=spec.nodeName={node}&labelSelector=statefulset.kubernetes.io/pod-name"))?;
    stack.rig.cluster.inject(&Fault::PowerOff(machine))?;
    wait_for_failover(stack, machine)?;
    let rig = &mut stack.rig;
    run_beside(rig, machine, &["replace", &node, "--reinstall", "--yes"])?;
    rig.cluster.inject(&Fault::ReplaceDisk(machine))?;
    rig.cluster.inject(&Fault::PowerOn(machine))?;
    rig.until("three voters", |rig| {
        let voters = run_beside(rig, machine, &["voters"])?;
        ensure!(voters.contains("3 of 3 voters are Ready"), "{voters}");
        Ok(Some(()))
    })?;
    // The machine's local volumes are lost. With new ones, Patroni and Vault copy the data from their other members.
    for pod in pods {
        let [namespace, name] =
            ["namespace", "name"].map(|field| pod["metadata"][field].as_str().unwrap_or_default());
        if namespace == "vault" {
            stack.vault.remove_member(rig, name)?;
        }
        rig.kubectl_in(
            namespace,
            &[
                "delete",
                "--ignore-not-found",
                POD_LIMIT,
                &format!("pvc/data-{name}"),
                &format!("pod/{name}"),
            ],
        )?;
        // Otherwise a later undelete of the namespace would ask which of the claim's two volumes is meant.
        let claim = format!("pvc/data-{name}");
        run_beside(rig, machine, &["trash", "purge", &claim, "--namespace", namespace, "--yes"])?;
    }
    Ok(())
}
