//! Backup, pruning and restore of one machine against MinIO with a self-signed certificate and Object Lock.

mod interruptions;

use std::process::Command;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_local_cluster::cluster::GATEWAY;
use podium_local_cluster::debian;
use podium_qemu_tests::scenario::{Rig, blank};
use podium_switch::OutsidePort;
use serde_json::json;

use crate::s3_server::minio::{self, Minio};

/// MinIO's port on the rig's gateway.
const S3_PORT: u16 = 9000;

const DATABASE: &str = r"
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: default}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      containers:
      - {name: shell, image: busybox, command: [sleep, '3600'], volumeMounts: [{name: data, mountPath: /data}]}
  volumeClaimTemplates:
  - {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}}
";

#[test]
fn cluster_is_restored_from_minio_with_object_lock() -> anyhow::Result<()> {
    let minio = Minio::start(&format!("IP:127.0.0.1,IP:{GATEWAY}"));
    let mut options = blank("vm-minio")?;
    options.outside_ports.push(OutsidePort { port: S3_PORT, target: minio.address });
    let mut rig = Rig::boot(&options)?;
    let key = rig.cluster.layout().cluster().join("backup.key").display().to_string();
    rig.apply(DATABASE)?;
    in_database(&mut rig, "echo first > /data/rows")?;
    rig.podium(&["backup", "key", &key])?;
    create_plan(&rig, &minio)?;
    rig.until("the plan's first backup", |rig| {
        Ok((!rig.field("default", "backupplan/cluster", ".status.latest")?.is_empty())
            .then_some(()))
    })?;
    // Only a manual backup displaces this one.
    rig.podium(&["backup", "now", "--no-rehearsal"])?;
    let sum =
        in_database(&mut rig, "head -c 2000000 /dev/urandom > /data/rows; md5sum /data/rows")?;
    rig.podium(&["backup", "now"])?;
    let [versions, pruned] = minio.root_versions();
    ensure!([versions, pruned] == [3, 1], "{versions} backups, {pruned} pruned");

    rig.cluster.machine(0).cut_power()?;
    rig.cluster.machine(0).blank_disk()?;
    rig.cluster.forget_authority();
    rig.cluster.power_on()?;
    rig.wait_ready()?;
    let mut restore = Command::new(std::env::var_os("PODIUM").context("PODIUM is not set")?);
    restore
        .args(rig.podium_arguments(&["restore", "s3://backups/shop", "--key", &key]))
        .env("AWS_ENDPOINT_URL", format!("https://{}", minio.address))
        .env("AWS_ACCESS_KEY_ID", minio::ACCESS_KEY)
        .env("AWS_SECRET_ACCESS_KEY", minio::SECRET)
        .env("SSL_CERT_FILE", &minio.certificate);
    debian::run(restore)?;
    rig.cluster.forget_authority();
    rig.wait_ready()?;
    ensure!(in_database(&mut rig, "md5sum /data/rows")? == sum, "the volume's content differs");
    Ok(())
}

fn in_database(rig: &mut Rig, script: &str) -> anyhow::Result<String> {
    rig.until("the database pod", |rig| rig.strict_shell("default", "db-0", script).map(Some))
}

/// Creates a plan that keeps one backup, and waits for its first backup and rehearsal.
fn create_plan(rig: &Rig, minio: &Minio) -> anyhow::Result<()> {
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "bucket", "namespace": "kube-system"},
        "stringData": {"AWS_ACCESS_KEY_ID": minio::ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": minio::SECRET},
    });
    let plan = json!({
        "apiVersion": "podium.dev/v1", "kind": "BackupPlan", "metadata": {"name": "cluster"},
        "spec": {"keep": 1, "s3": {
            "endpoint": format!("https://{GATEWAY}:{S3_PORT}"), "bucket": "backups", "prefix": "shop",
            "secretName": "bucket", "caBundle": STANDARD.encode(std::fs::read(&minio.certificate)?),
        }},
    });
    rig.apply(&secret.to_string())?;
    rig.apply(&plan.to_string())?;
    let wait = ["wait", "--for=condition=Rehearsed", "--timeout=300s", "backupplan/cluster"];
    let status = || rig.kubectl.run(&["get", "backupplan/cluster", "-oyaml"]).unwrap_or_default();
    rig.kubectl.run(&wait).with_context(status).map(drop)
}
