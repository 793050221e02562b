//! Tests of backup to a file and of backup failure reporting. `make suite ONLY=operations` tests restore.

use anyhow::ensure;
use podium_qemu_tests::scenario::{Rig, Scenario, refused};
use serde_json::{Value, json};

pub(crate) const SCENARIOS: &[Scenario] = &[
    (
        "a_backup_has_a_volume_in_use_and_shows_no_secret",
        a_backup_has_a_volume_in_use_and_shows_no_secret,
    ),
    ("a_backup_that_fails_says_why", a_backup_that_fails_says_why),
];

const WRITER: &str = r"
apiVersion: v1
kind: Namespace
metadata: {name: backed-up}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: backed-up}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: writer, namespace: backed-up}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sh, -ec, 'while true; do echo swordfish >> /data/words; sleep 0.2; done']
    volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
";

const PLAN: &str = r"
apiVersion: podium.dev/v1
kind: BackupPlan
metadata: {name: cluster}
spec: {s3: {endpoint: 'https://s3.example', bucket: backups, secretName: forgotten}}
";

/// Installs a backup key, and returns the paths of the key file and the backup file.
fn files(rig: &Rig) -> anyhow::Result<[String; 2]> {
    let files = ["backup.key", "one.backup"]
        .map(|it| rig.cluster.layout().cluster().join(it).display().to_string());
    rig.podium(&["backup", "key", &files[0]])?;
    Ok(files)
}

fn a_backup_has_a_volume_in_use_and_shows_no_secret(rig: &mut Rig) -> anyhow::Result<()> {
    rig.until("the namespace's account", |rig| rig.apply(WRITER).map(Some))?;
    let [key, file] = files(rig)?;
    rig.wait_for_pods("backed-up", &["writer"])?;
    let saved: Value = serde_json::from_str(
        &rig.podium(&["backup", "save", &file, "--key", &key, "--output", "json"])?,
    )?;
    let handle = rig.field("backed-up", "pvc/data", ".spec.volumeName")?;
    ensure!(
        saved["volumes"].as_array().is_some_and(|all| all.iter().any(|it| it["handle"] == handle)),
        "{saved}"
    );
    ensure!(saved["machinesWithoutConfig"] == json!([]), "{saved}");
    let bytes = std::fs::read(&file)?;
    for word in ["swordfish", "PRIVATE KEY", "backed-up"] {
        ensure!(!bytes.windows(word.len()).any(|it| it == word.as_bytes()), "{word} can be read");
    }
    let left =
        rig.kubectl.run(&["get", "allotments", "-l", "podium.dev/backup-by", "-o", "name"])?;
    ensure!(left.trim().is_empty(), "snapshots are left: {left}");
    refused(rig.podium(&["restore", &file, "--key", &key]), "the cluster is in use")?;
    rig.kubectl.run(&["delete", "namespace", "backed-up", "--wait=false"]).map(drop)
}

fn a_backup_that_fails_says_why(rig: &mut Rig) -> anyhow::Result<()> {
    files(rig)?;
    rig.apply(PLAN)?;
    refused(rig.podium(&["backup", "now"]), "not BackedUp")?;
    let cause = rig.field("kube-system", "trouble/backupplan.cluster", ".cause")?;
    ensure!(cause.contains("Secret forgotten in kube-system does not exist"), "{cause}");
    let metrics = rig.kubectl.run(&["get", "--raw", "/metrics"])?;
    ensure!(metrics.contains("podium_backup_ok{task=\"backup\"} 0"), "no metric says so");
    rig.kubectl.run(&["delete", "backupplan", "cluster"]).map(drop)
}
