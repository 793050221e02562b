//! `podium volume cp` of 2 GB in 100,000 files, beside `tar` through `kubectl exec`.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use podium_local_cluster::{ClusterOptions, debian};
use podium_qemu_tests::scenario::Rig;
use podium_qemu_tests::scenario::volumes::{claim, pod};

use super::Bench;
use super::statistics::{Table, median, spread};

const DIRECTORIES: usize = 100;
const FILES_PER_DIRECTORY: usize = 1000;
const FILE_BYTES: u64 = 20_000;
const ROUNDS: usize = 3;
/// The commands of Podium and of its peer, which syncs as Podium does. `"$@"` selects the cluster, and `$ROUND` gives each
/// copy a new target.
const DIRECTIONS: [(&str, [&str; 2]); 2] = [
    (
        "into a claim",
        [
            r#"/usr/bin/time -ao peaks -f %M "$PODIUM" volume cp in own:/$ROUND "$@""#,
            r#"tar -c -C in . | "$KUBECTL" --kubeconfig "$KUBECONFIG" exec -i tar -- sh -ec "mkdir /peer/$ROUND; tar -x -C /peer/$ROUND; sync -f /peer""#,
        ],
    ),
    (
        "out of a claim",
        [
            r#"/usr/bin/time -ao peaks -f %M "$PODIUM" volume cp own:/$ROUND own-$ROUND "$@""#,
            r#"mkdir peer-$ROUND; "$KUBECTL" --kubeconfig "$KUBECONFIG" exec tar -- tar -c -C /peer/$ROUND . | tar -x -C peer-$ROUND; sync -f ."#,
        ],
    ),
];
const DIGEST: &str = "tar -c --numeric-owner --sort=name -C $DIRECTORY . | cksum";

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<String> {
    let mut rig = Rig::boot(&ClusterOptions {
        disk_mebibytes: 20 << 10,
        ..bench.native_options("volume-cp", 1)?
    })?;
    let manifests = ["own", "peer"].map(build_volume).concat() + &pod("tar", &["peer"], "");
    rig.until("the claims", |rig| rig.apply(&manifests).map(Some))?;
    rig.wait_for_pods("default", &["tar"])?;
    let work = tempfile::tempdir_in(&bench.folder)?;
    write_files(&work.path().join("in"))?;
    let kubectl = rig.kubectl.command(&[]);
    let run = |script: &str, round: usize| {
        let mut shell = Command::new("bash");
        shell.args(["-eo", "pipefail", "-c", script, "bash"]).args(rig.podium_arguments(&[]));
        shell
            .env("KUBECTL", kubectl.get_program())
            .env("KUBECONFIG", rig.cluster.layout().kubeconfig());
        shell.env("ROUND", round.to_string()).current_dir(work.path());
        debian::run(shell)
    };
    let mut table = Table::new(
        "Copying files",
        &["direction", "podium volume cp, s", "tar and kubectl exec, s", "ratio", "podium, MiB"],
    );
    for (direction, scripts) in DIRECTIONS {
        let mut seconds = [Vec::new(), Vec::new()];
        for round in 0..ROUNDS {
            for (script, seconds) in scripts.iter().zip(&mut seconds) {
                run("sync -f .", round)?;
                let started = Instant::now();
                run(script, round)?;
                seconds.push(started.elapsed().as_secs_f64());
            }
        }
        let peaks = String::from_utf8(run("cat peaks; rm peaks", 0)?)?;
        let peak_kib =
            peaks.lines().filter_map(|line| line.parse::<u64>().ok()).max().context("no peak")?;
        let ratio = format!("{:.2}", median(&seconds[0]) / median(&seconds[1]));
        table.row(&[
            direction.to_owned(),
            spread(&seconds[0], 1),
            spread(&seconds[1], 1),
            ratio,
            (peak_kib >> 10).to_string(),
        ]);
    }
    let digest = |directory| run(&DIGEST.replace("$DIRECTORY", directory), 0);
    ensure!(digest("in")? == digest("own-0")?, "the files have changed");
    Ok(table.finish())
}

/// Builds a claim on a directory of the machine, so that both sides write to the same file system.
fn build_volume(name: &str) -> String {
    let spec = format!(
        "storageClassName: {name}, capacity: {{storage: 8Gi}}, accessModes: [ReadWriteOnce], hostPath: {{path: /var/{name}, type: DirectoryOrCreate}}"
    );
    format!(
        "---\n{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: {name}}}, spec: {{{spec}}}}}\n{}",
        claim(name, name, "8Gi", "")
    )
}

fn write_files(root: &Path) -> anyhow::Result<()> {
    let random = File::open("/dev/urandom")?;
    for directory in (0..DIRECTORIES).map(|number| root.join(number.to_string())) {
        fs::create_dir_all(&directory)?;
        for number in 0..FILES_PER_DIRECTORY {
            io::copy(
                &mut (&random).take(FILE_BYTES),
                &mut File::create(directory.join(number.to_string()))?,
            )?;
        }
    }
    Ok(())
}
