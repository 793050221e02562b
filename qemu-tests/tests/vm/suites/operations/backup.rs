//! Disaster recovery test: a cluster with workloads and volumes is backed up to S3, destroyed, and restored on blank machines with
//! different addresses.

#[path = "../../../../../orchestrator/cluster/backup/tests/backup/s3.rs"]
mod s3;

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::cluster::GATEWAY;
use podium_local_cluster::debian;
use podium_qemu_tests::scenario::{Rig, blank, podium, refused};
use podium_qemu_tests::timing::print_time;
use podium_switch::OutsidePort;
use serde_json::{Value, json};

/// Gateway port of the S3 server.
const S3_PORT: u16 = 9000;
/// The port on which a worker serves its backup copy.
const COPY_PORT: u16 = 6447;
/// Recovery time target, from powering on the blank machines until all workloads serve.
const GOAL: Duration = Duration::from_secs(300);
const NAMESPACE: &str = "shop";
const SUMS: &str = "cat /local/goods /mirrored/goods /secret/password | md5sum";

/// A database with a volume of each StorageClass, and a stateless application with a Service.
const SHOP: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: twice}
provisioner: replicated.podium.dev
volumeBindingMode: WaitForFirstConsumer
parameters: {copies: "2"}
---
apiVersion: v1
kind: Secret
metadata: {name: login, namespace: shop}
stringData: {password: swordfish}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: shop}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: shell
        image: busybox
        command: [sh, -ec, 'while true; do date >> /local/log; sleep 0.5; done']
        volumeMounts: [{name: local, mountPath: /local}, {name: mirrored, mountPath: /mirrored}, {name: secret, mountPath: /secret}]
      volumes: [{name: secret, secret: {secretName: login}}]
  volumeClaimTemplates:
  - {metadata: {name: local}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}}
  - {metadata: {name: mirrored}, spec: {storageClassName: twice, accessModes: [ReadWriteOnce], resources: {requests: {storage: 32Mi}}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers: [{name: httpd, image: busybox, command: [httpd, -f, -p, '8080', -h, /etc]}]
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: podium.dev/v1
kind: AddressPool
metadata: {name: lan}
spec: {addresses: [10.77.0.200]}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: external}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Gi}
  storageClassName: external
  persistentVolumeReclaimPolicy: Delete
  csi: {driver: disk.example, volumeHandle: shared}
"#;

/// State that the restore must preserve.
struct Baseline {
    sums: String,
    node: String,
    authority: String,
    token: String,
    revision: u64,
}

#[test]
fn backup_restores_a_destroyed_cluster() -> anyhow::Result<()> {
    let bucket = s3::Server::start()?;
    let mut options = blank("years-backup")?.with_workers(1);
    options.outside_ports.push(OutsidePort { port: S3_PORT, target: bucket.address });
    let mut rig = Rig::boot(&options)?;
    let key = rig.cluster.layout().cluster().join("backup.key").display().to_string();
    let before = run_shop(&mut rig)?;
    back_up(&rig, &bucket, &key)?;

    rig.cluster.machine(0).cut_power()?;
    let (copy, worker) = (format!("{key}.copy"), rig.forward_port(1, COPY_PORT)?.to_string());
    print!(
        "the worker alone gives {}",
        podium(&["backup", "fetch", &copy, "--from", &worker, "--key", &key])?
    );
    rig.cluster.machine(1).cut_power()?;
    rig.cluster.forget_authority();
    rig.cluster.readdress()?;
    for machine in rig.cluster.machines() {
        machine.blank_disk()?;
    }

    let begun = Instant::now();
    rig.cluster.power_on()?;
    rig.wait_ready()?;
    print_time(&rig, "blank machines are a cluster", begun);
    ensure!(rig.cluster.fetch_ca(0)? != before.authority, "the machines were not blank");
    restore(&mut rig, &bucket, &key, &before)?;
    print_time(&rig, "restored", begun);
    is_back(&mut rig, &before)?;
    print_time(&rig, "everything is back", begun);
    ensure!(begun.elapsed() <= GOAL, "that is more than {GOAL:?}");
    hold_lasts_until_take_over(&mut rig)
}

fn hold_lasts_until_take_over(rig: &mut Rig) -> anyhow::Result<()> {
    let policy =
        |rig: &Rig| rig.field(NAMESPACE, "pv/external", ".spec.persistentVolumeReclaimPolicy");
    let nodes = |rig: &Rig| rig.field(NAMESPACE, "announcement/10.77.0.200", ".spec.nodes[*]");
    ensure!(policy(rig)? == "Retain", "the external volume can be deleted during the hold");
    ensure!(nodes(rig)?.is_empty(), "the address is announced during the hold");
    let cause = rig.field("kube-system", "trouble/backupplan.cluster", ".cause")?;
    ensure!(cause.contains("on hold"), "{cause}");
    rig.podium(&["backup", "take-over"])?;
    ensure!(policy(rig)? == "Delete", "the reclaim policy is not restored");
    rig.until("a node to announce the address", |rig| Ok((!nodes(rig)?.is_empty()).then_some(())))
}

fn run_shop(rig: &mut Rig) -> anyhow::Result<Baseline> {
    rig.apply(SHOP)?;
    serves(rig)?;
    let fill = "for it in local mirrored; do dd if=/dev/urandom of=/$it/goods bs=1M count=4 2>/dev/null; done";
    Ok(Baseline {
        sums: rig.strict_shell(NAMESPACE, "db-0", &format!("{fill}; {SUMS}"))?,
        node: rig.field(NAMESPACE, "pod/db-0", ".spec.nodeName")?,
        authority: rig.cluster.fetch_ca(0)?,
        token: rig.kubectl_in(NAMESPACE, &["create", "token", "default"])?.trim().to_owned(),
        revision: rig.field(NAMESPACE, "pod/db-0", ".metadata.resourceVersion")?.parse()?,
    })
}

