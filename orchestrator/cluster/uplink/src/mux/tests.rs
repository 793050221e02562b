use std::sync::{Arc, Mutex};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex, split};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::streams::{STREAMS_MAX, WINDOW_BYTES};
use super::*;
use crate::transport::{Connect, ConnectResult, MuxTransport, VoterTransport as _};

const LIMIT: Duration = Duration::from_secs(30);

/// A voter that echoes call streams and never reads heartbeat streams.
fn echo(session: DuplexStream) -> JoinHandle<io::Result<()>> {
    tokio::spawn(drive_streams(session, echo_stream))
}

async fn echo_stream(purpose: SessionKind, stream: MuxStream) {
    let (mut incoming, mut outgoing) = split(stream);
    match purpose {
        SessionKind::Calls => drop(tokio::io::copy(&mut incoming, &mut outgoing).await),
        SessionKind::Beats => std::future::pending().await,
    }
}

async fn repeats(stream: &mut Box<dyn Session>, sent: &[u8]) {
    let (mut incoming, mut outgoing) = split(stream);
    let mut received = vec![0; sent.len()];
    let both =
        async { tokio::try_join!(outgoing.write_all(sent), incoming.read_exact(&mut received)) };
    timeout(LIMIT, both).await.expect("in time").expect("repeated");
    assert!(received == sent);
}

#[tokio::test]
async fn unread_stream_does_not_block_others() {
    let (here, there) = duplex(1000);
    let (mux, voter) = (MuxConnection::start(here), echo(there));
    let mut stuck = mux.open(SessionKind::Beats).expect("a stream");
    stuck.write_all(&vec![0; WINDOW_BYTES]).await.expect("a window is allowed");
    let much: Vec<u8> = (0..5 * WINDOW_BYTES).map(|at| (at % 251) as u8).collect();
    let [mut one, mut two] = [(); 2].map(|()| mux.open(SessionKind::Calls).expect("a stream"));
    tokio::join!(repeats(&mut one, &much), repeats(&mut two, &much[7..]));
    assert!(stuck.write_all(&[0]).now_or_never().is_none());
    voter.abort();
    assert_eq!(timeout(LIMIT, one.read(&mut [0])).await.expect("in time").expect("the end"), 0);
    assert!(mux.is_closed() && stuck.write_all(&[0]).await.is_err());
}

#[tokio::test]
async fn closed_streams_free_capacity_at_both_ends() {
    let (here, there) = duplex(1000);
    let (mux, _voter) = (MuxConnection::start(here), echo(there));
    for _ in 0..2 * STREAMS_MAX {
        repeats(&mut mux.open(SessionKind::Calls).expect("a stream"), b"word").await;
    }
    let all: Vec<_> = std::iter::from_fn(|| mux.open(SessionKind::Calls).ok()).collect();
    assert_eq!(all.len(), STREAMS_MAX);
    assert!(mux.open(SessionKind::Beats).is_ok(), "calls leave room for beats");
}

#[tokio::test]
async fn multiplexing_wire_format_is_stable() {
    let (here, mut there) = duplex(1000);
    let mux = MuxConnection::start(here);
    let mut stream = mux.open(SessionKind::Beats).expect("a stream");
    stream.write_all(b"ab").await.expect("written");
    // An unknown frame kind from a later version, then a response.
    there.write_all(b"\x09\x01\0\0\0\x01\0x\x02\x01\0\0\0\x01\0y").await.expect("written");
    assert_eq!(stream.read_u8().await.expect("an answer"), b'y');
    drop(stream);
    let mut sent = [0; 23];
    there.read_exact(&mut sent).await.expect("read");
    assert_eq!(&sent, b"\x01\x01\0\0\0\0\0\x02\x01\0\0\0\x02\0ab\x04\x01\0\0\0\0\0");
}

#[tokio::test]
async fn flow_control_violation_closes_connection() {
    let (mut here, there) = duplex(1000);
    let voter = echo(there);
    let frame = [b"\x02\x01\0\0\0\xff\xff".as_slice(), &[0; 0xffff]].concat();
    let sent = [b"\x01\x01\0\0\0\0\0".as_slice(), &frame, &frame, &frame].concat();
    assert!(timeout(LIMIT, here.write_all(&sent)).await.expect("in time").is_err());
    let error = voter.await.expect("no panic").expect_err("it has ended");
    assert!(error.to_string().contains("exceeded the flow-control window"), "{error}");
}

/// A connector that hands the other end of each connection to the test.
struct FakeConnector {
    supports_mux: bool,
    ends: Mutex<Vec<(Protocol, DuplexStream)>>,
}

impl Connect for FakeConnector {
    fn connect<'a>(&'a self, _: &'a [u8], mut protocol: Protocol) -> BoxFuture<'a, ConnectResult> {
        if protocol == Protocol::Mux && !self.supports_mux {
            protocol = Protocol::Node;
        }
        let (here, there) = duplex(1000);
        self.ends.lock().expect("it").push((protocol, there));
        Box::pin(async move { Ok((protocol, Box::new(here) as Box<dyn Session>)) })
    }
}

fn build_transport(supports_mux: bool, silence: Duration) -> (Arc<FakeConnector>, MuxTransport) {
    let connector = Arc::new(FakeConnector { supports_mux, ends: Mutex::default() });
    (Arc::clone(&connector), MuxTransport::new(connector, silence))
}

#[tokio::test]
async fn sessions_share_a_connection_unless_voter_is_older() {
    let (mux, node, beat) = (Protocol::Mux, Protocol::Node, Protocol::Beat);
    for (supports_mux, expected) in [(true, vec![mux]), (false, vec![node, node, beat])] {
        let (connector, transport) = build_transport(supports_mux, LIMIT);
        for purpose in [SessionKind::Calls, SessionKind::Beats] {
            transport.open(&[1], purpose).await.expect("a session");
        }
        let made: Vec<_> = connector.ends.lock().expect("it").iter().map(|end| end.0).collect();
        assert_eq!(made, expected);
    }
}

#[tokio::test]
async fn unresponsive_connection_is_replaced() {
    let (connector, transport) = build_transport(true, Duration::from_nanos(1));
    let mut first = transport.open(&[1], SessionKind::Beats).await.expect("a session");
    transport.open(&[1], SessionKind::Calls).await.expect("a session");
    assert_eq!(connector.ends.lock().expect("it").len(), 1, "it owes nothing yet");
    first.write_all(b"beat").await.expect("written");
    transport.open(&[1], SessionKind::Beats).await.expect("a session");
    assert_eq!(connector.ends.lock().expect("it").len(), 2);
    assert_eq!(timeout(LIMIT, first.read(&mut [0])).await.expect("in time").expect("the end"), 0);
}

#[tokio::test]
async fn message_and_its_response_take_one_poll_of_the_voter() {
    let ((here, there), polls) = (duplex(1000), Arc::new(Mutex::new(0)));
    let (mut voter, counted) = (Box::pin(drive_streams(there, echo_stream)), Arc::clone(&polls));
    tokio::spawn(poll_fn(move |context| {
        *counted.lock().expect("the count") += 1;
        voter.as_mut().poll(context)
    }));
    let connection = MuxConnection::start(here);
    let _idle = connection.open(SessionKind::Beats).expect("a stream");
    let mut stream = connection.open(SessionKind::Calls).expect("a stream");
    for _ in 0..100 {
        repeats(&mut stream, b"ping").await;
    }
    // Opening the streams takes a few more.
    assert!(*polls.lock().expect("the count") <= 105, "{polls:?}");
}
