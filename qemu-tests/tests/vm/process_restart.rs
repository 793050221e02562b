//! Tests that kill containers, shims and the node daemon, and check their recovery.
//!
//! A privileged `hostPID` pod sends the signals. The scenarios run in order on one machine.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::process::Stdio;

use anyhow::{Context as _, ensure};
use podium_qemu_tests::scenario::{CLIENT, POD_LIMIT, Rig, Scenario, WAIT_TIMEOUT, native_options};
use podium_qemu_tests::terminal::Terminal;
use serde_json::Value;

/// Default number of node daemon kills. `PODIUM_KILLS` overrides it in the part `long-faults`.
const NODE_KILLS: usize = 5;

const KILLER: &str = "
apiVersion: v1
kind: Pod
metadata: {name: killer}
spec:
  hostPID: true
  terminationGracePeriodSeconds: 1
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sleep, '1000000']
    securityContext: {privileged: true}
";

/// A pod whose containers are identified by their command lines.
const VICTIM: &str = "
apiVersion: v1
kind: Pod
metadata: {name: victim}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - {name: main, image: busybox, imagePullPolicy: IfNotPresent, command: [sleep, '1000001']}
  - {name: beside, image: busybox, imagePullPolicy: IfNotPresent, command: [sleep, '1000002']}
";

const FAMILY: &str = "
apiVersion: v1
kind: Pod
metadata: {name: family}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - {name: one, image: busybox, imagePullPolicy: IfNotPresent, command: [sh, -c, 'sleep 2000001 & setsid sleep 2000002 & wait']}
  - {name: two, image: busybox, imagePullPolicy: IfNotPresent, command: [sh, -c, 'sleep 2000003 & wait']}
";

/// `lines` prints its PID and a counter five times a second. `ender` exits with code 7 on SIGUSR1.
const WRITER: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: writer}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: lines
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sh, -c, 'n=0; while :; do n=$((n+1)); echo "$$ $n"; sleep 0.2; done']
  - name: ender
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sh, -c, "trap 'exit 7' USR1; while :; do sleep 3000001 & wait; done", ender-mark]
"#;

/// Once `/tmp/go` exists, stops `ender` while continuously killing the node daemon, and prints the times before and after.
const END_WITHOUT_NODE: &str = r#"
until [ -e /tmp/go ]; do sleep 0.1; done
ender=$(ps -o pid,args | grep "ender-[m]ark" | while read pid rest; do echo $pid; done)
date -u +%Y-%m-%dT%H:%M:%SZ
kill -9 $(grep -lsx node /proc/[0-9]*/comm | cut -d/ -f3 | grep .)
kill -USR1 $ender
while kill -0 $ender; do kill -9 $(grep -lsx node /proc/[0-9]*/comm | cut -d/ -f3 | grep .); done 2>/dev/null
date -u +%Y-%m-%dT%H:%M:%SZ
echo told
"#;

/// The node's IPAM state file, as seen from the killer pod.
const ADDRESSES: &str = "/proc/1/root/var/lib/podium/network/addresses.json";

/// The identity of one container run.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Start {
    pod_uid: String,
    container_id: String,
    restarts: i64,
}

/// All containers of the default namespace, by pod and name.
fn starts(rig: &Rig) -> anyhow::Result<BTreeMap<(String, String), Start>> {
    let pods: Value = serde_json::from_str(&rig.kubectl.run(&["get", "pods", "-o", "json"])?)?;
    let mut found = BTreeMap::new();
    for pod in pods["items"].as_array().context("no items")? {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        for status in pod["status"]["containerStatuses"].as_array().into_iter().flatten() {
            let start = Start {
                pod_uid: text(&pod["metadata"]["uid"]),
                container_id: text(&status["containerID"]),
                restarts: status["restartCount"].as_i64().context("no restartCount")?,
            };
            found.insert((text(&pod["metadata"]["name"]), text(&status["name"])), start);
        }
    }
    Ok(found)
}

/// Waits until these containers have restarted `count` times and the pod is Ready.
fn wait_restarted(rig: &mut Rig, pod: &str, containers: &[&str], count: i64) -> anyhow::Result<()> {
    rig.until(&format!("restarts of {pod}"), |rig| {
        let all = starts(rig)?;
        let restarted = |name: &&str| {
            let key = (pod.to_owned(), (*name).to_owned());
            all.get(&key).is_some_and(|start| start.restarts >= count)
        };
        Ok(containers.iter().all(restarted).then_some(()))
    })?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", &format!("pod/{pod}"), POD_LIMIT])?;
    Ok(())
}

