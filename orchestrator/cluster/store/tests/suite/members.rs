//! Three-member cluster tests: elections, replication, reads, retries and snapshot catch-up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::cluster::{
    Cluster, TIMEOUT, TokioStore, change, committed, config, eventually, member, put, put_one,
    small_log, text, transaction, write,
};
use podium_store::disk::memory::MemoryDisk;
use podium_store::{
    Config, Disk, FeatureLevel, Guard, LogLimits, MemberChange, MemberId, MembershipAdmin,
    NoTransport, Outcome, Revision, Role, StoreError, StoreHandle, Timings,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_is_seen_by_a_read_on_every_member() {
    let cluster = Cluster::start(3, LogLimits::default()).await;
    let leader = cluster.leader().await;
    for round in 0..20 {
        let revision = write(&leader, "/a", &round.to_string()).await;
        for store in cluster.stores.values() {
            let view = store.read().await.unwrap();
            assert!(view.revision() >= revision);
            assert_eq!(text(&view.get("/a").unwrap().value), round.to_string());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_rejects_transaction_and_names_leader() {
    let cluster = Cluster::start(3, LogLimits::default()).await;
    let follower = cluster.follower().await;
    // A majority can elect the leader before this member has heard of it.
    follower.read().await.unwrap();
    let refused = follower.transact(put_one("/a", "1")).await.unwrap_err();
    let leader = cluster.leader().await.status().member;
    assert!(
        matches!(refused, StoreError::NotLeader { leader: Some(named) } if named == leader),
        "{refused}"
    );
    assert!(!refused.outcome_is_unknown());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retried_transaction_applies_once_via_any_member() {
    let cluster = Cluster::start(3, LogLimits::default()).await;
    let transaction = put_one("/a", "1");
    let mut outcomes = Vec::new();
    for store in cluster.stores.values() {
        outcomes.push(store.submit(transaction.clone()).await.unwrap());
    }
    assert_eq!(outcomes, vec![Outcome::Committed { revision: Revision(1) }; 3]);
    assert_eq!(cluster.leader().await.read().await.unwrap().get("/a").unwrap().version, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_outlive_their_leader() {
    let mut cluster = Cluster::start(3, LogLimits::default()).await;
    let mut last = Revision::ZERO;
    for round in 0..3 {
        let leader = cluster.leader().await;
        for number in 0..30 {
            last = write(&leader, &format!("/{round}/{number:02}"), "x").await;
        }
        let id = leader.status().member;
        drop(leader);
        cluster.power_off(id).await;
        let view = cluster.leader().await.read().await.unwrap();
        assert!(view.revision() >= last);
        for earlier in 0..=round {
            assert_eq!(view.range(&format!("/{earlier}/")).count(), 30);
        }
        cluster.open(id).await.unwrap();
    }
    assert_eq!(last, Revision(90));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_leader_serves_no_reads_or_writes() {
    let cluster = Cluster::start(3, LogLimits::default()).await;
    let old = cluster.leader().await;
    write(&old, "/a", "1").await;
    cluster.network.cut(old.status().member);
    let new = cluster.leader().await;
    assert_ne!(new.status().member, old.status().member);
    let at = write(&new, "/a", "2").await;
    let stale = tokio::time::timeout(std::time::Duration::from_secs(2), old.read()).await;
    assert!(stale.is_err() || stale.unwrap().is_err(), "a leader without a quorum answered");
    cluster.network.heal();
    let view = old.read().await.unwrap();
    assert!(view.revision() >= at);
    assert_eq!(text(&view.get("/a").unwrap().value), "2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_member_catches_up_from_snapshot() {
    let mut cluster = Cluster::start(3, small_log()).await;
    let away = cluster.follower().await.status().member;
    cluster.power_off(away).await;
    let leader = cluster.leader().await;
    let id = leader.status().member;
    for number in 0..400 {
        write(&leader, &format!("/k/{:03}", number % 50), &number.to_string()).await;
    }
    let first = "log-0000000000000001";
    eventually("the log to be purged", || cluster.disks[&id].contents(first).is_none()).await;
    cluster.open(away).await.unwrap();
    let back = cluster.stores[&away].clone();
    let view = back.read().await.unwrap();
    assert_eq!(view.range("/k/").count(), 50);
    assert_eq!(text(&view.get("/k/049").unwrap().value), "399");
    let too_old = back.watch("/k/", Revision(3)).unwrap_err();
    assert!(matches!(too_old, StoreError::TooOld { .. }), "{too_old}");
    write(&leader, "/k/001", "after").await;
    eventually("the log to go on", || {
        back.local().get("/k/001").is_some_and(|record| text(&record.value) == "after")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_on_a_follower_sees_every_revision_once() {
    let cluster = Cluster::start(3, small_log()).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let mut watch = follower.watch("/w/", Revision::ZERO).unwrap();
    let writer = tokio::spawn(async move {
        for number in 0..150 {
            write(&leader, &format!("/w/{}", number % 7), "x").await;
        }
    });
    for expected in 1..=150 {
        assert_eq!(watch.next().await.unwrap().revision, Revision(expected));
    }
    writer.await.unwrap();
    assert_eq!(watch.progress(), Revision(150));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voters_can_be_replaced_one_by_one() {
    let mut cluster = Cluster::start(3, small_log()).await;
    let leader = cluster.leader().await;
    for number in 0..100 {
        write(&leader, &format!("/k/{number}"), "x").await;
    }
    cluster.open(MemberId(4)).await.unwrap();
    assert_eq!(cluster.stores[&MemberId(4)].status().role, Role::Blank);
    change(&leader, MemberChange::AddLearner(member(4))).await;
    let leaving = cluster.follower().await.status().member;
    let mut voters: BTreeSet<_> = (1..=4).map(MemberId).collect();
    voters.remove(&leaving);
    change(&leader, MemberChange::SetVoters(voters.clone())).await;
    cluster.network.detach(leaving);
    cluster.stores.remove(&leaving);
    let joined = cluster.stores[&MemberId(4)].clone();
    assert_eq!(joined.read().await.unwrap().len(), 100);
    // The status is updated by a different task than the one that serves reads.
    eventually("the new voters", || joined.status().membership.voters == [voters.clone()]).await;
    assert_eq!(joined.status().membership.members[&MemberId(4)], member(4));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_tracks_followers_and_rejects_stale_member_change() {
    let mut cluster = Cluster::start(3, LogLimits::default()).await;
    let leader = cluster.leader().await;
    let follows = |ids: &[u64]| {
        let ids: BTreeSet<_> = ids.iter().copied().map(MemberId).collect();
        leader.roll().is_some_and(|roll| roll.caught_up == ids)
    };
    eventually("all to follow", || follows(&[1, 2, 3])).await;
    assert_eq!(cluster.follower().await.roll(), None);
    let old = leader.roll().unwrap();
    change(&leader, MemberChange::AddLearner(member(4))).await;
    let late = leader.change(&old, MemberChange::AddLearner(member(5))).await.unwrap_err();
    assert!(matches!(late, StoreError::Membership { .. }), "{late}");
    let learns = || leader.roll().is_some_and(|roll| roll.membership.members.len() == 4);
    eventually("the learner on the roll", learns).await;
    assert!(follows(&[1, 2, 3]), "nobody is there under its id yet");
    cluster.open(MemberId(4)).await.unwrap();
    eventually("the learner to follow", || follows(&[1, 2, 3, 4])).await;
    change(&leader, MemberChange::RemoveLearner(MemberId(4))).await;
    eventually("the learner to be none", || follows(&[1, 2, 3])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_sole_member_grows_to_three_and_fails_over() {
    let mut cluster = Cluster::start(1, LogLimits::default()).await;
    let first = cluster.leader().await;
    write(&first, "/a", "1").await;
    // Wait longer than an election timeout, so that Raft ticks have stopped.
    tokio::time::sleep(crate::cluster::timings().election_max * 2).await;
    for id in [2, 3] {
        cluster.open(MemberId(id)).await.unwrap();
        change(&first, MemberChange::AddLearner(member(id))).await;
    }
    change(&first, MemberChange::SetVoters((1..=3).map(MemberId).collect())).await;
    // Without heartbeats, another member would be the leader by now.
    cluster.leader().await;
    tokio::time::sleep(crate::cluster::timings().election_max * 2).await;
    assert_eq!(cluster.leader().await.status().member, MemberId(1));
    drop(first);
    cluster.power_off(MemberId(1)).await;
    let view = cluster.leader().await.read().await.unwrap();
    assert_eq!(text(&view.get("/a").unwrap().value), "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn feature_level_rises_only_when_every_member_supports_it() {
    let cluster = Cluster::start(3, LogLimits::default()).await;
    let leader = cluster.leader().await;
    let unknown = FeatureLevel(FeatureLevel::SUPPORTED.0 + 1);
    let refused = leader.raise_feature_level(unknown).await.unwrap_err();
    assert!(matches!(refused, StoreError::NotKnownByAll { level, .. } if level == unknown));
    let level = || leader.status().feature_level;
    eventually("the level that all offer", || level() == FeatureLevel::OFFERED).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revision_bump_applies_everywhere_and_compacts_history() {
    let cluster = Cluster::start(3, LogLimits::default()).await;
    let leader = cluster.leader().await;
    write(&leader, "/a", "1").await;
    let follower = cluster.stores.values().find(|it| !it.standing().leads).unwrap();
    follower.leap(Revision(1000), podium_store::TransactionId(1 << 100)).await.unwrap();
    follower.leap(Revision(500), podium_store::TransactionId(1 << 101)).await.unwrap();
    assert_eq!(write(&leader, "/a", "2").await, Revision(1002));
    for store in cluster.stores.values() {
        assert_eq!(store.read().await.unwrap().revision(), Revision(1002));
        assert_eq!(store.status().feature_level, FeatureLevel::LEAP);
        assert!(matches!(store.watch("/", Revision(700)), Err(StoreError::TooOld { .. })));
    }
}

#[tokio::test(start_paused = true)]
async fn follower_compacts_the_history_if_the_leader_does_not() {
    // The first member stands for a leader that has not run for a whole retention period.
    let config = |id| {
        let history = Duration::from_secs(if id == MemberId(1) { 1 << 30 } else { 2 });
        let timings = Timings { history, compaction: Duration::from_secs(1), ..config(id).timings };
        Config { timings, ..config(id) }
    };
    let cluster = Cluster::start_as(3, LogLimits::default(), config).await;
    let leader = cluster.leader().await;
    let revision = write(&leader, "/a", "1").await;
    eventually("the compaction", || leader.status().oldest == revision).await;
    assert_eq!(cluster.leader().await.status().member, MemberId(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn byte_limit_is_enforced_once_all_members_support_it() {
    let mut cluster = Cluster::start(2, small_log()).await;
    let limited = |key: &str, value: &str, limit| {
        transaction(vec![Guard::Absent(key.into()), Guard::Bytes(limit)], vec![put(key, value)])
    };
    let leader = cluster.leader().await;
    // A member drops the limit from its submissions until it has applied the new level itself.
    for store in cluster.stores.values() {
        eventually("the level", || store.status().feature_level >= FeatureLevel::BYTE_LIMIT).await;
    }
    // Submit through a follower, to exercise the limit's wire and log encodings.
    let follower = cluster.follower().await;
    committed(follower.submit(limited("/a", "12345678", 10)).await.unwrap());
    let refused = follower.submit(limited("/b", "1", 12)).await.unwrap();
    assert_eq!(refused, Outcome::Refused { guard: 1, current: None });
    committed(follower.submit(limited("/b", "1", 13)).await.unwrap());
    let shrinks = transaction(vec![Guard::Bytes(0)], vec![put("/a", "1")]);
    committed(follower.submit(shrinks).await.unwrap());
    drop((leader, follower));
    for id in [1, 2] {
        cluster.power_off(MemberId(id)).await;
        cluster.open(MemberId(id)).await.unwrap();
    }
    for store in cluster.stores.values() {
        assert_eq!(store.read().await.unwrap().bytes(), 6);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn byte_limit_is_dropped_while_a_member_lacks_support() {
    let first = FeatureLevel::FIRST;
    let older = Config { supports: first, offers: first, ..config(MemberId(1)) };
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
    let store = TokioStore::open(older, disk, Arc::new(NoTransport)).await.unwrap();
    store.initialise(vec![member(1)]).await.unwrap();
    let over = transaction(vec![Guard::Bytes(1)], vec![put("/a", "1")]);
    committed(store.submit(over).await.unwrap());
    assert_eq!(store.status().feature_level, FeatureLevel::FIRST);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_can_be_transferred() {
    let cluster = Cluster::start(3, LogLimits::default()).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let before = write(&leader, "/a", "1").await;
    let to = follower.status().member;
    leader.transfer_leadership(to).await.unwrap();
    eventually("the other to lead", || follower.status().role == Role::Leader).await;
    assert!(follower.read().await.unwrap().revision() >= before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_to_a_dead_voter_ends_in_an_election() {
    let mut cluster = Cluster::start(3, LogLimits::default()).await;
    let leader = cluster.leader().await;
    let dead = cluster.follower().await.status().member;
    let before = write(&leader, "/a", "1").await;
    let term = leader.standing().term;
    cluster.power_off(dead).await;

    leader.transfer_leadership(dead).await.unwrap();
    eventually("the term has ended", || leader.standing().term > term).await;
    assert!(write(&cluster.leader().await, "/a", "2").await > before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn split_first_election_ends_without_an_election_timeout() {
    let (network, disks, stores, log) = Default::default();
    let mut cluster = Cluster { network, disks, stores, log };
    for id in (1..=3).map(MemberId) {
        let mut config = config(id);
        config.timings.election_min = TIMEOUT * 10;
        config.timings.election_max = TIMEOUT * 20;
        cluster.open_as(config).await.unwrap();
        cluster.network.cut(id);
    }
    for store in cluster.stores.values() {
        store.initialise_together((1..=3).map(member).collect()).await.unwrap();
    }
    cluster.network.heal();
    assert_eq!(cluster.leader().await.status().member, MemberId(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_initialise_is_rejected() {
    let cluster = Cluster::start(1, LogLimits::default()).await;
    let again = cluster.leader().await.initialise(vec![member(1)]).await.unwrap_err();
    assert!(matches!(again, StoreError::Membership { .. }), "{again}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_member_reports_membership_immediately() {
    let mut cluster = Cluster::start(1, LogLimits::default()).await;
    write(&cluster.leader().await, "/a", "1").await;
    cluster.power_off(MemberId(1)).await;
    cluster.open(MemberId(1)).await.unwrap();
    let store = &cluster.stores[&MemberId(1)];
    assert_ne!(store.status().role, Role::Blank);
    assert_eq!(store.read().await.unwrap().revision(), Revision(1));
}

/// Entries are replicated before the leader syncs them. A leader that resumed its term without them would reuse their indices for different
/// entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_leader_leads_only_in_a_new_term() {
    let mut cluster = Cluster::start(3, LogLimits::default()).await;
    let leader = cluster.leader().await.status();
    cluster.power_off(leader.member).await;
    cluster.open(leader.member).await.unwrap();
    let back = cluster.stores[&leader.member].status();
    assert!(back.role != Role::Leader || back.term > leader.term, "{back:?}");
    assert!(cluster.leader().await.status().term > leader.term);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_probes_peers_for_a_confirmed_leader() {
    let mut cluster = Cluster::start(5, small_log()).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let leads = leader.status().member;
    assert_eq!(follower.led().await.get(&leads), Some(&true));
    assert!(leader.led().await.into_values().all(|leads| !leads));
    let own = follower.status().member;
    let others: Vec<_> = cluster.stores.keys().copied().collect();
    for lost in others.into_iter().filter(|id| *id != leads && *id != own) {
        cluster.power_off(lost).await;
    }
    // The old leader still claims leadership, but cannot confirm it.
    let nobody = BTreeMap::from([(leads, false)]);
    let begun = Instant::now();
    while follower.led().await != nobody {
        assert!(begun.elapsed() < TIMEOUT, "{:?}", follower.led().await);
    }
    cluster.power_off(leads).await;
    assert!(follower.led().await.is_empty(), "nobody answers");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_of_an_ended_term_is_found_or_cancelled() {
    let cluster = Cluster::start(3, LogLimits::default()).await;
    let (old, new) = (cluster.leader().await, cluster.follower().await);
    let term = old.standing().term;
    let (early, late) = (put_one("/early", "1"), put_one("/late", "1"));
    let revision = committed(old.submit(early.clone()).await.unwrap());
    old.transfer_leadership(new.status().member).await.unwrap();
    eventually("the term has ended", || old.standing().term > term).await;

    assert!(!old.confirm_term(term).await);
    assert_eq!(old.submit_in(term, early).await.unwrap().map(committed), Some(revision));
    assert!(old.submit_in(term, late.clone()).await.unwrap().is_none());
    assert!(matches!(new.submit(late).await.unwrap(), Outcome::Refused { .. }));
    assert!(new.read().await.unwrap().get("/late").is_none());
}
