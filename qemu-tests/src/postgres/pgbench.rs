//! pgbench load from the host, and consistency checks of its tables in a running database or in the volume images of a backup.

use std::fs;
use std::io::Write as _;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use podium_local_cluster::debian;

use super::Database;
use super::image::{self, prepare_command};
use super::protocol::Connection;
use crate::scenario::Rig;
use crate::scenario::volumes::Background;

/// A twentieth of the accounts of pgbench's smallest scale, which takes minutes to load and back up under emulation.
const POPULATE: &str = "insert into pgbench_branches values (1, 0); \
    insert into pgbench_accounts select generate_series(1, 5000), 1, 0, ''";
/// A transaction like TPC-B's, and a checkpoint after every fifth on average. Each checkpoint recycles the WAL of the one before, so
/// volumes that are captured a checkpoint apart cannot be recovered. The think time leaves emulated machines CPU time for the backup.
const SCRIPT: &str = r"
\set account random(1, 5000)
\set delta random(-5000, 5000)
begin;
update pgbench_accounts set abalance = abalance + :delta where aid = :account;
update pgbench_branches set bbalance = bbalance + :delta;
insert into pgbench_history (aid, delta) values (:account, :delta);
commit;
\if random(1, 5) = 1
select pg_switch_wal();
checkpoint;
\endif
\sleep 500 ms
";
const COUNT_TRANSACTIONS: &str = "select count(*) from pgbench_history";
/// Every transaction adds the same amount to each of these sums.
const COUNT_DISTINCT_SUMS: &str = "select count(*) from (select sum(abalance) from pgbench_accounts \
    union select sum(bbalance) from pgbench_branches union select sum(delta) from pgbench_history) sums";

/// A running pgbench with frequent checkpoints, which stops on drop.
pub struct Pgbench {
    process: Background,
    server: SocketAddr,
    tree: PathBuf,
}

impl Pgbench {
    /// Creates pgbench's standard tables at its smallest scale.
    pub fn initialize(rig: &Rig, server: SocketAddr) -> anyhow::Result<()> {
        let tree = image::unpack(&rig.cluster.layout().cache())?;
        let mut initialize = prepare_client(&tree, "pgbench", server)?;
        initialize.args(["--initialize", "--init-steps=dtGvp"]);
        debian::run(initialize)?;
        Connection::open(server)?.sign_in()?.query("checkpoint").map(drop)
    }

