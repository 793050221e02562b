//! Capture of the fixtures in `orchestrator/testing/compatibility` from a running release. Mounting STATE needs root.

mod container_image;
mod encrypted_state;

use std::fs;
use std::path::{Path, PathBuf};

use podium_init::os_image::OsVersion;
use podium_local_cluster::disk::partition;
use podium_qemu_tests::releases::objects::Objects;
use podium_qemu_tests::releases::{Release, SHUTDOWN_TIMEOUT, application, output, text};
use podium_qemu_tests::scenario::volumes::{claim, pod, select_machine};
use podium_qemu_tests::scenario::{POD_LIMIT, Rig};
use podium_qemu_tests::versions::MACHINES;
use serde_json::{Value, json};

const CLUSTER: &str = "capture";
/// Larger container layers are left out, to keep the fixtures small.
const LAYER_KIB_MAX: u64 = 256;

/// A pod that fails, and one that only pulls the tiny image, which has no executable.
const PODS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: failed}
spec:
  nodeName: n1
  restartPolicy: Never
  containers: [{name: main, image: busybox, command: [sh, -c, 'exit 7']}]
---
apiVersion: v1
kind: Pod
metadata: {name: tiny}
spec:
  nodeName: n1
  restartPolicy: Never
  containers: [{name: main, image: 'tiny:1'}]
";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The commit of the release that writes the fixture
    #[arg(long, value_name = "COMMIT")]
    from: String,
    fixture: Fixture,
    /// The directory for the fixture's files
    out: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Fixture {
    /// STATE of a new machine
    Basic,
    /// STATE of the preceding `basic` capture, after this release has run on it
    Upgraded,
    /// STATE of a new voter with volumes, snapshots, a trash entry, a config patch and a loaded image, and a backup
    Full,
    /// The header of an encrypted STATE, with its TPM and recovery key
    EncryptedState,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let release = Release::build(&options.from)?;
    fs::create_dir_all(&options.out)?;
    let out = options.out.canonicalize()?;
    let mut cluster = match options.fixture {
        Fixture::Basic => release.new_cluster(CLUSTER)?,
        Fixture::Upgraded => release.existing_cluster(CLUSTER)?,
        Fixture::Full => release.new_cluster("capture-full")?.with_workers(1),
        Fixture::EncryptedState => return encrypted_state::capture(&release, &out),
    };
    let scratch = tempfile::tempdir()?;
    let archive = scratch.path().join("tiny.tar");
    fs::write(&archive, container_image::archive()?)?;
    cluster.application.image_archives.push(archive.clone());

    let rig = &mut Rig::boot(&cluster)?;
    application::deploy_core(rig)?;
    application::apply(rig, PODS)?;
    let failed = "--for=jsonpath={.status.phase}=Failed";
    rig.kubectl.run(&["wait", failed, POD_LIMIT, "pod/failed", "pod/tiny"])?;
    let mut report = json!({"ca": rig.cluster.fetch_ca(0)?});
    if release.has_backups() {
        application::deploy_extensions(rig)?;
        let create = ["create", "token", "robot"];
        report["token"] =
            rig.until("a token", |rig| rig.kubectl.run(&create).map(Some))?.trim().into();
        report["log"] = rig.kubectl.run(&["get", "--raw", &format!("{MACHINES}/n1/log")])?.into();
    }
    if options.fixture == Fixture::Full {
        release.run_on(rig, &["load", &text(&archive)])?;
        report["volumes"] = create_volumes(rig)?;
        if release.has_command("trash") {
            create_snapshots_and_trash(rig, &mut report)?;
            let patch = scratch.path().join("patch.yaml");
            fs::write(&patch, "machine: {labels: {example.org/rack: a}}\n")?;
            release
                .run_on(rig, &["machine", "patch", "--all", "--yes", "--file", &text(&patch)])?;
        }
        let [key, file] = ["backup.key", "cluster.backup"].map(|it| text(&out.join(it)));
        release.run_on(rig, &["backup", "key", &key])?;
        let saved = release.run_on(rig, &["backup", "save", &file, "--key", &key, "-o", "json"])?;
        report["backup"] = serde_json::from_str(&saved)?;
    }
    report["objects"] = json!(Objects::list(rig)?.0);
    rig.cluster.shut_down(SHUTDOWN_TIMEOUT)?;
    fs::write(out.join("report.json.zst"), zstd::encode_all(report.to_string().as_bytes(), 19)?)?;
    archive_state(&rig.cluster.machine(0).disk(), &out.join("state.tar.zst"))
}

