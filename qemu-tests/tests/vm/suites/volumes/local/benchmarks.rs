//! Benchmarks of `local` volumes against a directory on the same disk, and of PVC provisioning latency.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_qemu_tests::scenario::{Rig, WAIT_TIMEOUT, blank};

use super::{claim, pod};

const ROUNDS: usize = 3;
const MIB: u32 = 128;
const IDLE: &str = "exec sleep 1000000";

/// Two Redis servers that sync every write: one on a volume and one directly on the disk.
const BENCH: &str = "
apiVersion: v1
kind: Pod
metadata: {name: bench}
spec:
  containers:
  - {name: shell, image: busybox, command: [sleep, '1000000'], volumeMounts: [{name: local, mountPath: /local}, {name: bare, mountPath: /bare}]}
  - name: local
    image: k8s.gcr.io/redis:e2e
    command: [redis-server, --port, '7000', --dir, /data, --save, '', --appendonly, 'yes', --appendfsync, always]
    volumeMounts: [{name: local, mountPath: /data}]
  - name: bare
    image: k8s.gcr.io/redis:e2e
    command: [redis-server, --port, '7001', --dir, /data, --save, '', --appendonly, 'yes', --appendfsync, always]
    volumeMounts: [{name: bare, mountPath: /data}]
  volumes:
  - {name: local, persistentVolumeClaim: {claimName: bench}}
  - {name: bare, hostPath: {path: /var/lib/bench, type: DirectoryOrCreate}}
";

#[test]
fn local_volume_overhead() -> anyhow::Result<()> {
    let mut rig = Rig::boot(&blank("disks-figures")?)?;
    rig.kubectl.run(&[
        "label",
        "--overwrite",
        "namespace",
        "default",
        "pod-security.kubernetes.io/enforce=privileged",
    ])?;
    rig.apply(&(claim("bench", "1Gi") + BENCH))?;
    rig.wait_for_pods("default", &["bench"])?;
    for (place, port) in [("bare", "7001"), ("local", "7000")] {
        let syncs = median(|_| synced_writes(&rig, place, port))?;
        let write = format!("if=/dev/zero of=/{place}/file count={MIB} conv=fsync");
        let writes = median(|_| mib_per_second(&rig, &write))?;
        let reads = median(|_| {
            mib_per_second(&rig, &format!("if=/{place}/file of=/dev/null iflag=direct"))
        })?;
        println!(
            "{place}: {:.2} ms a synced write of Redis, writes {writes:.0} MiB/s, reads {reads:.0} MiB/s",
            1e3 / syncs
        );
    }
    for size in ["", "16Mi", "1Gi"] {
        let seconds = median(|round| {
            until_running(&mut rig, &format!("p{}-{round}", size.to_lowercase()), size)
        })?;
        println!(
            "to Running with {}: {seconds:.1}s",
            if size.is_empty() { "no claim" } else { size }
        );
    }
    Ok(())
}

fn median(measure: impl FnMut(usize) -> anyhow::Result<f64>) -> anyhow::Result<f64> {
    let mut all = (0..ROUNDS).map(measure).collect::<anyhow::Result<Vec<_>>>()?;
    all.sort_by(f64::total_cmp);
    Ok(all[ROUNDS / 2])
}

/// Returns sequential synced writes per second.
fn synced_writes(rig: &Rig, container: &str, port: &str) -> anyhow::Result<f64> {
    let run = ["redis-benchmark", "-p", port, "-c", "1", "-n", "500", "-t", "set", "--csv"];
    let table = rig.kubectl.run(&[&["exec", "bench", "-c", container, "--"], &run[..]].concat())?;
    let row =
        table.lines().find(|row| row.starts_with("\"SET\"")).and_then(|row| row.split('"').nth(3));
    Ok(row.with_context(|| table.clone())?.parse()?)
}

/// Returns the throughput of a `dd` command, by the guest clock.
fn mib_per_second(rig: &Rig, dd: &str) -> anyhow::Result<f64> {
    let script = format!(
        "read a x < /proc/uptime; dd bs=1M {dd} 2>/dev/null; read b x < /proc/uptime; echo $a $b"
    );
    let said = rig.strict_shell("default", "bench", &script)?;
    let (began, ended) = said.split_once(' ').context("two times")?;
    Ok(f64::from(MIB) / (ended.parse::<f64>()? - began.parse::<f64>()?))
}

fn until_running(rig: &mut Rig, name: &str, size: &str) -> anyhow::Result<f64> {
    let manifest = match size {
        "" => pod(name, "emptyDir: {}", IDLE),
        _ => {
            claim(name, size)
                + &pod(name, &format!("persistentVolumeClaim: {{claimName: {name}}}"), IDLE)
        }
    };
    let (path, began) = (
        format!("/api/v1/namespaces/default/pods?fieldSelector=metadata.name={name}"),
        Instant::now(),
    );
    rig.apply(&manifest)?;
    while !rig.list(&path)?.iter().any(|pod| pod["status"]["phase"] == "Running") {
        ensure!(began.elapsed() < WAIT_TIMEOUT, "{name} does not run");
        std::thread::park_timeout(Duration::from_millis(100));
    }
    Ok(began.elapsed().as_secs_f64())
}
