//! I/O-free DHCPv4 client (RFC 2131, options of RFC 2132). [`Client::step`] takes an event and the time, and returns actions. [`message`]
//! encodes the frames.
//!
//! ```text
//!            link up                 offer                  ack
//!  Stopped ──────────► Selecting ──────────► Requesting ──────────► Bound ◄─────┐
//!     ▲                   ▲  ▲                  │ nak, silence        │ T1       │ ack
//!     │ link down         │  └──────────────────┘                     ▼          │
//!     │                   │ nak, expiry                            Renewing ─────┤
//!     └── (any)           └────────────────────────────────────────── │ T2       │
//!                                                                  Rebinding ────┘
//! ```
//!
//! Invariants: only an ACK for our transaction from the selected server configures an address; while rebinding, another server may only
//! confirm the current address. The address is removed when the lease expires or its server sends a NAK. Nothing is sent while the link is
//! down. Discovery restarts when it comes up, because the network may have changed, and asks for the same address. The lease stays
//! configured meanwhile, until it expires or another replaces it (RFC 2131, section 3.7).

use std::net::Ipv4Addr;
use std::time::Duration;

use crate::Cidr;
use crate::routes::StaticRoute;

pub mod message;

#[cfg(test)]
mod tests;

use message::{Incoming, Kind, Outgoing};

/// The first retransmission delay. A reply normally takes milliseconds.
const FIRST_RETRY: Duration = Duration::from_secs(1);
/// The maximum back-off (RFC 2131, section 4.1).
const LONGEST_RETRY: Duration = Duration::from_secs(64);
/// The maximum back-off at the start of an exchange. A switch port with spanning tree drops all frames for 30 to 50 s after link-up.
const EARLY_RETRY: Duration = Duration::from_secs(4);
/// The time for which [`EARLY_RETRY`] applies.
const EARLY_PERIOD: Duration = Duration::from_secs(60);
/// The number of unanswered DHCPREQUESTs before discovery restarts.
const REQUEST_ATTEMPTS: u32 = 4;
/// RFC 2131 section 4.4.5: renewals are repeated no more often than this.
const RENEW_RETRY: Duration = Duration::from_secs(60);
/// Shorter leases are extended to this duration, to avoid constant renewals.
const SHORTEST_LEASE: Duration = Duration::from_secs(30);

/// A DHCP lease with its options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Our address with the network's prefix.
    pub address: Cidr,
    /// The classless static routes, or else a default route through the first router (RFC 3442).
    pub routes: Vec<StaticRoute>,
    /// DNS servers, best first.
    pub nameservers: Vec<Ipv4Addr>,
    /// The search domains, separated by spaces.
    pub domain: Option<String>,
    /// A name for this machine.
    pub hostname: Option<String>,
    /// Time servers.
    pub time_servers: Vec<Ipv4Addr>,
    pub mtu: Option<u16>,
    /// The server that granted the lease.
    pub server: Ipv4Addr,
    /// The lease time, measured from the ACK.
    pub valid_for: Duration,
    /// The renewal time (T1).
    pub renew_after: Duration,
    /// The rebinding time (T2).
    pub rebind_after: Duration,
}

/// An input to the DHCP client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The link has a carrier.
    LinkUp,
    /// The link has no carrier any more.
    LinkDown,
    /// A DHCP message arrived.
    Received(Box<Incoming>),
    /// The time from [`Client::next_wake`] was reached. Spurious ticks are allowed.
    Tick,
}

impl Event {
    pub fn received(message: Incoming) -> Self {
        Self::Received(Box::new(message))
    }
}

/// An effect that the DHCP client requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send this message.
    Send(Outgoing),
    /// Configure this lease on the link and announce the address; it may be the one that is configured already.
    Configure(Lease),
    /// Remove the address of this lease.
    Release(Lease),
}

/// The DHCP client of one interface.
#[derive(Clone, Debug)]
pub struct Client {
    random: u64,
    state: State,
    /// The lease from before a loss of carrier, until the client is bound again.
    retained: Option<RetainedLease>,
}

