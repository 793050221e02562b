//! Backups of a PostgreSQL volume image beside restic, and the memory that a large repository takes.

#[expect(dead_code, reason = "the tests use the rest")]
#[path = "../../../orchestrator/cluster/backup/tests/backup/minio.rs"]
mod minio;
#[expect(dead_code, reason = "the tests use the rest")]
#[path = "../../../orchestrator/cluster/backup/tests/backup/proxy.rs"]
mod proxy;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use podium_init::heap;
use podium_local_cluster::debian;
use podium_qemu_tests::postgres::{create_work_directory, prepare_command, unpack};

use super::Bench;
use super::statistics::{Table, median, spread};
use proxy::Proxy;

const ROUNDS: usize = 3;
const REQUEST_DELAY: Duration = Duration::from_millis(50);
/// pgbench's accounts at scale 200: 3 GB with the index.
const POPULATE: &str = "create table accounts as select aid, aid / 100000 bid, 0 abalance, ''::char(84) filler \
    from (select generate_series(1, 20000000) aid) numbers\nalter table accounts add primary key (aid)\nvacuum\n";
const UPDATE: &str = "update accounts set abalance = 1 where aid = any (array(select generate_series(1, 20000000, 40000)))\n";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    First,
    Second,
    Restore,
}

struct Comparison<'a> {
    bench: &'a Bench,
    /// Has `volume.img`.
    work: &'a Path,
    proxy: Arc<Proxy>,
}

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<String> {
    let work = create_work_directory()?;
    let minio = minio::Minio::start_plain();
    let comparison = Comparison { bench, work: work.path(), proxy: Proxy::start(minio.address) };
    comparison.run_tool(
        "mke2fs -q -t ext4 -m 0 -E no_copy_xattrs,root_owner=65534:65534 volume.img 4500M",
    )?;
    let mut table = Table::new(
        "Backups",
        &["step", "Podium, s", "restic, s", "ratio", "Podium, MiB", "restic, MiB"],
    );
    for (step, name) in
        [(Step::First, "first backup"), (Step::Second, "second backup"), (Step::Restore, "restore")]
    {
        if step != Step::Restore {
            comparison.change_database(step)?;
        }
        let mut seconds = [Vec::new(), Vec::new()];
        let mut mebibytes = [0.0; 2];
        for round in 0..ROUNDS {
            for (side, command) in comparison.prepare(step, round)?.into_iter().enumerate() {
                seconds[side].push(comparison.time(step, command)?);
                let traffic = comparison.proxy.counters();
                mebibytes[side] = if step == Step::Restore {
                    traffic.downloaded_bytes
                } else {
                    traffic.uploaded_bytes
                } as f64
                    / 1_048_576.0;
            }
        }
        let ratio = format!("{:.2}", median(&seconds[0]) / median(&seconds[1]));
        let [own, peer] = mebibytes.map(|traffic| format!("{traffic:.1}"));
        table.row(&[
            name.to_owned(),
            spread(&seconds[0], 1),
            spread(&seconds[1], 1),
            ratio,
            own,
            peer,
        ]);
    }
    Ok(table.finish())
}

impl Comparison<'_> {
    fn run_tool(&self, line: &str) -> anyhow::Result<()> {
        let mut words = line.split(' ');
        let mut command = Command::new(words.next().unwrap_or_default());
        command.args(words).current_dir(self.work);
        debian::run(command).map(drop)
    }

    fn change_database(&self, step: Step) -> anyhow::Result<()> {
        self.run_tool("mount --mkdir -o loop volume.img mounted")?;
        let result = self.run_sql(step, self.work.join("mounted/db"));
        self.run_tool("umount mounted").and(result)?;
        // A machine skips the free blocks of its volumes. restic gets the same advantage.
        self.run_tool("e2image -ra volume.img sparse.img")?;
        self.run_tool("mv sparse.img volume.img")?;
        self.run_tool("sync volume.img")?;
        // Both programs find the image in the page cache.
        self.run_tool("cksum volume.img")
    }

    fn run_sql(&self, step: Step, data: PathBuf) -> anyhow::Result<()> {
        let tree = unpack(&self.bench.cache)?;
        if step == Step::First {
            let mut initdb = prepare_command(&tree, "initdb")?;
            initdb.args(["-U", "postgres", "--no-sync", "--locale=C", "-D"]).arg(&data);
            debian::run(initdb)?;
        }
        let script = self.work.join("script.sql");
        fs::write(&script, if step == Step::First { POPULATE } else { UPDATE })?;
        let mut postgres = prepare_command(&tree, "postgres")?;
        postgres.args("--single -F --exit_on_error=on --wal_level=minimal --max_wal_senders=0 --maintenance_work_mem=1GB --jit=off -D".split(' '));
        postgres.arg(&data).arg("postgres").stdin(File::open(script)?);
        debian::run(postgres).map(drop)
    }

    /// Prepares the commands of Podium and restic.
    fn prepare(&self, step: Step, round: usize) -> anyhow::Result<[Command; 2]> {
        let endpoint = format!("http://{}", self.proxy.address);
        let prepare = |program: PathBuf, arguments: String| {
            let mut command = Command::new(program);
            command.args(arguments.split(' ')).current_dir(self.work).env_clear();
            // A backup runs in `node`, and a restore in the CLI.
            command.envs((step != Step::Restore).then_some(heap::SETTINGS));
            command.envs([
                ("AWS_ACCESS_KEY_ID", minio::ACCESS_KEY),
                ("AWS_SECRET_ACCESS_KEY", minio::SECRET),
                ("RESTIC_PASSWORD", "bench"),
            ]);
            command
        };
        let restic = |arguments: &str| {
            prepare(
                self.bench.kubernetes.join("restic"),
                format!("--cache-dir cache -r s3:{endpoint}/backups/restic{round} {arguments}"),
            )
        };
        if step == Step::First {
            debian::run(restic("init"))?;
        }
        let (own, peer) = match step {
            Step::First | Step::Second => ("backup volume.img", "backup volume.img"),
            Step::Restore => {
                ("restore restored/volume.img", "restore latest --sparse --target restored")
            }
        };
        let program = std::path::absolute(self.bench.programs.join("backup_job"))?;
        Ok([prepare(program, format!("{own} {endpoint} podium{round}")), restic(peer)])
    }

    fn time(&self, step: Step, command: Command) -> anyhow::Result<f64> {
        fs::create_dir(self.work.join("restored"))?;
        self.proxy.set_rule(|_| {
            std::thread::sleep(REQUEST_DELAY);
            None
        });
        let started = Instant::now();
        debian::run(command)?;
        let seconds = started.elapsed().as_secs_f64();
        if step == Step::Restore {
            self.run_tool("cmp volume.img restored/volume.img")?;
        }
        fs::remove_dir_all(self.work.join("restored"))?;
        Ok(seconds)
    }
}

pub(crate) fn measure_memory(bench: &mut Bench) -> anyhow::Result<String> {
    let mut table =
        Table::new("Memory of backup jobs", &["volume, GiB", "repository", "backup", "prune"]);
    for gibibytes in ["102", "1024"] {
        let directory = tempfile::tempdir_in(&bench.folder)?;
        let mut cells = vec![gibibytes.to_owned()];
        for step in ["create", "backup", "prune"] {
            let mut job = Command::new(bench.programs.join("backup_job"));
            job.args(["synthetic", step, gibibytes]).arg(directory.path()).envs([heap::SETTINGS]);
            cells.push(String::from_utf8(debian::run(job)?)?.trim().to_owned());
        }
        table.row(&cells);
    }
    Ok(table.finish())
}
