//! Detects pods that restart without a fault on their machine.

use anyhow::{Context as _, ensure};
use podium_qemu_tests::scenario::Rig;
use serde_json::Value;

use super::faults::Disruption;

pub(super) struct Pods(Vec<Value>);

impl Pods {
    pub(super) fn list(rig: &mut Rig) -> anyhow::Result<Self> {
        let mut pods = rig.until("the pods", |rig| rig.list("/api/v1/pods").map(Some))?;
        pods.retain(|pod| {
            pod["status"]["phase"] == "Running" && pod["metadata"]["deletionTimestamp"].is_null()
        });
        Ok(Self(pods))
    }

    /// Checks that the pods out of the fault's reach still run, unless they were rebalanced.
    pub(super) fn check_unaffected(&self, rig: &mut Rig, fault: Disruption) -> anyhow::Result<()> {
        let later = Self::list(rig)?;
        for pod in &self.0 {
            let [namespace, name, node] =
                [&pod["metadata"]["namespace"], &pod["metadata"]["name"], &pod["spec"]["nodeName"]]
                    .map(|field| field.as_str().unwrap_or_default());
            if fault.affects(namespace, node) {
                continue;
            }
            let same_pod =
                later.0.iter().find(|other| other["metadata"]["uid"] == pod["metadata"]["uid"]);
            let Some(same_pod) = same_pod else {
                wait_for_rebalancing_event(rig, pod)
                    .with_context(|| format!("{fault:?} ended {namespace}/{name} on {node}"))?;
                println!("{namespace}/{name} on {node} was rebalanced");
                continue;
            };
            let [before, after] = [pod, same_pod].map(|pod| &pod["status"]["containerStatuses"][0]);
            ensure!(
                before["restartCount"] == after["restartCount"],
                "{fault:?} restarted {namespace}/{name} on {node}: {}",
                after["lastState"]
            );
        }
        Ok(())
    }
}

/// Deployments are rebalanced five minutes after a machine returns, which a slow recovery of an application can reach.
/// The Event follows the eviction.
fn wait_for_rebalancing_event(rig: &mut Rig, pod: &Value) -> anyhow::Result<()> {
    let uid = pod["metadata"]["uid"].as_str().context("the pod has no UID")?;
    let path = format!("/api/v1/events?fieldSelector=reason=Rebalanced,involvedObject.uid={uid}");
    rig.until("an Event that explains it", |rig| Ok((!rig.list(&path)?.is_empty()).then_some(())))
}
