//! Idle cost of a small cluster: a native machine's `node` beside kube-apiserver, etcd, the scheduler and the controller manager.

use std::time::Duration;

use anyhow::Context as _;
use podium_qemu_tests::scenario::{CLIENT, Rig};
use podium_qemu_tests::tools::Tool;
use serde_json::{Value, json};

use crate::api::client::Server;
use crate::comparison::{Better, Rounds, Row};
use crate::kubernetes::Kubernetes;
use crate::{Bench, api};

const CRDS: usize = 100;
const FIELDS: usize = 200;
const PODS: usize = 50;
const ROUNDS: usize = 3;
/// The controller manager discovers new kinds every 30 s.
const SETTLING_TIME: Duration = Duration::from_secs(60);
const ROUND_TIME: Duration = Duration::from_secs(30);
const MEBIBYTE: f64 = 1024.0 * 1024.0;

struct Counters {
    cpu_seconds: f64,
    written_bytes: f64,
}

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<Vec<Row>> {
    let mut rig = Rig::boot(&bench.native_options("bench-idle", 1)?)?;
    let podium = api::podium_server(&mut rig, 0)?;
    populate(&rig.kubectl)?;
    rig.wait_for_pods("created", &["--all"])?;
    let mut kubernetes = Kubernetes::start(bench)?;
    api::objects::set_up(&kubernetes.kubectl)?;
    populate(&kubernetes.kubectl)?;
    for component in ["kube-scheduler", "kube-controller-manager"] {
        kubernetes.spawn(component, "--kubeconfig=kubeconfig --secure-port=0")?;
    }
    std::thread::sleep(SETTLING_TIME);

    let servers = [&podium, &kubernetes.server];
    let [mut cpu, mut memory, mut disk]: [Rounds; 3] = Default::default();
    for _ in 0..ROUNDS {
        let before = [read_counters(servers[0])?, read_counters(servers[1])?];
        std::thread::sleep(ROUND_TIME);
        for (side, server) in servers.into_iter().enumerate() {
            let (after, seconds) = (read_counters(server)?, ROUND_TIME.as_secs_f64());
            cpu[side].push((after.cpu_seconds - before[side].cpu_seconds) / seconds * 100.0);
            disk[side].push(
                (after.written_bytes - before[side].written_bytes) / MEBIBYTE / seconds * 3600.0,
            );
            memory[side].push(sum_field(server, "smaps_rollup", "Pss:")? * 1024.0 / MEBIBYTE);
        }
    }
    let row = |name, unit, rounds| {
        Row::beside(
            format!("idle with 100 CRDs and 50 pods: {name}"),
            unit,
            "Kubernetes",
            rounds,
            Better::Lower,
        )
    };
    Ok(vec![
        row("CPU", "% of a core", &cpu),
        row("memory", "MiB", &memory),
        row("disk writes", "MiB per hour", &disk),
    ])
}

fn populate(kubectl: &Tool) -> anyhow::Result<()> {
    let pods = (0..PODS).map(|index| CLIENT.replace("client", &format!("pod-{index}")));
    let crds = (0..CRDS).map(|index| define_kind(index).to_string());
    let manifests: Vec<String> = pods.chain(crds).collect();
    kubectl
        .feed(
            &["create", "--validate=false", "--namespace=created", "-f", "-"],
            &manifests.join("\n---\n"),
        )
        .map(drop)
}

/// Returns a CRD of about 30 kB.
fn define_kind(index: usize) -> Value {
    let field = |number| {
        (
            format!("field{number}"),
            json!({"type": "string", "description": format!("Field {number} of kind {index}. ").repeat(5)}),
        )
    };
    let spec = json!({"type": "object", "properties": (0..FIELDS).map(field).collect::<Value>()});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("kind{index}s.example.org")},
        "spec": {
            "group": "example.org", "scope": "Namespaced",
            "names": {"plural": format!("kind{index}s"), "kind": format!("Kind{index}")},
            "versions": [{
                "name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}},
            }],
        },
    })
}

fn read_counters(server: &Server) -> anyhow::Result<Counters> {
    Ok(Counters {
        cpu_seconds: server.cpu_seconds()?,
        written_bytes: sum_field(server, "io", "write_bytes:")?,
    })
}

/// Sums a field of a file in `/proc/PID` over the server's processes. Fails if one has exited.
fn sum_field(server: &Server, file: &str, name: &str) -> anyhow::Result<f64> {
    let read = |process| {
        let text = std::fs::read_to_string(format!("/proc/{process}/{file}"))?;
        let value = text.lines().find_map(|line| {
            line.strip_prefix(name)?.split_whitespace().next()?.parse::<f64>().ok()
        });
        value.with_context(|| format!("process {process} has no {name}"))
    };
    server.processes.iter().map(read).sum()
}
