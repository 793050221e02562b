//! Durability test: a Redis StatefulSet with a replica and PVCs, on two machines with volatile disk caches.
//!
//! A client increments a counter during pod deletions, reboots and power cuts. The counter must never fall below the last acknowledged
//! value, and each pod must keep its volume.

use std::fs;
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use podium_local_cluster::process::Child;
use podium_local_cluster::write_cache::Rng;
use podium_qemu_tests::scenario::{Rig, Scenario, WAIT_TIMEOUT, blank};

const PODS: [&str; 2] = ["db-0", "db-1"];
/// Writes acknowledged before each fault, so that the fault hits an active client.
const WRITES: u64 = 100;

const DATABASE: &str = r"
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {clusterIP: None, selector: {app: db}, ports: [{port: 6379}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  replicas: 2
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 5
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: db}}}]
      initContainers:
      - name: prepare
        image: busybox
        imagePullPolicy: IfNotPresent
        command:
        - sh
        - -ec
        - |
          test -s /data/mark || { echo `hostname` `cat /proc/sys/kernel/random/uuid` > /data/mark; sync /data/mark /data; }
          cat /data/mark
          printf 'dir /data\nappendonly yes\nappendfsync always\nprotected-mode no\nrepl-diskless-sync-delay 0\n' > /data/redis.conf
          test `hostname` = db-0 || echo 'replicaof db-0.db 6379' >> /data/redis.conf
        volumeMounts: [{name: data, mountPath: /data}]
      containers:
      - {name: redis, image: 'k8s.gcr.io/redis:e2e', command: [redis-server, /data/redis.conf], volumeMounts: [{name: data, mountPath: /data}]}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 256Mi}}}
";

const FAULTS: [Scenario; 3] =
    [("pods deleted", delete_pods), ("machines restarted", restart), ("power cut", cut_power)];

#[test]
fn each_name_of_a_database_finds_its_bytes() -> anyhow::Result<()> {
    let mut options = blank("disks-database")?;
    (options.machines, options.volatile_cache) = (2, true);
    let mut rig = Rig::boot(&options)?;
    rig.apply(DATABASE)?;
    tell(&mut rig).with_context(|| rig.cluster.consoles())
}

fn tell(rig: &mut Rig) -> anyhow::Result<()> {
    let mut count = agreed(rig)?;
    let first = marks(rig)?;
    ensure!(first.iter().zip(PODS).all(|(mark, pod)| mark.starts_with(pod)), "{first:?}");
    for (name, fault) in FAULTS {
        let answers = tempfile::NamedTempFile::new()?;
        let mut counting = rig.kubectl.command(&["exec", PODS[0], "-c", "redis", "--"]);
        counting.args(["redis-cli", "-r", "-1", "-i", "0.01", "incr", "n"]);
        counting.stdin(Stdio::null()).stdout(answers.reopen()?).stderr(Stdio::null());
        let mut client = Child::spawn(counting)?;
        let acknowledged = || -> anyhow::Result<u64> {
            let numbers = fs::read_to_string(answers.path())?;
            Ok(numbers.lines().filter_map(|line| line.parse().ok()).max().unwrap_or_default())
        };
        rig.until("writes", |_| Ok((acknowledged()? >= count + WRITES).then_some(())))?;
        let began = Instant::now();
        fault(rig)?;
        client.kill()?;
        count = agreed(rig)?;
        let (acknowledged, now) = (acknowledged()?, marks(rig)?);
        ensure!(
            count >= acknowledged,
            "{name}: {acknowledged} was acknowledged, and {count} is there"
        );
        ensure!(now == first, "{name}: {first:?} became {now:?}");
        let seconds = began.elapsed().as_secs_f64();
        println!("{name}: {acknowledged} acknowledged, {count} on both, after {seconds:.0}s");
    }
    Ok(())
}

/// Waits until replication is active and both pods agree, and returns the counter.
fn agreed(rig: &mut Rig) -> anyhow::Result<u64> {
    rig.until("the database and its replica", |rig| {
        let ask = |pod, words: [&str; 2]| {
            rig.kubectl
                .run(&[&["exec", pod, "-c", "redis", "--", "redis-cli"], &words[..]].concat())
        };
        if !ask(PODS[1], ["info", "replication"])?.contains("master_link_status:up") {
            return Ok(None);
        }
        let (own, copy) = (ask(PODS[0], ["get", "n"])?, ask(PODS[1], ["get", "n"])?);
        let number = if own.trim().is_empty() { 0 } else { own.trim().parse()? };
        Ok((own == copy).then_some(number))
    })
}

/// Returns the marker that each pod found on its volume at startup.
fn marks(rig: &mut Rig) -> anyhow::Result<Vec<String>> {
    let of = |rig: &Rig, pod| rig.kubectl.run(&["logs", pod, "-c", "prepare"]);
    rig.until("the pods' marks", |rig| PODS.iter().map(|pod| of(rig, pod).map(Some)).collect())
}

fn delete_pods(rig: &mut Rig) -> anyhow::Result<()> {
    rig.kubectl.run(&["delete", "pods", PODS[0], PODS[1]]).map(drop)
}

fn restart(rig: &mut Rig) -> anyhow::Result<()> {
    for machine in rig.cluster.machines() {
        ensure!(machine.shut_down(WAIT_TIMEOUT)?, "a machine does not shut down");
    }
    rig.cluster.power_on()?;
    rig.wait_ready()
}

fn cut_power(rig: &mut Rig) -> anyhow::Result<()> {
    let mut chance = Rng::new(rig.cluster.seed());
    rig.cut_power_amid_writes(&[0, 1], &mut chance)?;
    rig.cluster.power_on()?;
    rig.wait_ready()
}
