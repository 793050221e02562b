//! Tests of simulator determinism, and regression seeds. `make sim-all loss-all` runs broad seed ranges.

use podium_sim::cluster::WorkloadKind;
use podium_sim::{Options, PlantedBugs, Report, run};

fn options(seed: u64, steps: u64, load: WorkloadKind) -> Options {
    Options { seed, steps, nodes: None, mistakes: PlantedBugs::none(), load: Some(load) }
}

#[track_caller]
fn holds(options: Options) -> Report {
    let report = run(options);
    if let Some(violation) = &report.violation {
        panic!("{violation}\nto repeat it: {options}");
    }
    report
}

#[test]
fn trace_is_determined_by_seed() {
    for load in [
        WorkloadKind::Store,
        WorkloadKind::Orchestrator,
        WorkloadKind::Forming,
        WorkloadKind::Voters,
        WorkloadKind::Upgrade,
    ] {
        let first = holds(options(3, 250, load));
        let second = run(options(3, 250, load));
        assert_eq!(first.trace_hash, second.trace_hash, "{load:?}");
        assert_eq!(first.revisions, second.revisions, "{load:?}");
    }
    let trace = |seed| run(options(seed, 250, WorkloadKind::Store)).trace_hash;
    assert_ne!(trace(3), trace(4));
}

#[test]
fn usual_run_lasts_more_than_ten_virtual_minutes() {
    let report = holds(options(1, podium_sim::USUAL_STEPS, WorkloadKind::Store));
    assert!(report.virtual_time.as_secs() >= 600, "{:?}", report.virtual_time);
    assert!(report.revisions > 500, "{} transactions", report.revisions);
    assert!(report.terms > 1, "{} terms", report.terms);
}

#[test]
fn run_with_workers_lasts_full_duration() {
    let options = options(2, podium_sim::USUAL_STEPS, WorkloadKind::Forming);
    let report = holds(Options { nodes: Some(5), ..options });
    assert!(report.virtual_time >= podium_sim::USUAL_TIME, "{:?}", report.virtual_time);
    assert!(report.revisions > 200, "{} transactions", report.revisions);
    assert!(!report.is_short());
    let cut_short = Report { virtual_time: std::time::Duration::from_secs(36), ..report };
    assert!(cut_short.is_short());
}

/// Regression: a leader that lost its unsynced log tail kept its term and reused log indices.
#[test]
fn restarted_leader_does_not_resume_its_term() {
    for seed in [21, 22, 25, 26] {
        holds(options(seed, 600, WorkloadKind::Store));
    }
}

/// Regression: a member with a corrupt snapshot lost its membership and acted as a single-node cluster.
#[test]
fn damaged_snapshot_is_repaired_from_the_others() {
    for seed in [29, 36, 40] {
        holds(options(seed, 1_000, WorkloadKind::Store));
    }
}

#[test]
fn bootstrap_forms_one_cluster_or_reports_why_not() {
    for seed in 1..9 {
        holds(options(seed, 0, WorkloadKind::Forming));
    }
}

#[test]
fn store_key_rotation_under_faults_loses_no_data() {
    for seed in (podium_sim::ENCRYPTED_SEEDS..).take(2) {
        holds(options(seed, 600, WorkloadKind::Store));
    }
}
