//! The project's files in the claims of bind mounts.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown};

use anyhow::ensure;
use podium_qemu_tests::scenario::{Rig, Scenario, refused};

use super::{Project, expect_text};

pub(super) const SCENARIOS: &[Scenario] = &[
    ("existing data arrives before the first start", existing_data_arrives_first),
    ("edits are deployed and conflicts are refused", edits_are_deployed),
    ("file that is saved at the exit is not overwritten", saved_file_is_not_overwritten),
    ("fetched files are no edits, and a reset replaces all", files_are_fetched_and_reset),
    ("outdated checkout and fetched files undo nothing", stale_files_undo_nothing),
    ("restricted namespace gets edits", restricted_namespace_gets_edits),
];

fn existing_data_arrives_first(rig: &mut Rig) -> anyhow::Result<()> {
    let compose = "
services:
  db:
    <<: *idle
    command: sh -c 'stat -c \"%n %s %u %a\" /data/table >/seen; exec sleep 3600'
    volumes: [{type: bind, source: ./data, target: /data, x-podium: {size: 256m}}, 'cache:/cache']
volumes: {cache: }";
    let project = Project::new(rig, "existing")?;
    project.write("data/table", &"x".repeat(20 << 20))?;
    for (name, mode) in [("data", 0o700), ("data/table", 0o600)] {
        chown(project.path(name), Some(999), Some(999))?;
        fs::set_permissions(project.path(name), fs::Permissions::from_mode(mode))?;
    }
    project.deploy(compose)?;
    project.expect(
        rig,
        "db",
        "cat /seen; stat -c '%u %a' /data; echo own >/data/own",
        "/data/table 20971520 999 600\n999 700",
    )?;
    expect_text(&project.run("deploy", &["--dry-run"])?, "nothing would change")?;

    for name in ["data", "data/table"] {
        chown(project.path(name), Some(70), None)?;
    }
    project.deploy(compose)?;
    project.expect(rig, "db", "stat -c %u /data /data/table /data/own | xargs", "70 70 0")?;

    fs::remove_dir_all(project.path("data"))?;
    expect_text(&project.run("rm", &["--volumes", "--yes"])?, "its bind mounts are kept")?;
    expect_text(&project.deploy(compose)?, "the project no longer has ./data, but")?;
    ensure!(!project.deploy(compose)?.contains("warning"), "the warning is repeated");
    project.expect(rig, "db", "ls /data | xargs", "own table")?;
    refused(project.run("rm", &["--bind-mounts"]), "pass --yes")?;
    project.run("rm", &["--volumes", "--bind-mounts", "--yes"])?;
    ensure!(project.kubectl(rig, "get pvc -o name")?.is_empty(), "a claim remains");
    Ok(())
}

/// A native machine may lack the capability to grow a file system.
pub(super) fn larger_size_makes_room(rig: &mut Rig) -> anyhow::Result<()> {
    let compose = "services:\n  app: {<<: *idle, volumes: [{type: bind, source: ./media, target: /media, x-podium: {size: 16m}}]}";
    let project = Project::new(rig, "room")?;
    project.write("media/small", "x")?;
    project.deploy(compose)?;
    project.write("media/film", &"y".repeat(20 << 20))?;
    refused(project.deploy(compose), "give the mount a larger `x-podium: {size: SIZE}`")?;
    project.expect(rig, "app", "ls /media", "small")?;
    project.deploy(&compose.replace("16m", "64m"))?;
    project.expect(rig, "app", "wc -c </media/film", "20971520")
}

/// Returns the arguments that a refusal advises, from `flag` on.
fn find_advice<'a>(refusal: &'a str, flag: &str) -> anyhow::Result<Vec<&'a str>> {
    let advice = refusal.split('`').find(|part| part.starts_with(flag));
    advice
        .map(|advice| advice.split(' ').collect())
        .ok_or_else(|| anyhow::anyhow!("{flag} is not in {refusal}"))
}

