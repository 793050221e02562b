//! Crash log test with two machines. One panics and reboots, then fails permanently; its logs and shutdown reason are read from the other.
//! Neither uses UEFI, so neither has a second boot slot.

use anyhow::{Context as _, ensure};
use podium_local_cluster::fault::Fault;
use podium_qemu_tests::scenario::{CLIENT, POD_LIMIT, Rig, Scenario, blank};
use serde_json::Value;

const MACHINES: &str = "/apis/podium.dev/v1/machines";
/// The only voter, so that the API survives the other machine's failure.
const SURVIVOR: u16 = 0;
const VICTIM: u16 = 1;
const PANIC: &str = "panic: sysrq triggered crash";

const SCENARIOS: [Scenario; 4] = [
    ("a machine without UEFI refuses another version", another_version_is_refused),
    ("a machine that panicked says so, and has the kernel's last words", a_panic_is_told),
    ("a worker whose node is killed keeps its pods", a_worker_keeps_its_pods),
    ("of a machine that is dead for good the other has its last words", last_words_are_kept),
];

#[test]
fn crash_logs_are_available_from_surviving_machine() -> anyhow::Result<()> {
    let mut options = blank("vm-recorder")?;
    (options.machines, options.expect, options.panic_store) = (2, Some(1), true);
    options.edit_config = |config| config.cluster.voters = Some(1);
    // Prevent the worker from bootstrapping its own cluster.
    options.edit_machine_config = |machine, config| {
        if machine == VICTIM {
            config.cluster.expect = Some(0);
        }
    };
    let mut rig = Rig::boot(&options)?;
    rig.run(&SCENARIOS)
}

fn another_version_is_refused(rig: &mut Rig) -> anyhow::Result<()> {
    let path = format!("{MACHINES}/n1/image?digest=sha256:{}", "0".repeat(64));
    let answer = rig.cluster.api()?.session()?.request("POST", &path, &Value::Null)?;
    let refusal: Value = serde_json::from_slice(&answer.body)?;
    let causes = refusal["details"]["causes"].as_array().context("no causes")?;
    let firmware = causes.iter().find(|cause| cause["reason"] == "firmware");
    let advice = firmware.and_then(|cause| cause["message"].as_str()).unwrap_or_default();
    ensure!(answer.status == 422 && advice.contains("UEFI"), "{refusal:#}");
    Ok(())
}

fn a_panic_is_told(rig: &mut Rig) -> anyhow::Result<()> {
    // The pod tolerates all taints, so that it is not evicted.
    let place = "spec:\n  nodeName: n2\n  hostPID: true\n  tolerations: [{operator: Exists}]";
    let pod = CLIENT
        .replace("spec:", place)
        .replace("name: shell,", "name: shell, securityContext: {privileged: true},");
    rig.apply(&pod)?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/client", POD_LIMIT])?;
    let crash = rig.exec(&["sh", "-c", "echo c > /proc/sysrq-trigger"]);
    ensure!(crash.is_err(), "the machine lives");
    let ended = rig.until("n2 to say how its last boot ended", |rig| {
        let report = rig.cluster.api()?.get(&format!("{MACHINES}/n2/report"))?.json()?;
        Ok(report["ended"].as_str().map(str::to_owned))
    })?;
    ensure!(ended == PANIC, "{ended}");
    let log = log(rig, "n2/log?boot=-1")?;
    for words in [" init: ", " node: ", "sysrq: Trigger a crash", PANIC] {
        ensure!(log.contains(words), "{words:?} is not in\n{log}");
    }
    Ok(())
}

/// A restarted worker has an empty cache until a voter responds, and must not conclude that its pods were deleted.
fn a_worker_keeps_its_pods(rig: &mut Rig) -> anyhow::Result<()> {
    rig.wait_for_ready(&[SURVIVOR, VICTIM])?;
    let processes = |rig: &mut Rig| -> anyhow::Result<_> {
        Ok((
            rig.exec(&["sh", "-c", podium_qemu_tests::scenario::FIND_NODE])?,
            rig.exec(&["pidof", "sleep"])?,
        ))
    };
    let (node, pod) = rig.until("the pod to run again", |rig| processes(rig).map(Some))?;
    // The exec stream fails when the node process is killed.
    let _ = rig.exec(&["kill", "-9", node.trim()]);
    let (_, after) =
        rig.until("another node", |rig| Ok(Some(processes(rig)?).filter(|it| it.0 != node)))?;
    ensure!(after == pod, "the pod's process was {pod}, and is {after}");
    Ok(())
}

fn last_words_are_kept(rig: &mut Rig) -> anyhow::Result<()> {
    rig.exec(&["sh", "-c", "echo farewell > /dev/kmsg"])?;
    // The deletion needs a report from the machine, which follows the log line.
    rig.kubectl.run(&["delete", "pod", "client", POD_LIMIT])?;
    rig.cluster.inject(&Fault::PowerOff(VICTIM))?;
    let words = log(rig, "n2/log")?;
    for expected in ["; this is what n1 has of it\n", "farewell"] {
        ensure!(words.contains(expected), "{expected:?} is not in\n{words}");
    }
    let before = log(rig, "n2/log?boot=-1")?;
    ensure!(before.contains(&format!("-- how it ended: {PANIC}\n")), "{before}");
    Ok(())
}

/// Fetches a machine log from the API.
fn log(rig: &mut Rig, path: &str) -> anyhow::Result<String> {
    rig.until(path, |rig| {
        let answer = rig.cluster.api()?.get(&format!("{MACHINES}/{path}"))?;
        let text = String::from_utf8_lossy(&answer.body).into_owned();
        ensure!(answer.status == 200, "{}: {text}", answer.status);
        Ok(Some(text))
    })
}
