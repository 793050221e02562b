//! Control plane benchmarks with hollow nodes, measured by `podium-scale`: scheduling beside Kubernetes, and 10,000 nodes.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use crate::Bench;
use crate::api::client::{self, Call};
use crate::api::objects;
use crate::comparison::{Better, Row};
use crate::kubernetes::Kubernetes;

const NODES: usize = 1000;
const PODS: usize = 5000;
const BIND_TIMEOUT: Duration = Duration::from_secs(300);

/// The rows that `podium-scale` wrote. A run that fails lacks the remaining scenarios.
struct Report(Vec<Value>);

impl Report {
    fn run(bench: &Bench, flags: &str) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir_in(&bench.folder)?;
        let mut command = Command::new(bench.programs.join("podium-scale"));
        command.args(flags.split(' ')).args(["--deadline=300", "--folder"]).arg(directory.path());
        let status =
            command.arg("--report").arg(directory.path()).stdout(std::io::stderr()).status()?;
        let rows = std::fs::read(directory.path().join("figures.json"));
        Ok(Self(serde_json::from_slice(&rows.with_context(|| format!("podium-scale: {status}"))?)?))
    }

    /// Returns a figure, summed over the components if it is a CPU time.
    fn get(&self, scenario: &str, field: &str) -> Option<f64> {
        let value = &self.0.iter().find(|row| row["story"] == scenario)?[field];
        value.as_f64().or_else(|| value.as_array()?.iter().map(Value::as_f64).sum())
    }
}

pub(crate) fn large_cluster(bench: &mut Bench) -> anyhow::Result<Vec<Row>> {
    let report = Report::run(bench, "--nodes=10000 --pods=30000 --stories=idle,pods,busy")?;
    let row = |label, unit, value| Row::alone(format!("10,000 nodes: {label}"), unit, value);
    Ok(vec![
        row("heartbeats", "% of a core", report.get("idle", "processor")),
        row("all connect", "s", report.get("connect", "wall_seconds")),
        row("a pod until Running", "CPU ms", report.get("pods", "beyond_rest")),
        row("marked down while 30,000 pods start", "nodes", report.get("pods", "doubted")),
        row("marked down with a core busy", "nodes", report.get("busy", "doubted")),
    ])
}

pub(crate) fn scheduling(bench: &mut Bench) -> anyhow::Result<Vec<Row>> {
    let report = Report::run(bench, &format!("--nodes={NODES} --pods={PODS} --stories=bind"))?;
    let figure = |field| report.get("bind", field).context("podium-scale did not bind the pods");
    let (seconds, cpu) = (figure("wall_seconds")?, figure("processor")? * PODS as f64 / 1e3);

    let mut kubernetes = Kubernetes::start(bench)?;
    objects::set_up(&kubernetes.kubectl)?;
    let flags = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0 --kube-api-qps=100000 --kube-api-burst=100000";
    kubernetes.spawn("kube-scheduler", &format!("{flags} --v=2"))?;
    kubernetes.spawn(
        "kube-controller-manager",
        &format!("{flags} --controllers=deployment,replicaset"),
    )?;
    let [peer_seconds, peer_cpu] = client::block_on(async {
        let nodes: Vec<_> =
            (0..NODES).map(|index| Call::post("/api/v1/nodes", &node(index))).collect();
        client::run(&kubernetes.server.connect(1).await?, 16, &nodes).await?;
        // One bound pod shows that all components are running.
        deploy(&kubernetes, "listed", 1).await?;
        deploy(&kubernetes, "created", PODS).await
    })?;
    let row = |what, unit, ours, theirs| {
        Row::beside(
            format!("bind 5,000 Pods on 1,000 nodes, {what}"),
            unit,
            "Kubernetes",
            &[vec![ours], vec![theirs]],
            Better::Lower,
        )
    };
    Ok(vec![row("time", "s", seconds, peer_seconds), row("CPU", "CPU-seconds", cpu, peer_cpu)])
}

/// Creates a Deployment, and returns the seconds and CPU-seconds until its pods are bound.
async fn deploy(
    kubernetes: &Kubernetes,
    namespace: &str,
    replicas: usize,
) -> anyhow::Result<[f64; 2]> {
    let (server, labels) = (&kubernetes.server, json!({"app": "web"}));
    let connection = &mut server.connect(1).await?[0];
    let deployment = json!({"metadata": {"name": "web"}, "spec": {
        "replicas": replicas, "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": {"containers": [objects::container()]}},
    }});
    // The scheduler's log is read because kube-apiserver ends a watch of bound pods under this load.
    let bound =
        || kubernetes.log().map(|log| log.matches("Successfully bound pod to node").count());
    let expected = bound()? + replicas;
    let (began, before) = (Instant::now(), server.cpu_seconds()?);
    connection
        .call(&Call::post(
            &format!("/apis/apps/v1/namespaces/{namespace}/deployments"),
            &deployment,
        ))
        .await?;
    while bound()? < expected {
        ensure!(began.elapsed() < BIND_TIMEOUT, "kube-scheduler did not bind {replicas} pods");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok([began.elapsed().as_secs_f64(), server.cpu_seconds()? - before])
}

fn node(index: usize) -> Value {
    let (name, capacity) =
        (format!("node-{index}"), json!({"cpu": "32", "memory": "64Gi", "pods": "110"}));
    json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "status": {"capacity": capacity, "allocatable": capacity, "conditions": [{"type": "Ready", "status": "True"}]},
    })
}
