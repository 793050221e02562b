mod planted;
mod rollback;
mod scenarios;

use std::collections::BTreeMap;

use crate::run;

#[test]
fn no_acknowledged_write_is_lost_under_all_faults() {
    let (first, seeds) = (env("FIRST", 1), env("SEEDS", 150));
    let (mut counts, mut failed) = (BTreeMap::<_, u64>::new(), Vec::new());
    for seed in first..first + seeds {
        let report = run(seed, seeds == 1);
        report.trace.iter().for_each(|line| println!("{line}"));
        failed.extend(report.violation.map(|it| format!("seed {seed}: {it}")));
        report
            .counts
            .into_iter()
            .for_each(|(what, count)| *counts.entry(what).or_default() += count);
    }
    println!("{counts:#?}");
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    let rare = ["heals", "losses accepted", "snapshots", "growths", "whole resyncs", "pods killed"];
    for what in rare {
        assert!(seeds == 1 || counts.contains_key(what), "no seed has come to {what}");
    }
}

/// Reads a numeric environment variable. For example, `PODIUM_VOLUME_SEEDS=1 PODIUM_VOLUME_FIRST=7` shows one seed in detail.
fn env(name: &str, otherwise: u64) -> u64 {
    let given = std::env::var(format!("PODIUM_VOLUME_{name}"));
    given.map_or(otherwise, |it| it.parse().expect("a number"))
}

#[test]
fn volume_simulation_is_deterministic() {
    assert_eq!(run(7, true), run(7, true));
}
