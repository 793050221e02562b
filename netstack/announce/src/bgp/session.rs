//! I/O-free BGP session state machine (RFC 4271, section 8).
//!
//! ```text
//!  OpenSent ── valid OPEN ──► OpenConfirm ── KEEPALIVE ──► Established: advertises route changes
//! ```
//!
//! An unexpected message or the expiry of the hold timer closes the session.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use super::message::{self, Open, PeerMessage};
use super::{Peer, Routes};

/// The reason why a BGP session closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloseReason {
    /// The router sent a NOTIFICATION with this code and subcode.
    #[error("the router closed the BGP session: {} (code {}, subcode {})", describe_error(*.0), .0[0], .0[1])]
    Notification([u8; 2]),
    #[error("the router did not respond within the hold time")]
    HoldTimerExpired,
    /// A malformed or unexpected message, with the matching error code and subcode.
    #[error("the router violated the BGP protocol (code {}, subcode {})", .0[0], .0[1])]
    Malformed([u8; 2]),
    /// The router's ASN differs from the configured one.
    #[error("the router's ASN is {0}, which differs from the ASN in the BGPPeer")]
    BadPeerAs(u32),
    /// The router lacks a required capability.
    #[error("the router does not support {0}")]
    MissingCapability(&'static str),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    OpenSent,
    OpenConfirm,
    Established { advertised: Routes },
}

/// A BGP session. Times are monotonic. After a [`CloseReason`] is returned, only [`Session::take_output`] may be
/// called.
#[derive(Debug)]
pub struct Session {
    peer: Peer,
    next_hop: IpAddr,
    state: State,
    /// The negotiated hold time; `None` if the router disabled keepalives.
    hold_time: Option<Duration>,
    last_received: Duration,
    last_sent: Duration,
    /// The bytes of an incomplete message.
    input: Vec<u8>,
    output: Vec<u8>,
}

impl Session {
    /// Starts a session on a new connection whose local address is `next_hop`.
    #[must_use]
    pub fn new(peer: Peer, next_hop: IpAddr, now: Duration) -> Self {
        let hold_time = Some(Duration::from_secs(peer.hold_seconds.into()));
        Self {
            peer,
            next_hop,
            state: State::OpenSent,
            hold_time,
            last_received: now,
            last_sent: now,
            input: Vec::new(),
            output: message::open(&peer),
        }
    }

    #[must_use]
    pub fn is_established(&self) -> bool {
        matches!(self.state, State::Established { .. })
    }

