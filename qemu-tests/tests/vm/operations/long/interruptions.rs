//! Backups and restores of native clusters against MinIO, with outages, power loss and cancellation.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::cluster::GATEWAY;
use podium_local_cluster::{ClusterOptions, debian};
use podium_qemu_tests::scenario::volumes::{Background, claim, pod, select_machine};
use podium_qemu_tests::scenario::{Rig, native_options, refused};
use podium_switch::OutsidePort;
use serde_json::{Value, json};

use super::S3_PORT;
use crate::s3_server::minio::{ACCESS_KEY, Minio, SECRET};
use crate::s3_server::proxy::{Fault, Proxy};

const SOURCE: &str = "s3://backups/shop";
const CHECKSUM: &str = "cat /data/rows /wal/rows | sha256sum";

struct Fixture {
    rig: Rig,
    proxy: Arc<Proxy>,
    key: String,
    _minio: Minio,
}

impl Fixture {
    /// Starts a pod on the last machine, with two volumes that each hold this much random data.
    fn start(mut options: ClusterOptions, mebibytes: u64) -> anyhow::Result<Self> {
        let minio = Minio::start_plain();
        let proxy = Proxy::start(minio.address);
        options.outside_ports.push(OutsidePort { port: S3_PORT, target: proxy.address });
        let mut rig = Rig::boot(&options)?;
        let key = rig.cluster.layout().cluster().join("backup.key").display().to_string();
        rig.podium(&["backup", "key", &key])?;
        let claims = ["data", "wal"].map(|name| claim(name, "local", "256Mi", "")).concat();
        let manifests =
            claims + &pod("db", &["data", "wal"], &select_machine(options.machines - 1));
        rig.until("the ServiceAccount", |rig| rig.apply(&manifests).map(Some))?;
        let mut fixture = Self { rig, proxy, key, _minio: minio };
        fixture.shell(&format!("for volume in data wal; do dd if=/dev/urandom of=/$volume/rows bs=1M count={mebibytes} conv=fsync; done"))?;
        Ok(fixture)
    }

    fn shell(&mut self, script: &str) -> anyhow::Result<String> {
        self.rig.until("the pod", |rig| rig.strict_shell("default", "db", script).map(Some))
    }

    fn create_plan(&self) -> anyhow::Result<()> {
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "bucket", "namespace": "kube-system"},
            "stringData": {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET},
        });
        let s3 = json!({"endpoint": format!("http://{GATEWAY}:{S3_PORT}"), "bucket": "backups", "prefix": "shop", "secretName": "bucket"});
        let plan = json!({"apiVersion": "podium.dev/v1", "kind": "BackupPlan", "metadata": {"name": "cluster"}, "spec": {"keep": 1, "rateLimit": "2Mi", "s3": s3}});
        self.rig.apply(&format!("{secret}\n{plan}")).map(drop)
    }

    fn patch_plan(&self, spec: &Value) -> anyhow::Result<()> {
        self.rig
            .kubectl
            .run(&[
                "patch",
                "backupplan/cluster",
                "--type=merge",
                "-p",
                &json!({"spec": spec}).to_string(),
            ])
            .map(drop)
    }

    fn wait_for_plan(&mut self, field: &str, text: &str) -> anyhow::Result<()> {
        self.rig.until(text, |rig| {
            Ok(rig.field("default", "backupplan/cluster", field)?.contains(text).then_some(()))
        })
    }

    fn wait_for_upload(&mut self, mebibytes: u64) -> anyhow::Result<()> {
        self.rig.until("the upload", |_| {
            Ok((self.proxy.counters().uploaded_bytes >= mebibytes << 20).then_some(()))
        })
    }

    fn power_cycle(&mut self, machine: u16) -> anyhow::Result<()> {
        self.rig.cluster.machine(machine).cut_power()?;
        self.rig.cluster.machine(machine).power_on()
    }

    /// Prepares `podium backup VERB` for the bucket.
    fn prepare(&self, verb: &str, arguments: &[&str]) -> anyhow::Result<Command> {
        let mut command = Command::new(std::env::var_os("PODIUM").context("PODIUM is not set")?);
        command.args(["backup", verb, SOURCE, "--key", &self.key]).args(arguments);
        if verb == "restore" {
            command.args(self.rig.podium_arguments(&[]));
        }
        command.env("AWS_ENDPOINT_URL", format!("http://{}", self.proxy.address));
        command.envs([
            ("AWS_ACCESS_KEY_ID", ACCESS_KEY),
            ("AWS_SECRET_ACCESS_KEY", SECRET),
            ("NO_PROXY", "127.0.0.1"),
        ]);
        Ok(command)
    }

    fn run(&self, verb: &str, arguments: &[&str]) -> anyhow::Result<String> {
        Ok(String::from_utf8(debian::run(self.prepare(verb, arguments)?)?)?)
    }

    fn replace_disks(&mut self) -> anyhow::Result<()> {
        for machine in self.rig.cluster.machines() {
            machine.cut_power()?;
            machine.blank_disk()?;
        }
        self.rig.cluster.power_on()?;
        self.reconnect()
    }

    fn reconnect(&mut self) -> anyhow::Result<()> {
        self.rig.cluster.forget_authority();
        self.rig.wait_ready()
    }
}