    /// Runs pgbench's standard transaction with one client, and returns the transactions per second.
    pub fn measure(rig: &Rig, server: SocketAddr, seconds: u32) -> anyhow::Result<f64> {
        let tree = image::unpack(&rig.cluster.layout().cache())?;
        let mut load = prepare_client(&tree, "pgbench", server)?;
        load.args(["--no-vacuum", "--protocol=prepared", &format!("--time={seconds}")]);
        let report = String::from_utf8(debian::run(load)?)?;
        let rate = report.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next());
        Ok(rate.with_context(|| report.clone())?.parse()?)
    }

    /// Creates the tables and starts the load.
    pub fn start(rig: &mut Rig, database: &Database) -> anyhow::Result<Self> {
        let tree = image::unpack(&rig.cluster.layout().cache())?;
        let server = database.writer.way_to(database.serving(rig)?);
        let mut initialize = prepare_client(&tree, "pgbench", server)?;
        initialize.args(["--initialize", "--init-steps=dtp"]);
        debian::run(initialize)?;
        Connection::open(server)?.sign_in()?.query(POPULATE)?;
        let mut load = prepare_client(&tree, "pgbench", server)?;
        load.args(["--no-vacuum", "--time=86400", "--file=-"]);
        let mut process = Background(load.stdin(Stdio::piped()).spawn()?);
        process.0.stdin.take().context("pgbench has no stdin")?.write_all(SCRIPT.as_bytes())?;
        Ok(Self { process, server, tree })
    }

    /// Waits until more transactions commit, and returns their total.
    pub fn wait_for_progress(&mut self, rig: &mut Rig) -> anyhow::Result<u64> {
        ensure!(self.process.0.try_wait()?.is_none(), "pgbench has exited");
        let before = query_number(self.server, COUNT_TRANSACTIONS)?;
        rig.until("pgbench to commit transactions", |_| {
            let committed = query_number(self.server, COUNT_TRANSACTIONS)?;
            Ok((committed > before).then_some(committed))
        })
    }

    /// Checks that the serving database has consistent balances and at least `committed` transactions.
    pub fn verify_database(
        rig: &mut Rig,
        database: &Database,
        committed: u64,
    ) -> anyhow::Result<()> {
        let machine = database.serving(rig)?;
        verify_tables(database.writer.way_to(machine), committed)
    }

    /// Starts PostgreSQL on the host from the images of its data and WAL volumes. Runs `pg_amcheck` and the checks of
    /// [`Self::verify_database`].
    pub fn verify_images(&self, images: &[PathBuf; 2], committed: u64) -> anyhow::Result<()> {
        let work = image::create_work_directory()?;
        let data = work.path().join("db");
        extract_directory(&images[0], "db", work.path())?;
        fs::remove_file(data.join("postmaster.pid")).context("remove the server's lock file")?;
        fs::remove_file(data.join("pg_wal")).context("remove the link to the WAL volume")?;
        extract_directory(&images[1], "pg_wal", &data)?;

        let server = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let log = work.path().join("log");
        let control = |arguments: &[&str]| {
            let mut command = prepare_command(&self.tree, "pg_ctl")?;
            command.arg("-D").arg(&data).arg("-l").arg(&log).args(arguments);
            debian::run(command).with_context(|| fs::read_to_string(&log).unwrap_or_default())
        };
        let mut amcheck = prepare_client(&self.tree, "pg_amcheck", server)?;
        amcheck.args(["--install-missing", "--heapallindexed", "--parent-check"]);
        amcheck.stdout(Stdio::inherit());
        control(&["start", "-o", &format!("-F -h {} -p {}", server.ip(), server.port())])?;
        let result = debian::run(amcheck).and_then(|_| verify_tables(server, committed));
        control(&["stop", "--mode=immediate"])?;
        result
    }
}

fn prepare_client(tree: &Path, name: &str, server: SocketAddr) -> anyhow::Result<Command> {
    let mut command = prepare_command(tree, name)?;
    command.env("PGHOST", server.ip().to_string()).env("PGPORT", server.port().to_string());
    command.env("PGUSER", "postgres").env("PGDATABASE", "template1");
    Ok(command)
}

/// Replays the journal of an ext4 image as a mount would, checks the file system, and copies one directory out of it.
fn extract_directory(image: &Path, name: &str, destination: &Path) -> anyhow::Result<()> {
    let dump = format!("rdump {name} {}", destination.display());
    let steps: [(&str, &[&str]); 3] = [
        ("/sbin/e2fsck", &["-p", "-E", "journal_only"]),
        ("/sbin/e2fsck", &["-fn"]),
        ("/sbin/debugfs", &["-R", &dump]),
    ];
    for (program, arguments) in steps {
        let mut command = Command::new(program);
        command.args(arguments).arg(image);
        debian::run(command).with_context(|| image.display().to_string())?;
    }
    Ok(())
}

fn verify_tables(server: SocketAddr, committed: u64) -> anyhow::Result<()> {
    let found = query_number(server, COUNT_TRANSACTIONS)?;
    ensure!(found >= committed, "the database has {found} of {committed} committed transactions");
    ensure!(query_number(server, COUNT_DISTINCT_SUMS)? == 1, "the sums of pgbench's tables differ");
    println!("the database is consistent, with {found} transactions; {committed} are required");
    Ok(())
}

fn query_number(server: SocketAddr, statement: &str) -> anyhow::Result<u64> {
    let mut connection = Connection::open(server)?.sign_in()?;
    let rows = connection.query(statement)?;
    Ok(rows.first().context("the query returned no row")?.parse()?)
}
