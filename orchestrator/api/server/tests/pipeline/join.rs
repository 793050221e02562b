//! Tests of join tokens, machine approval and machine removal.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_api::pipeline::join::{FOUNDING_LIFE, JoinAttempt, JoinError};
use podium_api::revocations::check_expulsions_complete;
use podium_store::{Member, MemberId, StoreHandle as _};
use podium_types::kinds::podium::join_token::{FOUNDING, LABEL};
use podium_types::kinds::podium::machine::PROVEN_ADDRESSES;

use super::*;

/// Builds a join request with key `[key]`. The token's public key is the `token` byte repeated 32 times; 0 selects the config's token.
fn join_request(name: &str, key: u8, token: u8) -> JoinAttempt {
    JoinAttempt {
        name: name.to_owned(),
        key: vec![key],
        fingerprint: format!("f{key}"),
        address: [10, 0, 0, key].into(),
        token: (token > 0).then(|| vec![token; 32]),
        may_vote: true,
    }
}

async fn token(world: &Fixture, number: u8, mut spec: Value) -> ObjectKey {
    let name = format!("t{number}");
    spec["publicKey"] = STANDARD.encode([number; 32]).into();
    let token = json!({"metadata": {"name": name}, "spec": spec});
    world.create(resources::JOIN_TOKENS, token).await.expect("a token");
    ObjectKey::new(resources::JOIN_TOKENS, "", name)
}

fn machine(name: &str) -> ObjectKey {
    ObjectKey::new(resources::MACHINES, "", name)
}

fn founding() -> ObjectKey {
    ObjectKey::new(resources::JOIN_TOKENS, "", FOUNDING)
}

async fn admitted(world: &Fixture, application: JoinAttempt) -> Value {
    world.pipeline.admit_machine(&application).await.expect("a place");
    world.get(&machine(&application.name)).await.expect("its Machine")
}

async fn refused(world: &Fixture, application: JoinAttempt, words: &str) {
    let said = world.pipeline.admit_machine(&application).await.expect_err(words).to_string();
    assert!(said.contains(words), "{said}");
}

#[test]
fn token_enforces_its_use_limit_and_grants_its_role() {
    block_on(async {
        let world = Fixture::new().await;
        let key = token(&world, 1, json!({"uses": 2})).await;
        let all: Vec<_> = (1..=9).map(|key| join_request(&format!("n{key}"), key, 1)).collect();
        let answers = join_all(all.iter().map(|it| world.pipeline.admit_machine(it))).await;
        let lucky: Vec<_> = all.iter().zip(&answers).filter(|(_, it)| it.is_ok()).collect();
        assert_eq!(lucky.len(), 2);
        assert!(answers.iter().all(|it| matches!(it, Ok(()) | Err(JoinError::Closed { .. }))));
        let again = admitted(&world, lucky[0].0.clone()).await;
        assert_eq!(world.get(&key).await.expect("the token")["status"]["used"], 2);
        assert_eq!(
            (object::label(&again, LABEL), &again["spec"]["voting"]),
            (Some("t1"), &Value::Null)
        );
        refused(&world, join_request("n10", 10, 1), "the token t1 is used up").await;
        refused(&world, join_request("n10", 10, 2), "no such token").await;

        let key = token(&world, 2, json!({"right": "Voter", "uses": 1})).await;
        refused(&world, join_request(&lucky[0].0.name, 10, 2), "belongs to another machine").await;
        refused(&world, join_request("No Name", 10, 2), "is invalid").await;
        assert_eq!(admitted(&world, join_request("n10", 10, 2)).await["spec"]["voting"], "Allowed");
        world.merge(&key, "", json!({"status": {"used": 0}})).await.expect("it changes nothing");
        refused(&world, join_request("n11", 11, 2), "used up").await;
    });
}

#[test]
fn expired_token_is_rejected() {
    block_on(async {
        let world = Fixture::new().await;
        let worker = JoinAttempt { may_vote: false, ..join_request("n1", 1, 0) };
        assert!(admitted(&world, worker.clone()).await["spec"]["voting"].is_null());
        world.clock.advance(FOUNDING_LIFE.unsigned_abs().as_secs() - 60);
        assert_eq!(admitted(&world, join_request("n2", 2, 0)).await["spec"]["voting"], "Allowed");
        world.clock.advance(60);
        refused(&world, join_request("n3", 3, 0), "the token founding has expired").await;
        admitted(&world, worker).await;
        world.delete(&founding(), &DeleteOptions::default()).await.expect("deleted");
        refused(&world, join_request("n3", 3, 0), "no such token").await;
        let key = token(&world, 1, json!({})).await;
        world.merge(&key, "", json!({"spec": {"revoked": "lost"}})).await.expect("revoked");
        refused(&world, join_request("n3", 3, 1), "the token t1 was revoked: lost").await;
    });
}

