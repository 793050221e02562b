//! Operator suite: in-cluster operators with ServiceAccount credentials miss no object during a leader failure and a node drain. `make
//! suite ONLY=operators` runs it. The operators are in [`podium_qemu_tests::client_compat::operators`].

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use podium_local_cluster::fault::Fault;
use podium_local_cluster::links::machine_name;
use podium_qemu_tests::client_compat::operators;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, Scenario, snapshot_options};
use podium_qemu_tests::tools::Tool;
use serde_json::Value;

const ALL: [u16; 3] = [0, 1, 2];
/// Operator names, used for both the image and the watched namespace.
const OPERATORS: [&str; 2] = ["kopf", "kube"];
/// Interval between changes, slow enough for Python under emulation.
const CHANGE_INTERVAL: Duration = Duration::from_secs(2);

const SCENARIOS: [Scenario; 3] = [
    ("operators see what was there before them", operators_begin),
    ("they miss nothing while the leader dies", the_leader_dies),
    ("nor while their machines are drained", their_machines_are_drained),
];

const OPERATOR: &str = "
{apiVersion: v1, kind: ServiceAccount, metadata: {name: NAME}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: granter, namespace: NAME}
rules:
- {apiGroups: [''], resources: [configmaps], verbs: [list, watch, patch]}
- {apiGroups: [''], resources: [events], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: granter, namespace: NAME}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: granter}
subjects: [{kind: ServiceAccount, name: NAME, namespace: default}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: NAME}
spec:
  selector: {matchLabels: {operator: NAME}}
  template:
    metadata: {labels: {operator: NAME}}
    spec:
      serviceAccountName: NAME
      containers:
      - {name: operator, image: NAME, imagePullPolicy: IfNotPresent, command: [/operator, NAME]}
";

#[test]
fn operators_survive_leader_failure_and_drain() -> anyhow::Result<()> {
    let options = snapshot_options("operators")?;
    let images = operators(&options.layout.cache())?;
    let mut rig = Rig::thaw(&options, 3)?;
    for (image, name) in images.iter().zip(OPERATORS) {
        rig.cluster.registry().context("no registry")?.push(image)?;
        rig.kubectl.run(&["create", "namespace", name])?;
    }
    let ran = rig.run(&SCENARIOS);
    ran.with_context(|| {
        rig.kubectl.run(&["logs", "-l", "operator", "--tail=40"]).unwrap_or_default()
    })
}

/// Starts the operators on a follower, so that they survive the leader's failure.
fn operators_begin(rig: &mut Rig) -> anyhow::Result<()> {
    let leader = machine_name(rig.leader()?);
    wish(&rig.kubectl, "early", 0)?;
    rig.kubectl.run(&["cordon", &leader])?;
    for name in OPERATORS {
        rig.apply(&OPERATOR.replace("NAME", name))?;
    }
    all_is_granted(rig)?;
    rig.kubectl.run(&["uncordon", &leader]).map(drop)
}

fn the_leader_dies(rig: &mut Rig) -> anyhow::Result<()> {
    let containers = "jsonpath={.items[*].status.containerStatuses[0].containerID}";
    let lives = |rig: &Rig| rig.kubectl.run(&["get", "pods", "-l", "operator", "-o", containers]);
    let (before, leader) = (lives(rig)?, rig.leader()?);
    under_wishes(rig, "death", |rig| {
        rig.cluster.inject(&Fault::PowerOff(leader))?;
        rig.until("another leader", |rig| Ok((rig.leader()? != leader).then_some(())))?;
        rig.cluster.inject(&Fault::PowerOn(leader))?;
        rig.wait_for_answers(&ALL)
    })?;
    // A restarted operator relists, which would hide a gap in its watch.
    ensure!(lives(rig)? == before, "an operator has restarted");
    Ok(())
}

fn their_machines_are_drained(rig: &mut Rig) -> anyhow::Result<()> {
    let nodes = ["get", "pods", "-l", "operator", "-o", "jsonpath={.items[*].spec.nodeName}"];
    let nodes = rig.kubectl.run(&nodes)?;
    under_wishes(rig, "drain", |rig| {
        let drain: Vec<&str> =
            ["drain", POD_LIMIT].into_iter().chain(nodes.split_whitespace()).collect();
        rig.kubectl.run(&drain)?;
        rig.kubectl
            .run(&["wait", "--for=condition=Available", "deployments", "--all", POD_LIMIT])
            .map(drop)
    })
}

/// Runs an action while ConfigMaps are created and updated, and waits until the operators have reconciled them.
fn under_wishes(
    rig: &mut Rig,
    prefix: &str,
    work: impl FnOnce(&mut Rig) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let leader = rig.leader()?;
    let follower = ALL.into_iter().find(|machine| *machine != leader).context("a follower")?;
    let kubectl = rig.kubectl_of(follower)?;
    let (goes_on, end) = mpsc::channel::<()>();
    let (worked, wished) = std::thread::scope(|scope| {
        let wishing = scope.spawn(move || {
            let turns = (0..).take_while(|_| {
                end.recv_timeout(CHANGE_INTERVAL) == Err(RecvTimeoutError::Timeout)
            });
            // Each ConfigMap is created and then updated once.
            turns
                .filter(|turn| wish(&kubectl, &format!("{prefix}-{}", turn / 2), *turn).is_ok())
                .count()
        });
        let worked = work(rig);
        drop(goes_on);
        (worked, wishing.join().unwrap_or_default())
    });
    worked?;
    println!("{wished} wishes for each operator meanwhile");
    ensure!(wished > 0, "nothing could be written");
    all_is_granted(rig)
}

fn wish(kubectl: &Tool, name: &str, wish: u32) -> anyhow::Result<()> {
    let maps = OPERATORS.map(|namespace| {
        format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}, namespace: {namespace}}}\ndata: {{wish: '{wish}'}}\n")
    });
    kubectl
        .feed(&["apply", "--server-side", "--validate=false", "-f", "-"], &maps.join("---\n"))
        .map(drop)
}

fn all_is_granted(rig: &mut Rig) -> anyhow::Result<()> {
    let is_open = |map: &&Value| map["data"]["wish"] != map["metadata"]["annotations"]["granted"];
    rig.until("all wishes to be granted", |rig| {
        let maps = rig.list("/api/v1/configmaps")?;
        let open = maps.iter().find(is_open);
        ensure!(open.is_none(), "{open:?} is not");
        Ok(Some(()))
    })
}
