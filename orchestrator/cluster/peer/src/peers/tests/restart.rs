//! Sessions to a machine whose node process is restarting.

use super::*;

/// A voter that knows a machine only at a port which refuses connections.
struct StoppedProcess {
    voter: Node,
    machine_key: NodeKey,
    /// Bound, but not listening.
    port: TcpSocket,
}

impl StoppedProcess {
    async fn new(connect: Duration) -> Self {
        let timeouts = PeerTimeouts { connect, ..pace() };
        let voter = started_at(timeouts, "n1", TOKEN, (key(), Echo::default())).await;
        let machine_key = key();
        let address = IpAddr::from([127, 0, 0, 2]);
        let port = TcpSocket::new_v4().expect("a socket");
        port.bind(SocketAddr::new(address, voter.address().port())).expect("a free port");
        voter.peers.set_fallback_addresses([(machine_key.fingerprint(), address)].into());
        Self { voter, machine_key, port }
    }

    /// Gives the voter a former address of the machine, which accepts connections and never answers.
    async fn add_silent_address(&self) -> TcpListener {
        let silent = TcpListener::bind("127.0.0.3:0").await.expect("a free port");
        let address = silent.local_addr().expect("an address");
        self.voter.peers.shared.learn(&[address], Some(self.machine_key.fingerprint()));
        silent
    }

    async fn assert_refused(&self, protocol: Protocol) {
        let opening = self.voter.peers.open(self.machine_key.public(), protocol);
        let opened = tokio::time::timeout(DEADLINE, opening).await.expect("in time");
        let Err(ReachError::Connect { source, .. }) = opened else { panic!("not refused") };
        assert_eq!(source.kind(), io::ErrorKind::ConnectionRefused);
    }
}

#[tokio::test]
async fn a_users_request_reaches_the_restarted_process() {
    assert_reaches_after_restart(StoppedProcess::new(DEADLINE).await).await;
}

#[tokio::test]
async fn a_silent_former_address_does_not_hide_the_restart() {
    let stopped = StoppedProcess::new(Duration::from_secs(3600)).await;
    let _silent = stopped.add_silent_address().await;
    assert_reaches_after_restart(stopped).await;
}

#[tokio::test]
async fn the_error_names_the_failure_at_each_address() {
    let stopped = StoppedProcess::new(pace().connect).await;
    let silent = stopped.add_silent_address().await;
    let opened = stopped.voter.peers.open(stopped.machine_key.public(), Protocol::Streams).await;
    let Err(error) = opened else { panic!("a session was opened") };
    let former = silent.local_addr().expect("an address");
    let current = stopped.port.local_addr().expect("an address");
    let expected = format!("{former} does not answer; {current}: Connection refused");
    assert!(error.to_string().starts_with(&expected), "{error}");
}

async fn assert_reaches_after_restart(stopped: StoppedProcess) {
    let StoppedProcess { voter, machine_key, port } = stopped;
    let restarted = started("n2", TOKEN, machine_key.clone(), Echo::default()).await;
    restarted.echo.nodes.lock().expect("it").push(voter.key.public().to_vec());
    let mut opening = Box::pin(voter.peers.open(machine_key.public(), Protocol::Streams));
    // On loopback, the first poll completes a refused connection attempt in the kernel.
    assert!(futures::FutureExt::now_or_never(&mut opening).is_none());
    let listener = port.listen(8).expect("listening");
    tokio::spawn(async move {
        // A process that exits during the handshake resets one connection, and closes another.
        let (reset, _) = listener.accept().await.expect("a connection");
        reset.readable().await.expect("a ClientHello");
        drop(reset);
        let (mut closed, _) = listener.accept().await.expect("a connection");
        closed.shutdown().await.expect("closed");
        let (mut client, _) = listener.accept().await.expect("a connection");
        let mut server = TcpStream::connect(restarted.address()).await.expect("connected");
        let _ = copy_bidirectional(&mut client, &mut server).await;
    });
    let opened = tokio::time::timeout(DEADLINE, opening).await.expect("in time");
    let mut session = opened.expect("a session");
    frame::send(&mut session.stream, &"word", DEADLINE).await.expect("sent");
    let echoed: String = frame::receive(&mut session.stream, 64, DEADLINE).await.expect("received");
    assert_eq!(echoed, "word");
}

#[tokio::test]
async fn a_users_request_fails_if_the_process_stays_down() {
    StoppedProcess::new(pace().connect).await.assert_refused(Protocol::Streams).await;
}

#[tokio::test]
async fn heartbeats_do_not_wait_for_the_process() {
    StoppedProcess::new(Duration::from_secs(3600)).await.assert_refused(Protocol::Beat).await;
}

/// Returns a voter, and a machine that serves its sessions and has this connect timeout.
async fn connected(connect: Duration) -> (Node, Node) {
    let timeouts = PeerTimeouts { connect, ..pace() };
    let machine = started_at(timeouts, "n2", TOKEN, (key(), Echo::default())).await;
    let voter = node("n1").await;
    voter.peers.try_address(machine.address());
    voter.hears(&machine.key).await;
    machine.echo.nodes.lock().expect("it").push(voter.key.public().to_vec());
    (voter, machine)
}

#[tokio::test]
async fn an_exiting_process_finishes_only_the_users_requests_that_it_has_accepted() {
    let (voter, machine) = connected(Duration::from_secs(3600)).await;
    let open = |protocol| voter.peers.open(machine.key.public(), protocol);
    let _heartbeats = open(Protocol::Beat).await.expect("a session");
    let mut request = open(Protocol::Streams).await.expect("a session");
    let mut finishing = Box::pin(machine.peers.finish_user_requests());
    assert!(futures::FutureExt::now_or_never(&mut finishing).is_none());
    let Err(late) = open(Protocol::Image).await else { panic!("a new session was accepted") };
    assert!(late.is_process_down(), "{late}");
    frame::send(&mut request.stream, &"word", DEADLINE).await.expect("sent");
    let echoed: String = frame::receive(&mut request.stream, 64, DEADLINE).await.expect("received");
    assert_eq!(echoed, "word");
    tokio::time::timeout(DEADLINE / 2, finishing).await.expect("only the request delays the exit");
}

#[tokio::test]
async fn a_request_without_an_end_does_not_prevent_the_exit() {
    let (voter, machine) = connected(Duration::from_secs(3)).await;
    let opening = voter.peers.open(machine.key.public(), Protocol::Streams);
    let _request = opening.await.expect("a session");
    // The machine would end the silent session itself after the whole deadline.
    let finishing = machine.peers.finish_user_requests();
    tokio::time::timeout(DEADLINE / 2, finishing).await.expect("the wait is bounded");
}
