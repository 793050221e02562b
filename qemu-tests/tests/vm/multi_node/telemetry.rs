//! Tests of Prometheus metrics endpoints and syslog export.

use anyhow::ensure;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, Scenario, project};

pub(crate) const SCENARIOS: [Scenario; 1] =
    [("metrics are scraped and logs are shipped", metrics_are_scraped_and_logs_are_shipped)];

/// A syslog receiver behind a Service, configured as the export target before it exists. It also logs a line itself.
const SINK: &str = "
apiVersion: podium.dev/v1
kind: TelemetryExport
metadata: {name: cluster}
spec: {syslog: {endpoint: 'tcp://sink.default.svc:514'}}
---
apiVersion: v1
kind: Service
metadata: {name: sink}
spec: {selector: {app: sink}, ports: [{port: 514, targetPort: 5514}]}
---
apiVersion: v1
kind: Pod
metadata: {name: sink, labels: {app: sink}}
spec:
  nodeSelector: {kubernetes.io/hostname: n2}
  terminationGracePeriodSeconds: 0
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    command:
    - sh
    - -c
    - echo I listen; nslookup kubernetes; nc -ll -p 5514 -e sh -c 'cat > `mktemp /got.XXXXXX`'
";

fn metrics_are_scraped_and_logs_are_shipped(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(&std::fs::read_to_string(project().join("examples/monitoring/access.yaml"))?)?;
    rig.apply(SINK)?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/sink", POD_LIMIT])?;
    rig.until("the words of a pod and of three machines", |rig| {
        let got = rig.kubectl.run(&["exec", "sink", "--", "sh", "-c", "cat /got.*"])?;
        let all = [" n1 node - ", " n2 init - ", " n3 kernel - ", "container=\"shell\"] I listen"];
        Ok(all.iter().all(|words| got.contains(words)).then_some(()))
    })?;
    let own = "{container=\"shell\",";
    let (cpu, memory) = ("container_cpu_usage_seconds_total", "container_memory_working_set_bytes");
    let sent = "container_network_transmit_bytes_total{container=\"POD\"";
    scrape(
        rig,
        "/metrics",
        &["apiserver_request_total{code=\"201\"", "etcd_disk_wal_fsync_duration_seconds_count"],
    )?;
    let n2 = |page| format!("/api/v1/nodes/n2/proxy/metrics{page}");
    scrape(
        rig,
        &n2(""),
        &[
            "kubelet_running_pods",
            "kubelet_pod_start_duration_seconds_count",
            "podium_export_sent_total",
        ],
    )?;
    scrape(rig, &n2("/cadvisor"), &[&format!("{cpu}{own}"), &format!("{memory}{own}"), sent])?;
    scrape(
        rig,
        &n2("/node"),
        &["node_cpu_seconds_total", "node_filesystem_avail_bytes", "node_disk_written_bytes_total"],
    )?;
    scrape(rig, &n2("/dns"), &["coredns_dns_requests_total"])?;
    rig.kubectl.feed(&["delete", "--wait=false", "-f", "-"], SINK).map(drop)
}

/// Scrapes as the example's Prometheus ServiceAccount. Each prefix must have a non-zero sample.
fn scrape(rig: &Rig, path: &str, beginnings: &[&str]) -> anyhow::Result<()> {
    let prometheus = "--as=system:serviceaccount:monitoring:prometheus";
    let text = rig.kubectl.run(&["get", "--raw", path, prometheus])?;
    for beginning in beginnings {
        let counts = |line: &str| line.starts_with(beginning) && !line.ends_with(" 0");
        ensure!(text.lines().any(counts), "{path} has no {beginning}:\n{text}");
    }
    Ok(())
}
