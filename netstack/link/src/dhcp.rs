//! I/O-free DHCPv4 client (RFC 2131, options of RFC 2132). [`Client::step`] takes an event and the time, and returns
//! actions. [`message`] encodes the frames.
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
//! Invariants: only an ACK for our transaction from the selected server configures an address; while rebinding, another
//! server may only confirm the current address. The address is removed when the lease expires or its server sends a
//! NAK. Nothing is sent while the link is down. Discovery restarts when it comes up, because the network may have
//! changed, and asks for the same address. The lease stays configured meanwhile, until it expires or another replaces
//! it (RFC 2131, section 3.7).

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
/// The maximum back-off at the start of an exchange. A switch port with spanning tree drops all frames for 30 to 50 s
/// after link-up.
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
    rng_state: u64,
    state: State,
    /// The lease from before a loss of carrier, until the client is bound again.
    retained: Option<RetainedLease>,
}

#[derive(Clone, Debug)]
struct RetainedLease {
    active: ActiveLease,
    /// The number of DHCPDISCOVERs sent when another address was first offered. Such offers count only from the next
    /// one on, so that a faster second server does not change the address.
    contested_at: Option<u32>,
}

#[derive(Clone, Debug)]
enum State {
    Stopped,
    Selecting { exchange: Exchange },
    Requesting { exchange: Exchange, server: Ipv4Addr, address: Ipv4Addr },
    Bound { active: ActiveLease },
    Renewing { active: ActiveLease, exchange: Exchange },
    Rebinding { active: ActiveLease, exchange: Exchange },
}

/// A DHCP transaction and its retransmission state.
#[derive(Clone, Copy, Debug)]
struct Exchange {
    transaction: u32,
    started_at: Duration,
    attempts: u32,
    next_send_at: Duration,
}

/// A lease and when it was granted.
#[derive(Clone, Debug)]
struct ActiveLease {
    lease: Lease,
    granted_at: Duration,
}

impl Client {
    /// A client that waits for its link; `seed` makes transaction numbers and jitter differ between machines.
    pub fn new(seed: u64) -> Self {
        Self { rng_state: seed, state: State::Stopped, retained: None }
    }

    /// The lease that is configured now.
    pub fn lease(&self) -> Option<&Lease> {
        self.active().map(|active| &active.lease)
    }

    fn active(&self) -> Option<&ActiveLease> {
        match &self.state {
            State::Stopped | State::Selecting { .. } | State::Requesting { .. } => {
                self.retained.as_ref().map(|retained| &retained.active)
            }
            State::Bound { active }
            | State::Renewing { active, .. }
            | State::Rebinding { active, .. } => Some(active),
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
            State::Bound { active } => format!(
                "leased from {} for {} s",
                active.lease.server,
                active.lease.valid_for.as_secs()
            ),
            State::Renewing { active, .. } => {
                format!("renewing the lease from {}", active.lease.server)
            }
            State::Rebinding { active, .. } => {
                format!("{} is not responding; rebinding with any DHCP server", active.lease.server)
            }
        }
    }

    /// The time of the next [`Event::Tick`] for [`Client::step`], on the clock of `now`; `None` if nothing is due.
    pub fn next_wake(&self) -> Option<Duration> {
        let expiry = self.active().map(|active| active.granted_at + active.lease.valid_for);
        match &self.state {
            State::Stopped => expiry,
            State::Selecting { exchange } | State::Requesting { exchange, .. } => Some(
                expiry.map_or(exchange.next_send_at, |expiry| expiry.min(exchange.next_send_at)),
            ),
            State::Bound { active } => Some(active.granted_at + active.lease.renew_after),
            State::Renewing { active, exchange } => {
                Some(exchange.next_send_at.min(active.granted_at + active.lease.rebind_after))
            }
            State::Rebinding { active, exchange } => {
                Some(exchange.next_send_at.min(active.granted_at + active.lease.valid_for))
            }
        }
    }

