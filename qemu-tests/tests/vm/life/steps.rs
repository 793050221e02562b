//! The steps of a life.

use std::fs;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use podium_init::config::document::Document;
use podium_local_cluster::Provider;
use podium_local_cluster::boot::OsImage;
use podium_local_cluster::links::{machine_name, parse_machine};
use podium_local_cluster::write_cache::Rng;
use podium_qemu_tests::scenario::{WAIT_TIMEOUT, image};
use podium_qemu_tests::versions::BaseImage;
use serde_json::Value;

use super::MACHINES;
use super::application::{CLAIM, CLAIMS};
use super::owner::{Owner, list_commands};

/// In QEMU, the volume becomes replicated as soon as possible, and this step is an upgrade.
const UPGRADE_STEP: usize = 8;

#[derive(Debug, Clone)]
pub(super) enum Step {
    Add,
    Remove(u16),
    /// Adds a machine, and removes the oldest.
    Replace,
    /// The machine's disk dies, and it is installed again.
    Reinstall(u16),
    /// The machines die for good. They may be a majority of the voters.
    Lose(Vec<u16>),
    MoveVolume(u16),
    ReplicateVolume,
    Patch(usize),
    RebootAll,
    RotateKey(&'static str),
    BackUp,
    Restore,
    EditPlan(usize),
    /// All machines are lost, and a new cluster takes over the application and the bucket.
    Rebuild(usize),
    Upgrade,
}

/// Chooses among the steps that the owner's machines allow.
pub(super) fn choose(owner: &Owner, number: usize, chance: &mut Rng) -> anyhow::Result<Step> {
    let machines = &owner.machines;
    let is_qemu = owner.rig.cluster.provider() != Provider::Native;
    let is_local = is_local(owner)?;
    if is_qemu && number == UPGRADE_STEP {
        return Ok(Step::Upgrade);
    } else if is_qemu && is_local && machines.len() > 1 {
        return Ok(Step::ReplicateVolume);
    }
    let victim = machines[chance.below(machines.len() as u64) as usize];
    let key = ["admin", "service-account"][chance.below(2) as usize];
    let mut steps = vec![
        Step::Patch(number),
        Step::RebootAll,
        Step::RotateKey(key),
        Step::BackUp,
        Step::Restore,
    ];
    if owner.bucket.is_some() {
        steps.push(Step::EditPlan(number));
        steps.extend(is_local.then_some(Step::Rebuild(number)));
    }
    if machines.len() < MACHINES.into() {
        // The fewer machines, the likelier the cluster grows.
        steps.extend(std::iter::repeat_n(Step::Add, 2 * (usize::from(MACHINES) - machines.len())));
        steps.push(Step::Replace);
    }
    if machines.len() > 1 {
        steps.extend([Step::Remove(victim), Step::Reinstall(victim), Step::Lose(vec![victim])]);
        steps.extend(is_local.then_some(Step::MoveVolume(victim)));
    }
    if machines.len() > 2 {
        let mut voters = list_voters(owner)?;
        voters.remove(chance.below(voters.len() as u64) as usize);
        steps.extend([Step::Lose(voters.clone()), Step::Lose(voters)]);
    }
    Ok(steps.swap_remove(chance.below(steps.len() as u64) as usize))
}

fn is_local(owner: &Owner) -> anyhow::Result<bool> {
    Ok(owner.rig.field("default", &format!("pvc/{CLAIM}"), ".spec.storageClassName")? == "local")
}

fn list_voters(owner: &Owner) -> anyhow::Result<Vec<u16>> {
    let roles = owner.read_roles()?;
    let voters = roles.iter().filter(|row| row["role"] == "voter" || row["role"] == "leader");
    voters.map(|row| parse_machine(row["name"].as_str().unwrap_or_default())).collect()
}

impl Step {
    pub(super) fn take(&self, owner: &mut Owner) -> anyhow::Result<()> {
        match self {
            Self::Add => add(owner),
            Self::Remove(machine) => remove(owner, *machine),
            Self::Replace => {
                add(owner)?;
                owner.settle()?;
                remove(owner, owner.machines[0])
            }
            Self::Reinstall(machine) => reinstall(owner, *machine),
            Self::Lose(machines) => machines.iter().try_for_each(|machine| lose(owner, *machine)),
            Self::MoveVolume(machine) => {
                let name = machine_name(*machine);
                owner.run(&format!("volume move {CLAIMS} --to-machine {name} --yes")).map(drop)
            }
            Self::ReplicateVolume => {
                owner.run(&format!("volume move {CLAIMS} --to-class replicated --yes"))?;
                owner.settle()?;
                owner.back_up()
            }
            Self::Patch(number) => patch(owner, *number),
            Self::RebootAll => owner.run("machine reboot --all --yes").map(drop),
            Self::RotateKey(key) => owner.run(&format!("key rotate {key}")).map(drop),
            Self::BackUp => owner.back_up(),
            Self::Restore => owner.restore("statefulset/db --replace"),
            Self::EditPlan(number) => owner.edit_plan(*number),
            Self::Rebuild(number) => owner.rebuild(*number),
            Self::Upgrade => {
                let next =
                    BaseImage::read(&OsImage::open(&image()?)?)?.derive(Default::default())?;
                fs::write(owner.file("next.efi"), next)?;
                let started = Instant::now();
                // A machine that has just been added says to wait.
                loop {
                    let reply = owner.ask("upgrade next.efi")?;
                    let must_wait =
                        reply.text.contains("wait until the running version is blessed");
                    if reply.is_success || !must_wait || started.elapsed() > WAIT_TIMEOUT {
                        ensure!(reply.is_success, "{}", reply.text);
                        return Ok(());
                    }
                }
            }
        }
    }
}

/// Adds a machine as the guide says once the token `founding` is closed.
fn add(owner: &mut Owner) -> anyhow::Result<()> {
    let free = (0..MACHINES).find(|it| !owner.machines.contains(it)).context("no free machine")?;
    let config = owner.run("token create --config worker.yaml --max-role voter")?.stdout;
    owner.install(free, Document::from_yaml(&config)?)?;
    wait_for_join(owner, free)
}

/// `podium why` cannot know of a machine that is still booting.
fn wait_for_join(owner: &mut Owner, machine: u16) -> anyhow::Result<()> {
    let name = machine_name(machine);
    owner.rig.until(&format!("{name} to join"), |rig| {
        Ok(rig.ready_nodes()?.contains(&name).then_some(()))
    })
}

fn remove(owner: &mut Owner, machine: u16) -> anyhow::Result<()> {
    let command = format!("machine remove {} --yes", machine_name(machine));
    // The CLI reaches the other machines only through forwarded ports, so it gets their addresses.
    let position =
        owner.machines.iter().position(|it| *it == machine).context("no such machine")?;
    owner.machines.remove(position);
    let reply = owner.ask(&command)?;
    if !reply.is_success {
        let advice =
            list_commands(&reply.text).into_iter().find(|it| it.starts_with("volume move"));
        let advice = advice.with_context(|| reply.text.clone())?;
        let destination = machine_name(owner.machines[0]);
        let fill_in = |word| match word {
            "CLAIM" => CLAIMS,
            "NAMESPACE" => "default",
            "NAME" => &destination,
            _ => word,
        };
        let advice = advice.split(' ').map(fill_in).collect::<Vec<_>>().join(" ");
        owner.run(&format!("{advice} --yes"))?;
        owner.run(&command)?;
    }
    owner
        .rig
        .until("the power-off", |rig| Ok((!rig.cluster.machine(machine).is_on()).then_some(())))
}

fn lose(owner: &mut Owner, machine: u16) -> anyhow::Result<()> {
    owner.rig.cluster.machine(machine).cut_power()?;
    owner.machines.retain(|it| *it != machine);
    owner.lost.insert(machine);
    Ok(())
}

/// Runs `podium machine replace --reinstall` until the cluster has noticed the loss, and installs the machine with the
/// settings that it prints.
fn reinstall(owner: &mut Owner, machine: u16) -> anyhow::Result<()> {
    let original = fs::read_to_string(&owner.rig.cluster.machine(machine).options().config)?;
    lose(owner, machine)?;
    let command =
        format!("machine replace {} --reinstall --yes --output json", machine_name(machine));
    let started = std::time::Instant::now();
    let reply = loop {
        let reply = owner.ask(&command)?;
        if reply.is_success {
            break reply;
        }
        ensure!(started.elapsed() < WAIT_TIMEOUT, "podium {command}: {}", reply.text);
        // A learner adds `--endpoint`.
        if list_commands(&reply.text).iter().any(|it| it.starts_with("cluster recover")) {
            println!("  podium cluster recover: {}", owner.recover()?.is_success);
        }
    };
    owner.accept_if_named(&reply.text);
    let mut config = Document::from_yaml(&original)?;
    config.cluster.expect = Some(0);
    if let Some(token) = serde_json::from_str::<Value>(&reply.stdout)?["joinToken"].as_str() {
        config.cluster.join_token = Some(token.to_owned());
    }
    owner.install(machine, config)?;
    wait_for_join(owner, machine)
}

fn patch(owner: &mut Owner, number: usize) -> anyhow::Result<()> {
    fs::write(owner.file("label.patch"), format!("machine: {{labels: {{step: '{number}'}}}}"))?;
    owner.run("machine patch --all --yes -f label.patch")?;
    let expected = vec![number.to_string(); owner.machines.len()].join(" ");
    owner.rig.until("the labels", |rig| {
        Ok((rig.field("default", "nodes", ".items[*].metadata.labels.step")? == expected)
            .then_some(()))
    })
}
