//! Project files, and data that outlives deployments.

use anyhow::ensure;
use podium_qemu_tests::scenario::{Rig, Scenario, refused};

use super::{Project, expect_text};

pub(super) const SCENARIOS: &[Scenario] = &[
    ("files follow the project and only their services restart", files_follow_the_project),
    ("volume has one writer at a time", volume_has_one_writer_at_a_time),
    ("service restarts on a full volume", service_restarts_on_a_full_volume),
    ("data survives a redeployment, rename, removal and power loss", data_survives),
];

fn files_follow_the_project(rig: &mut Rig) -> anyhow::Result<()> {
    let compose = "
services:
  app:
    <<: *idle
    read_only: true
    tmpfs: [/scratch]
    environment: {LITERAL: '$$(HOME) $$$$'}
    volumes: ['./site:/site:ro', './site/uploads:/site/uploads', './app.conf:/etc/app.conf:ro']
    secrets: [password, {source: password, target: owned, uid: '7', mode: 0400}]
    configs: [motd]
  other: *idle
secrets: {password: {environment: PASSWORD}}
configs: {motd: {content: hello}}";
    let project = Project::new(rig, "files")?;
    project.write(".env", "PASSWORD=one")?;
    project.write("app.conf", "old")?;
    project.write("site/deep/large", &"x".repeat(2 << 20))?;
    std::os::unix::fs::symlink("deep/large", project.path("site/link"))?;
    project.deploy(compose)?;
    project.expect(
        rig,
        "app",
        "cat /etc/app.conf /run/secrets/password /motd; echo $LITERAL",
        "oldonehello$(HOME) $$",
    )?;
    project.expect(
        rig,
        "app",
        "wc -c </site/link; stat -c '%u %a' /run/secrets/owned; touch /scratch/a /site/uploads/a",
        "2097152\n7 400",
    )?;

    project.write(".env", "PASSWORD=two")?;
    project.write("app.conf", "new")?;
    let output = project.deploy(compose)?;
    ensure!(
        output.contains("updated deployment/app") && output.matches("updated").count() == 1,
        "{output}"
    );
    project.expect(
        rig,
        "app",
        "cat /etc/app.conf /run/secrets/owned; ls /site/uploads",
        "newtwoa",
    )?;

    project.kubectl(rig, "create configmap foreign")?;
    project.kubectl(rig, "create service clusterip taken --tcp=1")?;
    refused(
        project.deploy("services: {taken: *idle}"),
        "service/taken exists, but is not part of the stack",
    )?;
    expect_text(&project.deploy("services: {other: *idle}")?, "deleted deployment/app")?;
    ensure!(project.kubectl(rig, "get secrets -o name")?.is_empty(), "unused Secrets remain");
    project.run("rm", &["--volumes", "--bind-mounts", "--yes"])?;
    let left = project.kubectl(rig, "get all,configmaps,pvc,networkpolicies -o name")?;
    ensure!(left == "service/taken\nconfigmap/foreign\nconfigmap/kube-root-ca.crt\n", "{left}");
    Ok(())
}

fn volume_has_one_writer_at_a_time(rig: &mut Rig) -> anyhow::Result<()> {
    let compose = r#"
services:
  db:
    image: busybox
    command: [sh, -c, 'trap "sleep 4; echo stop >>/db/log; exit" TERM; echo start >>/db/log; sleep 3600 & wait']
    volumes: ['db:/db']
volumes: {db: }"#;
    let project = Project::new(rig, "writer")?;
    project.deploy(compose)?;
    project.kubectl(rig, "delete pods --all")?;
    let renamed = compose.replace("  db:\n", "  database:\n");
    project.deploy(compose)?;
    project.deploy(&renamed)?;
    project.expect(rig, "database", "xargs </db/log", "start stop start stop start")?;
    project.run("rm", &["--volumes", "--yes"]).map(drop)
}

fn service_restarts_on_a_full_volume(rig: &mut Rig) -> anyhow::Result<()> {
    let project = Project::new(rig, "full")?;
    project.deploy("services: {app: {<<: *idle, volumes: ['data:/data']}}\nvolumes: {data: }")?;
    project.exec(
        rig,
        "app",
        "cat /dev/zero >/data/zeros; i=0; while mkdir /data/$i; do i=$((i + 1)); done; sync",
    )?;
    project.run("restart", &["--timeout=1m"])?;
    project.expect(rig, "app", "rm /data/zeros && echo freed", "freed")?;
    project.run("rm", &["--volumes", "--yes"]).map(drop)
}

fn data_survives(rig: &mut Rig) -> anyhow::Result<()> {
    const READ: &str = "cat /named/file /local/file /anonymous/file";
    const WRITTEN: &str = "own\nown\nown";
    let compose = "services:\n  app: {<<: *idle, volumes: ['db_data:/named', './local:/local', /anonymous]}\nvolumes: {db_data: }";
    let project = Project::new(rig, "data")?;
    project.write("local/file", "seed")?;
    project.deploy(compose)?;
    project.expect(
        rig,
        "app",
        "cat /local/file; echo own | tee /named/file /local/file >/anonymous/file; sync -f /local",
        "seed",
    )?;

    project.write("local/file", "edited")?;
    refused(project.deploy(compose), "./local/file changed both in the project and in claim")?;
    project.write("local/file", "seed")?;
    project.deploy(&compose.replace("volumes: [", "tty: true, volumes: ["))?;
    project.expect(rig, "app", READ, WRITTEN)?;
    refused(project.deploy(&compose.replace("db_data", "renamed")), "/named would start empty")?;
    refused(project.run("rm", &["--volumes"]), "pass --yes")?;
    expect_text(&project.run("rm", &[])?, "its volumes are kept")?;
    project.deploy(compose)?;
    project.expect(rig, "app", READ, WRITTEN)?;

    rig.cut_all_power()?;
    rig.cluster.power_on()?;
    rig.wait_ready()?;
    rig.until("the data after the power loss", |rig| {
        project.expect(rig, "app", READ, WRITTEN).map(Some)
    })
}
