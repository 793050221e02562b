//! `exec`, `run`, `cp`, `stop`, `start` and `restart`, and services that finish.

use std::fs::{self, File};

use anyhow::ensure;
use podium_qemu_tests::scenario::{Rig, Scenario, refused};

use super::{Project, expect_text};

pub(super) const SCENARIOS: &[Scenario] = &[
    ("exec and run pass streams, options and exit codes", commands_run),
    ("cp reaches volumes and other paths", files_are_copied),
    ("stop, start and restart work for every kind", services_stop_and_start),
    ("finished service stays finished", finished_service_stays_finished),
];

fn commands_run(rig: &mut Rig) -> anyhow::Result<()> {
    let project = Project::new(rig, "commands")?;
    project.write("www/index.html", "served")?;
    project.deploy("services:\n  web: {<<: *web, environment: {A: file}, volumes: ['./www:/www']}\n  plain: {<<: *idle, user: '7'}")?;
    // More than the sockets hold, in both directions at once.
    let input: Vec<u8> = (0..24_000_000_u32).map(|number| (number % 251) as u8).collect();
    fs::write(project.path("input"), &input)?;
    for verb in ["exec", "run"] {
        let script = "echo $A $B $(id -u):$(id -g) $PWD $(wget -qO- web); echo error >&2; exit 42";
        let output = project
            .build_command(
                verb,
                &["-e", "B=$(A)", "-u", "5:6", "-w", "/www", "web", "sh", "-c", script],
            )?
            .output()?;
        let stderr = String::from_utf8(output.stderr)?;
        assert_eq!(
            String::from_utf8(output.stdout)?,
            "file $(A) 5:6 /www served\n",
            "{verb}: {stderr}"
        );
        assert_eq!(
            (output.status.code(), stderr.lines().last()),
            (Some(42), Some("error")),
            "{verb}"
        );
        let output = project
            .build_command(verb, &["-T", "web", "cat"])?
            .stdin(File::open(project.path("input"))?)
            .output()?;
        ensure!(
            output.status.success() && output.stdout == input,
            "{verb} returned {} bytes",
            output.stdout.len()
        );
        refused(project.run(verb, &["wbe", "true"]), "has no service wbe; it has plain, web")?;
        refused(project.run(verb, &["web", "/missing"]), "/missing")?;
    }
    refused(project.run("exec", &["-u", "root", "plain", "id"]), "may not change its user")?;
    expect_text(
        &project.run("run", &["--rm", "-u", "0", "--entrypoint", "id -u", "plain"])?,
        "0\n",
    )?;
    project.run("run", &["-d", "plain"])?;
    project.run("rm", &["--bind-mounts", "--yes"])?;
    rig.until("the pods of `run` to go", |rig| {
        Ok(project.kubectl(rig, "get pods -o name")?.is_empty().then_some(()))
    })
}

fn files_are_copied(rig: &mut Rig) -> anyhow::Result<()> {
    let project = Project::new(rig, "copies")?;
    project.write("in/sub/file", "content")?;
    project.deploy("services:\n  app: {<<: *idle, volumes: ['data:/data']}\nvolumes: {data: }")?;
    refused(project.run("cp", &["in", "app:/data"]), "pass --allow-running")?;
    for directory in ["tmp", "data"] {
        for (source, target) in [
            ("in", ""),
            ("in", "/renamed"),
            ("in/.", ""),
            ("in/sub/file", ""),
            ("in/sub/file", "/other"),
        ] {
            project
                .run("cp", &["--allow-running", source, &format!("app:/{directory}{target}")])?;
        }
        project.expect(
            rig,
            "app",
            &format!("cd /{directory}; find . -type f | sort | xargs"),
            "./file ./in/sub/file ./other ./renamed/sub/file ./sub/file",
        )?;
        for (source, target, result) in [
            ("in", "", "sub/file"),
            ("renamed", "", "renamed/sub/file"),
            ("sub/.", "", "file"),
            ("other", "", "other"),
            ("other", "/new", "new"),
        ] {
            project.run(
                "cp",
                &[&format!("app:/{directory}/{source}"), &format!("{directory}{target}")],
            )?;
            assert_eq!(
                fs::read_to_string(project.path(&format!("{directory}/{result}")))?,
                "content"
            );
        }
        refused(project.run("cp", &[&format!("app:/{directory}/missing"), "."]), "missing")?;
    }
    project.run("stop", &[])?;
    project.run("cp", &["in/.", "app:/data/stopped"])?;
    refused(project.run("cp", &["in", "app:/tmp"]), "has no running container")?;
    expect_text(&project.run("run", &["app", "cat", "/data/stopped/sub/file"])?, "content")?;
    project.run("rm", &["--volumes", "--yes"]).map(drop)
}

