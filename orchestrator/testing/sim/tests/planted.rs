//! Mutation tests: each injected bug must violate its expected invariant within a bounded number of seeds.

use podium_sim::cluster::WorkloadKind;
use podium_sim::consistency::Violation;
use podium_sim::failover::Guarantee;
use podium_sim::{Options, PlantedBugs, run};

/// Maximum seeds to try per bug.
const SEEDS: u64 = 40;
/// Bootstrap-only runs cost a tenth as much, so they get more seeds.
const SEEDS_OF_FORMING: u64 = 400;

/// The scenario that exposes a bug.
enum Scenario {
    Store,
    Orchestrator,
    Workloads,
    Claims,
    /// The fair-share workload, without faults.
    Tenants,
    /// Bootstrap only.
    Forming,
    /// Bootstrap, followed by a run with workers.
    Living,
    /// Voter replacement.
    Voters,
    /// Rolling upgrades.
    Upgrade,
    /// An overloaded leader.
    Overworked,
    /// Recovery from quorum loss.
    Recovered,
    /// Voters whose disks return to a snapshot.
    RolledBack,
}

impl Scenario {
    fn seeds(&self) -> u64 {
        if let Self::Forming = self { SEEDS_OF_FORMING } else { SEEDS }
    }

    /// Runs a seed, and returns any violation with its reproduction command.
    fn tell(&self, seed: u64, mistakes: PlantedBugs) -> Option<(Violation, String)> {
        let usual = podium_sim::USUAL_STEPS;
        let promised = |guarantee: Guarantee| {
            let violation = guarantee.holds(seed, mistakes).err()?;
            Some((violation, guarantee.repeat(seed)))
        };
        let (load, nodes, steps) = match self {
            Self::Store => (WorkloadKind::Store, 3, usual),
            Self::Orchestrator => (WorkloadKind::Orchestrator, 3, usual),
            Self::Workloads => (WorkloadKind::Workloads, 3, usual),
            Self::Claims => (WorkloadKind::Claims, 3, usual),
            Self::Tenants => (WorkloadKind::Tenants, 3, 0),
            Self::Forming => (WorkloadKind::Forming, 5, 0),
            Self::Living => (WorkloadKind::Forming, 5, usual),
            Self::Voters => (WorkloadKind::Voters, 9, usual),
            Self::Upgrade => (WorkloadKind::Upgrade, 5, usual),
            Self::Overworked => return promised(Guarantee::Work),
            Self::RolledBack => return promised(Guarantee::Rollback),
            Self::Recovered => return promised(Guarantee::Recovery),
        };
        let options = Options { seed, steps, nodes: Some(nodes), mistakes, load: Some(load) };
        Some((run(options).violation?, options.to_string()))
    }
}

/// Asserts that the bug causes a violation that matches `fits`. The seed `last`, which exposed the bug before, is tried first.
#[track_caller]
fn found(name: &str, story: Scenario, last: u64, fits: impl Fn(&Violation) -> bool) {
    let mistakes = PlantedBugs::named(name).unwrap_or_else(|error| panic!("{error}"));
    let seeds = story.seeds();
    for seed in std::iter::once(last).chain(1..=seeds) {
        if let Some((violation, repeat)) = story.tell(seed, mistakes) {
            println!("{name} found by seed {seed}: {violation}\nto repeat it: {repeat}");
            assert!(fits(&violation), "{name} was found as something else: {violation}");
            return;
        }
    }
    panic!("{name} was not found by {seeds} seeds");
}

/// Matches an API invariant violation whose message contains `words`.
fn rule(words: &'static str) -> impl Fn(&Violation) -> bool {
    move |violation| matches!(violation, Violation::Rule(what) if what.contains(words))
}

macro_rules! planted {
    ($($name:ident: $story:ident $seed:literal, $fits:expr;)*) => {
        $(#[test]
        fn $name() {
            found(stringify!($name), Scenario::$story, $seed, $fits);
        })*

        const TESTED: &[&str] = &[$(stringify!($name)),*];
    };
}

#[test]
fn every_planted_bug_has_a_test() {
    let mut untested = PlantedBugs::names();
    untested.retain(|name| !TESTED.contains(&name.as_str()));
    assert!(untested.is_empty(), "{untested:?}");
}

/// Matches the loss of an acknowledged write.
fn lost(violation: &Violation) -> bool {
    matches!(
        violation,
        Violation::Stale { .. } | Violation::Contradiction { .. } | Violation::Missing { .. }
    )
}

/// Matches conflicting observations of one revision.
fn contradiction(violation: &Violation) -> bool {
    matches!(violation, Violation::Contradiction { .. })
}

