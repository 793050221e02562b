//! Idle memory benchmark for a leader and a worker.

use anyhow::Context as _;
use podium_local_cluster::links::machine_name;

use super::Bench;
use super::comparison::Row;
use super::failover::{self, VOTERS};
use super::memory;
use super::single_node::LIMIT;

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<Vec<Row>> {
    let mut rig = failover::boot(bench, "bench-roles")?;
    // A Machine's status reports its role shortly after its Node is Ready.
    let voters = rig.until("three voters", |rig| {
        let voters = rig.voters()?;
        Ok((voters.len() == usize::from(VOTERS)).then_some(voters))
    })?;
    let worker = rig.ready_nodes()?.into_iter().find(|name| !voters.contains(name));
    let leader = machine_name(rig.leader()?);
    let mut rows = Vec::new();
    for (role, name) in [("leader", leader), ("worker", worker.context("no worker")?)] {
        let used = memory::measure(&rig.kubectl, &name)?;
        eprintln!(
            "{role}: {:.1} MiB of anonymous memory in node, {:.1} MiB in use on the machine",
            used.of(memory::OWN),
            used.taken()
        );
        rows.push(Row::alone(
            format!("idle memory, {role} (emulated)"),
            "MiB",
            Some(used.together()),
        ));
    }
    rig.cluster.shut_down(LIMIT)?;
    Ok(rows)
}