fn kill(rig: &Rig, arguments: &[&str]) -> anyhow::Result<String> {
    rig.kubectl.run(&[&["exec", "killer", "--"], arguments].concat())
}

/// Returns the PIDs whose command lines contain all of `words`.
fn processes(rig: &Rig, words: &[&str]) -> anyhow::Result<BTreeSet<String>> {
    let listed = kill(rig, &["ps", "-o", "pid,args"])?;
    let lines = listed.lines().filter(|line| words.iter().all(|word| line.contains(word)));
    Ok(lines.filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect())
}

fn pods_of_every_kind_come_to_run(rig: &mut Rig) -> anyhow::Result<()> {
    for pod in [CLIENT, KILLER, VICTIM, FAMILY] {
        rig.apply(pod)?;
    }
    for pod in ["client", "killer", "victim", "family"] {
        rig.kubectl.run(&["wait", "--for=condition=Ready", &format!("pod/{pod}"), POD_LIMIT])?;
    }
    Ok(())
}

fn exec_gives_a_terminal(rig: &mut Rig) -> anyhow::Result<()> {
    let exec = rig.kubectl.command(&["exec", "-i", "-t", "client", "--", "sh"]);
    let mut terminal = Terminal::start(exec, 33, 77)?;
    terminal.read_until("# ", WAIT_TIMEOUT)?;
    terminal.type_text("tty\r")?;
    terminal.read_until("/dev/pts/", WAIT_TIMEOUT)?;
    terminal.read_until("# ", WAIT_TIMEOUT)?;
    terminal.type_text("stty size\r")?;
    terminal.read_until("33 77\r\n", WAIT_TIMEOUT)?;
    // A terminal turns Ctrl-C into a signal: the sleep ends, the shell does not.
    terminal.read_until("# ", WAIT_TIMEOUT)?;
    terminal.type_text("sleep 4000001\r")?;
    rig.until("the sleep", |rig| {
        Ok((!processes(rig, &["sleep 4000001"])?.is_empty()).then_some(()))
    })?;
    terminal.type_text("\u{3}")?;
    terminal.read_until("# ", WAIT_TIMEOUT)?;
    terminal.type_text("exit 7\r")?;
    let end = terminal.wait(WAIT_TIMEOUT)?;
    ensure!(end.code() == Some(7), "{end}");
    Ok(())
}

/// The output exceeds all buffers between the container and kubectl.
fn run_feeds_a_program_and_shows_all_that_it_says(rig: &mut Rig) -> anyhow::Result<()> {
    let pod = ["run", "once", "--rm", "-i", "--quiet", "--restart=Never", "--image=busybox"];
    let program =
        ["--image-pull-policy=IfNotPresent", "--", "sh", "-c", "read it; seq 1 200000; echo $it"];
    let mut run = rig.kubectl.command(&[&pod[..], &program].concat());
    let mut run = run.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    run.stdin.take().context("no input")?.write_all(b"done\n")?;
    let end = run.wait_with_output()?;
    let numbers: String = (1..=200_000).map(|number| format!("{number}\n")).collect();
    let said = String::from_utf8(end.stdout)?;
    // kubectl may append a pod deletion message.
    ensure!(end.status.success() && said.starts_with(&(numbers + "done\n")), "{}", said.len());
    Ok(())
}

fn a_killed_container_is_started_again_alone_and_without_a_registry(
    rig: &mut Rig,
) -> anyhow::Result<()> {
    rig.cluster.registry().context("no registry")?.switch_off();
    let before = starts(rig)?;
    let found = processes(rig, &["sleep 1000001"])?;
    ensure!(found.len() == 1, "{found:?}");
    for process in &found {
        kill(rig, &["kill", "-9", process])?;
    }
    wait_restarted(rig, "victim", &["main"], 1)?;
    let mut after = starts(rig)?;
    let key = ("victim".to_owned(), "main".to_owned());
    let (old, new) = (before.get(&key).context("before")?, after.get(&key).context("after")?);
    ensure!(new.restarts == 1 && new.pod_uid == old.pod_uid, "{old:?} {new:?}");
    ensure!(new.container_id != old.container_id, "{old:?} {new:?}");
    after.insert(key, old.clone());
    ensure!(before == after, "other containers were touched: {before:?} {after:?}");
    let now = processes(rig, &["sleep 1000001"])?;
    ensure!(now.len() == 1 && now != found, "{found:?} {now:?}");
    rig.cluster.registry().context("no registry")?.switch_on()
}