planted! {
    acknowledge_before_sync: Store 1, lost;
    stale_read: Store 1, |violation| matches!(violation, Violation::Stale { .. });
    // A watcher that misses an event disagrees with the others.
    lost_watch_event: Store 1, |violation| {
        matches!(violation, Violation::BrokenWatch { .. } | Violation::Contradiction { .. })
    };
    // A reused revision shows as a watch going backward or as conflicting observations.
    reused_revision: Store 2, |violation| matches!(violation, Violation::BrokenWatch { .. }) || contradiction(violation);
    shared_revision: Store 5, |violation| matches!(violation, Violation::BrokenWatch { .. });
    forgotten_transaction_id: Store 1, |violation| matches!(violation, Violation::Repeated { .. });
    skip_guard: Store 1, contradiction;
    vote_not_synced: Store 3, |violation| {
        matches!(violation, Violation::TwoLeaders { .. })
            || rule("copies of the vote")(violation)
            || rule("the vote is missing")(violation)
    };
    snapshot_drops_key: Store 1, contradiction;
    follow_later_epoch: Recovered 1, |violation| {
        rule(" after the recovery, and it is gone")(violation)
            || matches!(violation, Violation::Stuck(what) if what.contains("the lost know"))
    };
    address_reused: Orchestrator 1, rule(" is held by ");
    delete_ignores_uid: Orchestrator 2, rule("was deleted by a uid that is not its own");
    create_in_terminating_namespace: Orchestrator 2, rule("in a namespace that is being deleted");
    quota_without_guard: Orchestrator 1, rule(" are said to be used, and ");
    bind_overwrites: Orchestrator 1, rule("and then to");
    double_bind: Orchestrator 2, rule("and then to");
    exceed_surge: Orchestrator 1, rule("its Deployment has");
    adopt_foreign_pod: Orchestrator 2, rule(" was taken from ");
    forget_terminating_pods: Orchestrator 2, rule("m of CPU and its");
    keep_unfit_announcer: Orchestrator 2, |violation| {
        matches!(violation, Violation::Stuck(what) if what.contains(", and fit are "))
    };
    first_table_speaks_for_all: Orchestrator 1, rule(" sends it connections by ");
    build_out_of_order: Orchestrator 1, rule(" overtakes what is done for pod ");
    reuse_name_of_ending_pod: Workloads 1, rule(" its name is free ");
    overlook_waiting_daemon: Workloads 1, rule(" is a second daemon ");
    release_uncounted: Workloads 1, rule(" is let go uncounted");
    forget_last_run: Workloads 1, rule(" has a second run");
    forget_fresh_neighbours: Workloads 30, rule(" is put beside it");
    preempt_equals: Workloads 1, rule(" no pod is more important");
    offer_released_volume: Claims 1, rule(" and is given to another");
    detach_while_in_use: Claims 1, rule(" has it open");
    drop_claim_in_use: Claims 1, rule(" is gone while ");
    erase_with_deleted_volume: Claims 1, rule(" are erased, and it is there");
    keep_what_was_lent: Tenants 1, rule(" does not have its share");
    shrink_at_once: Tenants 1, rule("the autoscaler flaps");
    release_unseen: Forming 1, rule(" had accepted ");
    // An unsynced acceptance is retracted, or leaves the disk unreadable.
    accept_unsynced: Forming 2, |violation| {
        rule(" had accepted ")(violation)
            || rule(" belonged to cluster ")(violation)
            || rule("STATE has a store")(violation)
            || matches!(violation, Violation::Stuck(_))
    };
    propose_unchosen: Forming 2, rule("never said it would form it");
    beats_wait_behind_work: Overworked 1, rule(" beats and was called unreachable");
    feed_skips_revision: Living 1, rule("the mirror of node ");
    // If the up-to-date members fail meanwhile, the membership change cannot complete.
    elect_who_lags: Voters 3, |violation| {
        rule(" got a vote before it had the log")(violation)
            || matches!(violation, Violation::Stuck(what) if what.contains("is half done"))
    };
    boot_while_blocked: Upgrade 1, rule(" may not leave it");
    // Entries after the torn record are lost, and members with such a log never recover.
    torn_tail_kept: Store 7, |violation| lost(violation) || matches!(violation, Violation::Stuck(_));
    update_ignores_resource_version: Orchestrator 1, |violation| {
        rule("an update was lost")(violation)
            || rule("was marked for deletion and is no more")(violation)
            || rule("went back")(violation)
            // Lost updates can give two specs the same generation.
            || rule("its spec changed and its generation ")(violation)
    };
    ignore_divergence: RolledBack 7, |violation| matches!(violation, Violation::Rule(_) | Violation::Stuck(_));
    replace_who_reboots: Voters 4, rule(" lost its vote by a reboot");
    // An existing voter that becomes ineligible is not demoted.
    let_anybody_vote: Voters 7, |violation| {
        rule(" got a vote and may have none")(violation)
            || matches!(violation, Violation::Stuck(what) if what.contains("is away, or may not"))
    };
    take_two_voters: Upgrade 4, rule(" told to go down");
    go_on_after_fallback: Upgrade 2, |violation| {
        rule(" a version that serves nowhere")(violation)
            || matches!(violation, Violation::Stuck(what) if what.contains(", which has failed"))
    };
    leave_cordoned: Upgrade 1, |violation| matches!(violation, Violation::Stuck(what) if what.contains(" is cordoned"));
    forget_what_was_before: Upgrade 2, |violation| matches!(violation, Violation::Stuck(what) if what.contains(", which has failed"));
}
