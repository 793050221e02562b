//! What is too long for the gate, an hour at a time: `make campaign`.
//!
//! A campaign is a row of [`CAMPAIGNS`]: a command that puts a number of cases to the proof, counted from one that nobody has
//! tried yet. Most rounds last a few minutes; after each, how far it got is written down ([`progress`]), so that the next hour,
//! on whatever machine, goes on from there, and a round that was interrupted is run again.
//!
//! Elsewhere: what the cases are (the simulator, the scenarios), and what to make of a finding (`docs/campaigns.md`).

mod progress;

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Parser;
use progress::{Finding, Progress};

/// Cases of one kind.
struct Campaign {
    name: &'static str,
    /// What one case is, for the page.
    case: &'static str,
    /// How many cases are one round: a few minutes of them.
    round: u64,
    /// Of an hour, in comparison with the others.
    share: u32,
    /// What puts so many cases to the proof, from the first on.
    command: fn(image: &Path, first: u64, cases: u64) -> Command,
}

const CAMPAIGNS: [Campaign; 13] = [
    Campaign {
        name: "seeds",
        case: "a simulated cluster that lives for ten minutes and more under faults",
        round: 500,
        share: 3,
        command: |_, first, cases| simulator("run", first, cases),
    },
    Campaign {
        name: "voters",
        case: "a simulated cluster whose machines are lost for good, now and then most of them at once, and others come",
        round: 500,
        share: 2,
        command: |_, first, cases| load("voters", first, cases),
    },
    Campaign {
        name: "upgrades",
        case: "a simulated cluster that is brought from one version to another, of which some do not work",
        round: 500,
        share: 2,
        command: |_, first, cases| load("upgrade", first, cases),
    },
    Campaign {
        name: "losses",
        case: "a simulated cluster that loses machines, for each of the guarantees",
        round: 500,
        share: 1,
        command: |_, first, cases| simulator("loss", first, cases),
    },
    Campaign {
        name: "cuts",
        case: "a machine whose power and disk cache are cut twenty times under writes",
        round: 1,
        share: 2,
        command: |image, first, _| {
            let mut command = machines(image, &["test", "--test", "vm_power"]);
            command.args(["--", "--nocapture"]).env("PODIUM_SEED", first.to_string());
            command
        },
    },
    Campaign {
        name: "withdrawal",
        case: "a pod that is replaced, by an update, a drain or a leader's reboot, under clients that never try again",
        round: 200,
        share: 2,
        command: |image, _, cases| {
            let mut command = machines(image, &["test", "--test", "vm_withdrawal"]);
            command.args(["--", "--nocapture"]).env("PODIUM_PODS", cases.to_string());
            command
        },
    },
    Campaign {
        name: "turnover",
        case: "five machines of which any two are off, each is destroyed, and then three at once",
        round: 1,
        share: 1,
        command: |image, _, _| machines(image, &["run", "--example", "turnover"]),
    },
    Campaign {
        name: "rollout",
        case: "three machines that go to the next version, under clients of the API and of a Service",
        round: 1,
        share: 1,
        command: |image, _, _| machines(image, &["run", "--example", "upgrade"]),
    },
    Campaign {
        name: "faults",
        case: "a machine that tries a version which does not serve, for one of fourteen reasons",
        round: 1,
        share: 2,
        command: |image, first, cases| numbered(image, "faults", first, cases),
    },
    Campaign {
        name: "upgrade-cuts",
        case: "an upgrade that is cut off after one of its writes or flushes",
        round: 500,
        share: 2,
        command: |image, first, cases| numbered(image, "upgrade-cuts", first, cases),
    },
    Campaign {
        name: "attack",
        case: "three machines, and pods that take all they can get",
        round: 1,
        share: 1,
        command: |image, _, _| machines(image, &["run", "--example", "attack"]),
    },
    Campaign {
        name: "clients",
        case: "all that kubectl of four versions, helm of two, and programs in three languages do in their first hour",
        round: 1,
        share: 1,
        command: |image, _, _| machines(image, &["run", "--example", "clients"]),
    },
    Campaign {
        name: "fuzz",
        case: "half an hour of processor time for one of the parsers of bytes from outside",
        round: 1,
        share: 2,
        command: |_, first, _| {
            let mut command = Command::new("make");
            command.args(["fuzz", "MINUTES=15"]).arg(format!("SEED={first}"));
            command
        },
    },
];

