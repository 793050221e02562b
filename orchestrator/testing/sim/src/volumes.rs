//! `podium-sim volumes`: block-level simulation of a replicated volume under faults, over many seeds.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Instant;

use clap::Args;

use crate::seeds::{Seeds, conclude};

/// Options of `podium-sim volumes`.
#[derive(Args)]
pub(crate) struct Volumes {
    #[command(flatten)]
    seeds: Seeds,
    /// Prints each fault, order, commit and piece of work.
    #[arg(long)]
    trace: bool,
}

/// Runs all seeds. Prints each failure immediately, and the total event counts at the end.
pub(crate) fn run(volumes: &Volumes) -> ExitCode {
    let began = Instant::now();
    let reports = volumes.seeds.drawn().run(|seed| {
        let report = podium_volume_sim::run(seed, volumes.trace);
        report.trace.iter().for_each(|line| println!("{line}"));
        let failure = report.violation.as_ref().map(|violation| {
            let repeat = format!("podium-sim volumes --seeds 1 --first {seed} --trace");
            println!("seed {seed} violates: {violation}\nto repeat it: {repeat}");
            repeat
        });
        (report, failure)
    });
    let mut counts = BTreeMap::<&str, u64>::new();
    for (what, count) in reports.iter().flat_map(|(report, _)| &report.counts) {
        *counts.entry(what).or_default() += count;
    }
    counts.iter().for_each(|(what, count)| println!("{count:>10} {what}"));
    let failures: Vec<String> = reports.iter().filter_map(|(_, failure)| failure.clone()).collect();
    let failed = failures.len();
    let (passed, took) = (reports.len() - failed, began.elapsed().as_secs_f64());
    println!("{passed} seeds passed, {failed} failed; took {took:.1} s");
    conclude(&failures)
}