fn serves(rig: &mut Rig) -> anyhow::Result<()> {
    let ask = |rig: &mut Rig| {
        rig.strict_shell(NAMESPACE, "db-0", "timeout 10 wget -qO- http://web/hosts").map(Some)
    };
    rig.until("the database to reach the web servers by their name", ask).map(drop)
}

fn back_up(rig: &Rig, bucket: &s3::Server, key: &str) -> anyhow::Result<()> {
    rig.podium(&["backup", "key", key])?;
    let access = json!({"AWS_ACCESS_KEY_ID": s3::ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": s3::SECRET});
    let metadata = json!({"name": "bucket", "namespace": "kube-system"});
    rig.apply(
        &json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": access})
            .to_string(),
    )?;
    let s3 = json!({"endpoint": format!("http://{GATEWAY}:{S3_PORT}"), "bucket": "backups", "prefix": "shop", "secretName": "bucket"});
    let plan = json!({"apiVersion": "podium.dev/v1", "kind": "BackupPlan", "metadata": {"name": "cluster"}, "spec": {"keep": 1, "s3": s3}});
    let begun = Instant::now();
    rig.apply(&plan.to_string())?;
    rig.kubectl
        .run(&["wait", "--for=condition=Rehearsed", "--timeout=120s", "backupplan/cluster"])
        .with_context(|| {
            rig.kubectl.run(&["get", "backupplan/cluster", "-o", "yaml"]).unwrap_or_default()
        })?;
    print_time(rig, "backed up and rehearsed", begun);
    let is_root = |name: &&String| name.contains("/backups/");
    let first = bucket.with(|it| it.keys().find(is_root).cloned()).context("no backup")?;
    let begun = Instant::now();
    print!("{}", rig.podium(&["backup", "now"])?);
    print_time(rig, "and once more", begun);
    let list_roots = || bucket.with(|it| it.keys().filter(is_root).cloned().collect::<Vec<_>>());
    let earlier = list_roots();
    rig.podium(&["backup", "now", "--no-rehearsal"])?;
    let roots = list_roots();
    ensure!(
        roots.len() == 2 && roots[0] == first && roots != earlier,
        "a manual backup is to replace only the manual one: {earlier:?}, then {roots:?}"
    );
    Ok(())
}

/// Restores the cluster. A temporarily missing volume chunk interrupts the first attempt. The volumes move to a machine with a different
/// name.
fn restore(rig: &mut Rig, bucket: &s3::Server, key: &str, before: &Baseline) -> anyhow::Result<()> {
    let place = format!("{}={}", before.node, if before.node == "n1" { "n2" } else { "n1" });
    let endpoint = format!("http://{}", bucket.address);
    let words = [
        "restore",
        "s3://backups/shop",
        "--s3-endpoint",
        &endpoint,
        "--key",
        key,
        "--place",
        &place,
        "--output",
        "json",
    ];
    let run = |rig: &Rig| {
        let mut command =
            Command::new(std::env::var_os("PODIUM").context("PODIUM names the program")?);
        command
            .args(rig.podium_arguments(&words))
            .env("NO_PROXY", "127.0.0.1")
            .env("AWS_REGION", "us-east-1");
        command.env("AWS_ACCESS_KEY_ID", s3::ACCESS_KEY).env("AWS_SECRET_ACCESS_KEY", s3::SECRET);
        anyhow::Ok(String::from_utf8(debian::run(command)?)?)
    };
    let largest = bucket.with(|it| it.iter().max_by_key(|it| it.1.len()).map(|it| it.0.clone()));
    let (name, chunk) = bucket.with(|it| it.remove_entry(&largest?)).context("an empty bucket")?;
    refused(run(rig), "the same command again to resume")?;
    bucket.with(|it| it.insert(name, chunk));
    let told: Value = serde_json::from_str(&run(rig)?)?;
    for step in told["steps"].as_array().context("no steps")? {
        println!("{:7.1}s  {}", step["seconds"].as_f64().unwrap_or_default(), step["step"]);
    }
    rig.cluster.forget_authority();
    rig.wait_ready()
}

fn is_back(rig: &mut Rig, before: &Baseline) -> anyhow::Result<()> {
    ensure!(rig.cluster.fetch_ca(0)? == before.authority, "the authority is another");
    serves(rig)?;
    ensure!(
        rig.strict_shell(NAMESPACE, "db-0", SUMS)? == before.sums,
        "the volumes hold something else"
    );
    ensure!(
        rig.field(NAMESPACE, "pod/db-0", ".spec.nodeName")? != before.node,
        "the volumes have not moved"
    );
    let revision: u64 =
        rig.field(NAMESPACE, "secret/login", ".metadata.resourceVersion")?.parse()?;
    ensure!(
        revision > before.revision + 1_000_000,
        "the resourceVersion after the restore is too low: {revision}"
    );
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": before.token}});
    let known = rig.kubectl.feed(
        &["create", "-f", "-", "-o", "jsonpath={.status.authenticated}"],
        &review.to_string(),
    )?;
    ensure!(known.trim() == "true", "a token of the old cluster counts no more");
    rig.until("both web servers, both copies, and no snapshot of the restore", |rig| {
        let ready = rig.field(NAMESPACE, "deployment/web", ".status.readyReplicas")?;
        let copies = rig.field(NAMESPACE, "replicatedvolumes", ".items[0].status.inSync[*]")?;
        let left =
            rig.kubectl.run(&["get", "allotments", "-l", "podium.dev/backup-by", "-o", "name"])?;
        Ok((ready == "2" && copies.split(' ').count() == 2 && left.trim().is_empty()).then_some(()))
    })
}
