//! Replicated volumes, as `podium volumes` tells of them.

use anyhow::{Context as _, ensure};
use podium_local_cluster::links::parse_machine;
use serde_json::Value;

use super::{Rig, podium};

/// One volume.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    /// The machines whose copies have all that was acknowledged.
    pub in_sync: Vec<u16>,
    /// Those whose copies are catching up.
    pub syncing: Vec<u16>,
    /// All that was told.
    pub told: Value,
}

impl ReplicaStatus {
    /// How many bytes its copies are told to lack; all, while that is not known, and none only if it is whole.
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
    /// Runs `podium volumes` with these further words, at whichever machine answers.
    ///
    /// # Errors
    /// As of [`podium`].
    pub fn podium_volumes(&self, words: &[&str]) -> anyhow::Result<String> {
        let endpoint = self.cluster.api_front().to_string();
        let secrets = self.cluster.layout().cluster().display().to_string();
        podium(
            &[&["volumes"], words, &["--endpoint", &endpoint, "--credentials", &secrets]].concat(),
        )
    }

    /// Waits until something holds of the volume of a claim of the default namespace.
    ///
    /// # Errors
    /// [`super::PATIENCE`] has passed; how the volume stands is in the error.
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

    /// Waits until it has as many copies in sync as its class wants, on machines that are there, and no others.
    ///
    /// # Errors
    /// For [`super::PATIENCE`] no copy gets on. How long all of it takes is the host's matter.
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

    /// Waits until all machines answer, and pods may come to each: one that has returned is on probation for a while.
    ///
    /// # Errors
    /// [`super::PATIENCE`] has passed.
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
