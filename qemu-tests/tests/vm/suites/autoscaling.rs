//! HorizontalPodAutoscaler suite: a web service whose load doubles and halves, and the accuracy and cost of resource metrics. `make
//! suite ONLY=autoscaling` runs it. It needs an idle host, because an emulated machine
//! counts stolen time as CPU usage.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::registry::content::static_bash;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, snapshot_options};
use serde_json::{Value, json};

const WINDOW: Duration = Duration::from_secs(30);
const ANSWER: Duration = Duration::from_secs(30);
/// Sampling interval of the plot.
const STEP: Duration = Duration::from_secs(2);

/// Server whose requests cost 50 ms of CPU time on any CPU, plus script startup.
const SERVER: &str = r#"
mkdir -p /www/cgi-bin; cd /www
echo '#!/bin/bash
end=$((${EPOCHREALTIME/.} + 50000)); while ((${EPOCHREALTIME/.} < end)); do :; done; echo; echo done' > cgi-bin/work
chmod +x cgi-bin/work; exec httpd -f"#;

/// Client that reads its request rate per second from `/rate`.
const CLIENT: &str = r"
mkfifo /never; echo 2 > /rate
while :; do
  read rate < /rate; printf -v pause 0.%03d $((1000 / ${rate:-2}))
  exec 3<> /dev/tcp/$WEB_SERVICE_HOST/80 && printf 'GET /cgi-bin/work HTTP/1.0\r\n\r\n' >&3
  read -t $pause <> /never
done";

#[test]
fn replicas_follow_the_load() -> anyhow::Result<()> {
    let options = snapshot_options("autoscaling")?;
    let mut rig = Rig::thaw(&options, 1)?;
    rig.cluster.registry().context("no registry")?.push(&static_bash(&options.layout.cache())?)?;
    let mut text = "\n| measurement | result |\n|---|---|\n".to_owned();
    for part in [wave, exactness, cost] {
        let told = part(&mut rig)?;
        println!("{told}");
        writeln!(text, "{told}")?;
        rig.kubectl.run(&["delete", "hpa,deployments", "--all", "--cascade=foreground"])?;
    }
    println!("{text}");
    Ok(())
}

fn deploy(
    rig: &Rig,
    name: &str,
    replicas: u32,
    script: &str,
    limits: &Value,
) -> anyhow::Result<()> {
    let container = json!({
        "name": name, "image": "static-bash", "imagePullPolicy": "IfNotPresent", "command": ["bash", "-c", script],
        "resources": {"limits": limits},
    });
    let pod =
        json!({"containers": [container], "terminationGracePeriodSeconds": 1, "hostPID": true});
    let labels = json!({"app": name});
    let spec = json!({"replicas": replicas, "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    rig.apply(&json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec}).to_string())?;
    rig.kubectl.run(&["rollout", "status", "deployment", name, POD_LIMIT]).map(drop)
}

/// Returns the total CPU usage of a Deployment's pods, in millicores.
fn used(rig: &mut Rig, name: &str) -> anyhow::Result<f64> {
    let pods =
        rig.list(&format!("/apis/metrics.k8s.io/v1beta1/pods?labelSelector=app%3D{name}"))?;
    let nanos = |pod: &Value| {
        pod["containers"][0]["usage"]["cpu"].as_str()?.strip_suffix('n')?.parse::<f64>().ok()
    };
    Ok(pods.iter().filter_map(nanos).sum::<f64>() / 1e6)
}

/// Takes one sample per step for the given duration.
fn sample<T>(
    span: Duration,
    mut look: impl FnMut() -> anyhow::Result<T>,
) -> anyhow::Result<Vec<T>> {
    let began = Instant::now();
    let times = (1..).map(|step| STEP * step).take_while(|at| *at <= span);
    let point = |at: Duration| {
        std::thread::sleep(at.saturating_sub(began.elapsed()));
        look()
    };
    times.map(point).collect()
}

fn wave(rig: &mut Rig) -> anyhow::Result<String> {
    deploy(rig, "web", 2, SERVER, &json!({}))?;
    rig.kubectl.run(&["expose", "deployment", "web", "--port=80"])?;
    deploy(rig, "client", 1, CLIENT, &json!({}))?;
    let calm = sample(ANSWER, || used(rig, "web"))?;
    // Leaves a little headroom with two replicas, and with four at double load.
    let target = calm.iter().rev().take(5).sum::<f64>() / 5.0 / 1.8;
    let cpu = json!({"name": "cpu", "target": {"type": "AverageValue", "averageValue": format!("{target:.0}m")}});
    let spec = json!({
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}, "maxReplicas": 10,
        "metrics": [{"type": "Resource", "resource": cpu}], "behavior": {"scaleDown": {"stabilizationWindowSeconds": WINDOW.as_secs()}},
    });
    rig.apply(&json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "web"}, "spec": spec}).to_string())?;
    let mut under = |rate: u32, span| {
        rig.kubectl.run(&[
            "exec",
            "deployment/client",
            "--",
            "sh",
            "-c",
            &format!("echo {rate} > /rate"),
        ])?;
        let web = "/apis/apps/v1/deployments?fieldSelector=metadata.name%3Dweb";
        sample(span, || {
            Ok((rate, rig.list(web)?[0]["spec"]["replicas"].as_u64().context("replicas")?))
        })
    };
    let (before, high, low) =
        (under(2, ANSWER)?, under(4, ANSWER * 3)?, under(2, ANSWER * 2 + WINDOW)?);
    let plot = plot(&[&before[..], &high, &low].concat());
    let replicas = |points: &[(u32, u64)]| points.iter().map(|(_, it)| *it).collect::<Vec<_>>();
    let (rising, falling) = (replicas(&high), replicas(&low));
    let is_steady = before.iter().all(|(_, it)| *it == 2)
        && rising.is_sorted()
        && falling.iter().rev().is_sorted();
    ensure!(is_steady, "the autoscaler flaps:\n{plot}");
    let when = |step: Option<usize>| step.map_or(Duration::MAX, |step| STEP * (step as u32 + 1));
    let (rose, fell) =
        (when(rising.iter().position(|it| *it > 2)), when(falling.iter().position(|it| *it == 2)));
    ensure!(
        rose <= ANSWER && fell <= WINDOW + ANSWER,
        "the autoscaler reacted too slowly:\n{plot}"
    );
    println!("{plot}");
    let [rose, fell, window] = [rose, fell, WINDOW].map(|it| it.as_secs());
    Ok(format!(
        "| scale-up from two replicas begins | after {rose} s |\n\
         | scale-down to two replicas, with a {window} s stabilization window | after {fell} s |"
    ))
}

