//! Certificate expiry test: the NTP time of a voter and a worker advances week by week, and then both are off for two years.
//!
//! A machine polls again immediately after a clock jump, so only the first week takes up to a minute. The clients run on the host and
//! verify certificates by the cluster's time. kubectl and `podium` do so in a pod; the host's kubectl only controls the test.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use jiff::Timestamp;
use podium_local_cluster::fault::Fault;
use podium_qemu_tests::scenario::{Rig, WAIT_TIMEOUT, blank};
use serde_json::{Value, json};

use super::clients::{Client, MAPS, start_pod};
use super::cluster_time;

const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
const WEEKS_ON: u32 = 156;
const WEEKS_OFF: u32 = 105;
/// The pod's client reloads its token when this many weeks remain.
const REREAD: u32 = 3;

const YEARLY: &str = "
apiVersion: batch/v1
kind: CronJob
metadata: {name: yearly}
spec:
  schedule: '0 0 1 1 *'
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers: [{name: it, image: busybox, imagePullPolicy: IfNotPresent, command: ['true']}]
";

#[test]
fn three_years_without_a_restart_and_two_years_off() -> anyhow::Result<()> {
    let mut options = blank("years-ageing")?.with_workers(1);
    options.application.image_archives = vec![cluster_time::write_image(&options.layout)?];
    let mut rig = Rig::boot(&options)?;
    rig.kubectl.skip_server_verification();
    start_pod(&mut rig, "n2")?;
    rig.apply(YEARLY)?;
    let kubeconfig = Client::add_person(&rig)?;
    cluster_time::store_credentials(&rig, &kubeconfig)?;
    let old = [Client::administrator(&rig)?, Client::person(&kubeconfig)?];
    let boots = |rig: &Rig| rig.field("default", "nodes", ".items[*].status.nodeInfo.bootID");
    let before = boots(&rig)?;
    week_by_week(&mut rig, &old)?;
    all_connect(&mut rig, &old, WEEKS_ON)?;
    check_first_kubeconfig(&mut rig)?;
    ensure!(boots(&rig)? == before, "a machine has booted");
    let restarts =
        rig.field("default", "pod/holder", ".status.containerStatuses[0].restartCount")?;
    ensure!(restarts == "0", "the pod has begun anew {restarts} times");

    let weeks = WEEKS_ON + WEEKS_OFF;
    rig.cut_all_power()?;
    set_week(&mut rig, weeks)?;
    let begun = Instant::now();
    rig.cluster.inject(&Fault::PowerOn(0))?;
    let at = (rig.cluster.api_address(0), WEEK * weeks);
    for client in &old {
        rig.until(client.name, |_| client.ask(at, &format!("GET {MAPS}"), &Value::Null).map(Some))?;
    }
    println!("two years off: people get in after {:.1}s", begun.elapsed().as_secs_f64());
    check_first_kubeconfig(&mut rig)?;
    // The worker misses more CA rotations than the certificate chain covers.
    for _ in 0..5 {
        cluster_time::run_podium(&mut rig, "key rotate ca --now")?;
    }
    cluster_time::run_podium(&mut rig, "key rotate service-account --now")?;
    rig.cluster.forget_authority();
    rig.cluster.inject(&Fault::PowerOn(1))?;
    rig.wait_ready()?;
    start_pod(&mut rig, "n2")?;
    let administrator = Client::administrator(&rig)?;
    all_connect(&mut rig, &[administrator], weeks)?;
    rig.cluster.wait_served(1, WAIT_TIMEOUT)?;
    println!("and five authorities later all connect, after {:.1}s", begun.elapsed().as_secs_f64());
    Ok(())
}

