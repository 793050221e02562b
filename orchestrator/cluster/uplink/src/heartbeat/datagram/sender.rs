//! The worker's end of UDP heartbeats.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use podium_controllers::machines::node_health::Timings;
use podium_peer::frame::{self, FrameError};
use ring::hmac;
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout};

use super::{Datagram, Grant, Kind, PACKET_BYTES};
use crate::heartbeat::{FRAME_BYTES, HeartbeatMessage};
use crate::transport::Session;

pub struct DatagramSender {
    /// Keeps the grant valid.
    _session: Box<dyn Session>,
    socket: UdpSocket,
    voter: SocketAddr,
    key: hmac::Key,
    last: Datagram,
    timings: Timings,
    /// When a heartbeat was last left to the connection.
    connection_used: Instant,
    failed: Option<Instant>,
}

impl DatagramSender {
    /// Requests a grant in a new heartbeat session. A voter before 0.3.0 closes the session.
    pub async fn negotiate(
        mut session: Box<dyn Session>,
        voter: Ipv4Addr,
        timings: Timings,
    ) -> Result<Self, FrameError> {
        frame::send(&mut session, &HeartbeatMessage::RequestDatagrams, timings.unconfirmed_timeout)
            .await?;
        let grant: Grant =
            frame::receive(&mut session, FRAME_BYTES, timings.unconfirmed_timeout).await?;
        Ok(Self {
            _session: session,
            socket: UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?,
            voter: (voter, grant.port).into(),
            key: grant.derive_key(),
            last: Datagram { grant: grant.id, sequence: 0, kind: Kind::NotReady },
            timings,
            connection_used: Instant::now(),
            failed: None,
        })
    }

    /// Sends a heartbeat and returns whether it was acknowledged. If not, the caller must send it on the connection.
    ///
    /// A node with a broken connection must not appear healthy, so some heartbeats are always left to it.
    pub async fn send(&mut self, is_ready: bool) -> bool {
        let is_connection_due = self.connection_used.elapsed()
            >= self.timings.unconfirmed_timeout.saturating_sub(self.timings.heartbeat_timeout);
        let is_backing_off =
            self.failed.is_some_and(|time| time.elapsed() < self.timings.heartbeat_timeout);
        if !is_connection_due && !is_backing_off {
            if matches!(
                timeout(self.timings.heartbeat_interval, self.exchange(is_ready)).await,
                Ok(Ok(()))
            ) {
                return true;
            }
            self.failed = Some(Instant::now());
        }
        self.connection_used = Instant::now();
        false
    }

    async fn exchange(&mut self, is_ready: bool) -> io::Result<()> {
        self.last.sequence = self.last.sequence.saturating_add(1);
        self.last.kind = if is_ready { Kind::Ready } else { Kind::NotReady };
        self.socket.send_to(&self.last.sign(&self.key), self.voter).await?;
        let expected = Datagram { kind: Kind::Acknowledgement, ..self.last };
        let mut packet = [0; PACKET_BYTES];
        loop {
            let (length, _) = self.socket.recv_from(&mut packet).await?;
            if Datagram::verify(&packet[..length], &self.key) == Some(expected) {
                return Ok(());
            }
        }
    }
}
