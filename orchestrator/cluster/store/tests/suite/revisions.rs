//! One revision per event: the feature level that enables it, and the history of each resource.

use futures::FutureExt as _;
use podium_store::{
    Config, EphemeralStore, FeatureLevel, HistoryLimits, LogLimits, MemberChange, MemberId,
    MembershipAdmin, Revision, StoreError, StoreHandle,
};

use crate::cluster::{
    Cluster, TokioStore, change, config, eventually, member, put, transaction, write,
};

/// Writes three keys at once, and resumes a watch after the first event. Returns the number of further events, unless that is ambiguous.
async fn resume_inside_batch(store: &TokioStore) -> Option<usize> {
    let mut watch = store.watch("/", store.read().await.unwrap().revision()).unwrap();
    let batch = transaction(Vec::new(), ["/a", "/b", "/c"].map(|key| put(key, "x")).into());
    store.submit(batch).await.unwrap();
    let mut resumed = store.watch("/", watch.next().await.unwrap().revision).unwrap();
    (!resumed.is_start_ambiguous())
        .then(|| std::iter::from_fn(|| resumed.next().now_or_never()).count())
}

fn previous_release(id: MemberId) -> Config {
    Config { supports: FeatureLevel::ENCRYPTED, ..config(id) }
}

#[tokio::test(start_paused = true)]
async fn events_share_a_revision_until_every_member_offers_the_level() {
    let mut cluster = Cluster::start(3, LogLimits::default()).await;
    let last = cluster.follower().await.status().member;
    for (_, store) in cluster.stores.iter().filter(|(id, _)| **id != last) {
        store.offer(FeatureLevel::EVENT_REVISIONS);
    }
    let leader = cluster.leader().await;
    eventually("the common level", || leader.status().feature_level == FeatureLevel::OFFERED).await;
    assert_eq!(resume_inside_batch(&leader).await, None);

    for config in [previous_release(last), config(last)] {
        cluster.power_off(last).await;
        cluster.open_as(config).await.unwrap();
        assert!(cluster.stores[&last].read().await.unwrap().range("").eq(leader.local().range("")));
    }
    cluster.stores[&last].offer(FeatureLevel::EVENT_REVISIONS);
    eventually("the new level", || leader.status().feature_level == FeatureLevel::EVENT_REVISIONS)
        .await;
    assert_eq!(resume_inside_batch(&leader).await, Some(2));

    // A replay of the log assigns the same revisions on both sides of the change.
    cluster.power_off(last).await;
    cluster.open(last).await.unwrap();
    assert!(cluster.stores[&last].read().await.unwrap().range("").eq(leader.local().range("")));
}

#[tokio::test(start_paused = true)]
async fn learner_of_the_previous_release_never_counts_as_caught_up() {
    let mut cluster = Cluster::start(1, LogLimits::default()).await;
    let leader = cluster.leader().await;
    leader.offer(FeatureLevel::EVENT_REVISIONS);
    eventually("the level", || leader.status().feature_level == FeatureLevel::EVENT_REVISIONS)
        .await;
    cluster.open_as(previous_release(MemberId(2))).await.unwrap();
    cluster.open(MemberId(3)).await.unwrap();
    for id in [2, 3] {
        change(&leader, MemberChange::AddLearner(member(id))).await;
    }
    eventually("the current learner", || {
        let caught_up = leader.roll().unwrap().caught_up;
        assert!(!caught_up.contains(&MemberId(2)));
        caught_up.contains(&MemberId(3))
    })
    .await;
}

#[tokio::test]
async fn churn_in_one_resource_keeps_the_history_of_another() {
    let store = EphemeralStore::new(HistoryLimits { bytes: 50_000, ..HistoryLimits::default() });
    let secret = "/registry/core/secrets/default/a";
    let start = write(&store, secret, "old").await;
    write(&store, secret, "new").await;
    for _ in 0..100 {
        write(&store, "/registry/core/configmaps/default/a", &"x".repeat(10_000)).await;
    }
    for prefix in ["/registry/core/secrets/", "/registry/core/secrets/default/"] {
        assert_eq!(store.view_at(prefix, start).unwrap().get(secret).unwrap().value, "old");
        assert_eq!(store.watch(prefix, start).unwrap().next().await.unwrap().revision, Revision(2));
    }
    for prefix in ["", "/registry/core/", "/registry/core/configmaps/default/"] {
        assert!(matches!(store.watch(prefix, start), Err(StoreError::TooOld { .. })), "{prefix}");
        assert!(matches!(store.view_at(prefix, start), Err(StoreError::TooOld { .. })), "{prefix}");
    }
}
