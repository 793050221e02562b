//! Idle memory benchmark for a leader, a follower and a worker.

use anyhow::Context as _;
use podium_local_cluster::links::machine_name;

use super::Bench;
use super::failover::{self, VOTERS};
use super::memory;
use super::single_node::LIMIT;
use super::statistics::Table;

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<String> {
    let mut rig = failover::boot(bench, "bench-roles")?;
    let mut table = Table::new(
        "Memory of 256 MiB machines in a cluster of three voters and a worker, idle with one pod: MiB, medians of five",
        &[
            "",
            "`node`",
            "of which not the executable",
            "with all of `init`",
            "MemTotal − MemAvailable",
        ],
    );
    // A Machine's status reports its role shortly after its Node is Ready.
    let voters = rig.until("three voters", |rig| {
        let voters = rig.voters()?;
        Ok((voters.len() == usize::from(VOTERS)).then_some(voters))
    })?;
    let worker = rig.ready_nodes()?.into_iter().find(|name| !voters.contains(name));
    let leader = machine_name(rig.leader()?);
    let follower = voters.iter().find(|name| **name != leader).cloned();
    let machines = [("leader", Some(leader)), ("voter", follower), ("worker", worker)];
    for (what, name) in machines {
        let used = memory::measure(&rig.kubectl, &name.context(what)?)?;
        let (node, together) = (used.of("`node`"), used.together());
        let number = |value: f64| format!("{value:.1}");
        table.row(&[
            what.to_owned(),
            number(node),
            number(used.of(memory::OWN)),
            number(together),
            number(used.taken()),
        ]);
    }
    rig.cluster.shut_down(LIMIT)?;
    Ok(table.finish())
}
