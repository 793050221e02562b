//! Tests of pod resource metrics and of the HorizontalPodAutoscaler that uses them.

use anyhow::{Context as _, ensure};
use podium_qemu_tests::scenario::Rig;
use serde_json::Value;

use super::expect_kubectl;

/// A Deployment whose pod uses its whole CPU limit, holds 4 MiB of memory and writes 2 MiB to disk.
const BUSY: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: busy}
spec:
  selector: {matchLabels: {app: busy}}
  template:
    metadata: {labels: {app: busy}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: shell
        image: busybox
        imagePullPolicy: IfNotPresent
        command: [sh, -c, 'fallocate -l 4M /dev/shm/held; fallocate -l 2M /written; nslookup kubernetes; while :; do :; done']
        resources: {limits: {cpu: 100m, example.com/dongle: 1}}
";

/// Starts the workload early, so that metrics accumulate during other scenarios.
pub(crate) fn begin(rig: &Rig) -> anyhow::Result<()> {
    rig.apply(BUSY)?;
    let dongles = r#"patch node n1 --subresource=status -p {"status":{"capacity":{"example.com/dongle":"2"}}}"#;
    expect_kubectl(
        rig,
        &[(dongles, "patched"), ("autoscale deployment busy --max=2 --cpu=10%", "autoscaled")],
    )
}

pub(crate) fn a_busy_pod_is_measured_and_gets_help(rig: &mut Rig) -> anyhow::Result<()> {
    let commands = [
        (
            "wait --for=jsonpath={.status.readyReplicas}=2 deployment/busy --timeout=300s",
            "condition met",
        ),
        ("describe hpa busy", "TooManyReplicas"),
        ("top pods -l app=busy --containers", "shell"),
        ("top nodes", "%"),
        ("get --raw /api/v1/nodes/n1/proxy/metrics/resource", "pod=\"busy-"),
    ];
    expect_kubectl(rig, &commands)?;
    rig.until("the summary to tell all that a pod has done", |rig| {
        let summary: Value =
            rig.kubectl.run(&["get", "--raw", "/api/v1/nodes/n1/proxy/stats/summary"])?.parse()?;
        let mut pods = summary["pods"].as_array().into_iter().flatten();
        let pod = pods
            .find(|it| it["podRef"]["name"].to_string().contains("busy-"))
            .context("no such pod")?;
        for (field, range) in [
            ("/containers/0/cpu/usageNanoCores", 90_000_000..110_000_000),
            ("/containers/0/cpu/psi/some/total", 1..u64::MAX),
            ("/containers/0/memory/workingSetBytes", 4 << 20..12 << 20),
            ("/containers/0/rootfs/usedBytes", 2 << 20..3 << 20),
            ("/containers/0/logs/usedBytes", 1..1 << 20),
            ("/network/txBytes", 1..1 << 20),
        ] {
            ensure!(
                pod.pointer(field).and_then(Value::as_u64).is_some_and(|it| range.contains(&it)),
                "{field}: {pod}"
            );
        }
        Ok(Some(()))
    })?;
    expect_kubectl(rig, &[("delete hpa,deployment busy", "deleted")])
}
