//! Sessions that reach a restarted node process before its services have started.

use std::sync::Mutex;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use podium_membership::bootstrap::NodeSessions;
use podium_peer::{Services as _, Session};

use super::*;

/// Records the protocol of each session that it is given.
#[derive(Default)]
struct ServedProtocols(Mutex<Vec<Protocol>>);

impl NodeSessions for ServedProtocols {
    fn knows(&self, _: &[u8]) -> bool {
        true
    }

    fn serve(&self, protocol: Protocol, _: Session) -> BoxFuture<'_, ()> {
        self.0.lock().expect("the list").push(protocol);
        Box::pin(async {})
    }
}

#[test]
fn only_a_users_request_waits_for_the_services() {
    let mut rack = TestCluster::new(2, 9);
    rack.on(&[0, 1], &all_good());
    rack.off(1);
    let (options, discovery) = rack.settings(1, &all_good());
    let other = rack.node(0).cluster.identity.key.public();
    let scenario = async {
        let opened = OpenedMachine::open(options).await.expect("opened");
        let restarted = opened.form_or_join(discovery).await.expect("met");
        let any_session = async || loop {
            match restarted.peers.open(other, Protocol::Streams).await {
                Ok(session) => break session,
                Err(_) => tokio::task::yield_now().await,
            }
        };
        let bootstrap = &restarted.bootstrap;
        let heartbeats = bootstrap.session(Protocol::Beat, any_session().await);
        assert!(heartbeats.now_or_never().is_some(), "the sender must fail over at once");
        let mut request = bootstrap.session(Protocol::Streams, any_session().await);
        assert!((&mut request).now_or_never().is_none(), "the request was dropped");
        let served = Arc::new(ServedProtocols::default());
        assert!(bootstrap.sessions.set(served.clone()).is_ok());
        request.await;
        assert_eq!(*served.0.lock().expect("the list"), [Protocol::Streams]);
    };
    runtime().block_on(async { tokio::time::timeout(DEADLINE, scenario).await }).expect("in time");
}