#[test]
fn backup_and_restore_continue_through_outages_and_power_loss() -> anyhow::Result<()> {
    const MEBIBYTES: u64 = 240;
    let mut fixture = Fixture::start(native_options("backup-outages", 3)?, MEBIBYTES / 2)?;
    let checksum = fixture.shell(CHECKSUM)?;
    let started = Instant::now();
    fixture.proxy.set_rule(move |_| {
        let seconds = started.elapsed().as_secs();
        let fault =
            if seconds / 60 == 1 { Fault::Disconnect(0) } else { Fault::Reject(503, "SlowDown") };
        (20..40).contains(&(seconds % 60)).then_some(fault)
    });
    fixture.create_plan()?;
    fixture.wait_for_plan(".status.progress.error", "503 SlowDown")?;
    for mebibytes in [80, 160] {
        fixture.wait_for_upload(mebibytes)?;
        let leader = fixture.rig.leader()?;
        fixture.rig.cluster.machine(leader).cut_power()?;
        fixture.rig.until("another leader", |rig| Ok((rig.leader()? != leader).then_some(())))?;
        fixture.rig.cluster.machine(leader).power_on()?;
    }
    fixture.wait_for_upload(MEBIBYTES)?;
    fixture.wait_for_plan(".status.conditions[*].type", "BackedUp")?;
    let traffic = fixture.proxy.counters();
    let ratio = traffic.uploaded_bytes as f64 / (MEBIBYTES << 20) as f64;
    println!(
        "the backup took {:.0?}, met {} faults and sent {ratio:.3} times its size",
        started.elapsed(),
        traffic.faults
    );
    ensure!(traffic.faults > 20 && ratio <= 1.2, "{traffic:?}");

    fixture.replace_disks()?;
    // The bucket serves one request at a time.
    let link = std::sync::Mutex::new(());
    fixture.proxy.set_rule(move |_| {
        let _busy = link.lock();
        std::thread::sleep(Duration::from_millis(100));
        None
    });
    let wait_for_download = |fixture: &mut Fixture, mebibytes: u64| {
        fixture.rig.until("the download", |_| {
            Ok((fixture.proxy.counters().downloaded_bytes >= mebibytes << 20).then_some(()))
        })
    };
    let killed = Background(fixture.prepare("restore", &["--paused"])?.spawn()?);
    wait_for_download(&mut fixture, 100)?;
    drop(killed);
    let mut restore = Background(fixture.prepare("restore", &[])?.spawn()?);
    wait_for_download(&mut fixture, 240)?;
    fixture.power_cycle(2)?;
    ensure!(restore.0.wait()?.success(), "the restore failed");
    let downloaded = fixture.proxy.counters().downloaded_bytes >> 20;
    println!("the restore downloaded {downloaded} MiB");
    ensure!(downloaded < 420, "a volume was restored from its start again");
    fixture.reconnect()?;
    ensure!(
        fixture.rig.podium(&["cluster", "resume"])?.contains("default"),
        "the second run has dropped --paused"
    );
    ensure!(fixture.shell(CHECKSUM)? == checksum, "the volumes differ");
    Ok(())
}

