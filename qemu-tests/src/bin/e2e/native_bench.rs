//! Benchmarks of a three-machine native cluster at the default timings: startup, pod start and failover.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use podium_client::conditions::is_ready;
use podium_client::https::HttpsClient;
use podium_local_cluster::links::machine_name;
use podium_local_cluster::{Cluster, ClusterOptions, Provider};
use podium_qemu_tests::scenario::{Rig, blank};
use serde_json::{Value, json};

const MACHINES: u16 = 3;
const PODS: &str = "/api/v1/namespaces/default/pods";
const PODS_PER_RUN: u32 = 5;
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Samples for each kind of failover. Every sample uses a new cluster.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
}

/// Prints a table, and fails if a median misses its target.
pub(crate) fn run(Arguments { runs }: Arguments) -> anyhow::Result<()> {
    let [mut ready, mut pod, mut follower, mut leader] = [const { Vec::new() }; 4];
    for kills_leader in (0..runs).flat_map(|_| [false, true]) {
        let options = ClusterOptions {
            provider: Provider::Native,
            machines: MACHINES,
            ..blank("native-bench")?
        };
        let mut rig = Rig::of(Cluster::prepare(&options)?)?;
        let started = Instant::now();
        rig.cluster.power_on()?;
        poll(|| Ok(rig.cluster.not_ready()?.is_empty())).with_context(|| rig.cluster.consoles())?;
        ready.push(started.elapsed());
        rig.wait_ready()?;
        rig.wait_for_voters(&[0, 1, 2])?;
        let api = rig.cluster.api()?;
        for node in (0..MACHINES).map(machine_name) {
            start_pod(&api, &format!("pull-{node}"), Some(&node))?;
        }
        for number in 0..PODS_PER_RUN {
            pod.push(start_pod(&api, &format!("pod-{number}"), None)?);
        }
        let victim = (rig.leader()? + u16::from(!kills_leader)) % MACHINES;
        let samples = if kills_leader { &mut leader } else { &mut follower };
        samples.push(fail_over(&mut rig, victim).with_context(|| rig.cluster.consoles())?);
    }
    println!(
        "| measurement | samples | minimum | median | maximum | target |\n|---|--:|--:|--:|--:|--:|"
    );
    let met = [
        report("blank disks to three Ready nodes", ready, 3.0),
        report("pod created to Ready, image present", pod, 0.3),
        report("follower killed to its pods Ready elsewhere", follower, 5.0),
        report("leader killed to its pods Ready elsewhere", leader, 8.0),
    ];
    ensure!(!met.contains(&false), "a median misses its target");
    Ok(())
}

fn pod_spec(node: Option<&str>) -> Value {
    let container = json!({"name": "sleep", "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": ["sleep", "1000"]});
    json!({"nodeName": node, "containers": [container]})
}

/// The time from the create request to the watch event that shows the pod Ready.
fn start_pod(api: &HttpsClient, name: &str, node: Option<&str>) -> anyhow::Result<Duration> {
    let path = format!("{PODS}?watch=true&timeoutSeconds=60&fieldSelector=metadata.name={name}");
    let mut events = api.session()?.watch(&path)?.ok().context("the watch was rejected")?;
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": pod_spec(node)});
    let mut session = api.session()?;
    let started = Instant::now();
    session.request("POST", PODS, &pod)?.json()?;
    while let Some(event) = events.next_event()? {
        if is_ready(&event["object"]) {
            return Ok(started.elapsed());
        }
    }
    bail!("pod {name} did not become Ready")
}

/// The time from a power cut until both replicas of a Deployment on that machine are Ready on other machines.
fn fail_over(rig: &mut Rig, victim: u16) -> anyhow::Result<Duration> {
    let node = machine_name(victim);
    let others = format!("--selector=kubernetes.io/hostname!={node}");
    let api = rig.cluster.api_of((victim + 1) % MACHINES)?;
    let are_ready = |operator: &str| {
        let path = format!(
            "{PODS}?labelSelector=app=failover&fieldSelector=spec.nodeName{operator}{node}"
        );
        let pods = api.get(&path)?.json()?;
        Ok(pods["items"].as_array().into_iter().flatten().filter(|pod| is_ready(pod)).count() == 2)
    };
    let labels = json!({"app": "failover"});
    let template = json!({"metadata": {"labels": labels}, "spec": pod_spec(None)});
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "failover"},
        "spec": {"replicas": 2, "selector": {"matchLabels": labels}, "template": template},
    });
    rig.kubectl.run(&["cordon", &others])?;
    rig.apply(&deployment.to_string())?;
    poll(|| are_ready("="))?;
    rig.kubectl.run(&["uncordon", &others])?;
    let started = Instant::now();
    rig.cluster.machine(victim).cut_power()?;
    poll(|| are_ready("!="))?;
    Ok(started.elapsed())
}

fn poll(mut condition: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        match condition() {
            Ok(true) => return Ok(()),
            last if started.elapsed() > TIMEOUT => bail!("timed out after {TIMEOUT:?}: {last:?}"),
            _ => std::thread::sleep(Duration::from_millis(25)),
        }
    }
}

/// Prints one row, and returns whether the median meets the target.
fn report(name: &str, mut samples: Vec<Duration>, target_seconds: f64) -> bool {
    samples.sort_unstable();
    let count = samples.len();
    let [minimum, median, maximum] = [0, count / 2, count - 1].map(|it| samples[it].as_secs_f64());
    println!(
        "| {name} | {count} | {minimum:.2} s | {median:.2} s | {maximum:.2} s | {target_seconds} s |"
    );
    median <= target_seconds
}
