//! `podium-scale`: load tests of the production control plane with hollow (simulated) nodes over the real network protocol.
//!
//! A scenario sends commands to member processes, to which node processes connect over TLS. The report combines the members' /proc
//! statistics with the nodes' counters.

mod cluster;
mod measure;
mod member;
mod nodes;
mod process;
mod report;
mod scenario;
mod soak;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Parser, ValueEnum as _};
use tracing_subscriber::EnvFilter;

use cluster::{Cluster, Size};
use report::Report;
use scenario::{Scenario, ScenarioRunner};

/// Measure the control plane's cost in a large cluster.
#[derive(Debug, Parser)]
#[command(name = "podium-scale", args_conflicts_with_subcommands = true)]
struct Options {
    #[command(subcommand)]
    command: Option<Command>,
    /// Numbers of hollow nodes; each is a separate run.
    #[arg(long, default_value = "100,1000,5000,10000", value_delimiter = ',', value_parser = nodes)]
    nodes: Vec<usize>,
    /// Numbers of store members; each is run with every node count.
    #[arg(long, default_value = "1", value_delimiter = ',', value_parser = clap::value_parser!(u8).range(1..=7))]
    members: Vec<u8>,
    /// Scenarios to run, in order. By default all except `bind` and `busy`, with `fill` only on the largest cluster.
    #[arg(long, value_enum, value_delimiter = ',')]
    stories: Vec<Scenario>,
    /// Number of pods in the scenario `pods`.
    #[arg(long)]
    pods: Option<usize>,
    /// The `timings.factor`. Raise it if the host cannot handle both ends of all heartbeats.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    factor: u32,
    /// Duration of the idle measurement, in seconds.
    #[arg(long, default_value = "10", value_parser = seconds)]
    idle: Duration,
    /// How many seconds any one wait may take.
    #[arg(long, default_value = "400", value_parser = seconds)]
    deadline: Duration,
    /// Directory for the stores, on the disk under test.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    folder: PathBuf,
    /// Report directory. Earlier results stay until they are measured again.
    #[arg(long, default_value = ".podium/scale")]
    report: PathBuf,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Runs three members under load and faults, and checks that their resource usage does not grow.
    Soak(soak::Options),
}

fn seconds(text: &str) -> Result<Duration, std::num::ParseIntError> {
    text.parse().map(Duration::from_secs)
}

/// Validates a node count: enough to survive a rack failure, and few enough to address.
fn nodes(text: &str) -> Result<usize, String> {
    let nodes = text.parse().ok().filter(|nodes| (10..=30_000).contains(nodes));
    nodes.ok_or_else(|| "not a number from 10 to 30000".to_owned())
}

fn main() -> ExitCode {
    let filter = EnvFilter::try_from_env("PODIUM_LOG")
        .unwrap_or_else(|_| EnvFilter::new("warn,openraft=error"));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(false)
        .with_writer(std::io::stderr)
        .init();
    let ended = match std::env::args().nth(1).as_deref() {
        Some(member::ROLE) => member::run(),
        Some(nodes::ROLE) => nodes::run(),
        Some(soak::MEMBER_ROLE) => soak::run_member(),
        Some(_) | None => match Options::parse() {
            Options { command: Some(Command::Soak(options)), .. } => soak::run(options),
            options => run(&options),
        },
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("podium-scale: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs all configurations. A failed scenario skips to the next cluster.
fn run(options: &Options) -> anyhow::Result<()> {
    let (mut report, mut failures) = (Report::open(&options.report)?, 0);
    for members in &options.members {
        for nodes in &options.nodes {
            let size = Size { members: (*members).into(), nodes: *nodes, factor: options.factor };
            println!("\n{}", report::head(size.members, size.nodes));
            if let Err(error) = tell(options, size, &mut report) {
                eprintln!("podium-scale: {error:#}");
                failures += 1;
            }
        }
    }
    println!("\n{}\nTables and plots are in {}.", report.tables(), options.report.display());
    ensure!(failures == 0, "{failures} of the clusters have failed");
    Ok(())
}

fn tell(options: &Options, size: Size, report: &mut Report) -> anyhow::Result<()> {
    let cluster = Cluster::start(size, &options.folder, options.deadline)?;
    let (pods, idle) = (options.pods, options.idle);
    let (mut teller, mut doubted) =
        (ScenarioRunner { cluster, pods, idle, rest: Default::default() }, 0);
    for story in Scenario::FIRST.into_iter().chain(stories(options, size)) {
        if let Some(mut figures) = teller.tell(story).with_context(|| story.name())? {
            if size.factor > 1 {
                figures.notes.push(format!("timings × {}", size.factor));
            }
            println!("{}", report::progress(&figures));
            doubted = figures.doubted;
            report.add(figures)?;
        }
    }
    ensure!(doubted == 0, "{doubted} living nodes were doubted, or taken for dead");
    Ok(())
}

fn stories(options: &Options, size: Size) -> Vec<Scenario> {
    let is_largest = options.nodes.iter().max() == Some(&size.nodes);
    let all = Scenario::value_variants().iter().filter(|story| match story {
        Scenario::Bind | Scenario::Busy => false,
        Scenario::Fill => is_largest,
        _ => true,
    });
    let asked =
        if options.stories.is_empty() { all.copied().collect() } else { options.stories.clone() };
    asked.into_iter().filter(|story| !Scenario::FIRST.contains(story)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory as _;

    #[test]
    fn the_command_line_is_consistent() {
        Options::command().debug_assert();
    }
}
