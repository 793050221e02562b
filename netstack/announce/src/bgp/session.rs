//! One connection with a router (RFC 4271, 8): bytes and time in, bytes out.
//!
//! ```text
//!  OpenSent ── its OPEN fits ──► OpenConfirm ── its KEEPALIVE ──► Established: tells what differs from what it has told
//! ```
//!
//! Whatever else comes ends it, and so does silence.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use super::message::{self, Open, PeerMessage};
use super::{Peer, Routes};

/// Why a session is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloseReason {
    /// By a notification with this code and subcode.
    #[error("the router has ended the session: {} (code {}, subcode {})", meaning(*.0), .0[0], .0[1])]
    Told([u8; 2]),
    /// The hold time is over.
    #[error("the router is silent")]
    Silent,
    /// Bytes that are no message, or a message out of turn; the code and subcode for that.
    #[error("the router does not keep to the protocol (code {}, subcode {})", .0[0], .0[1])]
    Malformed([u8; 2]),
    /// It is not the one that was meant.
    #[error("the router's ASN is {0}")]
    OtherSystem(u32),
    /// It lacks a capability.
    #[error("the router takes no {0}")]
    Lacks(&'static str),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    OpenSent,
    OpenConfirm,
    Established { told: Routes },
}

/// See the module. Times are monotonic. After an [`CloseReason`] only [`Session::take_output`] is left to call.
#[derive(Debug)]
pub struct Session {
    peer: Peer,
    next_hop: IpAddr,
    state: State,
    /// `None` if the router wants no keepalives.
    hold: Option<Duration>,
    heard: Duration,
    spoke: Duration,
    /// Less than one message.
    input: Vec<u8>,
    output: Vec<u8>,
}

impl Session {
    /// On a connection that has just been made, and whose end here is `next_hop`.
    #[must_use]
    pub fn new(peer: Peer, next_hop: IpAddr, now: Duration) -> Self {
        let hold = Some(Duration::from_secs(peer.hold_seconds.into()));
        let (state, output) = (State::OpenSent, message::open(&peer));
        Self { peer, next_hop, state, hold, heard: now, spoke: now, input: Vec::new(), output }
    }

    /// Whether routes are told.
    #[must_use]
    pub fn is_established(&self) -> bool {
        matches!(self.state, State::Established { .. })
    }

    /// What is to be sent.
    pub fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }

    /// When [`Session::advance`] has something to do, if nothing comes before.
    #[must_use]
    pub fn next_wake(&self) -> Option<Duration> {
        let silent = self.heard.saturating_add(self.hold?);
        Some(self.next_keepalive().map_or(silent, |due| due.min(silent)))
    }

    /// Takes in bytes of the router.
    ///
    /// # Errors
    /// They end the session.
    pub fn hear(&mut self, bytes: &[u8], now: Duration) -> Result<(), CloseReason> {
        let mut input = std::mem::take(&mut self.input);
        input.extend(bytes);
        let mut rest = input.as_slice();
        while let Some((heard, length)) =
            message::read(rest).map_err(|why| self.end(CloseReason::Malformed(why)))?
        {
            rest = &rest[length..];
            self.heard = now;
            self.take(heard, now).map_err(|ending| self.end(ending))?;
        }
        self.input = rest.to_vec();
        Ok(())
    }

    /// Tells what is new of the routes, and that this end lives.
    ///
    /// # Errors
    /// The router has been silent for too long.
    pub fn advance(&mut self, routes: &Routes, now: Duration) -> Result<(), CloseReason> {
        if self.hold.is_some_and(|hold| now >= self.heard.saturating_add(hold)) {
            return Err(self.end(CloseReason::Silent));
        }
        if self.next_keepalive().is_some_and(|due| now >= due) {
            self.keep_alive(now);
        }
        let State::Established { told } = &mut self.state else { return Ok(()) };
        for (address, _) in told.extract_if(.., |address, _| !routes.contains_key(address)) {
            self.output.extend(message::withdraw(address));
        }
        for (address, path) in routes {
            if address.is_ipv4() == self.next_hop.is_ipv4() && told.get(address) != Some(path) {
                self.output.extend(message::reach(&self.peer, self.next_hop, *address, path));
                told.insert(*address, path.clone());
            }
        }
        Ok(())
    }

    fn take(&mut self, heard: PeerMessage, now: Duration) -> Result<(), CloseReason> {
        match (&self.state, heard) {
            (_, PeerMessage::Notification(why)) => return Err(CloseReason::Told(why)),
            (State::OpenSent, PeerMessage::Open(open)) => {
                self.check(&open)?;
                let seconds = open.hold_seconds.min(self.peer.hold_seconds);
                self.hold = (seconds > 0).then(|| Duration::from_secs(seconds.into()));
                self.state = State::OpenConfirm;
                self.keep_alive(now);
            }
            (State::OpenConfirm, PeerMessage::Keepalive) => {
                self.state = State::Established { told: Routes::new() };
            }
            (State::Established { .. }, PeerMessage::Keepalive | PeerMessage::Other) => {}
            // RFC 6608.
            (State::OpenSent, _) => return Err(CloseReason::Malformed([5, 1])),
            (State::OpenConfirm, _) => return Err(CloseReason::Malformed([5, 2])),
            (State::Established { .. }, PeerMessage::Open(_)) => {
                return Err(CloseReason::Malformed([5, 3]));
            }
        }
        Ok(())
    }

    fn check(&self, open: &Open) -> Result<(), CloseReason> {
        let asn = open.asn.ok_or(CloseReason::Lacks("ASNs of four bytes"))?;
        if asn != self.peer.asn {
            return Err(CloseReason::OtherSystem(asn));
        }
        if matches!(open.hold_seconds, 1 | 2) {
            return Err(CloseReason::Malformed([2, 6]));
        }
        // Who names no family means IPv4.
        let plain = [message::family(Ipv4Addr::UNSPECIFIED.into())];
        let families = if open.families.is_empty() { &plain[..] } else { &open.families };
        match families.contains(&message::family(self.next_hop)) {
            true => Ok(()),
            false => Err(CloseReason::Lacks("routes of the family of its address")),
        }
    }

    fn next_keepalive(&self) -> Option<Duration> {
        self.hold
            .filter(|_| self.state != State::OpenSent)
            .map(|hold| self.spoke.saturating_add(hold.checked_div(3).unwrap_or_default()))
    }

    fn keep_alive(&mut self, now: Duration) {
        self.output.extend(message::keepalive());
        self.spoke = now;
    }

    /// Tells the router why, unless it has said so itself.
    fn end(&mut self, ending: CloseReason) -> CloseReason {
        let why = match ending {
            CloseReason::Told(_) => return ending,
            CloseReason::Silent => [4, 0],
            CloseReason::Malformed(why) => why,
            CloseReason::OtherSystem(_) => [2, 2],
            CloseReason::Lacks(_) => [2, 7],
        };
        self.output.extend(message::notification(why));
        ending
    }
}

fn meaning(why: [u8; 2]) -> &'static str {
    match why {
        [2, 2] => "it expects another localASN",
        [2, 6] => "it wants more holdSeconds",
        [2, _] => "it does not take this node",
        [3, _] => "it does not take a route",
        [4, _] => "this node was silent",
        [6, _] => "it was told to",
        _ => "it has not understood this node",
    }
}

#[cfg(test)]
mod tests;