#[test]
fn backup_is_cancelled_retakes_a_lost_snapshot_and_names_stale_volumes() -> anyhow::Result<()> {
    let mut fixture = Fixture::start(native_options("backup-gaps", 1)?.with_workers(1), 40)?;
    fixture.create_plan()?;
    fixture.wait_for_plan(".status.progress.message", "of 256 MiB")?;
    ensure!(fixture.rig.podium(&["backup", "cancel"])?.contains("Cancelled the backup"));
    refused(fixture.run("list", &[]), "has no backup for this key")?;

    // The first volume is complete when the snapshots are lost, and both have changed since they were taken.
    fixture.patch_plan(&json!({"requested": "again"}))?;
    fixture.wait_for_upload(44)?;
    let checksum = fixture.shell(&format!(
        "echo later | tee -a /data/rows >> /wal/rows; sync /data/rows /wal/rows; {CHECKSUM}"
    ))?;
    fixture.power_cycle(1)?;
    fixture.wait_for_plan(".status.latest", "Z-")?;
    ensure!(fixture.proxy.counters().uploaded_bytes < 90 << 20, "{:?}", fixture.proxy.counters());
    fixture.rig.cluster.machine(1).cut_power()?;

    fixture.patch_plan(&json!({"rateLimit": null}))?;
    fixture.proxy.set_rule(|request| {
        (request.method == "PUT"
            && request.target.contains("/packs/")
            && request.body_bytes > 1 << 20)
            .then_some(Fault::Reject(403, "DataIsSentAgain"))
    });
    refused(fixture.rig.podium(&["backup", "now"]), "not BackedUp")?;
    let stale = "default/wal is from 2";
    let listed = fixture.run("list", &[])?;
    let manual: Vec<&str> = listed.lines().filter(|it| it.contains("trigger: manual")).collect();
    ensure!(matches!(manual[..], [only] if only.contains(stale)), "{listed}");
    ensure!(
        fixture.rig.field("kube-system", "trouble/backupplan.cluster", ".cause")?.contains(stale)
    );
    refused(fixture.run("check", &[]), stale)?;
    refused(fixture.run("restore", &["pvc/wal", "--as", "copy", "--yes"]), stale)?;
    let file = format!("{}.backup", fixture.key);
    std::fs::write(&file, "complete")?;
    let save = fixture.rig.podium_arguments(&["backup", "save", &file, "--key", &fixture.key]);
    let saved = Command::new(std::env::var("PODIUM")?).args(save).output()?;
    ensure!(!saved.status.success(), "{saved:?}");
    let (summary, error) = (String::from_utf8(saved.stdout)?, String::from_utf8(saved.stderr)?);
    ensure!(error.contains("default/wal is missing"), "{error}");
    ensure!(summary.ends_with("The configs of these machines are not included: n2\n"), "{summary}");
    ensure!(std::fs::read(&file)? == b"complete", "an incomplete backup has replaced the file");

    fixture.rig.cluster.machine(1).power_on()?;
    fixture.wait_for_plan(".status.conditions[?(@.type=='BackedUp')].status", "True")?;
    fixture.rig.cluster.machine(1).cut_power()?;
    refused(fixture.rig.podium(&["backup", "now", "--no-rehearsal"]), "not BackedUp")?;
    fixture.patch_plan(&json!({"suspend": true}))?;
    fixture.rig.cluster.machine(1).power_on()?;
    fixture.replace_disks()?;
    refused(fixture.run("restore", &[]), stale)?;
    fixture.run("restore", &["--stale-volumes"])?;
    fixture.reconnect()?;
    ensure!(fixture.shell(CHECKSUM)? == checksum, "the backup mixes two instants");
    refused(fixture.run("restore", &["--stale-volumes", "--paused"]), "nothing was changed")
        .map(drop)
}

