//! `podium-sim run`: runs many seeds in parallel and summarizes them.

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use podium_sim::cluster::WorkloadKind;
use podium_sim::fault::{Coverage, Fault};
use podium_sim::{Options, PlantedBugs, Report, USUAL_TIME, run};
use podium_std_ext::MutexExt as _;

use crate::seeds::conclude;
use crate::{BatchArgs, mistakes_of};

/// The most bootstrap-only runs that are added to a batch.
const BOOTSTRAPS_MAX: u64 = 400;

#[derive(Default)]
struct Total {
    runs: u64,
    /// The command that repeats each failed run.
    failures: Vec<String>,
    virtual_time: Duration,
    shortest: Option<Duration>,
    polls: u64,
    checks: u64,
    revisions: u64,
    coverage: Coverage,
}

/// Formats a report as one line.
pub(crate) fn line(report: &Report) -> String {
    format!(
        "seed {}: trace {:016x}, {:.0} s of virtual time, {} polls, {} transactions, {} terms, {} checks",
        report.options.seed,
        report.trace_hash,
        report.virtual_time.as_secs_f64(),
        report.polls,
        report.revisions,
        report.terms,
        report.checks,
    )
}

/// Runs all seeds. Prints each failure immediately, and the fault coverage at the end.
pub(crate) fn run_many(many: &BatchArgs) -> ExitCode {
    let mistakes = match mistakes_of(many.bug.as_deref()) {
        Ok(mistakes) => mistakes,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::FAILURE;
        }
    };
    let began = Instant::now();
    let mut total = all_seeds(many, mistakes);
    if many.load.is_none() && many.bug.is_none() {
        add_bootstraps(&mut total);
    }
    print_total(&total, began.elapsed());
    if many.bug.is_some() {
        return found_planted(&total);
    }
    // A single workload cannot cover every fault kind.
    let missing = if many.load.is_none() { total.coverage.missing() } else { Vec::new() };
    for fault in &missing {
        println!("never happened: {fault}");
    }
    let failed = total.failures.len() as u64;
    println!("{} passed, {failed} failed", total.runs - failed);
    let code = conclude(&total.failures);
    if missing.is_empty() { code } else { ExitCode::FAILURE }
}

/// Only one bootstrap in about seventeen loses its proposer halfway, so a batch often has none. Adds short runs until one does.
fn add_bootstraps(total: &mut Total) {
    for seed in 1..=BOOTSTRAPS_MAX {
        if total.coverage.of(Fault::HalfAccepted) > 0 || !total.failures.is_empty() {
            return;
        }
        let (load, mistakes) = (Some(WorkloadKind::Forming), PlantedBugs::default());
        total.add(&run(Options { seed, steps: 0, nodes: None, mistakes, load }));
    }
}

fn found_planted(total: &Total) -> ExitCode {
    if total.failures.is_empty() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn all_seeds(many: &BatchArgs, mistakes: PlantedBugs) -> Total {
    let stop = AtomicBool::new(false);
    let total = Mutex::new(Total::default());
    many.seeds.drawn().run(|seed| {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let report = run(Options {
            seed,
            steps: many.steps,
            nodes: many.nodes,
            mistakes,
            load: many.load.map(Into::into),
        });
        let failed = report.violation.is_some() || report.is_short();
        total.lock_unpoisoned().add(&report);
        if failed && !many.keep_going {
            stop.store(true, Ordering::Relaxed);
        }
    });
    total.into_inner().unwrap_or_else(PoisonError::into_inner)
}

impl Total {
    fn add(&mut self, report: &Report) {
        self.runs += 1;
        self.virtual_time += report.virtual_time;
        self.polls += report.polls;
        self.checks += report.checks;
        self.revisions += report.revisions;
        self.coverage.add(&report.coverage);
        match &report.violation {
            None => {
                let shortest = self
                    .shortest
                    .map_or(report.virtual_time, |least| least.min(report.virtual_time));
                self.shortest = Some(shortest);
                if report.is_short() {
                    self.failures.push(report.options.to_string());
                    println!("{}", line(report));
                    println!(
                        "seed {} is over before {} virtual minutes are: {}",
                        report.options.seed,
                        USUAL_TIME.as_secs() / 60,
                        report.options
                    );
                }
            }
            Some(violation) => {
                self.failures.push(report.options.to_string());
                println!("{}", line(report));
                println!(
                    "seed {} violates: {violation}\nto repeat it: {}",
                    report.options.seed, report.options
                );
            }
        }
    }
}

fn print_total(total: &Total, took: Duration) {
    println!(
        "{} seeds in {:.1} s ({:.2} a second): {:.1} h of virtual time, the shortest run {:.0} s, {} polls, {} transactions, {} checks",
        total.runs,
        took.as_secs_f64(),
        total.runs as f64 / took.as_secs_f64().max(0.001),
        total.virtual_time.as_secs_f64() / 3_600.0,
        total.shortest.unwrap_or_default().as_secs_f64(),
        total.polls,
        total.revisions,
        total.checks,
    );
    print!("{}", total.coverage);
}
