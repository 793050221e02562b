//! Quorum recovery test: two of three machines fail, the third is recovered with one command, and the two return without split brain. Then
//! a blank machine replaces a destroyed voter. `make suite ONLY=node-replacement` covers five machines.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::ensure;
use podium_init::recovery::{LOST_PARAMETER, PATH};
use podium_local_cluster::fault::Fault;
use podium_local_cluster::links::machine_name;
use podium_qemu_tests::scenario::{CLIENT, POD_LIMIT, Rig, Scenario, native_options};
use serde_json::{Value, json};

const ALL: [u16; 3] = [0, 1, 2];
const SURVIVOR: u16 = 0;
const LOST: [u16; 2] = [1, 2];

/// A Deployment that starts on a machine which will be lost.
const WEB: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: shell, image: busybox, command: [sleep, '1000000']}]
";

const SCENARIOS: [Scenario; 5] = [
    ("without two of three machines what is known is read, and pods go on", what_is_known_is_read),
    ("one command makes the cluster writable again", one_command_makes_it_writable),
    ("the pods of the lost machines are replaced", pods_of_the_lost_are_replaced),
    ("the lost come back together and make no second truth", the_lost_make_no_second_truth),
    ("a blank machine votes in the place of a destroyed one", a_blank_machine_gets_the_vote),
];

fn what_is_known_is_read(rig: &mut Rig) -> anyhow::Result<()> {
    let node = format!("spec:\n  nodeName: {}", machine_name(SURVIVOR));
    rig.apply(&CLIENT.replace("spec:", &node))?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/client", POD_LIMIT])?;
    rig.kubectl.run(&["cordon", &machine_name(SURVIVOR)])?;
    rig.apply(WEB)?;
    rig.kubectl.run(&["rollout", "status", "deployment/web", POD_LIMIT])?;
    rig.kubectl.run(&["uncordon", &machine_name(SURVIVOR)])?;
    ensure!(rig.write(SURVIVOR, "before")?, "it is not written");
    for machine in LOST {
        rig.cluster.inject(&Fault::PowerOff(machine))?;
    }
    let warning = rig.until("the last known state", |rig| {
        let get = ["get", "configmap", "before"];
        let output = rig.kubectl_of(SURVIVOR)?.try_run(&get, "")?;
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        let warned = said.contains("Warning: this is the last known state, no leader since");
        Ok((output.status.success() && warned).then_some(said))
    })?;
    println!("{}", warning.trim());
    // kubectl would retry for a minute.
    let refused = rig.create(SURVIVOR, "meanwhile")?;
    let said = String::from_utf8_lossy(&refused.body).into_owned();
    ensure!(refused.status == 503 && said.contains("nothing can be written now"), "{said}");
    let name = rig.exec(&["nslookup", "kubernetes.default.svc.cluster.local"])?;
    ensure!(name.split_whitespace().any(|word| word == "10.96.0.1"), "{name}");
    Ok(())
}

fn one_command_makes_it_writable(rig: &mut Rig) -> anyhow::Result<()> {
    let api = rig.cluster.api_of(SURVIVOR)?;
    let survey = api.get(PATH)?.json()?;
    ensure!(survey["missing"] == json!(LOST.map(machine_name)), "{survey}");
    // Recovery must name every missing voter.
    let one = format!("{PATH}?{LOST_PARAMETER}={}", machine_name(LOST[0]));
    let refused = api.session()?.request("POST", &one, &Value::Null)?;
    ensure!(refused.status == 400, "{:?}", refused.json());

    rig.recover(&[SURVIVOR])?;
    let there = rig.written(SURVIVOR)?;
    ensure!(there.contains("before"), "{there:?}");
    let still = rig.exec(&["hostname"])?;
    ensure!(still.trim() == "client", "{still}");
    Ok(())
}

fn pods_of_the_lost_are_replaced(rig: &mut Rig) -> anyhow::Result<()> {
    let selector =
        format!("--field-selector=spec.nodeName={},status.phase=Running", machine_name(SURVIVOR));
    rig.until("web to run on the survivor", |rig| {
        let pods = rig.kubectl.run(&["get", "pods", "-l", "app=web", &selector, "-o", "name"])?;
        Ok(pods.contains("web").then_some(()))
    })?;
    for name in LOST.map(machine_name) {
        let trouble = format!("trouble/node.{name}");
        let text = rig.kubectl.run(&["get", "-n", "kube-system", &trouble, "-o", "json"])?;
        ensure!(text.contains("was declared lost") && !text.contains("voter"), "{text}");
    }
    Ok(())
}

/// Clients write to both returning machines from boot. Every acknowledged write must be in the recovered cluster.
fn the_lost_make_no_second_truth(rig: &mut Rig) -> anyhow::Result<()> {
    for machine in LOST {
        rig.cluster.inject(&Fault::PowerOn(machine))?;
    }
    let mut acknowledged = BTreeSet::new();
    let mut attempts = 0;
    rig.until("both to take writes", |rig| {
        for machine in LOST {
            attempts += 1;
            let name = format!("{}-{attempts}", machine_name(machine));
            // The node may be starting or restarting.
            if rig.write(machine, &name).unwrap_or(false) {
                acknowledged.insert(name);
            }
        }
        let takes = |machine: &u16| {
            let of = format!("{}-", machine_name(*machine));
            acknowledged.iter().any(|name| name.starts_with(&of))
        };
        Ok(LOST.iter().all(takes).then_some(()))
    })?;
    let there = rig.written(SURVIVOR)?;
    let second: Vec<_> = acknowledged.difference(&there).collect();
    ensure!(second.is_empty(), "acknowledged, and not there: {second:?}");
    println!("{} of {attempts} writes were acknowledged, and are there", acknowledged.len());
    for machine in LOST {
        rig.wait_for_line(machine, &["this machine is no longer a Raft member"])?;
    }
    rig.wait_for_answers(&ALL)
}

/// Replaces the voter explicitly, instead of waiting ten minutes for automatic replacement.
fn a_blank_machine_gets_the_vote(rig: &mut Rig) -> anyhow::Result<()> {
    rig.wait_for_voters(&ALL)?;
    let (destroyed, begun) = (LOST[1], Instant::now());
    rig.cluster.inject(&Fault::PowerOff(destroyed))?;
    rig.replace(destroyed)?;
    rig.promote(destroyed)?;
    rig.wait_for_voters(&ALL)?;
    println!("three vote again after {:.1}s", begun.elapsed().as_secs_f64());
    rig.wait_for_answers(&ALL)?;
    let there = rig.written(destroyed)?;
    ensure!(there.contains("before"), "{there:?}");
    Ok(())
}

mod native {
    use super::*;

    #[test]
    fn cluster_recovers_from_quorum_loss() -> anyhow::Result<()> {
        Rig::boot(&native_options("native-recovery", 3)?)?.run(&SCENARIOS)
    }
}
