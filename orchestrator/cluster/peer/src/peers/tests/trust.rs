//! Tests of the access granted by each token and key.

use super::*;
use crate::discover::handle_foreign;
use crate::operator;

#[tokio::test]
async fn join_token_is_used_instead_of_config_token() {
    let (voter, new) = (node("n1").await, node("invited-secret").await);
    new.peers.try_address(voter.address());
    new.hears(&voter.key).await;
    let me = new.peers.shared.hello().hello.machine;
    new.peers.join(voter.key.fingerprint(), me).await.expect("a place");
    let ticket = JoinCredential::Token(JoinToken::new(b"secret").public().to_vec());
    assert_eq!(*voter.echo.tickets.lock().expect("it"), [ticket]);
}

#[tokio::test]
async fn worker_config_cannot_be_an_initial_member() {
    let voter = node("n1.right").await;
    for (name, is_founder) in [("n2.right", true), ("n3", false), ("n4.wrong", false)] {
        let other = node(name).await;
        other.peers.try_address(voter.address());
        voter.hears(&other.key).await;
        other.hears(&voter.key).await;
        let expect = voter.peers.heard().borrow()[&other.key.fingerprint()].hello.expect;
        assert_eq!(expect > 0, is_founder, "{name}");
        let set = MemberSet { cluster: ClusterId(1), machines: BTreeMap::new() };
        let proposed = other.peers.propose(voter.key.fingerprint(), set).await;
        assert_eq!(proposed.is_ok(), is_founder, "{name}");
    }
    for (token, is_heard) in [(None, false), (Some(b"right".as_slice()), true)] {
        let told = operator::form(&TOKEN, token, &[voter.address()], pace()).await;
        assert_eq!(told.is_ok(), is_heard, "{told:?}");
    }
}

#[tokio::test]
async fn members_reconnect_by_key_after_token_and_address_change() {
    let (one, two) = (node("n1").await, started("n2", [8; 16], key(), Echo::default()).await);
    one.echo.nodes.lock().expect("it").push(two.key.public().to_vec());
    two.echo.nodes.lock().expect("it").push(one.key.public().to_vec());
    handle_foreign(&two.peers.shared, one.key.fingerprint(), one.address());
    one.hears(&two.key).await;
    two.hears(&one.key).await;

    let thief = started("thief", [8; 16], key(), Echo::default()).await;
    thief.echo.nodes.lock().expect("it").push(one.key.public().to_vec());
    thief.peers.try_address(one.address());
    let is_refused = || one.peers.last_error().is_some_and(|it| it.ends_with("another token"));
    until("the thief is refused", is_refused).await;
    assert!(thief.peers.heard().borrow().is_empty());
}

#[tokio::test]
async fn address_check_requires_matching_key() {
    // Peers are assumed to use the same port, so the machine probes itself.
    let one = node("n1").await;
    assert!(one.peers.is_at(one.key.public(), IpAddr::from([127, 0, 0, 1])).await);
    assert!(!one.peers.is_at(key().public(), IpAddr::from([127, 0, 0, 1])).await);
    assert!(!one.peers.is_at(one.key.public(), IpAddr::from([127, 0, 0, 2])).await);
}