fn services_stop_and_start(rig: &mut Rig) -> anyhow::Result<()> {
    let compose = "
services:
  web: {<<: *idle, scale: 2}
  agent: {<<: *idle, deploy: {mode: global}}
  once: {<<: *idle, restart: 'no'}
  deaf: {image: busybox, command: sleep 3600, stop_grace_period: 1h}";
    let project = Project::new(rig, "stopped")?;
    project.deploy(compose)?;
    let list_pods =
        || project.kubectl(rig, "get pods --field-selector=status.phase=Running -o name");
    for verb in ["start", "deploy"] {
        project.run("stop", &["-t", "1"])?;
        ensure!(list_pods()?.is_empty(), "a pod still runs");
        assert_eq!(project.run("ps", &[])?.matches("Stopped").count(), 4);
        project.run(verb, &[])?;
        assert_eq!(list_pods()?.lines().count(), 5, "{verb}");
    }
    let before = list_pods()?;
    project.run("restart", &["web", "once"])?;
    assert_eq!(list_pods()?.lines().filter(|pod| !before.contains(pod)).count(), 3);
    expect_text(&project.run("deploy", &["--dry-run"])?, "nothing would change")?;
    project.run("stop", &["-t", "1", "deaf"])?;
    project.run("rm", &[]).map(drop)
}

fn finished_service_stays_finished(rig: &mut Rig) -> anyhow::Result<()> {
    let compose = r#"
services:
  db: {image: busybox, command: [sh, -c, 'trap exit TERM; sleep 3600 & wait'], volumes: ['data:/data']}
  seed: {<<: *idle, command: sh -c 'echo seed >>/data/rows', volumes: ['data:/data']}
  once: {<<: *idle, restart: 'no', command: sh -c 'echo once >>/data/rows', volumes: ['data:/data']}
volumes: {data: }"#;
    let project = Project::new(rig, "finished")?;
    let expect_rows = |rig: &mut Rig, script: &str, rows: &str| {
        rig.until("the rows", |rig| project.expect(rig, "db", script, rows).map(Some))
    };
    let wait_for_ends = |rig: &mut Rig| {
        rig.until("both tasks to end", |rig| {
            let counts = project.kubectl(
                rig,
                "get deployment/seed job/once -o jsonpath={..spec.replicas}{..status.succeeded}",
            )?;
            Ok((counts == "01").then_some(()))
        })
    };
    project.deploy(compose)?;
    wait_for_ends(rig)?;
    project.kubectl(rig, "delete pods --all")?;
    project.run("restart", &[])?;
    expect_rows(rig, "sort /data/rows | xargs", "once seed")?;
    project.deploy(compose)?;
    rig.cut_all_power()?;
    rig.cluster.power_on()?;
    rig.wait_ready()?;
    wait_for_ends(rig)?;
    expect_rows(rig, "grep -c seed /data/rows", "1")?;
    project.exec(rig, "db", ": >/data/rows")?;
    project.run("start", &["seed", "once"])?;
    expect_rows(rig, "sort /data/rows | xargs", "once seed")?;
    let server = "services: {web: {<<: *idle, command: 'true', expose: [80]}}";
    refused(project.deploy(server), "service web has exited")?;
    project.run("rm", &["--volumes", "--yes"]).map(drop)
}
