//! `podium-sim loss`: checks the failover guarantees over many seeds.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use podium_sim::PlantedBugs;
use podium_sim::failover::Guarantee;

use crate::seeds::{Seeds, SelectedSeeds, conclude};

/// Options of `podium-sim loss`.
#[derive(Args)]
pub(crate) struct FailoverRuns {
    /// The seeds of each guarantee.
    #[command(flatten)]
    seeds: Seeds,
    /// The guarantee: machine, leader, succession, hand-over, tenure, silence, work, recovery, rollback or undelete; all of them if this is not given.
    #[arg(long, value_parser = guarantee_of)]
    guarantee: Option<Guarantee>,
    /// A bug to inject (needs the feature `planted-bugs`).
    #[arg(long, value_parser = PlantedBugs::named)]
    bug: Option<PlantedBugs>,
    /// Prints what the cluster logs, for example `debug` or `podium_store=trace`.
    #[arg(long)]
    log: Option<String>,
}

fn guarantee_of(name: &str) -> Result<Guarantee, String> {
    let found = Guarantee::ALL.into_iter().find(|guarantee| guarantee.to_string() == name);
    found.ok_or_else(|| format!("no guarantee is called {name}"))
}

/// Runs all seeds for each guarantee. Prints each failure immediately, and the times measured for each guarantee.
pub(crate) fn run(losses: &FailoverRuns) -> ExitCode {
    if let Some(filter) = &losses.log {
        podium_sim::log::to_standard_error(filter);
    }
    let guarantees = losses.guarantee.map_or(Guarantee::ALL.to_vec(), |guarantee| vec![guarantee]);
    let (seeds, bug) = (losses.seeds.drawn(), losses.bug.unwrap_or_default());
    let failures: Vec<String> =
        guarantees.into_iter().flat_map(|it| prove(it, seeds, bug)).collect();
    conclude(&failures)
}

/// Checks one guarantee with all seeds, and returns the command that repeats each failed run.
fn prove(guarantee: Guarantee, seeds: SelectedSeeds, bug: PlantedBugs) -> Vec<String> {
    let began = Instant::now();
    let outcomes = seeds.run(|seed| {
        let outcome = guarantee.holds(seed, bug);
        if let Err(violation) = &outcome {
            let repeat = guarantee.repeat(seed);
            println!("{guarantee}, seed {seed} violates: {violation}\nto repeat it: {repeat}");
        }
        (outcome.ok(), seed)
    });
    let mut took: Vec<Duration> = outcomes.iter().filter_map(|(took, _)| *took).collect();
    took.sort_unstable();
    let what = match guarantee {
        Guarantee::Machine | Guarantee::Leader => "replaced after",
        Guarantee::Succession | Guarantee::HandOver => "no write for",
        Guarantee::Recovery => "one truth; no write for",
        Guarantee::Rollback => "no mixed histories for",
        Guarantee::Tenure => "nobody was deposed for",
        Guarantee::Undelete => "restored after",
        Guarantee::Silence | Guarantee::Work => "nobody was evicted for",
    };
    let mut failures: Vec<_> = outcomes.iter().filter(|(took, _)| took.is_none()).collect();
    let usual = at(&took, 99);
    if let Some(limit) = guarantee.usual_limit().filter(|limit| usual > *limit) {
        println!("{guarantee} violates: {usual:?} in 99 of 100 cases, longer than {limit:?}");
        failures.extend(outcomes.iter().max());
    }
    let (passed, failed) = (took.len(), failures.len());
    let [median, usual, longest] =
        [at(&took, 50), usual, at(&took, 100)].map(|it| it.as_secs_f64());
    let spread = format!("{median:.3} s (median), {usual:.3} s (p99), {longest:.3} s (longest)");
    let all = began.elapsed().as_secs_f64();
    println!(
        "{guarantee}: {passed} seeds passed, {failed} failed: {what} {spread}; took {all:.1} s"
    );
    failures.into_iter().map(|(_, seed)| guarantee.repeat(*seed)).collect()
}

/// Returns a percentile of sorted durations.
fn at(sorted: &[Duration], percent: usize) -> Duration {
    let rank = (sorted.len() * percent).div_ceil(100).max(1);
    sorted.get(rank - 1).copied().unwrap_or_default()
}
