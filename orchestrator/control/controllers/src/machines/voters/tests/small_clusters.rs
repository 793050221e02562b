//! Tests of the only voter's learner, and of witnesses.

use podium_types::kind::resources;
use podium_types::{ObjectKey, Step, VoterEligibility};
use serde_json::json;

use super::{MINUTE, TestCluster};
use crate::cache::{Cache, ObjectEvent};
use crate::machines::voters::{Member, Members, corrections};

fn learners(cluster: &TestCluster) -> Vec<&str> {
    let learners = cluster.hosts.iter().filter(|(_, host)| host.member.is_some() && !host.votes());
    learners.map(|(name, _)| name.as_str()).collect()
}

fn expect_rest(cluster: &mut TestCluster) {
    cluster.log.clear();
    cluster.run(90 * MINUTE);
    assert_eq!(cluster.log, []);
}

/// Creates eligible machines of which the first is the only voter, and the last a witness.
fn with_witness(machines: usize) -> TestCluster {
    let mut cluster = TestCluster::new(machines, 1);
    cluster.host(&format!("n{machines}")).contender.is_witness = true;
    cluster.run(MINUTE);
    cluster
}

#[test]
fn second_machine_keeps_a_copy_if_it_is_eligible_and_more_than_one_voter_is_allowed() {
    for (voting, most, expected) in [
        (Some(VoterEligibility::Allowed), None, vec!["n2"]),
        (Some(VoterEligibility::Reserve), None, vec!["n2"]),
        (Some(VoterEligibility::Denied), None, vec![]),
        (None, None, vec![]),
        (Some(VoterEligibility::Allowed), Some(1), vec![]),
    ] {
        let mut cluster = TestCluster::new(2, 1);
        cluster.most = most;
        cluster.set("n2", voting);
        cluster.run(MINUTE);
        expect_rest(&mut cluster);
        assert_eq!((cluster.voters(), learners(&cluster)), (vec!["n1"], expected));
    }
}

#[test]
fn learner_that_is_down_stays_until_another_machine_can_replace_it() {
    let mut cluster = TestCluster::new(2, 1);
    cluster.run(MINUTE);
    cluster.host("n2").on = false;
    expect_rest(&mut cluster);
    cluster.build("n3", "");
    cluster.run(MINUTE);
    assert_eq!((cluster.voters(), learners(&cluster)), (vec!["n1"], vec!["n3"]));
}

#[test]
fn machine_without_the_memory_for_the_store_is_no_learner_or_voting_witness() {
    let mut cluster = TestCluster::new(3, 1);
    cluster.host("n3").contender.is_witness = true;
    cluster.lead(Some("n1".to_owned()));
    cluster.council.set_store_bytes(40 << 20);
    expect_rest(&mut cluster);
    cluster.host("n2").contender.store_capacity_bytes = 1 << 30;
    cluster.run(MINUTE);
    assert_eq!((cluster.voters(), learners(&cluster)), (vec!["n1"], vec!["n2"]));
}

#[test]
fn witness_votes_only_as_the_third_voter() {
    let mut cluster = with_witness(2);
    assert_eq!((cluster.voters(), learners(&cluster)), (vec!["n1"], vec![]));
    cluster.set("n1", Some(VoterEligibility::Denied));
    expect_rest(&mut cluster);

    let mut cluster = with_witness(3);
    assert_eq!(cluster.voters(), ["n1", "n2", "n3"]);
    cluster.set("n1", Some(VoterEligibility::Denied));
    cluster.host("n1").contender.is_leaving = true;
    cluster.run(MINUTE);
    assert_eq!((cluster.voters(), cluster.leader.as_deref()), (vec!["n2"], Some("n2")));
    expect_rest(&mut cluster);
}

#[test]
fn witness_hands_leadership_on_unless_no_other_voter_can_keep_it() {
    let mut cluster = with_witness(3);
    cluster.host("n1").on = false;
    cluster.lead(Some("n3".to_owned()));
    cluster.run(4);
    assert_eq!(cluster.leader.as_deref(), Some("n2"));
    cluster.host("n2").contender.failing = true;
    cluster.run(4);
    assert_eq!(cluster.leader.as_deref(), Some("n3"));
    expect_rest(&mut cluster);
}

#[test]
fn witness_that_has_recovered_the_quorum_hands_over_to_the_first_new_machine() {
    let mut cluster = TestCluster::new(2, 1);
    cluster.host("n1").contender.is_witness = true;
    cluster.run(MINUTE);
    assert_eq!((cluster.voters(), learners(&cluster)), (vec!["n2"], vec![]));
}

#[test]
fn promoted_learner_is_marked_as_a_voter_before_it_reports_that() {
    let mut cache = Cache::new();
    let machine = json!({
        "metadata": {"name": "n2"}, "spec": {"identityKey": "two"}, "status": {"voter": false, "learner": true},
    });
    let key = ObjectKey::new(resources::MACHINES, "", "n2");
    cache.apply(&ObjectEvent::put(key, 1, machine.to_string().as_bytes()));
    let correct = |votes| {
        let member = Member { key: "two".to_owned(), votes, follows: true };
        corrections(&cache, &Members { leader: 1, all: [(2, member)].into(), is_joint: false })
    };
    assert!(correct(false).is_empty());
    let [Step::Patch { patch, .. }] = &correct(true)[..] else { panic!("no correction") };
    assert_eq!(patch["status"], json!({"voter": true, "learner": null}));
}