fn a_pod_without_its_shim_is_killed_whole_and_started_again(rig: &mut Rig) -> anyhow::Result<()> {
    let before = starts(rig)?;
    let uid = rig.kubectl.run(&["get", "pod", "family", "-o", "jsonpath={.metadata.uid}"])?;
    // Two shells and three sleeps.
    let members = processes(rig, &["sleep 200000"])?;
    ensure!(members.len() == 5, "{members:?}");
    let shim = processes(rig, &["--dir", &uid])?;
    ensure!(shim.len() == 1, "{shim:?}");
    for process in &shim {
        kill(rig, &["kill", "-9", process])?;
    }
    wait_restarted(rig, "family", &["one", "two"], 1)?;
    let after = starts(rig)?;
    for (key, old) in &before {
        let new = after.get(key).with_context(|| format!("{key:?} is gone"))?;
        if key.0 == "family" {
            ensure!(new.restarts == 1 && new.pod_uid == old.pod_uid, "{old:?} {new:?}");
            ensure!(new.container_id != old.container_id, "{old:?} {new:?}");
        } else {
            ensure!(new == old, "{key:?} was touched: {old:?} {new:?}");
        }
    }
    let now = rig.until("the new processes", |rig| {
        let now = processes(rig, &["sleep 200000"])?;
        Ok((now.len() >= 5).then_some(now))
    })?;
    ensure!(now.len() == 5 && now.is_disjoint(&members), "{members:?} {now:?}");
    Ok(())
}

fn containers_outlive_the_node_program(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(WRITER)?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/writer", POD_LIMIT])?;
    let before = starts(rig)?;
    let mut killed = BTreeSet::new();
    let kills = std::env::var("PODIUM_KILLS").map_or(Ok(NODE_KILLS), |kills| kills.parse())?;
    while killed.len() < kills {
        let node = rig.until("another node program", |rig| {
            ensure!(rig.cluster.api()?.get("/readyz")?.status == 200);
            let node =
                kill(rig, &["sh", "-c", podium_qemu_tests::scenario::FIND_NODE])?.trim().to_owned();
            Ok((!killed.contains(&node)).then_some(node))
        })?;
        // The exec fails, because it kills the process that serves it.
        let _ = kill(rig, &["kill", "-9", &node]);
        killed.insert(node);
    }
    let after = rig.until("a node program that answers", |rig| starts(rig).map(Some))?;
    ensure!(before == after, "containers were touched: {before:?} {after:?}");
    let count = no_line_is_missing(rig)?;
    rig.until("more lines", |rig| Ok((no_line_is_missing(rig)? > count).then_some(())))?;
    println!("{count} lines through {kills} kills");
    Ok(())
}

/// The addresses of the default namespace's pods, by their names.
fn pod_addresses(rig: &mut Rig) -> anyhow::Result<BTreeMap<String, String>> {
    let pods = rig.list("/api/v1/namespaces/default/pods")?;
    let address = |pod: &Value| {
        let text = |path| pod.pointer(path).and_then(Value::as_str).map(str::to_owned);
        Some((text("/metadata/name")?, text("/status/podIP")?))
    };
    pods.iter().map(|pod| address(pod).with_context(|| format!("no address: {pod}"))).collect()
}

fn a_spoiled_record_of_addresses_costs_neither_pods_theirs_nor_the_node_its_start(
    rig: &mut Rig,
) -> anyhow::Result<()> {
    let record = kill(rig, &["cat", ADDRESSES])?;
    ensure!(record.contains("\"taken\""), "{record}");
    let before = pod_addresses(rig)?;
    let node = kill(rig, &["sh", "-c", podium_qemu_tests::scenario::FIND_NODE])?;
    // Simulate a truncated file.
    let half = (record.len() / 2).to_string();
    kill(rig, &["truncate", "-s", &half, ADDRESSES])?;
    let spoiled = kill(rig, &["cat", ADDRESSES])?;
    ensure!(serde_json::from_str::<Value>(&spoiled).is_err(), "{spoiled}");
    let _ = kill(rig, &["kill", "-9", node.trim()]);
    let next = rig.until("another node program", |rig| {
        let next = kill(rig, &["sh", "-c", podium_qemu_tests::scenario::FIND_NODE])?;
        Ok((next != node).then_some(next))
    })?;
    // The quarantined copy proves that the corrupt file was read, and not overwritten first.
    let aside = ADDRESSES.replace(".json", ".damaged");
    let kept = rig.until("the spoiled record", |rig| kill(rig, &["cat", &aside]).map(Some))?;
    ensure!(kept == spoiled, "{kept}");
    rig.apply(&CLIENT.replace("name: client", "name: newcomer"))?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/newcomer", POD_LIMIT])?;
    rig.wait_for_ready(&[0])?;
    let mut after = pod_addresses(rig)?;
    let new = after.remove("newcomer").context("the new pod is gone")?;
    ensure!(after == before && !before.values().any(|it| *it == new), "{before:?} {after:?} {new}");
    ensure!(
        kill(rig, &["sh", "-c", podium_qemu_tests::scenario::FIND_NODE])? == next,
        "the node has ended again"
    );
    Ok(())
}

