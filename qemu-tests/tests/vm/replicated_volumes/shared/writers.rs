//! Pods that append to a shared volume with `fixtures/shared-volumes/append.py`, and the checks of what they wrote.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use jiff::Timestamp;
use podium_local_cluster::links::machine_name;
use podium_local_cluster::registry::content;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, project};
use serde_json::{Value, json};

pub(super) const CLAIM: &str = "files";
/// More records than a writer can have had in flight.
const PROGRESS: usize = 3;
const LOST_LOCK: &str = "error EIO";

/// A DaemonSet whose pods take turns at one file.
pub(super) struct Writers {
    acknowledged: BTreeSet<String>,
}

pub(super) fn push_image(rig: &mut Rig) -> anyhow::Result<()> {
    let program = project().join("qemu-tests/fixtures/shared-volumes/append.py");
    let image = content::python(&rig.cluster.layout().cache(), "library/append")?;
    let image = image.with("append.py", &program)?;
    rig.cluster.registry().context("the rig has no registry")?.push(&image)
}

fn build_pod_spec(arguments: &[&str]) -> Value {
    json!({
        "terminationGracePeriodSeconds": 1,
        "tolerations": [{"operator": "Exists"}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": CLAIM}}],
        "containers": [{
            "name": "main", "image": "append", "imagePullPolicy": "IfNotPresent",
            "command": ["/usr/bin/python3.11", "-S", "/append.py"], "args": arguments,
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        }],
    })
}

impl Writers {
    pub(super) fn start(rig: &mut Rig) -> anyhow::Result<Self> {
        push_image(rig)?;
        let mut spec = build_pod_spec(&["/data/turns"]);
        let term = json!({"matchExpressions": [{"key": "writes", "operator": "DoesNotExist"}]});
        spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
            json!({"nodeSelectorTerms": [term]});
        let labels = json!({"app": "writer"});
        let set = json!({
            "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "writer"},
            "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}},
        });
        rig.apply(&set.to_string())?;
        rig.kubectl.run(&["rollout", "status", "daemonset/writer", POD_LIMIT])?;
        let mut writers = Self { acknowledged: BTreeSet::new() };
        writers.wait_for_progress(rig, &super::ALL)?;
        Ok(writers)
    }

    /// Waits until the writers of these machines have had new records acknowledged. Fails on an I/O error.
    pub(super) fn wait_for_progress(
        &mut self,
        rig: &mut Rig,
        machines: &[u16],
    ) -> anyhow::Result<()> {
        for machine in machines {
            let log = wait_for_new_lines(rig, |rig| find_writer(rig, *machine))?;
            self.record(&log)?;
        }
        Ok(())
    }

    /// Reads the logs of the writers whose machines answer.
    pub(super) fn collect_reachable(&mut self, rig: &mut Rig) -> anyhow::Result<()> {
        for machine in super::ALL {
            if let Ok(log) = find_writer(rig, machine).and_then(|pod| read_log(rig, &pod)) {
                self.record(&log)?;
            }
        }
        Ok(())
    }

    /// A writer that was absent past its lease gets an error if it held the lock, and is then replaced.
    pub(super) fn restart_after_lost_lock(
        &mut self,
        rig: &mut Rig,
        machine: u16,
    ) -> anyhow::Result<()> {
        let log = wait_for_new_lines(rig, |rig| find_writer(rig, machine))?;
        self.record(&log.replace(LOST_LOCK, ""))?;
        if log.contains(LOST_LOCK) {
            let pod = find_writer(rig, machine)?;
            rig.kubectl.run(&["delete", "pod", &pod])?;
        }
        self.wait_for_progress(rig, &[machine])
    }

    /// The longest time between two records of one of these writers, within the `recent` past.
    pub(super) fn measure_longest_pause(
        &self,
        rig: &mut Rig,
        machines: &[u16],
        recent: Duration,
    ) -> anyhow::Result<Duration> {
        let mut longest = Duration::ZERO;
        for machine in machines {
            let pod = find_writer(rig, *machine)?;
            let since = format!("--since={}s", recent.as_secs() + 15);
            let log = rig.kubectl.run(&["logs", "--timestamps", &since, &pod])?;
            let times = log.split_inclusive('\n').filter_map(|line| line.split(' ').next());
            let times: Vec<Timestamp> = times.map(str::parse).collect::<Result<_, _>>()?;
            let pauses = times.windows(2).map(|it| it[1].duration_since(it[0]).unsigned_abs());
            longest = pauses.fold(longest, Duration::max);
        }
        ensure!(!self.acknowledged.is_empty() && !longest.is_zero(), "no record was written");
        Ok(longest)
    }

    /// Checks the file as the writer of one machine reads it.
    pub(super) fn verify(&self, rig: &mut Rig, machine: u16) -> anyhow::Result<()> {
        let pod = find_writer(rig, machine)?;
        let file = rig.shell("default", &pod, "python3.11 -S /append.py /data/turns read")?;
        check_file(&file, &self.acknowledged).map(drop)
    }

    fn record(&mut self, log: &str) -> anyhow::Result<()> {
        ensure!(!log.contains("error"), "a writer got an error: {:?}", log.lines().last());
        self.acknowledged.extend(list_records(log).map(str::to_owned));
        Ok(())
    }
}

/// Starts a pod that waits for the lock of the file `held`, and then keeps it.
pub(super) fn start_holder(rig: &mut Rig, name: &str, machine: u16) -> anyhow::Result<()> {
    let mut spec = build_pod_spec(&["/data/held", "hold"]);
    spec["nodeName"] = json!(machine_name(machine));
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
    rig.apply(&pod.to_string())?;
    rig.until("the file to be open", |rig| {
        Ok(read_log(rig, name)?.contains("opened").then_some(()))
    })
}

/// Waits until a holder writes under its lock.
pub(super) fn wait_for_holder(rig: &mut Rig, name: &str) -> anyhow::Result<()> {
    let log = wait_for_new_lines(rig, |_| Ok(name.to_owned()))?;
    ensure!(!log.contains("error"), "{name} got an error: {:?}", log.lines().last());
    Ok(())
}

pub(super) fn wait_for_lost_lock(rig: &mut Rig, name: &str) -> anyhow::Result<()> {
    rig.until(&format!("{name} to learn that its lock is lost"), |rig| {
        Ok(read_log(rig, name)?.contains(LOST_LOCK).then_some(()))
    })
}

pub(super) fn count_held(rig: &Rig, name: &str) -> anyhow::Result<usize> {
    Ok(list_records(&read_log(rig, name)?).count())
}

/// Checks that the holders wrote one after the other, in this order.
pub(super) fn verify_holders(rig: &Rig, names: &[&str]) -> anyhow::Result<()> {
    let mut acknowledged = BTreeSet::new();
    for name in names {
        acknowledged.extend(list_records(&read_log(rig, name)?).map(str::to_owned));
    }
    let file = rig.shell("default", names.last().context("no holder")?, "cat /data/held")?;
    let mut order = check_file(&file, &acknowledged)?;
    order.dedup();
    let pods: Vec<&str> = order.iter().filter_map(|writer| writer.split('.').next()).collect();
    ensure!(pods == names, "the holders wrote in the order {order:?}");
    Ok(())
}

/// Checks that each record is where its writer expected it, that no writer's numbers have a gap or a repetition, and
/// that all acknowledged records are there. Returns the writer of each record.
fn check_file<'a>(file: &'a str, acknowledged: &BTreeSet<String>) -> anyhow::Result<Vec<&'a str>> {
    let (mut counts, mut order, mut offset) = (BTreeMap::new(), Vec::new(), 0);
    for line in file.lines() {
        let writer = line.split(' ').next().unwrap_or_default();
        let count: &mut usize = counts.entry(writer).or_default();
        let expected = format!("{writer} {count} {offset}");
        ensure!(line.trim_end() == expected, "found {line:?} in place of {expected:?}");
        *count += 1;
        offset += line.len() + 1;
        order.push(writer);
    }
    let stored: BTreeSet<&str> = file.lines().map(str::trim_end).collect();
    let lost: Vec<_> = acknowledged.iter().filter(|it| !stored.contains(it.as_str())).collect();
    ensure!(lost.is_empty(), "acknowledged records are lost: {lost:?}");
    println!("{} records, of which {} were seen acknowledged", stored.len(), acknowledged.len());
    Ok(order)
}

