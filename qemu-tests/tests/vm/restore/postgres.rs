//! PostgreSQL with a separate volume for its write-ahead log loses its machine under load.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::ensure;
use podium_local_cluster::debian;
use podium_qemu_tests::postgres::{Database, POD, prepare_command, unpack};
use podium_qemu_tests::scenario::Rig;
use podium_qemu_tests::scenario::volumes::Background;
use serde_json::json;

use super::Desk;
use crate::s3_server::Bucket;

/// Like the official image, it initializes an empty volume.
const DATABASE: &str = "
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      securityContext: {runAsUser: 65534, runAsGroup: 65534}
      containers:
      - name: postgres
        image: postgres
        imagePullPolicy: IfNotPresent
        command:
        - sh
        - -ec
        - |
          cd /data
          if ! test -d db; then
            mkdir -m 700 db; tar -xf /seed.tar -C db; mv db/pg_wal /wal; ln -s /wal/pg_wal db/pg_wal; sync
          fi
          exec /usr/lib/postgresql/15/bin/postgres -D db
        ports: [{containerPort: 5432, hostPort: 5432}]
        readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 1}
        volumeMounts: [{name: data, mountPath: /data}, {name: wal, mountPath: /wal}]
  volumeClaimTemplates:
  - {metadata: {name: data}, spec: &size {storageClassName: local, accessModes: [ReadWriteOnce], resources: {requests: {storage: 128Mi}}}}
  - {metadata: {name: wal}, spec: *size}
";
const BALANCE: &str = "select (select sum(abalance) from pgbench_accounts) = (select sum(delta) from pgbench_history),
    (select count(*) from pgbench_history)";

fn prepare_client(tree: &Path, program: &str, server: SocketAddr) -> anyhow::Result<Command> {
    let mut command = prepare_command(tree, program)?;
    command.args([
        "-h",
        &server.ip().to_string(),
        "-p",
        &server.port().to_string(),
        "-U",
        "postgres",
    ]);
    command.env("PGDATABASE", "template1").env("PGCONNECT_TIMEOUT", "10");
    Ok(command)
}

fn query(tree: &Path, server: SocketAddr, statement: &str) -> anyhow::Result<String> {
    let mut psql = prepare_client(tree, "psql", server)?;
    psql.args(["-Atc", statement]);
    Ok(String::from_utf8(debian::run(psql)?)?.trim().to_owned())
}

mod long {
    use super::*;

    #[test]
    fn database_comes_back_consistent_and_never_starts_empty() -> anyhow::Result<()> {
        let mut options = Database::machines("restore-postgres")?;
        let bucket = Bucket::start(&mut options);
        let rig = &mut Rig::boot(&options)?;
        let desk = Desk::new(rig)?;
        let tree = &unpack(&rig.cluster.layout().cache())?;
        Database::push_image(rig)?;
        rig.kubectl.run(&["cordon", "n1"])?;
        rig.until("the database", |rig| rig.apply(DATABASE).map(Some))?;
        rig.until("the pod", |rig| rig.wait_for_pods("default", &[POD]).map(Some))?;
        rig.kubectl.run(&["uncordon", "n1"])?;
        let machine = rig.machine_of(POD)?;
        let server = rig.forward_port(machine, 5432)?;
        rig.until("a connection", |_| query(tree, server, "create extension amcheck").map(Some))?;
        let mut initialization = prepare_client(tree, "pgbench", server)?;
        initialization.args(["--initialize", "--init-steps=dtGp"]);
        debian::run(initialization)?;
        let mut load = prepare_client(tree, "pgbench", server)?;
        let _load = Background(
            load.args(["--no-vacuum", "--time=3600", "--rate=20"]).stderr(Stdio::null()).spawn()?,
        );
        let count =
            || Ok(query(tree, server, "select count(*) from pgbench_history")?.parse::<u64>()?);
        let before =
            rig.until("transactions", |_| count().map(|count| (count > 100).then_some(count)))?;
        rig.apply(&Bucket::build_plan(json!({})))?;
        desk.run("backup now --no-rehearsal")?;

        rig.cluster.machine(machine).cut_power()?;
        rig.cluster.machine(machine).blank_disk()?;
        let advice = desk.wait_for_advice(rig, "--lost-machine")?;
        println!("{}", desk.run(&format!("{advice} {} --yes", bucket.format_flag()))?);
        rig.until("the pod", |rig| rig.wait_for_pods("default", &[POD]).map(Some))?;
        let successor = rig.machine_of(POD)?;
        let server = rig.forward_port(successor, 5432)?;
        let result = rig.until("a connection", |_| query(tree, server, BALANCE).map(Some))?;
        ensure!(
            result.strip_prefix("t|").and_then(|count| count.parse::<u64>().ok()) >= Some(before),
            "{result}"
        );
        let mut check = prepare_client(tree, "pg_amcheck", server)?;
        check.args(["--heapallindexed", "--parent-check"]);
        debian::run(check)?;
        // A start on an empty volume would have needed a further pod and further claims.
        let events = rig.list("/api/v1/namespaces/default/events")?;
        let count = |reason: &str| events.iter().filter(|event| event["reason"] == reason).count();
        assert_eq!((count("Started"), count("ProvisioningSucceeded")), (2, 2));
        desk.run(&format!("{} --yes", desk.wait_for_advice(rig, "machine remove")?)).map(drop)
    }
}