#[derive(Clone, Debug)]
struct RetainedLease {
    held: ActiveLease,
    /// The number of DHCPDISCOVERs sent when another address was first offered. Such offers count only from the next one on, so that a
    /// faster second server does not change the address.
    contested_at: Option<u32>,
}

#[derive(Clone, Debug)]
enum State {
    Stopped,
    Selecting { exchange: Exchange },
    Requesting { exchange: Exchange, server: Ipv4Addr, address: Ipv4Addr },
    Bound { held: ActiveLease },
    Renewing { held: ActiveLease, exchange: Exchange },
    Rebinding { held: ActiveLease, exchange: Exchange },
}

/// A DHCP transaction and its retransmission state.
#[derive(Clone, Copy, Debug)]
struct Exchange {
    transaction: u32,
    began: Duration,
    attempts: u32,
    next: Duration,
}

/// A lease and when it was granted.
#[derive(Clone, Debug)]
struct ActiveLease {
    lease: Lease,
    since: Duration,
}

impl Client {
    /// A client that waits for its link; `seed` makes transaction numbers and jitter differ between machines.
    pub fn new(seed: u64) -> Self {
        Self { random: seed, state: State::Stopped, retained: None }
    }

    /// The lease that is configured now.
    pub fn lease(&self) -> Option<&Lease> {
        self.held().map(|held| &held.lease)
    }

    fn held(&self) -> Option<&ActiveLease> {
        match &self.state {
            State::Stopped | State::Selecting { .. } | State::Requesting { .. } => {
                self.retained.as_ref().map(|retained| &retained.held)
            }
            State::Bound { held }
            | State::Renewing { held, .. }
            | State::Rebinding { held, .. } => Some(held),
        }
    }

    /// Returns whether the client awaits a reply, so that the caller must listen.
    pub fn is_listening(&self) -> bool {
        match self.state {
            State::Stopped | State::Bound { .. } => false,
            State::Selecting { .. }
            | State::Requesting { .. }
            | State::Renewing { .. }
            | State::Rebinding { .. } => true,
        }
    }

    /// A readable description of the client's state.
    pub fn describe(&self) -> String {
        match &self.state {
            State::Stopped => "waiting for the link".to_owned(),
            State::Selecting { exchange } => {
                format!("looking for a DHCP server (asked {} times)", exchange.attempts)
            }
            State::Requesting { server, address, .. } => {
                format!("requesting {address} from {server}")
            }
            State::Bound { held } => format!(
                "leased from {} for {} s",
                held.lease.server,
                held.lease.valid_for.as_secs()
            ),
            State::Renewing { held, .. } => {
                format!("renewing the lease from {}", held.lease.server)
            }
            State::Rebinding { held, .. } => {
                format!("{} is not responding; rebinding with any DHCP server", held.lease.server)
            }
        }
    }

    /// The time of the next [`Event::Tick`] for [`Client::step`], on the clock of `now`; `None` if nothing is due.
    pub fn next_wake(&self) -> Option<Duration> {
        let expiry = self.held().map(|held| held.since + held.lease.valid_for);
        match &self.state {
            State::Stopped => expiry,
            State::Selecting { exchange } | State::Requesting { exchange, .. } => {
                Some(expiry.map_or(exchange.next, |expiry| expiry.min(exchange.next)))
            }
            State::Bound { held } => Some(held.since + held.lease.renew_after),
            State::Renewing { held, exchange } => {
                Some(exchange.next.min(held.since + held.lease.rebind_after))
            }
            State::Rebinding { held, exchange } => {
                Some(exchange.next.min(held.since + held.lease.valid_for))
            }
        }
    }

