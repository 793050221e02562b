use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use podium_api::host_traits::SystemClock;
use podium_controllers::machines::node_health::Timings;
use tokio::sync::watch;

use super::*;
use crate::endpoint_draining::DrainProgress;
use crate::heartbeat::{HeartbeatTable, serve};

fn start_voter() -> Arc<HeartbeatTable> {
    let progress = DrainProgress::new("n1", watch::channel(Default::default()).1);
    let table = HeartbeatTable::new(
        "n1",
        Timings::default().scaled(100),
        Arc::new(SystemClock::default()),
        progress,
    );
    table.accept_datagrams(0);
    table
}

#[test]
fn voter_accepts_only_authentic_new_heartbeats() {
    let table = start_voter();
    let receiver = table.datagrams.get().unwrap();
    let [own, other] = ["n2", "n3"].map(|node| receiver.issue(node).unwrap());
    let datagram = Datagram { grant: own.id, sequence: 1, kind: Kind::Ready };
    let packet = datagram.sign(&own.derive_key());
    assert!(receiver.accept(&datagram.sign(&other.derive_key())).is_none());
    assert!(
        receiver
            .accept(&Datagram { kind: Kind::Acknowledgement, ..datagram }.sign(&own.derive_key()))
            .is_none()
    );
    for index in 0..PACKET_BYTES {
        let mut damaged = packet;
        damaged[index] ^= 1;
        assert!(receiver.accept(&damaged).or(receiver.accept(&packet[..index])).is_none());
    }
    assert_eq!(receiver.accept(&packet).unwrap().0.from, "n2");
    assert!(receiver.accept(&packet).is_none(), "a replay");
}

#[tokio::test]
async fn datagrams_carry_most_heartbeats_until_their_session_closes() {
    let table = start_voter();
    let (timings, mut received) = (table.timings(), table.subscribe());
    let (worker_end, voter_end) = tokio::io::duplex(4096);
    let voter = table.clone();
    let session = tokio::spawn(async move { serve(voter_end, "n2", false, &voter).await });
    let mut sender = DatagramSender::negotiate(Box::new(worker_end), Ipv4Addr::LOCALHOST, timings)
        .await
        .unwrap();
    for is_ready in [true, false] {
        assert!(sender.send(is_ready).await);
        assert_eq!(received.next().await.unwrap().ready, is_ready);
    }
    tokio::time::pause();
    tokio::time::advance(timings.unconfirmed_timeout).await;
    tokio::time::resume();
    assert_eq!([sender.send(true).await, sender.send(true).await], [false, true]);

    session.abort();
    session.await.unwrap_err();
    assert!(tokio::time::timeout(Duration::from_millis(200), sender.send(true)).await.is_err());
    tokio::time::pause();
    assert!(!sender.send(true).await);
}

#[test]
fn peer_datagram_format_matches_its_fixtures() {
    let key = Grant { id: 1, secret: [7; 32], port: PORT }.derive_key();
    let packets = [Kind::NotReady, Kind::Ready, Kind::Acknowledgement]
        .map(|kind| Datagram { grant: 1, sequence: 2, kind }.sign(&key));
    podium_formats::Format::new("peer-datagram", 1)
        .postcard::<Grant>("grant")
        .bytes("packets", packets.concat())
        .check();
}