/// Waits until a pod has logged an error or [`PROGRESS`] more records, and returns its log.
fn wait_for_new_lines(
    rig: &mut Rig,
    find_pod: impl Fn(&mut Rig) -> anyhow::Result<String>,
) -> anyhow::Result<String> {
    let mut earlier: Option<BTreeSet<String>> = None;
    rig.until("new records", |rig| {
        let pod = find_pod(rig)?;
        let log = read_log(rig, &pod)?;
        let records: BTreeSet<String> = list_records(&log).map(str::to_owned).collect();
        let new_count = records.difference(earlier.get_or_insert_with(|| records.clone())).count();
        ensure!(new_count >= PROGRESS || log.contains("error"), "{pod}: {:?}", log.lines().last());
        Ok(Some(log))
    })
}

fn find_writer(rig: &mut Rig, machine: u16) -> anyhow::Result<String> {
    let pods = rig.list("/api/v1/namespaces/default/pods?labelSelector=app%3Dwriter")?;
    let pod = pods.iter().find(|pod| pod["spec"]["nodeName"] == machine_name(machine));
    Ok(pod.and_then(|pod| pod["metadata"]["name"].as_str()).context("no writer")?.to_owned())
}

fn read_log(rig: &Rig, pod: &str) -> anyhow::Result<String> {
    rig.kubectl.run(&["logs", "--request-timeout=20s", pod])
}

fn list_records(log: &str) -> impl Iterator<Item = &str> {
    log.lines().filter(|line| line.split(' ').count() == 3)
}