    /// Processes one event at the monotonic time `now`.
    pub fn step(&mut self, now: Duration, event: Event, out: &mut Vec<Action>) {
        match event {
            Event::LinkUp => {
                if matches!(self.state, State::Stopped) {
                    self.select(now, out);
                }
            }
            Event::LinkDown => {
                let held = self.held().cloned();
                self.retained = held.map(|held| RetainedLease { held, contested_at: None });
                self.state = State::Stopped;
            }
            Event::Received(message) => self.receive(now, *message, out),
            Event::Tick => self.tick(now, out),
        }
    }

    fn receive(&mut self, now: Duration, message: Incoming, out: &mut Vec<Action>) {
        match (&self.state, message) {
            (State::Selecting { exchange }, Incoming::Offer { transaction, server, address })
                if transaction == exchange.transaction =>
            {
                if let Some(retained) = &mut self.retained
                    && retained.held.ours() != address
                    && *retained.contested_at.get_or_insert(exchange.attempts) == exchange.attempts
                {
                    return;
                }
                let exchange = Exchange { attempts: 0, next: now, ..*exchange };
                self.state = State::Requesting { exchange, server, address };
                self.tick(now, out);
            }
            (State::Requesting { exchange, server, .. }, Incoming::Ack { transaction, lease })
                if transaction == exchange.transaction && lease.server == *server =>
            {
                self.bind(now, lease, out);
            }
            (State::Renewing { held, exchange }, Incoming::Ack { transaction, lease })
                if transaction == exchange.transaction && lease.server == held.lease.server =>
            {
                self.bind(now, lease, out);
            }
            (State::Rebinding { held, exchange }, Incoming::Ack { transaction, lease })
                if transaction == exchange.transaction
                    && (lease.server == held.lease.server
                        || lease.address.address == held.lease.address.address) =>
            {
                self.bind(now, lease, out);
            }
            (
                State::Requesting { exchange, server, .. },
                Incoming::Nak { transaction, server: from },
            ) if transaction == exchange.transaction && from == *server => {
                out.extend(self.retained.take().map(|it| Action::Release(it.held.lease)));
                self.select(now, out);
            }
            (
                State::Renewing { held, exchange } | State::Rebinding { held, exchange },
                Incoming::Nak { transaction, server },
            ) if transaction == exchange.transaction && server == held.lease.server => {
                out.push(Action::Release(held.lease.clone()));
                self.select(now, out);
            }
            // Ignore late replies and those for another transaction or state.
            (_, Incoming::Offer { .. } | Incoming::Ack { .. } | Incoming::Nak { .. }) => {}
        }
    }

    fn tick(&mut self, now: Duration, out: &mut Vec<Action>) {
        let jitter = self.jitter();
        let expired = self.retained.take_if(|it| now >= it.held.since + it.held.lease.valid_for);
        out.extend(expired.map(|it| Action::Release(it.held.lease)));
        match &mut self.state {
            State::Stopped => {}
            State::Selecting { exchange } => {
                if exchange.repeat(now, jitter) {
                    let address = self.retained.as_ref().map(|it| it.held.ours());
                    let kind =
                        address.map_or(Kind::Discover, |address| Kind::Rediscover { address });
                    out.push(Action::Send(exchange.message(now, kind)));
                }
            }
            State::Requesting { exchange, server, address } => {
                if now < exchange.next {
                    return;
                }
                if exchange.attempts >= REQUEST_ATTEMPTS {
                    return self.select(now, out);
                }
                exchange.repeat(now, jitter);
                out.push(Action::Send(
                    exchange.message(now, Kind::Request { server: *server, address: *address }),
                ));
            }
            State::Bound { held } => {
                if now >= held.since + held.lease.renew_after {
                    let held = held.clone();
                    self.state = State::Renewing { held, exchange: self.exchange(now) };
                    self.tick(now, out);
                }
            }
            State::Renewing { held, exchange } => {
                if now >= held.since + held.lease.rebind_after {
                    let held = held.clone();
                    self.state = State::Rebinding { held, exchange: self.exchange(now) };
                    self.tick(now, out);
                } else if exchange.repeat_slowly(now, held.since + held.lease.rebind_after) {
                    let server = held.lease.server;
                    out.push(Action::Send(
                        exchange
                            .message(now, Kind::Renew { server: Some(server), ours: held.ours() }),
                    ));
                }
            }
            State::Rebinding { held, exchange } => {
                if now >= held.since + held.lease.valid_for {
                    out.push(Action::Release(held.lease.clone()));
                    self.select(now, out);
                } else if exchange.repeat_slowly(now, held.since + held.lease.valid_for) {
                    out.push(Action::Send(
                        exchange.message(now, Kind::Renew { server: None, ours: held.ours() }),
                    ));
                }
            }
        }
    }

