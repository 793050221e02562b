//! Backups without hooks of PostgreSQL under pgbench, with its data and its WAL on separate replicated volumes.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::links::machine_name;
use podium_local_cluster::write_cache::Rng;
use podium_qemu_tests::postgres::{CLAIM, DATABASE, Database, MachineFault, POD, Pgbench};
use podium_qemu_tests::scenario::volumes::{StalledBackup, tune_for_storage};
use podium_qemu_tests::scenario::{Rig, blank, client_on, podium};

use crate::suites::parameters;

/// Three emulated voters under this load must keep their leader on a busy host. The failover time is not under test.
const TIMINGS_FACTOR: u32 = 15;
const WAL_CLAIM: &str = "wal-db-0";
const WAL_TEMPLATE: &str = "  - metadata: {name: wal}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 128Mi}}}
";

#[test]
fn database_backups_and_failover() -> anyhow::Result<()> {
    let backups = parameters::backups()?;
    let options = ClusterOptions {
        machines: 3,
        volatile_cache: true,
        timings_factor: Some(TIMINGS_FACTOR),
        ..blank("snapshot-database")?
    };
    let rig = &mut Rig::boot(&tune_for_storage(options))?;
    let key = rig.cluster.layout().cluster().join("backup.key").display().to_string();
    rig.podium(&["backup", "key", &key])?;
    let database = start_database(rig)?;
    let mut pgbench = Pgbench::start(rig, &database)?;
    verify_backups(rig, &mut pgbench, &key, backups)?;
    cut_power_during_backup(rig, &database, &mut pgbench, &key)
}

fn verify_backups(
    rig: &mut Rig,
    pgbench: &mut Pgbench,
    key: &str,
    backups: u32,
) -> anyhow::Result<()> {
    for number in 1..=backups {
        let directory = rig.cluster.layout().cluster().join(format!("backup-{number}"));
        let out = directory.display().to_string();
        let file = format!("{out}.backup");
        let committed = pgbench.wait_for_progress(rig)?;
        let started = Instant::now();
        rig.podium(&["backup", "save", &file, "--key", key])?;
        println!("backup {number} took {:.0?}", started.elapsed());
        podium(&["backup", "extract", &file, "--key", key, "--volumes", "--out", &out])?;
        let images = [CLAIM, WAL_CLAIM].map(|claim| directory.join(format!("default_{claim}.img")));
        pgbench.verify_images(&images, committed).with_context(|| file)?;
    }
    Ok(())
}

fn cut_power_during_backup(
    rig: &mut Rig,
    database: &Database,
    pgbench: &mut Pgbench,
    key: &str,
) -> anyhow::Result<()> {
    let cli = std::env::var_os("PODIUM").context("PODIUM must be set to the CLI binary")?;
    let primary = rig.machine_of(POD)?;
    let replicas = rig.wait_for_copies(CLAIM)?.in_sync;
    let secondary = replicas.into_iter().find(|machine| *machine != primary);
    rig.apply(&client_on("secondary", &machine_name(secondary.context("no secondary replica")?)))?;
    let fill = "for volume in data wal; do dd if=/dev/urandom of=/$volume/filler bs=1M count=12 conv=fsync; done";
    rig.strict_shell("default", POD, fill)?;
    rig.wait_for_pods("default", &["secondary"])?;

    let _backup = StalledBackup::start(rig, Path::new(&cli), key)?;
    let committed = pgbench.wait_for_progress(rig)?;
    let snapshots = rig.count_snapshot_devices(&[POD, "secondary"])?;
    ensure!(snapshots >= 2, "the backup holds {snapshots} snapshots of two volumes");
    let mut chance = Rng::new(rig.cluster.seed());
    database.lose(rig, MachineFault::Power, &mut chance).with_context(|| rig.cluster.consoles())?;
    Pgbench::verify_database(rig, database, committed)
}

fn start_database(rig: &mut Rig) -> anyhow::Result<Database> {
    let manifest = format!("{DATABASE}{WAL_TEMPLATE}")
        .replace("accessModes:", "storageClassName: replicated, accessModes:")
        .replace("volumeMounts: [", "volumeMounts: [{name: wal, mountPath: /wal}, ")
        .replace(
            "mv new db;",
            "mv new/pg_wal /wal; sync -f /wal; ln -s /wal/pg_wal new; mv new db;",
        );
    Database::push_image(rig)?;
    rig.until("the manifest to be accepted", |rig| rig.apply(&manifest).map(Some))?;
    rig.kubectl.run(&["rollout", "status", "statefulset/db", "--timeout=15m"])?;
    let database = Database::connect(rig)?;
    database.settle(rig).with_context(|| rig.cluster.consoles())?;
    rig.wait_for_copies(WAL_CLAIM)?;
    Ok(database)
}