    /// Processes one event at the monotonic time `now`.
    pub fn step(&mut self, now: Duration, event: Event, out: &mut Vec<Action>) {
        match event {
            Event::LinkUp => {
                if matches!(self.state, State::Stopped) {
                    self.start_discovery(now, out);
                }
            }
            Event::LinkDown => {
                let active = self.active().cloned();
                self.retained = active.map(|active| RetainedLease { active, contested_at: None });
                self.state = State::Stopped;
            }
            Event::Received(message) => self.receive(now, *message, out),
            Event::Tick => self.tick(now, out),
        }
    }

    /// Handles a server's reply according to the client's state (RFC 2131, section 4.4), and appends the resulting
    /// actions.
    fn receive(&mut self, now: Duration, message: Incoming, out: &mut Vec<Action>) {
        match (&self.state, message) {
            (State::Selecting { exchange }, Incoming::Offer { transaction, server, address })
                if transaction == exchange.transaction =>
            {
                // Prefer the address held before the link went down: accept another only after a further DHCPDISCOVER.
                if let Some(retained) = &mut self.retained
                    && retained.active.address() != address
                {
                    let first_offered_at = *retained.contested_at.get_or_insert(exchange.attempts);
                    if first_offered_at == exchange.attempts {
                        return;
                    }
                }
                let exchange = Exchange { attempts: 0, next_send_at: now, ..*exchange };
                self.state = State::Requesting { exchange, server, address };
                self.tick(now, out);
            }
            (State::Requesting { exchange, server, .. }, Incoming::Ack { transaction, lease })
                if transaction == exchange.transaction && lease.server == *server =>
            {
                self.bind(now, lease, out);
            }
            (State::Renewing { active, exchange }, Incoming::Ack { transaction, lease })
                if transaction == exchange.transaction && lease.server == active.lease.server =>
            {
                self.bind(now, lease, out);
            }
            (State::Rebinding { active, exchange }, Incoming::Ack { transaction, lease })
                if transaction == exchange.transaction
                    && (lease.server == active.lease.server
                        || lease.address.address == active.lease.address.address) =>
            {
                self.bind(now, lease, out);
            }
            (
                State::Requesting { exchange, server, .. },
                Incoming::Nak { transaction, server: from },
            ) if transaction == exchange.transaction && from == *server => {
                if let Some(retained) = self.retained.take() {
                    out.push(Action::Release(retained.active.lease));
                }
                self.start_discovery(now, out);
            }
            (
                State::Renewing { active, exchange } | State::Rebinding { active, exchange },
                Incoming::Nak { transaction, server },
            ) if transaction == exchange.transaction && server == active.lease.server => {
                out.push(Action::Release(active.lease.clone()));
                self.start_discovery(now, out);
            }
            // Ignore late replies and those for another transaction or state.
            (_, Incoming::Offer { .. } | Incoming::Ack { .. } | Incoming::Nak { .. }) => {}
        }
    }

    /// Runs the timers that are due: retransmission, renewal (T1), rebinding (T2) and lease expiry. `self.retained` is
    /// the lease held before the link went down.
    fn tick(&mut self, now: Duration, out: &mut Vec<Action>) {
        let jitter = self.jitter();
        let expired = self.retained.take_if(|retained| {
            now >= retained.active.granted_at + retained.active.lease.valid_for
        });
        if let Some(retained) = expired {
            out.push(Action::Release(retained.active.lease));
        }
        match &mut self.state {
            State::Stopped => {}
            State::Selecting { exchange } => {
                if exchange.retransmit_if_due(now, jitter) {
                    let address = self.retained.as_ref().map(|retained| retained.active.address());
                    let kind =
                        address.map_or(Kind::Discover, |address| Kind::Rediscover { address });
                    out.push(Action::Send(exchange.message(now, kind)));
                }
            }
            State::Requesting { exchange, server, address } => {
                if now < exchange.next_send_at {
                    return;
                }
                if exchange.attempts >= REQUEST_ATTEMPTS {
                    return self.start_discovery(now, out);
                }
                exchange.retransmit_if_due(now, jitter);
                out.push(Action::Send(
                    exchange.message(now, Kind::Request { server: *server, address: *address }),
                ));
            }
            State::Bound { active } => {
                if now >= active.granted_at + active.lease.renew_after {
                    let active = active.clone();
                    self.state = State::Renewing { active, exchange: self.new_exchange(now) };
                    self.tick(now, out);
                }
            }
            State::Renewing { active, exchange } => {
                if now >= active.granted_at + active.lease.rebind_after {
                    let active = active.clone();
                    self.state = State::Rebinding { active, exchange: self.new_exchange(now) };
                    self.tick(now, out);
                } else if exchange
                    .retransmit_renewal_if_due(now, active.granted_at + active.lease.rebind_after)
                {
                    let server = active.lease.server;
                    out.push(Action::Send(exchange.message(
                        now,
                        Kind::Renew { server: Some(server), ours: active.address() },
                    )));
                }
            }
            State::Rebinding { active, exchange } => {
                if now >= active.granted_at + active.lease.valid_for {
                    out.push(Action::Release(active.lease.clone()));
                    self.start_discovery(now, out);
                } else if exchange
                    .retransmit_renewal_if_due(now, active.granted_at + active.lease.valid_for)
                {
                    out.push(Action::Send(
                        exchange.message(now, Kind::Renew { server: None, ours: active.address() }),
                    ));
                }
            }
        }
    }

