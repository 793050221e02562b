//! PostgreSQL on a replicated volume, under a writer on the host that remembers every transaction that was acknowledged.
//!
//! The writer speaks to all machines at once, each at its own port. So a database that was replaced and still answers is heard too, and
//! whatever it acknowledges has to be in the one that has replaced it.

use std::time::Instant;

use anyhow::{Context as _, ensure};
use podium_init::config::document::Document;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::links::machine_name;

use crate::scenario::{POD_LIMIT, Rig, blank};

mod failure;
mod image;
mod protocol;
mod writer;

pub use failure::MachineFault;

use protocol::Connection;
use writer::Writer;

/// The one pod.
pub const POD: &str = "db-0";
/// Its claim. It names no class: three machines give it a replicated volume.
pub const CLAIM: &str = "data-db-0";
const PORT: u16 = 5432;
/// A machine may be silent for ten seconds. Three that have the host for themselves never are.
const TIMINGS_FACTOR: u32 = 3;
/// So many acknowledgements show that it works, and have a fault meet a writer that is under way.
const WRITES: usize = 10;

/// A volume that is empty gets the folder of the image. If that happens a second time, the writer misses all its rows.
const DATABASE: &str = "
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

/// See the module.
pub struct Database {
    writer: Writer,
}

impl Database {
    /// Three machines on blank disks, whose timers are less slow than the rig's usually are: a loss is mostly waiting for them.
    ///
    /// # Errors
    /// As of [`blank`].
    pub fn machines(name: &str) -> anyhow::Result<ClusterOptions> {
        let adjust = |config: &mut Document| {
            if let Some(timings) = &mut config.timings {
                timings.factor = timings.factor.min(Some(TIMINGS_FACTOR));
            }
        };
        Ok(ClusterOptions { machines: 3, adjust, ..blank(name)? })
    }

    /// Starts it, and waits until it is written to and its copies are in sync. All machines get the image first: how long that takes
    /// is no part of a loss.
    ///
    /// # Errors
    /// A package cannot be had, or it does not come so far.
    pub fn start(rig: &mut Rig) -> anyhow::Result<Self> {
        let image = image::build(&rig.cluster.layout().cache())?;
        rig.cluster.registry().context("the rig has no registry")?.push(&image)?;
        let machines = 0..rig.cluster.machine_count();
        let pull = |node: String| {
            format!(
                "---\n{{apiVersion: v1, kind: Pod, metadata: {{name: pull-{node}, labels: {{app: pull}}}}, spec: {{nodeName: {node}, \
                 restartPolicy: Never, containers: [{{name: main, image: postgres, command: ['true']}}]}}}}\n"
            )
        };
        let pulls: String = machines.clone().map(machine_name).map(pull).collect();
        rig.until("the class", |rig| rig.kubectl.run(&["get", "sc", "replicated"]).map(Some))?;
        rig.apply(&format!("{DATABASE}{pulls}"))?;
        let ended = "--for=jsonpath={.status.phase}=Succeeded";
        rig.kubectl.run(&["wait", ended, "pods", "-l", "app=pull", POD_LIMIT])?;
        rig.kubectl.run(&["delete", "pods", "-l", "app=pull", "--wait=false"])?;
        let ways = machines.map(|it| rig.way_to(it, PORT)).collect::<anyhow::Result<_>>()?;
        let database = Self { writer: Writer::start(ways) };
        database.settle(rig)?;
        Ok(database)
    }

    /// Waits until some transactions that are sent from now on are acknowledged, and says by which machine.
    ///
    /// # Errors
    /// They are not within [`crate::scenario::PATIENCE`].
    pub fn serving(&self, rig: &mut Rig) -> anyhow::Result<u16> {
        let since = Instant::now();
        rig.until("transactions to be acknowledged", |_| {
            let told = self.writer.acknowledged_since(since);
            ensure!(told.len() >= WRITES, "the machines say {:?}", self.writer.complaints());
            Ok(told.last().map(|it| it.machine))
        })
    }

    /// Waits until it is written to and all copies are in sync, and [verifies](Self::verify). Says which machine has it.
    ///
    /// # Errors
    /// Any of that does not hold.
    pub fn settle(&self, rig: &mut Rig) -> anyhow::Result<u16> {
        rig.wait_for_copies(CLAIM)?;
        self.verify(rig)
    }

    /// That the database which serves has every row that any machine has ever acknowledged. Says which machine it is on.
    ///
    /// # Errors
    /// None serves, or rows are missing.
    pub fn verify(&self, rig: &mut Rig) -> anyhow::Result<u16> {
        let machine = self.serving(rig)?;
        // What is acknowledged after this may be missing from the answer.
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

    /// How many transactions were acknowledged that were sent after this moment.
    #[must_use]
    pub fn acknowledged_since(&self, since: Instant) -> usize {
        self.writer.acknowledged_since(since).len()
    }

    /// Gives up the connection to a machine that has lost its memory: nobody will say that it has ended.
    pub fn hang_up(&self, machine: u16) {
        self.writer.hang_up(machine);
    }
}
