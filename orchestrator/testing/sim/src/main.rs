//! `podium-sim`: command line of the deterministic cluster simulator, for one seed or many.

mod batch;
mod failover_runs;
mod seeds;
mod volumes;

use std::process::ExitCode;

use clap::{Args, Parser, Subcommand, ValueEnum};
use mimalloc::MiMalloc;
use podium_sim::cluster;
use podium_sim::planted_bugs::UnknownBug;
use podium_sim::{Options, PlantedBugs, Report, USUAL_STEPS, run};

use seeds::Seeds;

/// A fast allocator, because allocation takes a tenth of a simulation's time.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Runs the whole cluster in one process, from one seed.
#[derive(Parser)]
#[command(name = "podium-sim", args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    one: SingleRunArgs,
}

#[derive(Subcommand)]
enum Command {
    /// Runs many seeds and prints what happened in all of them.
    Run(BatchArgs),
    /// Check the failover guarantees of the default timings.
    Loss(failover_runs::FailoverRuns),
    /// Runs one replicated volume under all faults, block by block.
    Volumes(volumes::Volumes),
}

/// The workload on top of the store.
#[derive(Clone, Copy, ValueEnum)]
enum WorkloadKind {
    /// Only the store.
    Store,
    /// API, controllers, scheduler and agents.
    Orchestrator,
    /// The orchestrator with StatefulSets, DaemonSets, Jobs and CronJobs.
    Workloads,
    /// The orchestrator with oversubscribed tenants and an autoscaler.
    Tenants,
    /// The orchestrator with PVCs, volumes and drivers.
    Claims,
    /// Cluster bootstrap.
    Forming,
    /// Voter selection.
    Voters,
    /// Rolling upgrades.
    Upgrade,
}

impl From<WorkloadKind> for cluster::WorkloadKind {
    fn from(load: WorkloadKind) -> Self {
        match load {
            WorkloadKind::Store => Self::Store,
            WorkloadKind::Orchestrator => Self::Orchestrator,
            WorkloadKind::Workloads => Self::Workloads,
            WorkloadKind::Tenants => Self::Tenants,
            WorkloadKind::Claims => Self::Claims,
            WorkloadKind::Forming => Self::Forming,
            WorkloadKind::Voters => Self::Voters,
            WorkloadKind::Upgrade => Self::Upgrade,
        }
    }
}

/// One run.
#[derive(Args)]
struct SingleRunArgs {
    /// The seed that determines the whole run.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The number of client actions and faults.
    #[arg(long, default_value_t = USUAL_STEPS)]
    steps: u64,
    /// How many nodes; the seed chooses if this is not given.
    #[arg(long)]
    nodes: Option<u16>,
    /// The workload; chosen by the seed by default.
    #[arg(long)]
    load: Option<WorkloadKind>,
    /// A bug to inject (needs the feature `planted-bugs`).
    #[arg(long)]
    bug: Option<String>,
    /// Prints what the cluster logs, for example `debug` or `podium_store=trace`.
    #[arg(long)]
    log: Option<String>,
}

/// Many runs.
#[derive(Args)]
struct BatchArgs {
    #[command(flatten)]
    seeds: Seeds,
    /// Steps per run.
    #[arg(long, default_value_t = USUAL_STEPS)]
    steps: u64,
    /// How many nodes; each seed chooses if this is not given.
    #[arg(long)]
    nodes: Option<u16>,
    /// The workload; chosen by each seed by default.
    #[arg(long)]
    load: Option<WorkloadKind>,
    /// A bug to inject (needs the feature `planted-bugs`). Stops at the first seed that finds it.
    #[arg(long)]
    bug: Option<String>,
    /// Continue after a failure.
    #[arg(long)]
    keep_going: bool,
}

fn main() -> ExitCode {
    print_how_to_repeat_a_panic();
    let cli = Cli::parse();
    match cli.command {
        Some(Command::Run(many)) => batch::run_many(&many),
        Some(Command::Loss(losses)) => failover_runs::run(&losses),
        Some(Command::Volumes(volumes)) => volumes::run(&volumes),
        None => run_one(&cli.one),
    }
}

/// Ends the run on any panic, including one that the simulated code would contain, and prints the seed last.
fn print_how_to_repeat_a_panic() {
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        usual(panic);
        if let Some(repeat) = podium_sim::run::running() {
            eprintln!("a panic in simulated code; to repeat it: {repeat}");
        }
        std::process::abort();
    }));
}

fn mistakes_of(name: Option<&str>) -> Result<PlantedBugs, UnknownBug> {
    name.map_or(Ok(PlantedBugs::none()), PlantedBugs::named)
}

fn run_one(one: &SingleRunArgs) -> ExitCode {
    if let Some(filter) = &one.log {
        podium_sim::log::to_standard_error(filter);
    }
    let mistakes = match mistakes_of(one.bug.as_deref()) {
        Ok(mistakes) => mistakes,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::FAILURE;
        }
    };
    let report = run(Options {
        seed: one.seed,
        steps: one.steps,
        nodes: one.nodes,
        mistakes,
        load: one.load.map(Into::into),
    });
    println!("{}", batch::line(&report));
    print!("{}", report.coverage);
    verdict(&report)
}

fn verdict(report: &Report) -> ExitCode {
    match &report.violation {
        None => ExitCode::SUCCESS,
        Some(violation) => {
            println!(
                "seed {} violates: {violation}\nto repeat it: {}",
                report.options.seed, report.options
            );
            ExitCode::FAILURE
        }
    }
}
