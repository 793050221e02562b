//! Test helpers that read replicated volume status from `podium volumes`.

use anyhow::{Context as _, ensure};
use podium_local_cluster::links::parse_machine;
use serde_json::Value;

use super::{Rig, podium};

/// The status of a replicated volume.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    /// Machines with in-sync replicas.
    pub in_sync: Vec<u16>,
    /// Machines whose replicas are resynchronizing.
    pub syncing: Vec<u16>,
    /// The full JSON status.
    pub told: Value,
}

impl ReplicaStatus {
    /// Returns the out-of-sync bytes: the maximum while unknown, and zero only if the volume is healthy.
    fn lacks(&self) -> u64 {
        let behind = || items(&self.told["copies"]).filter(|it| it["state"] != "InSync");
        if self.told["state"] == "Protected" && behind().next().is_none() {
            return 0;
        }
        let each = behind().map(|it| it["behindBytes"].as_u64());
        each.sum::<Option<u64>>().filter(|it| *it > 0).unwrap_or(u64::MAX)
    }
}

impl Rig {
    /// Runs `podium volumes` with these arguments against any responsive machine.
    pub fn podium_volumes(&self, words: &[&str]) -> anyhow::Result<String> {
        let endpoint = self.cluster.api_balancer().to_string();
        let secrets = self.cluster.layout().cluster().display().to_string();
        podium(
            &[&["volumes"], words, &["--endpoint", &endpoint, "--credentials", &secrets]].concat(),
        )
    }

    /// Waits until the volume of a PVC in the default namespace satisfies a predicate.
    pub fn wait_for_volume(
        &mut self,
        claim: &str,
        what: &str,
        holds: impl Fn(&ReplicaStatus) -> bool,
    ) -> anyhow::Result<ReplicaStatus> {
        let claim = format!("default/{claim}");
        self.until(what, |rig| {
            let all: Value = serde_json::from_str(&rig.podium_volumes(&["--output", "json"])?)?;
            let told = items(&all["volumes"]).find(|it| it["claim"] == claim.as_str());
            let told = told.with_context(|| format!("{claim} has no volume: {all}"))?;
            let machines = |state: &str| -> anyhow::Result<Vec<u16>> {
                let copies = items(&told["copies"]).filter(|it| it["state"] == state);
                copies.map(|it| parse_machine(it["node"].as_str().unwrap_or_default())).collect()
            };
            let (in_sync, syncing) = (machines("InSync")?, machines("Syncing")?);
            let volume = ReplicaStatus { in_sync, syncing, told: told.clone() };
            ensure!(holds(&volume), "{told}");
            Ok(Some(volume))
        })
    }

    /// Waits until the volume has exactly the desired number of replicas, in sync and on live machines. Times out only if the resync stops
    /// making progress.
    pub fn wait_for_copies(&mut self, claim: &str) -> anyhow::Result<ReplicaStatus> {
        let mut least = u64::MAX;
        loop {
            let what = format!("the copies, which have lacked {least} bytes at best, to get on");
            let volume = self.wait_for_volume(claim, &what, |it| it.lacks() < least)?;
            least = volume.lacks();
            if least == 0 {
                return Ok(volume);
            }
        }
    }

    /// Waits until all machines respond and are schedulable. A machine that has just returned stays unschedulable for a while.
    pub fn wait_for_open_nodes(&mut self) -> anyhow::Result<()> {
        self.wait_for_answers(&(0..self.cluster.machine_count()).collect::<Vec<_>>())?;
        self.until("nodes without taints", |rig| {
            let nodes = rig.list("/api/v1/nodes")?;
            Ok(nodes.iter().all(|it| items(&it["spec"]["taints"]).count() == 0).then_some(()))
        })
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