#[test]
fn removed_machine_cannot_rejoin_with_old_or_new_key() {
    for is_expelled in [false, true] {
        block_on(async {
            let world = Fixture::new().await;
            for number in [1, 2] {
                token(&world, number, json!({})).await;
            }
            admitted(&world, join_request("stolen", 1, 1)).await;
            admitted(&world, join_request("honest", 2, 1)).await;
            let (stolen, word) = (machine("stolen"), json!({"spec": {"voting": "Expelled"}}));
            if is_expelled {
                world.merge(&stolen, "", word).await.expect("expelled");
            } else {
                world.delete(&stolen, &DeleteOptions::default()).await.expect("deleted");
            }
            for name in ["stolen", "other"] {
                refused(&world, join_request(name, 1, 2), "was removed from the cluster").await;
            }
            for token in [0, 1] {
                refused(&world, join_request("other", 3, token), "is on the disk of stolen").await;
            }
            admitted(&world, join_request("honest", 2, 1)).await;
            admitted(&world, join_request("new", 4, 2)).await;
            let reopened = world.merge(&founding(), "", json!({"spec": {"revoked": null}})).await;
            assert_eq!(reopened.is_err(), is_expelled);
            if !is_expelled {
                admitted(&world, join_request("replacement", 5, 0)).await;
            }
        });
    }
}

#[test]
fn deletion_and_key_rotation_wait_until_an_expelled_machine_has_left_the_store() {
    block_on(async {
        let (world, leader) = crate::round_trips::with_leader().await;
        token(&world, 1, json!({})).await;
        admitted(&world, join_request("stolen", 7, 1)).await;
        let learner = Member { id: MemberId(2), public_key: vec![7] };
        leader.membership.lock().unwrap().members.insert(learner.id, learner);
        let check_rotation = || check_expulsions_complete(&*leader, &leader.local());
        check_rotation().expect("no machine is expelled");

        let (stolen, options) = (machine("stolen"), DeleteOptions::default());
        world.merge(&stolen, "", json!({"spec": {"voting": "Expelled"}})).await.expect("expelled");
        let refusal = world.delete(&stolen, &options).await.expect_err("it is a member");
        assert!(refusal.message.contains("`podium machine expel NAME`"), "{refusal:?}");
        let refusal = check_rotation().expect_err("it would receive the key");
        assert!(refusal.message.contains("`podium machine expel stolen`"), "{refusal:?}");

        leader.membership.lock().unwrap().members.clear();
        check_rotation().expect("it has left");
        world.delete(&stolen, &options).await.expect("it has left");
    });
}

#[test]
fn approval_is_per_key_and_pending_joins_do_not_use_the_token() {
    block_on(async {
        let world = Fixture::new().await;
        token(&world, 1, json!({"approval": true, "uses": 1, "right": "Voter"})).await;
        for (name, key) in [("n1", 1), ("n1", 1), ("n2", 2)] {
            let words = format!("podium machine approve {name} --fingerprint f{key}");
            refused(&world, join_request(name, key, 1), &words).await;
        }
        world.delete(&machine("n2"), &DeleteOptions::default()).await.expect("turned down");
        let yes = json!({"spec": {"newcomer": {"approved": true}}});
        world.merge(&machine("n1"), "", yes).await.expect("approved");
        refused(&world, join_request("n1", 3, 1), "belongs to another machine").await;
        assert_eq!(admitted(&world, join_request("n1", 1, 1)).await["spec"]["voting"], "Allowed");
        refused(&world, join_request("n2", 2, 1), "used up").await;
    });
}

#[test]
fn node_cannot_change_its_token_label_or_proven_addresses() {
    block_on(async {
        let world = Fixture::new().await;
        let own = admitted(&world, join_request("n1", 1, 0)).await;
        assert_eq!(object::annotation(&own, PROVEN_ADDRESSES), Some("10.0.0.1"));
        let (key, user) = (machine("n1"), User::node("n1", None));
        let target = world.pipeline.target(&key).expect("served");
        for (metadata, words) in [
            (json!({"finalizers": ["a.b/c"]}), "finalizers"),
            (json!({"labels": {LABEL: null}}), "its join token label"),
            (json!({"annotations": {PROVEN_ADDRESSES: null}}), "its proven addresses"),
            (json!({"annotations": {PROVEN_ADDRESSES: "8.8.8.8"}}), "its proven addresses"),
        ] {
            let mut changed = own.clone();
            json_patch::merge(&mut changed["metadata"], &metadata);
            let options = WriteOptions::default();
            let written = world.pipeline.update(&user, &target, changed.into(), &options).await;
            let said = error_of(written).2;
            assert!(said.contains(words), "{said}");
        }
    });
}

#[test]
fn machine_cannot_hide_that_it_was_eligible_to_vote() {
    block_on(async {
        let world = Fixture::new().await;
        admitted(&world, join_request("n1", 1, 0)).await;
        for patch in [json!({"spec": {"voting": null}}), json!({"metadata": {"annotations": null}})]
        {
            world.merge(&machine("n1"), "", patch).await.unwrap();
            assert!(
                object::annotation(
                    &world.get(&machine("n1")).await.unwrap(),
                    "podium.dev/was-eligible"
                )
                .is_some()
            );
        }
    });
}
