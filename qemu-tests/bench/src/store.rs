//! Store commit throughput benchmark against Debian's etcd, run alternately on the same disk.
//!
//! Both use 1 and 3 local members, 1 and 64 closed-loop clients and 1 KiB values, and sync each commit before acknowledging it. The store's
//! members and clients share one process, while etcd's use gRPC over loopback. The last column shows the CPU usage of etcd's clients.
//!
//! [`etcd_failover`] measures the write outage after leader loss.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use podium_local_cluster::debian;
use podium_local_cluster::process::Child;

use super::Bench;
use super::etcd::{self, Load};
use super::etcd_failover::{self, GAPS};
use super::statistics::{Table, processor_seconds, spread};

const ROUNDS: usize = 5;
const SECONDS: u64 = 2;
const CLIENTS: [usize; 2] = [1, 64];
const MEMBERS: [usize; 2] = [1, 3];
/// Two ports for each member.
const FIRST_PORT: u16 = 22379;

/// Commits per second and p99 latency in milliseconds, for one number of members and clients.
#[derive(Default)]
struct Rates {
    commits: Vec<f64>,
    p99: Vec<f64>,
    client_share: Vec<f64>,
}

#[derive(Default)]
struct Results {
    rates: BTreeMap<(usize, usize), Rates>,
    /// Write outages in milliseconds, keyed by the names in [`GAPS`].
    gaps: BTreeMap<String, Vec<f64>>,
}

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<String> {
    let tree = debian::unpack(&bench.cache, "etcd-server", &["etcd-server"])?;
    let program = debian::resolve(&tree, "usr/bin/etcd")?;
    let folder = bench.folder.join("store");
    let (mut ours, mut theirs) = (Results::default(), Results::default());
    for _ in 0..ROUNDS {
        measure_ours(&bench.programs.join("commit_rate"), &folder, &mut ours)?;
        for members in MEMBERS {
            measure_etcd(&program, &folder, members, &mut theirs)?;
        }
    }
    let _ = std::fs::remove_dir_all(&folder);
    let mut table = Table::new(
        "Store: commits per second, min / **median** / max of five rounds, and the median of each round's p99",
        &[
            "members",
            "clients",
            "Podium's store",
            "p99",
            "etcd 3.4",
            "p99",
            "CPU of etcd's clients",
        ],
    );
    for (key, rates) in &ours.rates {
        let other = theirs.rates.get(key).context("etcd was not measured")?;
        let milliseconds = |values: &[f64]| format!("{:.1} ms", super::statistics::median(values));
        table.row(&[
            key.0.to_string(),
            key.1.to_string(),
            spread(&rates.commits, 0),
            milliseconds(&rates.p99),
            spread(&other.commits, 0),
            milliseconds(&other.p99),
            format!("{:.0} % of a core", super::statistics::median(&other.client_share) * 100.0),
        ]);
    }
    let mut gaps = Table::new(
        "Store: write outage in ms on a leader change with three members, min / **median** / max of five rounds",
        &["event", "Podium's store", "etcd 3.4"],
    );
    for (name, words) in GAPS {
        let of = |results: &Results| results.gaps.get(name).map(|gaps| spread(gaps, 0));
        let (ours, theirs) = (of(&ours).context(name)?, of(&theirs).context(name)?);
        gaps.row(&[words.to_owned(), ours, theirs]);
    }
    Ok(table.finish() + &gaps.finish())
}

fn measure_ours(program: &Path, folder: &Path, results: &mut Results) -> anyhow::Result<()> {
    std::fs::create_dir_all(folder)?;
    let mut command = Command::new(program);
    command.arg(folder).arg(SECONDS.to_string()).env("COMMIT_RATE_PLAIN", "1");
    let text = String::from_utf8(debian::run(command)?)?;
    for line in text.lines() {
        if let Some((name, gap)) = line.split_once(' ')
            && GAPS.iter().any(|(known, _)| *known == name)
        {
            results.gaps.entry(name.to_owned()).or_default().push(gap.parse()?);
        }
        let numbers: Vec<f64> =
            line.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        let &[members, clients, rate, _, p99] = numbers.as_slice() else { continue };
        let rates = results.rates.entry((members as usize, clients as usize)).or_default();
        rates.commits.push(rate);
        rates.p99.push(p99);
    }
    ensure!(results.rates.len() == MEMBERS.len() * CLIENTS.len(), "commit_rate printed:\n{text}");
    Ok(())
}

fn measure_etcd(
    program: &Path,
    folder: &Path,
    members: usize,
    results: &mut Results,
) -> anyhow::Result<()> {
    let _ = std::fs::remove_dir_all(folder);
    std::fs::create_dir_all(folder)?;
    let port =
        |index: usize, kind: u16| FIRST_PORT + 2 * u16::try_from(index).unwrap_or_default() + kind;
    let peers: Vec<String> =
        (0..members).map(|index| format!("m{index}=http://127.0.0.1:{}", port(index, 1))).collect();
    let mut processes = Vec::new();
    for index in 0..members {
        let (client, peer) = (
            format!("http://127.0.0.1:{}", port(index, 0)),
            format!("http://127.0.0.1:{}", port(index, 1)),
        );
        let mut command = Command::new(program);
        command
            .args(["--name", &format!("m{index}"), "--data-dir"])
            .arg(folder.join(index.to_string()))
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
            .args([
                "--initial-cluster",
                &peers.join(","),
                "--log-level",
                "error",
                "--logger",
                "zap",
            ])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(folder.join(format!("{index}.log")))?);
        processes.push(Child::spawn(command)?);
    }
    let ports: Vec<u16> = (0..members).map(|index| port(index, 0)).collect();
    for clients in CLIENTS {
        let own = std::process::id();
        let before = processor_seconds(own)?;
        let load = Load { ports: ports.clone(), clients, span: Duration::from_secs(SECONDS) };
        let times = etcd::put(&load)?;
        let used = processor_seconds(own)? - before;
        let rates = results.rates.entry((members, clients)).or_default();
        rates.commits.push(times.len() as f64 / SECONDS as f64);
        rates.p99.push(super::statistics::quantile(&times, 0.99));
        rates.client_share.push(used / SECONDS as f64);
    }
    for (name, _) in GAPS.iter().filter(|_| members > 1) {
        let gap = etcd_failover::gap(&ports, &processes, name)?;
        results.gaps.entry((*name).to_owned()).or_default().push(gap);
    }
    Ok(())
}
