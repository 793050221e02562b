//! Runs the example applications of `docs/internals/tutorials.md` on the shipped image (`make suite ONLY=tutorials`).

use anyhow::ensure;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, Scenario, blank, project};
use podium_qemu_tests::tutorial_images;

use crate::suites::parameters;

const TUTORIALS: [Scenario; 4] = [
    ("guestbook", followers_have_what_a_guest_wrote),
    ("logs", a_new_pods_line_reaches_the_collector),
    ("database", rows_outlive_the_leader_and_its_disk),
    ("batch", the_job_computes_pi),
];

#[test]
fn example_applications_work() -> anyhow::Result<()> {
    let only = parameters::scenarios()?;
    let names = TUTORIALS.map(|(name, _)| name);
    for wanted in &only {
        ensure!(
            names.contains(&wanted.as_str()),
            "PODIUM_SCENARIOS: {wanted:?} is not in {names:?}"
        );
    }
    let nodes = parameters::tutorial_nodes()?;
    let archives = tutorial_images::write()?;
    let mut options = blank("tutorials")?;
    (options.machines, options.memory_mebibytes) = (nodes, 1536);
    options.application.image_archives = archives;
    let mut chosen = TUTORIALS.to_vec();
    chosen.retain(|(name, _)| only.is_empty() || only.iter().any(|it| it == name));
    Rig::boot(&options)?.run(&chosen)
}

fn followers_have_what_a_guest_wrote(rig: &mut Rig) -> anyhow::Result<()> {
    apply(rig, "guestbook")?;
    for (name, replicas) in [("redis-primary", 1), ("redis-replica", 2), ("frontend", 3)] {
        wait_for_replicas(rig, &format!("rc/{name}"), replicas)?;
    }
    let wget = "exec rc/redis-primary -- wget -qO-";
    // The manifests have no probes: a pod is ready before it listens.
    until_printed(rig, &format!("{wget} --post-data entry=Kilroy http://frontend"), "Guestbook")?;
    for pod in pods(rig, "component=replica", 2)? {
        until_printed(rig, &format!("exec {pod} -- redis-cli lrange entries 0 -1"), "Kilroy")?;
    }
    until_printed(rig, &format!("{wget} http://frontend"), "<p>Kilroy</p>")
}

fn a_new_pods_line_reaches_the_collector(rig: &mut Rig) -> anyhow::Result<()> {
    apply(rig, "logs")?;
    kubectl(rig, &format!("-n kube-system rollout status ds/shipper-1.0 {POD_LIMIT}"))?;
    for node in rig.ready_nodes()? {
        let there = format!(r#"--restart=Never --overrides={{"spec":{{"nodeName":"{node}"}}}}"#);
        kubectl(rig, &format!("run on-{node} --image=busybox {there} -- echo ahoy"))?;
        let lines =
            format!("-n kube-system exec collector -- grep default_on-{node}_ /tmp/all.log");
        until_printed(rig, &lines, "stdout F ahoy")?;
    }
    Ok(())
}

fn rows_outlive_the_leader_and_its_disk(rig: &mut Rig) -> anyhow::Result<()> {
    apply(rig, "database")?;
    // The pods start in sequence, and each may take minutes on a busy host.
    for number in 0..3 {
        for state in ["Running", "1/1"] {
            until_printed(rig, &format!("get pod notes-{number}"), state)?;
        }
    }
    write(rig, "create table if not exists notes (number int primary key)")?;
    write(rig, "insert into notes values (1) on conflict do nothing")?;
    all_have(rig, "1\n")?;
    let leader = |rig: &Rig| anyhow::Ok(pods(rig, "app=postgres,role=master", 1)?.concat());
    let first = leader(rig)?;
    kubectl(rig, &format!("delete {first}"))?;
    rig.until("another leader", |rig| Ok((leader(rig)? != first).then_some(())))?;
    write(rig, "insert into notes values (2) on conflict do nothing")?;
    all_have(rig, "1\n2\n")
}

/// Runs a statement through the Service whose Endpoints Patroni manages. It may be run twice.
fn write(rig: &mut Rig, statement: &str) -> anyhow::Result<()> {
    rig.until(statement, |rig| sql(rig, "notes", statement).map(Some)).map(drop)
}

/// Checks the rows in each pod and through the replica Service.
fn all_have(rig: &mut Rig, rows: &str) -> anyhow::Result<()> {
    rig.until("the rows on all servers", |rig| {
        let addresses =
            kubectl(rig, "get pods -l app=postgres -o jsonpath={.items[*].status.podIP}")?;
        ensure!(addresses.split_whitespace().count() == 3, "there are only {addresses}");
        for host in addresses.split_whitespace().chain(["notes-replicas"]) {
            let has = sql(rig, host, "select number from notes order by number")?;
            ensure!(has == rows, "{host} has {has:?}");
        }
        Ok(Some(()))
    })
}

fn sql(rig: &Rig, host: &str, statement: &str) -> anyhow::Result<String> {
    let server = format!("host={host} connect_timeout=10");
    rig.kubectl.run(&["exec", "notes-2", "--", "psql", "-d", &server, "-Atc", statement])
}

fn the_job_computes_pi(rig: &mut Rig) -> anyhow::Result<()> {
    apply(rig, "batch")?;
    kubectl(rig, &format!("wait job/pi --for=condition=Complete {POD_LIMIT}"))?;
    let printed = kubectl(rig, "logs job/pi")?;
    let decimals = printed.trim().strip_prefix("3.").unwrap_or_default();
    // Pi has six nines from the 762nd decimal place.
    ensure!(decimals.len() == 1999 && decimals.find("999999") == Some(761), "not pi: {printed}");
    Ok(())
}

fn apply(rig: &Rig, name: &str) -> anyhow::Result<()> {
    let manifest = project().join(format!("qemu-tests/fixtures/tutorials/{name}.yaml"));
    rig.kubectl.run(&["apply", "-f", &manifest.display().to_string()]).map(drop)
}

fn wait_for_replicas(rig: &Rig, workload: &str, replicas: u32) -> anyhow::Result<()> {
    let ready = format!("--for=jsonpath={{.status.readyReplicas}}={replicas}");
    kubectl(rig, &format!("wait {workload} {ready} {POD_LIMIT}")).map(drop)
}

/// Lists the pods with these labels and checks their count.
fn pods(rig: &Rig, labels: &str, count: usize) -> anyhow::Result<Vec<String>> {
    let names = kubectl(rig, &format!("get pods -o name -l {labels}"))?;
    ensure!(names.lines().count() == count, "not {count} pods have {labels}: {names}");
    Ok(names.lines().map(str::to_owned).collect())
}

fn until_printed(rig: &mut Rig, command: &str, text: &str) -> anyhow::Result<()> {
    rig.until(text, |rig| {
        let printed = kubectl(rig, command)?;
        ensure!(printed.contains(text), "{command}: {printed}");
        Ok(Some(()))
    })
}

fn kubectl(rig: &Rig, command: &str) -> anyhow::Result<String> {
    rig.kubectl.run(&command.split(' ').collect::<Vec<_>>())
}