fn edits_are_deployed(rig: &mut Rig) -> anyhow::Result<()> {
    const READ: &str = "cd /config; cat app.yml key sql/* /acme.json | xargs";
    let compose = "services:\n  app: {<<: *idle, volumes: ['./config:/config', './acme.json:/acme.json']}\n  other: *idle";
    let project = Project::new(rig, "edits")?;
    project.write("config/app.yml", "open\n")?;
    project.write("acme.json", "old\n")?;
    project.deploy(compose)?;
    project.exec(rig, "app", "echo generated >/config/key; echo renewed >/acme.json; chown 33 /config/app.yml /acme.json")?;
    refused(project.run("cp", &["acme.json", "app:/acme.json"]), "pass --allow-running")?;
    project.write("config/app.yml", "closed\n")?;
    project.write("config/sql/1.sql", "create\n")?;
    expect_text(
        &project.run("deploy", &["--dry-run"])?,
        "would copy persistentvolumeclaim/config-",
    )?;
    let output = project.deploy(compose)?;
    ensure!(output.contains("copied 2 files of ./config") && !output.contains("other"), "{output}");
    project.expect(rig, "app", READ, "closed generated create renewed")?;

    project.write("config/key", "mine\n")?;
    project.write("config/app.yml", "invite\n")?;
    let refusal =
        refused(project.deploy(compose), "./config/key changed both in the project and in claim")?;
    project.expect(rig, "app", READ, "closed generated create renewed")?;
    refused(project.run("deploy", &["--skip-edits", "confi"]), "confi is not in a bind mount")?;
    project.run("deploy", &find_advice(&refusal, "--skip-edits")?)?;
    project.expect(rig, "app", READ, "invite generated create renewed")?;

    project.write("acme.json", "imported\n")?;
    fs::remove_dir_all(project.path("config/sql"))?;
    let refusal = refused(project.deploy(compose), "./acme.json changed both")?;
    let advice = find_advice(&refusal, "--overwrite-file")?;
    refused(project.run("deploy", &advice), "pass --yes")?;
    let output = project.run("deploy", &[&advice[..], &["--yes"]].concat())?;
    project.expect(rig, "app", READ, "invite generated create imported")?;
    project.expect(rig, "app", "stat -c %u /config/app.yml /acme.json | xargs", "33 33")?;
    project.exec(rig, "app", "echo changed >/config/app.yml")?;
    fs::remove_file(project.path("config/app.yml"))?;
    project
        .run("deploy", &[&find_advice(&output, "--delete-missing")?[..], &["--yes"]].concat())?;
    project.expect(rig, "app", "ls /config | xargs", "app.yml key")?;

    project.write("config/new", "")?;
    let after_task = compose.replace(
        "volumes:",
        "depends_on: {task: {condition: service_completed_successfully}}, volumes:",
    );
    refused(
        project.deploy(&format!("{after_task}\n  task: {{<<: *idle, command: 'false'}}")),
        "service task has failed",
    )?;
    rig.until("the service to run again", |rig| {
        project.exec(rig, "app", "ls /config/new").map(Some)
    })?;
    project.run("rm", &["--bind-mounts", "--yes"]).map(drop)
}

fn saved_file_is_not_overwritten(rig: &mut Rig) -> anyhow::Result<()> {
    let compose = r#"
services:
  app:
    image: busybox
    command: [sh, -c, 'trap "echo saved >/state/file; exit" TERM; sleep 3600 & wait']
    volumes: ['./state:/state']"#;
    let project = Project::new(rig, "saved")?;
    project.write("state/file", "first")?;
    project.deploy(compose)?;
    project.write("state/file", "edited")?;
    refused(project.deploy(compose), "./state/file changed both")?;
    rig.until("the service to run again", |rig| {
        project.expect(rig, "app", "cat /state/file", "saved").map(Some)
    })?;
    project.run("rm", &["--bind-mounts", "--yes"]).map(drop)
}