/// Checks that the writer's lines come from one process and are numbered from 1, and returns their count.
fn no_line_is_missing(rig: &Rig) -> anyhow::Result<usize> {
    let logs = rig.kubectl.run(&["logs", "writer", "-c", "lines"])?;
    let writer = logs.split(' ').next().context("no lines")?.to_owned();
    for (line, number) in logs.lines().zip(1..) {
        let expected = format!("{writer} {number}");
        ensure!(line == expected, "{line:?} stands where {expected:?} should");
    }
    Ok(logs.lines().count())
}

fn an_end_without_a_node_program_is_reported_exactly(rig: &mut Rig) -> anyhow::Result<()> {
    // Detach the script, so that it survives the exec connection.
    let script = format!("setsid sh -c '{END_WITHOUT_NODE}' >/tmp/told 2>&1 </dev/null &");
    kill(rig, &["sh", "-c", &script])?;
    let told = rig.until("the ender's end", |rig| {
        // The script may cut off the exec that releases it, so that one is retried.
        let told = kill(rig, &["sh", "-c", "touch /tmp/go; cat /tmp/told"])?;
        Ok(told.ends_with("told\n").then_some(told))
    })?;
    wait_restarted(rig, "writer", &["ender"], 1)?;
    let pod: Value =
        serde_json::from_str(&rig.kubectl.run(&["get", "pod", "writer", "-o", "json"])?)?;
    let statuses = pod["status"]["containerStatuses"].as_array().context("no statuses")?;
    let status = |name| statuses.iter().find(|status| status["name"] == name).context("no status");
    let ender = status("ender")?;
    let last = &ender["lastState"]["terminated"];
    ensure!(last["exitCode"] == 7 && last["reason"] == "Error", "{ender}");
    ensure!(ender["restartCount"] == 1, "{ender}");
    let mut times: Vec<&str> = told.lines().collect();
    times.pop();
    let [before, after] = times[..] else { anyhow::bail!("{told}") };
    let finished = last["finishedAt"].as_str().context("no finishedAt")?;
    let started = last["startedAt"].as_str().context("no startedAt")?;
    let again = ender["state"]["running"]["startedAt"].as_str().context("not running")?;
    ensure!(
        started <= before && before <= finished && finished <= after && after <= again,
        "killed between {before} and {after}: {ender}"
    );
    ensure!(status("lines")?["restartCount"] == 0, "{pod}");
    no_line_is_missing(rig)?;
    Ok(())
}

mod native {
    use super::*;

    #[test]
    fn killed_processes_restart_without_affecting_others() -> anyhow::Result<()> {
        let scenarios: [Scenario; 8] = [
            ("pods of every kind come to run", pods_of_every_kind_come_to_run),
            ("exec gives a terminal", exec_gives_a_terminal),
            (
                "run feeds a program and shows all that it says",
                run_feeds_a_program_and_shows_all_that_it_says,
            ),
            (
                "a killed container is started again, alone and without a registry",
                a_killed_container_is_started_again_alone_and_without_a_registry,
            ),
            (
                "a pod without its shim is killed whole and started again",
                a_pod_without_its_shim_is_killed_whole_and_started_again,
            ),
            ("containers outlive the node program", containers_outlive_the_node_program),
            (
                "a spoiled record of addresses costs neither pods theirs nor the node its start",
                a_spoiled_record_of_addresses_costs_neither_pods_theirs_nor_the_node_its_start,
            ),
            (
                "an end without a node program is reported exactly",
                an_end_without_a_node_program_is_reported_exactly,
            ),
        ];
        Rig::boot(&native_options("native-kills", 1)?)?.run(&scenarios)
    }
}