    /// Takes the bytes to send to the router.
    pub fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }

    /// The next time at which [`Session::advance`] must be called.
    #[must_use]
    pub fn next_wake(&self) -> Option<Duration> {
        let hold_expiry = self.last_received.saturating_add(self.hold_time?);
        Some(self.next_keepalive().map_or(hold_expiry, |due| due.min(hold_expiry)))
    }

    /// Processes bytes received from the router. An error closes the session.
    pub fn receive(&mut self, bytes: &[u8], now: Duration) -> Result<(), CloseReason> {
        let mut input = std::mem::take(&mut self.input);
        input.extend(bytes);
        let mut rest = input.as_slice();
        while let Some((received, length)) =
            message::read(rest).map_err(|code| self.close_with(CloseReason::Malformed(code)))?
        {
            rest = &rest[length..];
            self.last_received = now;
            self.handle(received, now).map_err(|reason| self.close_with(reason))?;
        }
        self.input = rest.to_vec();
        Ok(())
    }

    /// Queues route changes and any keepalive that is due. Fails if the hold timer has expired.
    pub fn advance(&mut self, routes: &Routes, now: Duration) -> Result<(), CloseReason> {
        if self
            .hold_time
            .is_some_and(|hold_time| now >= self.last_received.saturating_add(hold_time))
        {
            return Err(self.close_with(CloseReason::HoldTimerExpired));
        }
        if self.next_keepalive().is_some_and(|due| now >= due) {
            self.send_keepalive(now);
        }
        let State::Established { advertised } = &mut self.state else { return Ok(()) };
        for (address, _) in advertised.extract_if(.., |address, _| !routes.contains_key(address)) {
            self.output.extend(message::withdraw(address));
        }
        for (address, path) in routes {
            if address.is_ipv4() == self.next_hop.is_ipv4() && advertised.get(address) != Some(path)
            {
                self.output.extend(message::advertise(&self.peer, self.next_hop, *address, path));
                advertised.insert(*address, path.clone());
            }
        }
        Ok(())
    }

    fn handle(&mut self, received: PeerMessage, now: Duration) -> Result<(), CloseReason> {
        match (&self.state, received) {
            (_, PeerMessage::Notification(code)) => return Err(CloseReason::Notification(code)),
            (State::OpenSent, PeerMessage::Open(open)) => {
                self.check_open(&open)?;
                let seconds = open.hold_seconds.min(self.peer.hold_seconds);
                self.hold_time = (seconds > 0).then(|| Duration::from_secs(seconds.into()));
                self.state = State::OpenConfirm;
                self.send_keepalive(now);
            }
            (State::OpenConfirm, PeerMessage::Keepalive) => {
                self.state = State::Established { advertised: Routes::new() };
            }
            (State::Established { .. }, PeerMessage::Keepalive | PeerMessage::Other) => {}
            // Finite State Machine Error, with the subcode of the current state (RFC 6608).
            (State::OpenSent, _) => return Err(CloseReason::Malformed([5, 1])),
            (State::OpenConfirm, _) => return Err(CloseReason::Malformed([5, 2])),
            (State::Established { .. }, PeerMessage::Open(_)) => {
                return Err(CloseReason::Malformed([5, 3]));
            }
        }
        Ok(())
    }

    fn check_open(&self, open: &Open) -> Result<(), CloseReason> {
        let asn = open.asn.ok_or(CloseReason::MissingCapability("4-byte ASNs"))?;
        if asn != self.peer.asn {
            return Err(CloseReason::BadPeerAs(asn));
        }
        if matches!(open.hold_seconds, 1 | 2) {
            // OPEN Message Error, Unacceptable Hold Time (RFC 4271, 6.2).
            return Err(CloseReason::Malformed([2, 6]));
        }
        // A router without the multiprotocol capability supports IPv4 only.
        let ipv4_only = [message::family(Ipv4Addr::UNSPECIFIED.into())];
        let families = if open.families.is_empty() { &ipv4_only[..] } else { &open.families };
        if !families.contains(&message::family(self.next_hop)) {
            return Err(CloseReason::MissingCapability("routes of the session's IP family"));
        }
        Ok(())
    }

    fn next_keepalive(&self) -> Option<Duration> {
        if self.state == State::OpenSent {
            return None;
        }
        let interval = self.hold_time?.checked_div(3).unwrap_or_default();
        Some(self.last_sent.saturating_add(interval))
    }

    fn send_keepalive(&mut self, now: Duration) {
        self.output.extend(message::keepalive());
        self.last_sent = now;
    }

    /// Queues a NOTIFICATION with the reason, unless the router closed the session.
    fn close_with(&mut self, reason: CloseReason) -> CloseReason {
        let code = match reason {
            CloseReason::Notification(_) => return reason,
            CloseReason::HoldTimerExpired => [4, 0],
            CloseReason::Malformed(code) => code,
            CloseReason::BadPeerAs(_) => [2, 2],
            CloseReason::MissingCapability(_) => [2, 7],
        };
        self.output.extend(message::notification(code));
        reason
    }
}

fn describe_error(code: [u8; 2]) -> &'static str {
    match code {
        [2, 2] => "it expects a different localASN",
        [2, 6] => "it requires a larger holdSeconds",
        [2, _] => "it rejected this node's OPEN message",
        [3, _] => "it rejected a route",
        [4, _] => "its hold timer expired",
        [6, _] => "administrative shutdown (Cease)",
        _ => "protocol error",
    }
}

#[cfg(test)]
mod tests;
