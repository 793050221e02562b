//! Accounting of the API server's open connections and request memory. Each class of client (such as unauthenticated clients, users, nodes
//! and administrators) has its own connection slots and memory budget.
//!
//! ```text
//!  connection ──► arrive ── TLS, certificate ──► identify ──► Client ──► take, for each request
//!                   │                               │            ▲
//!                   └─ may be evicted               │            └── bearer token
//!                                                   └─ if authenticated, moves to a slot of its class
//! ```

use std::convert::Infallible;
use std::net::IpAddr;

use podium_limits::{ConnectionSlot, Quota, QuotaPermit, UnauthenticatedPool, source};
use tokio::sync::oneshot;

use crate::authentication::person::PEOPLE;
use crate::authentication::{MASTERS, User, dashboard_session};

use super::limits::{ClientLimits, Limits, REQUEST_BYTES};

/// A request's memory reservation.
pub(in crate::http) type MemoryPermit = QuotaPermit<String>;
type Closer = oneshot::Sender<Infallible>;

pub(in crate::http) struct Clients {
    pub(in crate::http) limits: Limits,
    /// Memory pool for idle watches.
    pub(in crate::http) watches: Quota<String>,
    strangers: UnauthenticatedPool<Closer>,
    unauthenticated_memory: Quota<String>,
    users: Class,
    people: Class,
    nodes: Class,
    administrators: Class,
}

struct Class {
    allowance: ClientLimits,
    connections: Quota<String>,
    memory: Quota<String>,
}

/// An unauthenticated connection.
pub(super) struct PendingConnection {
    pub(super) address: IpAddr,
    place: ConnectionSlot<Closer>,
    displaced: oneshot::Receiver<Infallible>,
}

/// The client of a connection.
pub(super) struct Client {
    pub(super) user: User,
    pub(super) allowance: ClientLimits,
    memory: Quota<String>,
    /// The key for memory accounting.
    name: String,
}

/// The connection slot, held for the lifetime of the socket.
#[expect(dead_code, reason = "held, not read")]
pub(super) enum ConnectionPermit {
    Stranger(ConnectionSlot<Closer>),
    Known(QuotaPermit<String>),
}

/// Signals that an unauthenticated connection is evicted. Never fires for authenticated ones.
pub(super) struct EvictionSignal(Option<oneshot::Receiver<Infallible>>);

impl Class {
    fn new(allowance: ClientLimits) -> Self {
        let (connections, memory) =
            (Quota::new(allowance.connections), Quota::new(allowance.memory_bytes));
        Self { allowance, connections, memory }
    }
}

impl Clients {
    pub(in crate::http) fn new(limits: Limits) -> Self {
        Self {
            watches: Quota::new(limits.watches_bytes),
            strangers: UnauthenticatedPool::new(limits.unauthenticated.connections),
            unauthenticated_memory: Quota::new(limits.unauthenticated.memory_bytes),
            users: Class::new(limits.users),
            people: Class::new(limits.people),
            nodes: Class::new(limits.nodes),
            administrators: Class::new(limits.administrators),
            limits,
        }
    }

    /// Admits an unauthenticated connection.
    pub(super) fn arrive(&self, address: IpAddr) -> PendingConnection {
        let (closer, displaced) = oneshot::channel();
        PendingConnection { address, place: self.strangers.enter(address, closer), displaced }
    }

    /// Assigns a connection to its user. Returns `None` if the user or class is at its connection limit.
    pub(super) fn identify(
        &self,
        arrival: PendingConnection,
        user: User,
    ) -> Option<(Client, ConnectionPermit, EvictionSignal)> {
        if user.is_anonymous() {
            let name = source(arrival.address).to_string();
            let (allowance, memory) =
                (self.limits.unauthenticated, self.unauthenticated_memory.clone());
            let client = Client { user, allowance, memory, name };
            return Some((
                client,
                ConnectionPermit::Stranger(arrival.place),
                EvictionSignal(Some(arrival.displaced)),
            ));
        }
        let client = self.known(user)?;
        let place = self.place(&client)?;
        Some((client, ConnectionPermit::Known(place), EvictionSignal(None)))
    }

