//! Time-boxed runner for the extended test suites (`make campaign`).
//!
//! Each entry of [`CAMPAIGNS`] runs numbered cases in rounds of a few minutes, starting at the first untested case. [`progress`] is saved
//! after each round, so the next run resumes there and repeats an interrupted round. Different campaigns may run concurrently.

mod program;
mod progress;

use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use podium_local_cluster::debian;
use podium_qemu_tests::scenario::project;

use program::{Program, Variable};
use progress::{Finding, Progress};

/// An extended test suite with numbered cases.
struct Suite {
    name: &'static str,
    /// Description of one case, for the report.
    case: &'static str,
    /// Cases per round; a few minutes' worth.
    round: u64,
    /// Relative share of the run time. With 0, the campaign runs only when selected by name.
    share: u32,
    program: Program,
}

const CAMPAIGNS: [Suite; 40] = [
    Suite {
        name: "long",
        case: "all scenarios and planted bugs for which the gate has no time",
        round: 1,
        share: 3,
        program: Program::Parts("long-%,planted,differential"),
    },
    Suite {
        name: "seeds",
        case: "a simulated cluster that lives for ten minutes and more under faults",
        round: 500,
        share: 3,
        program: Program::Simulator(&["run"]),
    },
    Suite {
        name: "voters",
        case: "a simulated cluster whose machines are lost for good, now and then most of them at once, and others come",
        round: 500,
        share: 2,
        program: Program::Simulator(&["run", "--load", "voters"]),
    },
    Suite {
        name: "workloads",
        case: "a simulated cluster with StatefulSets, DaemonSets, Jobs and CronJobs under faults",
        round: 50,
        share: 2,
        program: Program::Simulator(&["run", "--load", "workloads"]),
    },
    Suite {
        name: "claims",
        case: "a simulated cluster with claims, volumes and their drivers under faults",
        round: 50,
        share: 2,
        program: Program::Simulator(&["run", "--load", "claims"]),
    },
    Suite {
        name: "tenants",
        case: "a simulated cluster with three tenants that ask for too much, and an autoscaler, under faults",
        round: 20,
        share: 1,
        program: Program::Simulator(&["run", "--load", "tenants"]),
    },
    Suite {
        name: "upgrades",
        case: "a simulated cluster that is brought from one version to another, of which some do not work",
        round: 500,
        share: 2,
        program: Program::Simulator(&["run", "--load", "upgrade"]),
    },
    Suite {
        name: "losses",
        case: "a simulated cluster that loses machines, for each of the guarantees",
        round: 500,
        share: 1,
        program: Program::Simulator(&["loss"]),
    },
    Suite {
        name: "mirrors",
        case: "a simulated replicated volume, block by block, under all faults",
        round: 10_000,
        share: 1,
        program: Program::Simulator(&["volumes"]),
    },
    Suite {
        name: "cuts",
        case: "a machine whose power and disk cache are cut twenty times under writes",
        round: 1,
        share: 2,
        program: Program::Tests(
            "binary(=vm) & test(power_loss::) - test(/^suites::/)",
            Variable::First("PODIUM_SEED"),
        ),
    },
    Suite {
        name: "withdrawal",
        case: "a pod that is replaced, by an update, a drain or a leader's reboot, under clients that never try again",
        round: 500,
        share: 2,
        program: Program::Tests(
            "binary(=vm) & test(/^endpoint_draining::/)",
            Variable::Cases("PODIUM_PODS"),
        ),
    },
    Suite {
        name: "policies",
        case: "NetworkPolicies drawn by chance, and all pairs of pods on two nodes tried against a model of them",
        round: 500,
        share: 1,
        program: Program::Tests(
            "binary_id(podium-node-network::packets)",
            Variable::Cases("PODIUM_MATRICES"),
        ),
    },
    Suite {
        name: "node-replacement",
        case: "five machines: any two are off, four are destroyed in turn, then three at once, and a spare replaces the fifth",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "life",
        case: "a cluster that starts with one machine, and whose owner takes 15 random steps with the printed advice",
        round: 5,
        share: 1,
        program: Program::Numbered,
    },
    Suite {
        name: "rolling-upgrade",
        case: "three machines that go to the next version, under clients of the API and of a Service",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "planned-work",
        case: "a patch and a reboot of three machines during an upgrade, under clients of a Service",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "failed-upgrades",
        case: "in turn: a bad version that is offered to five machines, an upgrade whose leader loses its power at each step, and one that leaves a version out",
        round: 1,
        share: 1,
        program: Program::Numbered,
    },
    Suite {
        name: "boot-assessment",
        case: "a machine that tries a version which does not serve, for one of fifteen reasons or because a phase of its boot hangs",
        round: 11,
        share: 2,
        program: Program::Numbered,
    },
    Suite {
        name: "upgrade-power-loss",
        case: "an upgrade that is cut off after one of its writes or flushes",
        round: 500,
        share: 2,
        program: Program::Numbered,
    },
    Suite {
        name: "isolation",
        case: "three machines, and pods that take all they can get",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "clients",
        case: "all that kubectl of four versions, helm of two, and programs in three languages do in their first hour",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "operators",
        case: "an operator made with kopf and one made with kube, in pods, while the leader dies and their machine is drained",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "extensions",
        case: "an operator with a kind of two versions and three webhooks, while it renews its certificate, is upgraded, and the cluster is",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "autoscaling",
        case: "a web service whose load doubles and halves",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "tutorials",
        case: "a guestbook, a replicated database, a log shipper and a Job",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "stack",
        case: "two hours of Argo CD, Patroni, Vault, Prometheus and a web application under faults",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "docs",
        case: "the commands of all task pages, typed as they stand",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "diagnostics",
        case: "fifteen faults in a running cluster, and what `podium why` and the page say of each",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "dashboard",
        case: "the web page in Chromium: signing in, a rollout watched, a log followed, a dead machine seen",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "traffic",
        case: "subnets, NAT and a hidden MTU; addresses that move; policies and the gateway under load",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "volumes",
        case: "a database under power cuts; an NFS server that goes and comes; a CSI driver whose node dies",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "replicated-volumes",
        case: "replicated volumes under broken disks, short memory, shutdowns and deaths during a resync; growing, snapshots, rebuilding",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "volume-snapshots",
        case: "five backups of PostgreSQL under load, power loss during a sixth, and the write pause of snapshots of two sizes",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "volume-failover",
        case: "PostgreSQL on a replicated volume loses its machine under a checking writer: cable, pause, power, or both copies' power",
        round: 4,
        share: 3,
        program: Program::Numbered,
    },
    Suite {
        name: "operations",
        case: "backups, joining and keys: all replaced under load, machines lost or stolen, and five years on the rig's clock",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "bare-metal",
        case: "machines that are installed from media and over the network, given twenty bad configs, and booted securely",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "libvirt",
        case: "the commands of the libvirt guide, which create three VMs and run Redis",
        round: 1,
        share: 1,
        program: Program::Suite,
    },
    Suite {
        name: "shapes",
        case: "an installation on random hardware: NICs, disk, sector size, CPUs, serial port and clock",
        round: 5,
        share: 1,
        program: Program::Numbered,
    },
    Suite {
        name: "soak",
        case: "a minute of three members under a hundred changes a second and faults, in unbroken runs of two hours in which nothing may grow",
        round: 120,
        share: 0,
        program: Program::Make("soak"),
    },
    Suite {
        name: "fuzz",
        case: "a minute of libFuzzer for one of the parsers of bytes from outside, each in its turn",
        round: 1,
        share: 2,
        program: Program::Make("fuzz"),
    },
];