fn simulator(mode: &str, first: u64, cases: u64) -> Command {
    let mut command = cargo(&["run", "--package", "podium-sim", "--", mode]);
    command.args(["--first", &first.to_string(), "--seeds", &cases.to_string()]);
    command
}

/// Seeds of one load alone.
fn load(name: &str, first: u64, cases: u64) -> Command {
    let mut command = simulator("run", first, cases);
    command.args(["--load", name]);
    command
}

/// What boots the image.
fn machines(image: &Path, words: &[&str]) -> Command {
    let mut command = cargo(&[words, &["--package", "podium-qemu-tests"]].concat());
    command.env("PODIUM_IMAGE", image);
    command
}

/// An example that is told where to begin.
fn numbered(image: &Path, name: &str, first: u64, cases: u64) -> Command {
    let mut command = machines(image, &["run", "--example", name]);
    command.args(["--", "--first", &first.to_string(), "--cases", &cases.to_string()]);
    command
}

fn cargo(words: &[&str]) -> Command {
    let mut command = Command::new("cargo");
    command.arg(words[0]).args(["--release", "--locked", "--quiet"]).args(&words[1..]);
    command
}

/// Goes on with the campaigns for an hour.
#[derive(Parser)]
struct Arguments {
    /// For how long; a round that has begun is finished.
    #[arg(long, default_value_t = 60)]
    minutes: u64,
    /// Only these campaigns.
    #[arg(long, value_delimiter = ',', value_parser = CAMPAIGNS.map(|it| it.name))]
    only: Vec<String>,
    /// The image's folder.
    #[arg(long)]
    image: PathBuf,
    /// Where it is written how far the campaigns are.
    #[arg(long, default_value = "docs/campaigns.json")]
    progress: PathBuf,
    /// The page that tells it.
    #[arg(long, default_value = "docs/campaigns.md")]
    page: PathBuf,
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    let began = Instant::now();
    let mut progress = Progress::read(&arguments.progress)?;
    let mut spent = CAMPAIGNS.map(|_| Duration::ZERO);
    let mut found = 0;
    while began.elapsed() < Duration::from_secs(arguments.minutes * 60) {
        let chosen = (0..CAMPAIGNS.len())
            .filter(|at| arguments.only.is_empty() || is_named(&arguments.only, *at))
            .min_by_key(|at| spent[*at] / CAMPAIGNS[*at].share)
            .context("no campaign is left")?;
        let campaign = &CAMPAIGNS[chosen];
        let of = progress.of(campaign.name);
        let (first, round) = (of.next, Instant::now());
        println!("==== {}: {} cases from {first} on", campaign.name, campaign.round);
        let finding = run(&arguments, campaign, first)?;
        spent[chosen] += round.elapsed();
        found += usize::from(finding.is_some());
        of.advance(campaign.round, round.elapsed(), finding);
        progress.write(&arguments.progress)?;
        podium_qemu_tests::page::fill(&arguments.page, "campaigns", &table(&mut progress))?;
    }
    println!("{found} rounds found something: {}", arguments.page.display());
    Ok(if found == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn is_named(names: &[String], campaign: usize) -> bool {
    names.iter().any(|name| name == CAMPAIGNS[campaign].name)
}

/// One round; what it found, if it found something.
fn run(arguments: &Arguments, campaign: &Campaign, first: u64) -> anyhow::Result<Option<Finding>> {
    let mut command = (campaign.command)(&arguments.image, first, campaign.round);
    let mut child = command.stdout(Stdio::piped()).spawn().context("start cargo")?;
    let output = child.stdout.take().context("its output is piped")?;
    let mut said = Vec::new();
    for line in BufReader::new(output).lines() {
        let line = line?;
        println!("{line}");
        said.push(line);
    }
    let status = child.wait()?;
    Ok((!status.success()).then(|| Finding::of(first, &said, &status.to_string())))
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