    /// Returns the client for an authenticated user, or `None` for an anonymous one.
    pub(super) fn known(&self, user: User) -> Option<Client> {
        let class = self.class(&user)?;
        let (allowance, memory, name) = (class.allowance, class.memory.clone(), user.name.clone());
        Some(Client { user, allowance, memory, name })
    }

    /// Takes a connection slot for an authenticated client. Returns `None` if the user or class is at its limit.
    pub(super) fn place(&self, client: &Client) -> Option<QuotaPermit<String>> {
        self.class(&client.user)?.connections.take(client.name.clone(), 1)
    }

    /// Closes an unauthenticated connection to free a file descriptor. Returns false if there is none.
    pub(super) fn close_unauthenticated(&self) -> bool {
        self.strangers.close_one()
    }

    /// Returns the total memory held by unauthenticated requests.
    pub(in crate::http) fn unauthenticated_memory_bytes(&self) -> usize {
        self.unauthenticated_memory.taken()
    }

    fn class(&self, user: &User) -> Option<&Class> {
        if user.is_anonymous() {
            None
        } else if dashboard_session::expiry(user).is_some() {
            // A dashboard link can leak, so it must not use administrators' slots.
            Some(&self.people)
        } else if user.is_in(MASTERS) {
            Some(&self.administrators)
        } else if user.as_node().is_some() {
            Some(&self.nodes)
        } else if user.is_in(PEOPLE) {
            Some(&self.people)
        } else {
            Some(&self.users)
        }
    }
}

impl PendingConnection {
    /// Completes when the connection is evicted.
    pub(super) async fn displaced(&mut self) {
        // Eviction is signalled by dropping the sender.
        let _ = (&mut self.displaced).await;
    }
}

impl EvictionSignal {
    /// Completes when the connection is evicted.
    pub(super) async fn wait(&mut self) {
        match &mut self.0 {
            Some(displaced) => {
                // Eviction is signalled by dropping the sender.
                let _ = displaced.await;
                self.0 = None;
            }
            None => std::future::pending().await,
        }
    }
}

impl Client {
    /// Reserves memory for a new request. Returns `None` if the client or class is at its limit.
    pub(super) fn take(&self) -> Option<MemoryPermit> {
        self.memory.take(self.name.clone(), REQUEST_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(host: u8) -> IpAddr {
        [10, 0, 0, host].into()
    }

    #[test]
    fn members_connect_when_other_classes_are_full() {
        let clients = Clients::new(Limits::default());
        let strangers: Vec<_> = (0..=255).map(|host| clients.arrive(address(host))).collect();
        let mut held = Vec::new();
        let mut enter = |user: User| {
            let entered = clients.identify(clients.arrive(address(1)), user);
            held.extend(entered.map(|(client, place, _)| (client.take(), place)));
            held.len()
        };
        for number in 0..1000 {
            enter(User::authenticated(format!("user-{}", number % 50), []));
        }
        let users = Limits::default().users.connections.all;
        assert_eq!(enter(User::authenticated("another", [])), users);
        assert_eq!(enter(User::node("n1", None)), users + 1);
        assert_eq!(enter(User::admin()), users + 2);
        drop(strangers);
    }

    #[test]
    fn pods_cannot_exhaust_the_slots_of_human_users() {
        let clients = Clients::new(Limits::default());
        let enter = |name: String, group: &str| {
            clients.place(&clients.known(User::authenticated(name, [group.to_owned()]))?)
        };
        let pods =
            (0..).map_while(|number| enter(format!("pod-{number}"), "system:serviceaccounts"));
        let _held: Vec<_> = pods.collect();
        assert!(enter("anna".to_owned(), PEOPLE).is_some());
    }

    #[test]
    fn unauthenticated_clients_share_one_budget() {
        let clients = Clients::new(Limits::default());
        let client = |host| {
            let entered = clients.identify(clients.arrive(address(host)), User::anonymous());
            entered.expect("strangers are never refused").0
        };
        let greedy = client(1);
        let taken: Vec<_> = std::iter::from_fn(|| greedy.take()).collect();
        let bounds = clients.limits.unauthenticated.memory_bytes;
        assert_eq!(clients.unauthenticated_memory_bytes(), bounds.each);
        assert!(client(2).take().is_some());
        drop(taken);
        assert_eq!(clients.unauthenticated_memory_bytes(), 0);
    }
}