fn files_are_fetched_and_reset(rig: &mut Rig) -> anyhow::Result<()> {
    const READ: &str = "cd /data; grep . *";
    let compose = "
services:
  db: {<<: *idle, volumes: ['./data:/data']}
  migrate: {<<: *idle, command: sh -c 'echo done >/data/schema', volumes: ['./data:/data']}
  app: {<<: *idle, depends_on: {migrate: {condition: service_completed_successfully}}}";
    let project = Project::new(rig, "fetched")?;
    project.write("data/a", "1")?;
    project.deploy(compose)?;
    project.exec(rig, "db", "echo 2 | tee /data/a /data/b >/data/photo")?;
    project.run("cp", &["db:/data/.", "./data"])?;
    project.exec(rig, "db", "rm /data/photo")?;
    project.write("data/a", "3")?;
    expect_text(&project.run("restart", &["db"])?, "only a deployment brings your edits")?;
    project.deploy(compose)?;
    project.expect(rig, "db", READ, "a:3\nb:2\nschema:done")?;

    project.exec(rig, "db", "echo 4 | tee /data/a /data/b >/data/index")?;
    fs::remove_dir_all(project.path("data"))?;
    project.write("data/a", "5")?;
    project.write("data/b", "5")?;
    let refusal = refused(project.deploy(compose), "./data/a, ./data/b changed both")?;
    refused(project.run("deploy", &["--overwrite-file=data", "--yes"]), "takes single files")?;
    project.run(
        "deploy",
        &[&find_advice(&refusal, "--reset")?[..], &["--yes", "--volume-size=32Mi"]].concat(),
    )?;
    project.expect(rig, "db", READ, "a:5\nb:5\nschema:done")?;
    expect_text(&rig.podium(&["trash", "list", "-n", "fetched"])?, "data-")?;
    project.run("rm", &["--bind-mounts", "--yes"]).map(drop)
}

fn stale_files_undo_nothing(rig: &mut Rig) -> anyhow::Result<()> {
    let compose = "services:\n  app: {<<: *idle, volumes: ['./config:/config']}";
    let (own, other) = (Project::new(rig, "checkouts")?, Project::new(rig, "checkouts")?);
    for project in [&own, &other] {
        project.write("config/file", "committed")?;
        project.deploy(compose)?;
    }
    own.exec(rig, "app", "echo secret >/config/file")?;
    own.run("cp", &["app:/config/.", "./config"])?;
    other.write("config/new", "")?;
    other.deploy(compose)?;
    own.expect(rig, "app", "cat /config/file", "secret")?;
    own.write("config/file", "secret edited")?;
    own.deploy(compose)?;
    other.write("config/newer", "")?;
    refused(other.deploy(compose), "has a later version of ./config/file")?;

    let backup = own.path("backup").display().to_string();
    let key = own.path("backup.key").display().to_string();
    rig.podium(&["backup", "key", &key])?;
    rig.podium(&["backup", "save", &backup, "--key", &key])?;
    own.exec(rig, "app", "echo damaged >/config/file")?;
    own.run("cp", &["app:/config/.", "./config"])?;
    rig.podium(&[
        "backup",
        "restore",
        &backup,
        "namespace/checkouts",
        "--key",
        &key,
        "--replace",
        "--yes",
    ])?;
    own.deploy(compose)?;
    own.expect(rig, "app", "cat /config/file", "secret edited")?;
    own.run("rm", &["--bind-mounts", "--yes"]).map(drop)
}

fn restricted_namespace_gets_edits(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply("apiVersion: v1\nkind: Namespace\nmetadata: {name: strict, labels: {pod-security.kubernetes.io/enforce: restricted}}")?;
    let compose = "services:\n  app: {<<: *idle, user: '1000:1000', volumes: ['./config:/config']}";
    let project = Project::new(rig, "strict")?;
    for content in ["first", "second", "third"] {
        project.write("config/file", content)?;
        for name in ["config", "config/file"] {
            chown(project.path(name), Some(1000), Some(1000))?;
        }
        project.deploy(compose)?;
        project.expect(rig, "app", "cat /config/file", content)?;
    }
    project.run("rm", &["--bind-mounts", "--yes"]).map(drop)
}