fn week_by_week(rig: &mut Rig, old: &[Client; 2]) -> anyhow::Result<()> {
    let (server, mut pod) = (rig.cluster.api_address(0), Client::pod(&rig.kubectl)?);
    let (mut signers, begun) = (BTreeSet::new(), Instant::now());
    set_week(rig, 1)?;
    for week in 1..=WEEKS_ON {
        let at = (server, WEEK * week);
        let waited = Instant::now();
        while clock(&old[0], at)? < Timestamp::now() + (WEEK * week - WEEK / 2) {
            ensure!(waited.elapsed() < WAIT_TIMEOUT, "the voter does not learn of week {week}");
            std::thread::park_timeout(Duration::from_millis(40));
        }
        // Advance the clock while the current week is tested.
        set_week(rig, WEEKS_ON.min(week + 1))?;
        let soon = Timestamp::now() + WEEK * (week + REREAD);
        let is_ending = pod.ends()? < soon;
        if is_ending {
            // The node checks the date every ten seconds, which is many simulated weeks.
            pod = rig.until("the pod to have a newer token", |rig| {
                let pod = Client::pod(&rig.kubectl)?;
                Ok((pod.ends()? >= soon).then_some(pod))
            })?;
        }
        if is_ending || week == 1 || week == WEEKS_ON {
            let keys = old[0].ask(at, "GET /openid/v1/jwks", &Value::Null)?;
            signers.insert(keys["keys"][0]["kid"].to_string());
        }
        for client in old.iter().chain([&pod]) {
            let map = json!({"metadata": {"name": format!("{}-{week}", client.name)}});
            client
                .ask(at, &format!("POST {MAPS}"), &map)
                .with_context(|| format!("week {week}"))?;
        }
    }
    let seconds = begun.elapsed().as_secs_f64();
    println!(
        "{WEEKS_ON} weeks in {seconds:.0}s: 0 refused, {} keys have signed tokens",
        signers.len()
    );
    ensure!(signers.len() > 1, "the key for tokens is the first still");
    Ok(())
}

/// Checks that these clients, the pod and its node authenticate, and that the CronJob has run this year.
fn all_connect(rig: &mut Rig, clients: &[Client], weeks: u32) -> anyhow::Result<()> {
    let at = (rig.cluster.api_address(0), WEEK * weeks);
    for client in clients {
        client.write(at, &format!("{}-after-{weeks}", client.name))?;
    }
    rig.until("the pod's token", |rig| {
        Client::pod(&rig.kubectl)?
            .ask(at, &format!("GET {MAPS}/kube-root-ca.crt"), &Value::Null)
            .map(Some)
    })?;
    rig.until("the worker's credential", |rig| {
        Client::node(&rig.kubectl)?.ask(at, "GET /api/v1/nodes/n2", &Value::Null).map(Some)
    })?;
    let year = clock(&clients[0], at)?.strftime("%Y-").to_string();
    rig.until("this year's Job", |rig| {
        let last = rig.field("default", "cronjob/yearly", ".status.lastScheduleTime")?;
        Ok(last.starts_with(&year).then_some(()))
    })?;
    rig.wait_for_ready(&[0, 1])
}

/// Checks that kubectl still verifies the server, and is accepted, with the kubeconfig of the first week.
fn check_first_kubeconfig(rig: &mut Rig) -> anyhow::Result<()> {
    let output = cluster_time::run_kubectl(rig, "get configmap/person-1 --output name")?;
    ensure!(output.trim() == "configmap/person-1", "{output}");
    Ok(())
}

fn set_week(rig: &mut Rig, week: u32) -> anyhow::Result<()> {
    rig.cluster.inject(&Fault::Time(Some(i64::try_from((WEEK * week).as_millis())?)))
}

/// Reads the voter's clock.
fn clock(client: &Client, at: (std::net::SocketAddr, Duration)) -> anyhow::Result<Timestamp> {
    let map = json!({"metadata": {"name": "clock"}});
    let made = client.ask(at, &format!("POST {MAPS}?dryRun=All"), &map)?;
    Ok(made["metadata"]["creationTimestamp"].as_str().context("no time")?.parse()?)
}
