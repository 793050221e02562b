//! Tests of large-cluster mode.

use super::*;
use crate::Dialer;

fn large_cluster(voter: &Node, worker: &Node) -> Option<LargeCluster> {
    let mut large_cluster = LargeCluster::default();
    large_cluster.add(voter.key.public(), &[], true);
    large_cluster.add(worker.key.public(), &[IpAddr::from([127, 9, 9, 9])], false);
    Some(large_cluster)
}

#[tokio::test]
async fn worker_in_large_cluster_skips_discovery_but_reaches_voter() {
    let (voter, worker) = (node("n1").await, node("n2").await);
    worker.peers.try_address(voter.address());
    voter.hears(&worker.key).await;
    let meet = |one: &Node, other: &Node| one.peers.shared.sessions.has(&other.key.fingerprint());
    for node in [&voter, &worker] {
        node.peers.set_crowd(large_cluster(&voter, &worker));
    }
    until("they have parted", || !meet(&voter, &worker) && !meet(&worker, &voter)).await;
    assert!(voter.peers.known().is_empty() && worker.peers.known().len() == 1);
    assert!(voter.peers.shared.expects(IpAddr::from([127, 9, 9, 9])));
    let session = worker.peers.open(voter.key.public(), Protocol::Mux).await.expect("TLS");
    assert_eq!(session.protocol(), Protocol::Mux);
    worker.peers.set_crowd(None);
    until("it greets again", || meet(&worker, &voter)).await;
}

#[tokio::test]
async fn dial_only_client_verifies_server_key() {
    let (voter, own) = (node("n1").await, key());
    let caller = Dialer::new(&own, IpAddr::from([127, 1, 0, 1]), pace()).expect("TLS");
    caller.open(voter.address(), voter.key.public(), Protocol::Mux).await.expect("it is the one");
    caller.open(voter.address(), own.public(), Protocol::Mux).await.expect_err("it is another");
}