fn plot(points: &[(u32, u64)]) -> String {
    let most = points.iter().map(|(_, replicas)| *replicas).max().unwrap_or_default();
    let row = |level| {
        let marks: String =
            points.iter().map(|(_, it)| if *it >= level { '█' } else { ' ' }).collect();
        format!("replicas {level:2} {}\n", marks.trim_end())
    };
    let rates: String = points.iter().map(|(rate, _)| rate.to_string()).collect();
    (1..=most)
        .rev()
        .map(row)
        .chain([format!("requests/s  {rates}\n            a column is {STEP:?}\n")])
        .collect()
}

/// Measures metric accuracy with a busy loop, which uses exactly its CPU limit.
fn exactness(rig: &mut Rig) -> anyhow::Result<String> {
    deploy(rig, "loop", 1, "while :; do :; done", &json!({"cpu": "500m"}))?;
    let ready = Instant::now();
    rig.until("the pod's metrics", |rig| Ok((used(rig, "loop")? > 0.0).then_some(())))?;
    let first = ready.elapsed().as_secs_f64();
    let errors = sample(ANSWER, || Ok((used(rig, "loop")? - 500.0).abs() / 5.0))?;
    let (count, worst) = (errors.len(), errors.into_iter().fold(0.0, f64::max));
    Ok(format!(
        "| first metrics of a pod | {first:.1} s after Ready |\n\
         | largest error in {count} CPU readings of a busy loop limited to 500m | {worst:.1} % |"
    ))
}

/// Measures the total idle CPU usage of `node`, because metrics collection cannot be disabled.
fn cost(rig: &mut Rig) -> anyhow::Result<String> {
    let ticks = "cut -d' ' -f14,15 /proc/$(grep -lsx node /proc/[0-9]*/comm | cut -d/ -f3 | grep .)/stat | tr ' ' +";
    let script = format!("sleep 10; before=$({ticks}); sleep 30; echo $(($({ticks}) - ($before)))");
    let percent = |pods| {
        deploy(rig, "idle", pods, "exec sleep 1000000", &json!({}))?;
        let ticks = rig.kubectl.run(&["exec", "deployment/idle", "--", "sh", "-c", &script])?;
        anyhow::Ok(ticks.trim().parse::<f64>()? / 30.0)
    };
    let (one, fifty) = (percent(1)?, percent(50)?);
    Ok(format!(
        "| idle CPU of `node` with one pod; with fifty | {one:.1} %; {fifty:.1} % of a guest core |"
    ))
}