    fn start_discovery(&mut self, now: Duration, out: &mut Vec<Action>) {
        self.state = State::Selecting { exchange: self.new_exchange(now) };
        self.tick(now, out);
    }

    fn bind(&mut self, now: Duration, lease: Lease, out: &mut Vec<Action>) {
        let lease = with_valid_timers(lease);
        if let Some(old) = self.lease().filter(|old| old.address != lease.address) {
            out.push(Action::Release(old.clone()));
        }
        out.push(Action::Configure(lease.clone()));
        self.retained = None;
        self.state = State::Bound { active: ActiveLease { lease, granted_at: now } };
    }

    fn new_exchange(&mut self, now: Duration) -> Exchange {
        let [a, b, c, d, ..] = self.next_random().to_le_bytes();
        Exchange {
            transaction: u32::from_le_bytes([a, b, c, d]),
            started_at: now,
            attempts: 0,
            next_send_at: now,
        }
    }

    /// Up to one second of jitter, to desynchronize machines that booted together.
    fn jitter(&mut self) -> Duration {
        Duration::from_millis(self.next_random() % 1000)
    }

    /// SplitMix64; not cryptographically secure.
    fn next_random(&mut self) -> u64 {
        self.rng_state = self.rng_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.rng_state ^ (self.rng_state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

impl Exchange {
    /// Returns whether a retransmission is due and schedules the next: after 1, 2, 4, 4 … and later 64 seconds, with
    /// jitter from the second on.
    fn retransmit_if_due(&mut self, now: Duration, jitter: Duration) -> bool {
        if now < self.next_send_at {
            return false;
        }
        let wait_max =
            if now < self.started_at + EARLY_PERIOD { EARLY_RETRY } else { LONGEST_RETRY };
        let wait = FIRST_RETRY.saturating_mul(1 << self.attempts.min(6)).min(wait_max);
        self.next_send_at = now + if self.attempts == 0 { wait } else { wait + jitter };
        self.attempts += 1;
        true
    }

    /// As [`Exchange::retransmit_if_due`], but after half of the time that is left (RFC 2131 section 4.4.5).
    fn retransmit_renewal_if_due(&mut self, now: Duration, until: Duration) -> bool {
        if now < self.next_send_at {
            return false;
        }
        self.next_send_at = now + (until.saturating_sub(now) / 2).max(RENEW_RETRY);
        self.attempts += 1;
        true
    }

    fn message(&self, now: Duration, kind: Kind) -> Outgoing {
        let seconds =
            u16::try_from(now.saturating_sub(self.started_at).as_secs()).unwrap_or(u16::MAX);
        Outgoing { transaction: self.transaction, seconds, kind }
    }
}

impl ActiveLease {
    fn address(&self) -> Ipv4Addr {
        match self.lease.address.address {
            std::net::IpAddr::V4(address) => address,
            std::net::IpAddr::V6(_) => Ipv4Addr::UNSPECIFIED,
        }
    }
}

/// Ensures T1 < T2 < lease time. Missing or invalid values default to 1/2 and 7/8 of the lease (RFC 2131, section
/// 4.4.5).
fn with_valid_timers(mut lease: Lease) -> Lease {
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
