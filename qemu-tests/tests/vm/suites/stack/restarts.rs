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

    pub(super) fn check_unaffected(&self, later: &Self, fault: Disruption) -> anyhow::Result<()> {
        for pod in &self.0 {
            let [namespace, name, node] =
                [&pod["metadata"]["namespace"], &pod["metadata"]["name"], &pod["spec"]["nodeName"]]
                    .map(|field| field.as_str().unwrap_or_default());
            if fault.affects(namespace, node) {
                continue;
            }
            let same_pod =
                later.0.iter().find(|other| other["metadata"]["uid"] == pod["metadata"]["uid"]);
            let same_pod = same_pod
                .with_context(|| format!("{fault:?} ended {namespace}/{name} on {node}"))?;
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