#[test]
fn first_hook_is_killed_and_second_runs_after_the_voter_fails() -> anyhow::Result<()> {
    let mut fixture = Fixture::start(native_options("backup-hooks", 1)?.with_workers(1), 1)?;
    let before = r#"podium.dev/pre-backup=["sh", "-c", "touch /data/lock; sleep 777; true"]"#;
    let after = r#"podium.dev/post-backup=["rm", "/data/lock"]"#;
    fixture.rig.kubectl.run(&["annotate", "pod/db", before, after])?;
    fixture.create_plan()?;
    fixture.shell("test -e /data/lock")?;
    fixture.rig.podium(&["backup", "cancel"])?;
    fixture.shell("test ! -e /data/lock")?;
    fixture.rig.podium(&["backup", "key", &format!("{}.new", fixture.key), "--replace"])?;
    fixture.shell("test -e /data/lock")?;
    fixture.patch_plan(&json!({"suspend": true}))?;
    fixture.power_cycle(0)?;
    fixture.shell("test ! -e /data/lock")?;
    assert_eq!(fixture.shell("ps | grep -c 'sleep 77[7]' || true")?, "0");
    Ok(())
}

#[test]
fn process_that_a_hook_leaves_running_does_not_delay_the_backup() -> anyhow::Result<()> {
    let mut fixture = Fixture::start(native_options("backup-hook-child", 1)?.with_workers(1), 1)?;
    let before = r#"podium.dev/pre-backup=["sh", "-c", "sleep 777 & echo $! >/data/holder"]"#;
    let after = r#"podium.dev/post-backup=["sh", "-ec", "kill $(cat /data/holder); touch /data/released; sleep 778 &"]"#;
    fixture.rig.kubectl.run(&["annotate", "pod/db", before, after])?;
    fixture.create_plan()?;
    fixture.shell("test -e /data/released")?;
    fixture.rig.podium(&["backup", "now"]).map(drop)
}

#[test]
fn edits_expire_no_backup_and_restore_asks_which_cluster_is_meant() -> anyhow::Result<()> {
    let mut fixture = Fixture::start(native_options("backup-series", 1)?, 1)?;
    let checksum = fixture.shell(CHECKSUM)?;
    let read_latest =
        |fixture: &Fixture| fixture.rig.field("default", "backupplan/cluster", ".status.latest");
    let count_backups = |fixture: &Fixture| anyhow::Ok(fixture.run("list", &[])?.lines().count());
    fixture.create_plan()?;
    fixture.wait_for_plan(".status.prune.generation", "1")?;
    let first = read_latest(&fixture)?;
    fixture.shell("echo damaged > /data/rows; sync")?;
    for generation in [2, 3] {
        fixture.patch_plan(&json!({"keepDaily": generation}))?;
        fixture.wait_for_plan(".status.prune.generation", &generation.to_string())?;
    }
    for _ in 0..2 {
        fixture.rig.podium(&["backup", "now"])?;
    }
    ensure!(count_backups(&fixture)? == 4, "only the first manual backup is to expire");
    fixture.rig.podium(&["backup", "prune"])?;
    ensure!(count_backups(&fixture)? == 3, "one backup of each trigger is to stay");

    fixture.replace_disks()?;
    fixture.rig.podium(&["backup", "key", &fixture.key])?;
    fixture.create_plan()?;
    fixture.wait_for_plan(".status.latest", "Z-")?;
    let rebuilt = read_latest(&fixture)?;
    ensure!(fixture.run("check", &[])?.contains(&rebuilt), "the predecessor's backup was checked");

    fixture.replace_disks()?;
    refused(fixture.run("restore", &[]), &format!("{rebuilt}: name one with --backup"))?;
    fixture.run("restore", &["--backup", &first])?;
    fixture.reconnect()?;
    ensure!(fixture.shell(CHECKSUM)? == checksum, "the first backup has other data");
    Ok(())
}