fn create_volumes(rig: &mut Rig) -> anyhow::Result<Value> {
    application::deploy_volumes(rig)?;
    let mut volumes = json!({});
    for (name, data) in application::VOLUMES.into_iter().zip(application::read_volumes(rig)?) {
        let handle = rig.field("default", &format!("pvc/{name}-files-0"), ".spec.volumeName")?;
        volumes[name] = json!({"handle": handle, "data": data});
    }
    Ok(volumes)
}

/// Snapshots a volume of each class, and deletes the replicated one's claim. Only `n1` is archived. Its snapshot is stored
/// with the primary replica from 0.4.0 on, and with the secondary one before, which decides where its pod runs.
fn create_snapshots_and_trash(rig: &mut Rig, report: &mut Value) -> anyhow::Result<()> {
    rig.apply(&claim("deleted", "replicated", "16Mi", ""))?;
    let version = rig.field("default", "machine/n1", ".status.os.running.version")?;
    let writer_machine = if version.parse::<OsVersion>()? >= "0.4.0".parse()? { 0 } else { 1 };
    rig.apply(&pod("writer", &["deleted"], &select_machine(writer_machine)))?;
    rig.wait_for_pods("default", &["writer"])?;
    rig.wait_for_copies("deleted")?;
    let write = "head -c 4096 /dev/urandom | base64 | tee /deleted/data; sync";
    let replicated_data = json!(rig.strict_shell("default", "writer", write)?);
    let local_data = report["volumes"]["local"]["data"].clone();
    for (class, source, data) in
        [("local", "local-files-0", local_data), ("replicated", "deleted", replicated_data)]
    {
        rig.take_volume_snapshot(class, source)?;
        let snapshot = format!("volumesnapshot/{class}");
        let content = rig.field("default", &snapshot, ".status.boundVolumeSnapshotContentName")?;
        let content = format!("volumesnapshotcontent/{content}");
        let handle = rig.field("default", &content, ".status.snapshotHandle")?;
        let node = rig.field("default", &format!("allotment/{handle}"), ".spec.nodeName")?;
        anyhow::ensure!(node == "n1", "{snapshot} is on {node}, which is not archived");
        report["snapshots"][class] = json!({"handle": handle, "data": data});
    }

    rig.wait_for_copies("deleted")?;
    let data = rig.strict_shell("default", "writer", write)?;
    let handle = rig.field("default", "pvc/deleted", ".spec.volumeName")?;
    let uid = rig.field("default", "pvc/deleted", ".metadata.uid")?;
    rig.kubectl.run(&["delete", "pod/writer", "pvc/deleted", POD_LIMIT])?;
    let objects = rig.until("the deletion to finish", |rig| {
        let entry = rig.cluster.api()?.get(&format!("/podium/v1/trash/{uid}"))?.json()?;
        Ok(entry.get("objects").cloned())
    })?;
    report["trash"] = json!({"id": uid, "objects": objects, "handle": handle, "data": data});
    Ok(())
}

/// Archives `/var/lib/podium`. Layer checksums cover owners, whiteouts and extended attributes, which `debugfs rdump` would lose.
fn archive_state(disk: &Path, archive: &Path) -> anyhow::Result<()> {
    let mount_point = tempfile::tempdir()?;
    // A machine that QEMU boots directly has no EFI system partition.
    let options = format!("loop,ro,offset={}", partition(disk, 1)?.start);
    output("mount", &["-o", &options, &text(disk), &text(mount_point.path())])?;
    let result = archive_directory(&mount_point.path().join("lib/podium"), archive);
    output("umount", &[&text(mount_point.path())])?;
    result
}

fn archive_directory(directory: &Path, archive: &Path) -> anyhow::Result<()> {
    let mut excluded = vec!["--exclude=./modules.pack".to_owned()];
    for layer in fs::read_dir(directory.join("images/layers"))? {
        let layer = layer?;
        let usage = output("du", &["-sk", &text(&layer.path())])?;
        if usage.split('\t').next().unwrap_or_default().parse::<u64>()? > LAYER_KIB_MAX {
            excluded.push(format!("--exclude=./images/layers/{}", layer.file_name().display()));
        }
    }
    let (directory, archive) = (text(directory), text(archive));
    let mut arguments =
        vec!["--sparse", "--xattrs", "--numeric-owner", "--exclude=./images/packed/*"];
    arguments.extend(excluded.iter().map(String::as_str));
    arguments.extend(["-I", "zstd -15", "-cf", &archive, "-C", &directory, "."]);
    output("tar", &arguments).map(drop)
}