/// Resume the extended test suites.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Run time in minutes. A started round always finishes, so 0 runs one round.
    #[arg(long, default_value_t = 60)]
    minutes: u64,
    /// Only these suites.
    #[arg(long, value_delimiter = ',', value_parser = CAMPAIGNS.map(|suite| suite.name))]
    only: Vec<String>,
    /// The `podium-sim` binary.
    #[arg(long)]
    simulator: PathBuf,
    /// The progress file.
    #[arg(long, default_value = ".podium/campaigns.json")]
    progress: PathBuf,
    /// Where to write the table of results.
    #[arg(long, default_value = ".podium/campaigns.md")]
    report: PathBuf,
}

pub(crate) fn run(arguments: Arguments) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut spent = CAMPAIGNS.map(|_| Duration::ZERO);
    let mut found = 0;
    loop {
        let chosen = (0..CAMPAIGNS.len())
            .filter(|at| {
                (arguments.only.is_empty() && CAMPAIGNS[*at].share > 0)
                    || arguments.only.iter().any(|name| name == CAMPAIGNS[*at].name)
            })
            .min_by_key(|at| spent[*at] / CAMPAIGNS[*at].share.max(1))
            .context("no campaign is left")?;
        let campaign = &CAMPAIGNS[chosen];
        let first = Progress::read(&arguments.progress)?.of(campaign.name).next;
        let round = Instant::now();
        println!("==== {}: {} cases from {first} on", campaign.name, campaign.round);
        let finding = run_round(&arguments, campaign, first)?;
        spent[chosen] += round.elapsed();
        found += usize::from(finding.is_some());
        let _alone = debian::lock_directory(&project().join(".podium/campaigns"))?;
        let mut progress = Progress::read(&arguments.progress)?;
        progress.of(campaign.name).advance(campaign.round, round.elapsed(), finding);
        progress.write(&arguments.progress)?;
        std::fs::write(&arguments.report, table(&mut progress)).context("write the report")?;
        if began.elapsed() >= Duration::from_secs(arguments.minutes * 60) {
            break;
        }
    }
    println!("report: {}", arguments.report.display());
    anyhow::ensure!(found == 0, "{found} rounds failed");
    Ok(())
}

/// Runs one round and returns its failure, if any.
fn run_round(
    arguments: &Arguments,
    campaign: &Suite,
    first: u64,
) -> anyhow::Result<Option<Finding>> {
    let mut command = campaign.command(&arguments.simulator, first);
    // A failed test prints its error to standard error.
    let (reader, writer) = std::io::pipe()?;
    command.stdout(writer.try_clone()?).stderr(writer);
    let mut child = command.spawn().context(campaign.name)?;
    // The command holds the write end of the pipe, which would never reach its end.
    drop(command);
    let mut lines = Vec::new();
    for bytes in BufReader::new(reader).split(b'\n') {
        let line = String::from_utf8_lossy(&bytes?).into_owned();
        println!("{line}");
        lines.push(line);
    }
    let status = child.wait()?;
    if status.success() {
        return Ok(None);
    }
    Ok(Some(Finding::of(first, &lines, &status.to_string())))
}

fn table(progress: &mut Progress) -> String {
    let mut text = "\n| campaign | a case | cases | hours | rounds that found something |\n|---|---|---|---|---|\n".to_owned();
    for campaign in &CAMPAIGNS {
        text.push_str(&progress.of(campaign.name).row(campaign.name, campaign.case));
    }
    text.push_str(&progress.findings());
    text.push('\n');
    text
}