    fn select(&mut self, now: Duration, out: &mut Vec<Action>) {
        self.state = State::Selecting { exchange: self.exchange(now) };
        self.tick(now, out);
    }

    fn bind(&mut self, now: Duration, lease: Lease, out: &mut Vec<Action>) {
        let lease = sane(lease);
        if let Some(old) = self.lease().filter(|old| old.address != lease.address) {
            out.push(Action::Release(old.clone()));
        }
        out.push(Action::Configure(lease.clone()));
        self.retained = None;
        self.state = State::Bound { held: ActiveLease { lease, since: now } };
    }

    fn exchange(&mut self, now: Duration) -> Exchange {
        let [a, b, c, d, ..] = self.next_random().to_le_bytes();
        Exchange {
            transaction: u32::from_le_bytes([a, b, c, d]),
            began: now,
            attempts: 0,
            next: now,
        }
    }

    /// Up to one second of jitter, to desynchronize machines that booted together.
    fn jitter(&mut self) -> Duration {
        Duration::from_millis(self.next_random() % 1000)
    }

    /// SplitMix64; not cryptographically secure.
    fn next_random(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

impl Exchange {
    /// Returns whether a retransmission is due and schedules the next: after 1, 2, 4, 4 … and later 64 seconds, with jitter from the
    /// second on.
    fn repeat(&mut self, now: Duration, jitter: Duration) -> bool {
        if now < self.next {
            return false;
        }
        let longest = if now < self.began + EARLY_PERIOD { EARLY_RETRY } else { LONGEST_RETRY };
        let wait = FIRST_RETRY.saturating_mul(1 << self.attempts.min(6)).min(longest);
        self.next = now + if self.attempts == 0 { wait } else { wait + jitter };
        self.attempts += 1;
        true
    }

    /// As [`Exchange::repeat`], but after half of the time that is left (RFC 2131 section 4.4.5).
    fn repeat_slowly(&mut self, now: Duration, until: Duration) -> bool {
        if now < self.next {
            return false;
        }
        self.next = now + (until.saturating_sub(now) / 2).max(RENEW_RETRY);
        self.attempts += 1;
        true
    }

    fn message(&self, now: Duration, kind: Kind) -> Outgoing {
        let seconds = u16::try_from(now.saturating_sub(self.began).as_secs()).unwrap_or(u16::MAX);
        Outgoing { transaction: self.transaction, seconds, kind }
    }
}

impl ActiveLease {
    fn ours(&self) -> Ipv4Addr {
        match self.lease.address.address {
            std::net::IpAddr::V4(address) => address,
            std::net::IpAddr::V6(_) => Ipv4Addr::UNSPECIFIED,
        }
    }
}

/// Ensures T1 < T2 < lease time. Missing or invalid values default to 1/2 and 7/8 of the lease (RFC 2131, section 4.4.5).
fn sane(mut lease: Lease) -> Lease {
    lease.valid_for = lease.valid_for.max(SHORTEST_LEASE);
    if lease.rebind_after.is_zero() || lease.rebind_after >= lease.valid_for {
        lease.rebind_after = lease.valid_for / 8 * 7;
    }
    if lease.renew_after.is_zero() || lease.renew_after >= lease.rebind_after {
        lease.renew_after =
            (lease.valid_for / 2).min(lease.rebind_after / 2 + lease.rebind_after / 4);
    }
    lease
}
