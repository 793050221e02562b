//! Who is connected, and what they have taken.
//!
//! ```text
//!  a connection ──► arrive ── TLS, a certificate ──► identify ──► Client ──► take, for each request
//!                     │                                 │              ▲
//!                     └─ may have to make room          │              └── known, place ── a token (`guest`)
//!                                                       └─ has its class's own places from here, if it is known
//! ```

use std::convert::Infallible;
use std::net::IpAddr;

use podium_limits::{ConnectionSlot, Quota, QuotaPermit, UnauthenticatedPool, source};
use tokio::sync::oneshot;

use crate::authentication::person::PEOPLE;
use crate::authentication::{MASTERS, User, dashboard_session};

use super::limits::{ClientLimits, Limits, REQUEST_BYTES};

/// Memory that a request has taken.
pub(in crate::http) type MemoryPermit = QuotaPermit<String>;
type Closer = oneshot::Sender<Infallible>;

/// See the module.
pub(in crate::http) struct Clients {
    pub(in crate::http) limits: Limits,
    /// The memory of watches that have nothing to tell.
    pub(in crate::http) watches: Quota<String>,
    strangers: UnauthenticatedPool<Closer>,
    strangers_memory: Quota<String>,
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

/// A connection of somebody who has proven nothing.
pub(super) struct PendingConnection {
    pub(super) address: IpAddr,
    place: ConnectionSlot<Closer>,
    displaced: oneshot::Receiver<Infallible>,
}

/// Who is on the other end of a connection.
pub(super) struct Client {
    pub(super) user: User,
    pub(super) allowance: ClientLimits,
    memory: Quota<String>,
    /// By what its memory is counted.
    name: String,
}

/// What has to live as long as the connection's socket.
#[expect(dead_code, reason = "held, not read")]
pub(super) enum ConnectionPermit {
    Stranger(ConnectionSlot<Closer>),
    Known(QuotaPermit<String>),
}

/// Tells when a connection has to make room for others; never for one that is known.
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
            strangers: UnauthenticatedPool::new(limits.strangers.connections),
            strangers_memory: Quota::new(limits.strangers.memory_bytes),
            users: Class::new(limits.users),
            people: Class::new(limits.people),
            nodes: Class::new(limits.nodes),
            administrators: Class::new(limits.administrators),
            limits,
        }
    }

    /// Lets a connection in whose other end is unknown.
    pub(super) fn arrive(&self, address: IpAddr) -> PendingConnection {
        let (closer, displaced) = oneshot::channel();
        PendingConnection { address, place: self.strangers.enter(address, closer), displaced }
    }

    /// The same connection when its user is known; `None` if the user's class, or the user, has too many.
    pub(super) fn identify(
        &self,
        arrival: PendingConnection,
        user: User,
    ) -> Option<(Client, ConnectionPermit, EvictionSignal)> {
        if user.is_anonymous() {
            let name = source(arrival.address).to_string();
            let (allowance, memory) = (self.limits.strangers, self.strangers_memory.clone());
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

    /// Somebody who has proven who they are, however that was; `None` for a stranger.
    pub(super) fn known(&self, user: User) -> Option<Client> {
        let class = self.class(&user)?;
        let (allowance, memory, name) = (class.allowance, class.memory.clone(), user.name.clone());
        Some(Client { user, allowance, memory, name })
    }

    /// A place for a connection of somebody who is known; `None` if they, or their class, have too many.
    pub(super) fn place(&self, client: &Client) -> Option<QuotaPermit<String>> {
        self.class(&client.user)?.connections.take(client.name.clone(), 1)
    }

    /// Closes a stranger's connection, as there are no descriptors; `false` if there is none.
    pub(super) fn close_stranger(&self) -> bool {
        self.strangers.close_one()
    }

    /// What all strangers' requests have taken.
    pub(in crate::http) fn strangers_memory_bytes(&self) -> usize {
        self.strangers_memory.taken()
    }

    fn class(&self, user: &User) -> Option<&Class> {
        if user.is_anonymous() {
            None
        } else if dashboard_session::end(user).is_some() {
            // A link may get into other hands, and shall not take the places of administrators.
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
    /// Returns when the connection has to make room.
    pub(super) async fn displaced(&mut self) {
        // Nothing is ever sent.
        let _ = (&mut self.displaced).await;
    }
}

impl EvictionSignal {
    /// Returns when the connection has to make room.
    pub(super) async fn wait(&mut self) {
        match &mut self.0 {
            Some(displaced) => {
                // Nothing is ever sent.
                let _ = displaced.await;
                self.0 = None;
            }
            None => std::future::pending().await,
        }
    }
}

impl Client {
    /// What a new request takes; `None` if this client, or its class, has too much under way.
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
    fn members_get_in_while_strangers_and_users_hold_everything() {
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
    fn pods_that_take_all_their_places_keep_no_person_out() {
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
    fn strangers_share_what_is_theirs() {
        let clients = Clients::new(Limits::default());
        let client = |host| {
            let entered = clients.identify(clients.arrive(address(host)), User::anonymous());
            entered.expect("strangers are never refused").0
        };
        let greedy = client(1);
        let taken: Vec<_> = std::iter::from_fn(|| greedy.take()).collect();
        let bounds = clients.limits.strangers.memory_bytes;
        assert_eq!(clients.strangers_memory_bytes(), bounds.each);
        assert!(client(2).take().is_some());
        drop(taken);
        assert_eq!(clients.strangers_memory_bytes(), 0);
    }
}
