//! PersistentVolumeClaim lifecycle tests with the default StorageClass.

use std::process::Command;

use anyhow::{Context as _, ensure};
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, Scenario, project};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("a_claim_that_cannot_be_bound_says_why", a_claim_that_cannot_be_bound_says_why),
    (
        "a_name_finds_its_bytes_and_claims_go_with_their_owners",
        a_name_finds_its_bytes_and_claims_go_with_their_owners,
    ),
];

const HOPELESS: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: claims-why}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: hopeless, namespace: claims-why}
spec: {accessModes: [ReadWriteOnce], storageClassName: none-such, resources: {requests: {storage: 16Mi}}}
";

/// A StatefulSet whose pod appends a line to each volume at startup.
const DATABASE: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: claims}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: claims}
spec:
  selector: {matchLabels: {app: db}}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete, whenScaled: Retain}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes:
      - name: scratch
        ephemeral: {volumeClaimTemplate: {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}}}
      containers:
      - name: main
        image: busybox
        imagePullPolicy: IfNotPresent
        command: [sh, -c, 'echo kept >>/data/starts; echo fresh >>/scratch/starts; echo $(cat /data/starts /scratch/starts); exec sleep 1000000']
        volumeMounts: [{name: data, mountPath: /data}, {name: scratch, mountPath: /scratch}]
";

fn a_claim_that_cannot_be_bound_says_why(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(HOPELESS)?;
    let mut why = Command::new(std::env::var_os("PODIUM").context("PODIUM names the program")?);
    let answer = why
        .args(rig.podium_arguments(&["why", "hopeless", "-n", "claims-why"]))
        .current_dir(project())
        .output()?;
    let says =
        String::from_utf8_lossy(&answer.stdout).split_whitespace().collect::<Vec<_>>().join(" ");
    ensure!(!answer.status.success() && says.contains("no StorageClass none-such"), "{answer:?}");
    rig.kubectl.run(&["delete", "namespace", "claims-why", "--wait=false"]).map(drop)
}

fn a_name_finds_its_bytes_and_claims_go_with_their_owners(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(DATABASE)?;
    let first = first_words(rig)?;
    ensure!(first == "kept fresh", "{first}");
    let claims = rig.kubectl_in("claims", &["get", "pvc", "--no-headers"])?;
    let is_served = |row: &str| row.contains("Bound") && row.contains("local");
    ensure!(claims.lines().filter(|row| is_served(row)).count() == 2, "{claims}");

    rig.kubectl_in("claims", &["delete", "pod", "db-0", POD_LIMIT])?;
    let second = first_words(rig)?;
    ensure!(second == "kept kept fresh", "{second}");

    rig.kubectl_in("claims", &["delete", "statefulset", "db"])?;
    rig.until("the claims and their volumes to go", |rig| {
        let volumes = rig.kubectl.run(&[
            "get",
            "pv",
            "-o",
            "jsonpath={.items[*].spec.claimRef.namespace}",
        ])?;
        Ok(volumes.split_whitespace().all(|namespace| namespace != "claims").then_some(()))
    })?;
    rig.kubectl.run(&["delete", "namespace", "claims", "--wait=false"]).map(drop)
}

/// Returns the volume contents that the pod logged at startup.
fn first_words(rig: &mut Rig) -> anyhow::Result<String> {
    rig.until("db-0 to tell what it has found", |rig| {
        let log = rig.kubectl_in("claims", &["logs", "db-0"])?;
        Ok(Some(log.trim().to_owned()).filter(|log| !log.is_empty()))
    })
}
