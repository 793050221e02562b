//! Durability harness: PostgreSQL on a replicated volume, and a writer on the host that records every acknowledged transaction.
//!
//! The writer connects to every machine, so it also reaches a replaced database that still responds. Anything that one acknowledges must
//! exist in its replacement.

use std::time::Instant;

use anyhow::{Context as _, ensure};
use podium_init::config::document::Document;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::links::machine_name;

use crate::scenario::{POD_LIMIT, Rig, blank};

mod failure;
mod image;
mod pgbench;
mod protocol;
mod writer;

pub use failure::MachineFault;
pub use image::{create_work_directory, prepare_command, unpack};
pub use pgbench::Pgbench;

use protocol::Connection;
use writer::Writer;

/// The database pod.
pub const POD: &str = "db-0";
/// The database's PVC. It has no class, and the default on three machines is a replicated volume.
pub const CLAIM: &str = "data-db-0";
const PORT: u16 = 5432;
/// Tolerates ten seconds of missed heartbeats, which is enough for three machines on an otherwise idle host.
const TIMINGS_FACTOR: u32 = 3;
/// Acknowledgements required to consider the database healthy and the writer active.
const WRITES: usize = 10;

/// The database manifest. An empty volume is seeded from the image, so an unexpected second seeding shows up as lost rows.
pub const DATABASE: &str = "
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 2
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
            rm -rf new; mkdir new; tar -xf /seed.tar -C new; chmod 700 new; sync -f .
            mv new db; sync -f .
          fi
          exec /usr/lib/postgresql/15/bin/postgres -D db
        ports: [{containerPort: 5432, hostPort: 5432}]
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 128Mi}}}
";

/// A running database with its writer.
pub struct Database {
    writer: Writer,
}

impl Database {
    /// Options for three blank machines with a reduced `timings.factor`, because failover time is mostly timeouts.
    pub fn machines(name: &str) -> anyhow::Result<ClusterOptions> {
        let adjust = |config: &mut Document| {
            if let Some(timings) = &mut config.timings {
                timings.factor = timings.factor.min(Some(TIMINGS_FACTOR));
            }
        };
        Ok(ClusterOptions { machines: 3, edit_config: adjust, ..blank(name)? })
    }

    /// Starts the database, and waits until it accepts writes and its replicas are in sync. The image is pulled on all machines first, to
    /// keep pulls out of failover times.
    pub fn start(rig: &mut Rig) -> anyhow::Result<Self> {
        Self::push_image(rig)?;
        let machines = 0..rig.cluster.machine_count();
        let pull = |node: String| {
            format!(
                "---\n{{apiVersion: v1, kind: Pod, metadata: {{name: pull-{node}, labels: {{app: pull}}}}, spec: {{nodeName: {node}, \
                 restartPolicy: Never, containers: [{{name: main, image: postgres, command: ['true']}}]}}}}\n"
            )
        };
        let pulls: String = machines.map(machine_name).map(pull).collect();
        rig.until("the class", |rig| rig.kubectl.run(&["get", "sc", "replicated"]).map(Some))?;
        rig.apply(&format!("{DATABASE}{pulls}"))?;
        let ended = "--for=jsonpath={.status.phase}=Succeeded";
        rig.kubectl.run(&["wait", ended, "pods", "-l", "app=pull", POD_LIMIT])?;
        rig.kubectl.run(&["delete", "pods", "-l", "app=pull", "--wait=false"])?;
        let database = Self::connect(rig)?;
        database.settle(rig)?;
        Ok(database)
    }

    /// Makes the image of [`DATABASE`] available.
    pub fn push_image(rig: &mut Rig) -> anyhow::Result<()> {
        let image = image::build(&rig.cluster.layout().cache())?;
        rig.cluster.registry().context("the rig has no registry")?.push(&image)
    }

    /// Starts the writer for a database that the caller deploys.
    pub fn connect(rig: &Rig) -> anyhow::Result<Self> {
        let addresses =
            (0..rig.cluster.machine_count()).map(|machine| rig.forward_port(machine, PORT));
        Ok(Self { writer: Writer::start(addresses.collect::<anyhow::Result<_>>()?) })
    }

    /// Waits until new transactions are acknowledged, and returns the machine that serves them.
    pub fn serving(&self, rig: &mut Rig) -> anyhow::Result<u16> {
        let since = Instant::now();
        rig.until("transactions to be acknowledged", |_| {
            let told = self.writer.acknowledged_since(since);
            ensure!(
                told.len() >= WRITES,
                "too few acknowledged writes; connection errors: {:?}",
                self.writer.last_errors()
            );
            Ok(told.last().map(|it| it.machine))
        })
    }

    /// Waits until the database accepts writes and all replicas are in sync, [verifies](Self::verify) it, and returns its machine.
    pub fn settle(&self, rig: &mut Rig) -> anyhow::Result<u16> {
        rig.wait_for_copies(CLAIM)?;
        self.verify(rig)
    }

    /// Checks that the serving database has every row that any machine has acknowledged, and returns its machine.
    pub fn verify(&self, rig: &mut Rig) -> anyhow::Result<u16> {
        let machine = self.serving(rig)?;
        // Rows acknowledged after this point may be missing from the query result.
        let acknowledged = self.writer.acknowledged();
        let way = self.writer.way_to(machine);
        let rows = rig.until("the rows", |_| {
            Connection::open(way)?.sign_in()?.query("select number from entries").map(Some)
        })?;
        let there: std::collections::BTreeSet<u64> =
            rows.iter().map(|it| it.parse()).collect::<Result<_, _>>()?;
        let lost: Vec<_> = acknowledged.iter().filter(|it| !there.contains(&it.number)).collect();
        ensure!(
            lost.is_empty(),
            "{} of {} acknowledged transactions are lost; the first is {:?}",
            lost.len(),
            acknowledged.len(),
            lost.first()
        );
        Ok(machine)
    }

    /// Counts the acknowledged transactions that were sent after `since`.
    #[must_use]
    pub fn acknowledged_since(&self, since: Instant) -> usize {
        self.writer.acknowledged_since(since).len()
    }

    /// Closes the connection to a machine that lost power, because no TCP reset will arrive.
    pub fn hang_up(&self, machine: u16) {
        self.writer.hang_up(machine);
    }
}
