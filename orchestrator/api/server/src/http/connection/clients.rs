//! Accounting of the API server's open connections and request memory. Each class of client (such as unauthenticated
//! clients, users, nodes and administrators) has its own connection slots and memory budget.
//!
//! ```text
//!  connection ──► arrive ── TLS, certificate ──► identify ──► Client ──► take, for each request
//!                   │                               │            ▲
//!                   └─ may be evicted               │            └── bearer token
//!                                                   └─ if authenticated, moves to a slot of its class
//! ```

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;

use podium_limits::{
    ConnectionPool, ConnectionSlot, Limit, LimitReached, Quota, QuotaLimits, QuotaPermit,
    UnauthenticatedPool, sizing, source,
};
use tokio::sync::{Notify, oneshot};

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
    unauthenticated: UnauthenticatedPool<Closer>,
    unauthenticated_memory: Quota<String>,
    users: Class,
    people: Class,
    nodes: Class,
    administrators: Class,
}

struct Class {
    allowance: ClientLimits,
    /// Enforces the share of each user.
    connections: Quota<String>,
    /// Divides the total between namespaces, and between users who are not ServiceAccounts.
    slots: ConnectionPool<Disconnect, String>,
    memory: Quota<String>,
}

/// An unauthenticated connection.
pub(super) struct PendingConnection {
    pub(super) address: IpAddr,
    slot: ConnectionSlot<Closer>,
    displaced: oneshot::Receiver<Infallible>,
}

/// The client of a connection.
pub(super) struct Client {
    pub(super) user: User,
    pub(super) allowance: ClientLimits,
    memory: Quota<String>,
    /// The name under which the client's memory use is accounted.
    name: String,
}

/// A connection's permit against its connection limit, held for the lifetime of the socket.
#[expect(dead_code, reason = "held, not read")]
pub(super) enum ConnectionPermit {
    Unauthenticated(ConnectionSlot<Closer>),
    Authenticated(QuotaPermit<String>, ConnectionSlot<Disconnect, String>),
}

/// Closes an authenticated connection when dropped.
pub(super) struct Disconnect(Arc<Notify>);

impl Drop for Disconnect {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

/// Makes a quota on user names fair between namespaces.
pub(in crate::http) fn group_by_namespace(quota: Quota<String>) -> Quota<String> {
    quota.grouped_by(|user| find_namespace_prefix(user))
}

/// Returns the part of a ServiceAccount's user name that its whole namespace shares.
fn find_namespace_prefix(user: &str) -> Option<&str> {
    let (prefix, _) = user.rsplit_once(':')?;
    prefix.starts_with("system:serviceaccount:").then_some(prefix)
}

/// Signals that an unauthenticated connection is evicted.
pub(super) struct EvictionSignal(Option<oneshot::Receiver<Infallible>>);

impl Class {
    fn new(allowance: ClientLimits, connections: &'static Limit, memory: &'static Limit) -> Self {
        let QuotaLimits { all, each } = allowance.connections;
        Self {
            allowance,
            connections: Quota::with_size(connections, QuotaLimits { all: usize::MAX, each }),
            slots: ConnectionPool::with_size(connections, QuotaLimits { all, each: all }),
            memory: group_by_namespace(Quota::with_size(memory, allowance.memory_bytes)),
        }
    }
}

impl Clients {
    pub(in crate::http) fn new(limits: Limits) -> Self {
        Self {
            watches: group_by_namespace(Quota::with_size(
                &sizing::API_WATCH_BYTES,
                limits.watches_bytes,
            )),
            unauthenticated: UnauthenticatedPool::with_size(
                &sizing::API_HANDSHAKES,
                limits.unauthenticated.connections,
            ),
            unauthenticated_memory: Quota::with_size(
                &sizing::API_ANONYMOUS_BYTES,
                limits.unauthenticated.memory_bytes,
            ),
            users: Class::new(limits.users, &sizing::API_CONNECTIONS, &sizing::API_REQUEST_BYTES),
            people: Class::new(
                limits.named_users,
                &sizing::API_CONNECTIONS,
                &sizing::API_PERSON_REQUEST_BYTES,
            ),
            nodes: Class::new(
                limits.nodes,
                &sizing::API_NODE_CONNECTIONS,
                &sizing::API_REQUEST_BYTES,
            ),
            administrators: Class::new(
                limits.administrators,
                &sizing::API_CONNECTIONS,
                &sizing::API_ADMIN_REQUEST_BYTES,
            ),
            limits,
        }
    }

    /// Admits or queues an unauthenticated connection.
    pub(super) fn admit_unauthenticated(&self, address: IpAddr) -> PendingConnection {
        let (closer, displaced) = oneshot::channel();
        PendingConnection {
            address,
            slot: self.unauthenticated.enqueue(address, closer),
            displaced,
        }
    }

    /// Counts a connection against its user's limits. Returns `None` if the user or the client class is at its
    /// connection limit. An anonymous client is accounted by source address and keeps its slot in the unauthenticated
    /// pool, from which it can be evicted.
    pub(super) fn identify(
        &self,
        arrival: PendingConnection,
        user: User,
        disconnect: &Arc<Notify>,
    ) -> Option<(Client, ConnectionPermit, EvictionSignal)> {
        if user.is_anonymous() {
            let name = source(arrival.address).to_string();
            let allowance = self.limits.unauthenticated;
            let memory = self.unauthenticated_memory.clone();
            let client = Client { user, allowance, memory, name };
            return Some((
                client,
                ConnectionPermit::Unauthenticated(arrival.slot),
                EvictionSignal(Some(arrival.displaced)),
            ));
        }
        let client = self.find_client(user)?;
        let permit = self.acquire_permit(&client, disconnect).ok()?;
        Some((client, permit, EvictionSignal(None)))
    }

    /// Returns the client for an authenticated user, or `None` for an anonymous one.
    pub(super) fn find_client(&self, user: User) -> Option<Client> {
        if user.is_anonymous() {
            return None;
        }
        let class = self.class(&user);
        let allowance = class.allowance;
        let memory = class.memory.clone();
        let name = user.name.clone();
        Some(Client { user, allowance, memory, name })
    }

    /// Takes a connection permit for an authenticated client. `disconnect` is notified if a client with fewer
    /// connections takes it over.
    pub(super) fn acquire_permit(
        &self,
        client: &Client,
        disconnect: &Arc<Notify>,
    ) -> Result<ConnectionPermit, LimitReached> {
        let class = self.class(&client.user);
        let permit = class.connections.require(client.name.clone(), 1)?;
        let owner = find_namespace_prefix(&client.name).unwrap_or(&client.name);
        let slot =
            class.slots.try_enter(owner.to_owned(), || Disconnect(Arc::clone(disconnect)))?;
        Ok(ConnectionPermit::Authenticated(permit, slot))
    }

    /// Closes an unauthenticated connection to free a file descriptor. Returns false if there is none.
    pub(super) fn close_unauthenticated(&self) -> bool {
        self.unauthenticated.close_one()
    }

    /// Returns the total memory held by unauthenticated requests.
    pub(in crate::http) fn unauthenticated_memory_bytes(&self) -> usize {
        self.unauthenticated_memory.taken()
    }

    fn class(&self, user: &User) -> &Class {
        if dashboard_session::expiry(user).is_some() {
            // A dashboard link can leak, so it must not use administrators' slots.
            &self.people
        } else if user.is_in_group(MASTERS) {
            &self.administrators
        } else if user.as_node().is_some() {
            &self.nodes
        } else if user.is_in_group(PEOPLE) {
            &self.people
        } else {
            &self.users
        }
    }
}

impl PendingConnection {
    pub(super) async fn wait_for_admission(&self) {
        self.slot.wait_for_admission(tokio::time::sleep).await;
    }

    /// Completes when the connection is evicted.
    pub(super) async fn wait_for_eviction(&mut self) {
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
    /// Reserves memory for a new request. Fails if the client or its client class is at its limit.
    pub(super) fn take(&self) -> Result<MemoryPermit, LimitReached> {
        self.memory.require(self.name.clone(), REQUEST_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(host: u8) -> IpAddr {
        [10, 0, 0, host].into()
    }

    #[test]
    fn nodes_and_admins_can_connect_when_other_connection_pools_are_full() {
        let clients = Clients::new(Limits::default());
        let unauthenticated: Vec<_> =
            (0..=255).map(|host| clients.admit_unauthenticated(address(host))).collect();
        let mut held = Vec::new();
        let mut enter = |user: User| {
            let entered =
                clients.identify(clients.admit_unauthenticated(address(1)), user, &Arc::default());
            held.extend(entered.map(|(client, slot, _)| (client.take(), slot)));
            held.len()
        };
        for number in 0..1000 {
            enter(User::authenticated(format!("user-{number}"), []));
        }
        let users = Limits::default().users.connections.all;
        assert_eq!(enter(User::authenticated("another", [])), users);
        assert_eq!(enter(User::node("n1", None)), users + 1);
        assert_eq!(enter(User::admin()), users + 2);
        drop(unauthenticated);
    }

    #[test]
    fn pods_cannot_exhaust_the_slots_of_human_users() {
        let clients = Clients::new(Limits::default());
        let enter = |name: String, group: &str| {
            clients
                .acquire_permit(
                    &clients.find_client(User::authenticated(name, [group.to_owned()]))?,
                    &Arc::default(),
                )
                .ok()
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
            let entered = clients.identify(
                clients.admit_unauthenticated(address(host)),
                User::anonymous(),
                &Arc::default(),
            );
            entered.expect("strangers are never refused").0
        };
        let greedy = client(1);
        let taken: Vec<_> = std::iter::from_fn(|| greedy.take().ok()).collect();
        let bounds = clients.limits.unauthenticated.memory_bytes;
        assert_eq!(clients.unauthenticated_memory_bytes(), bounds.each);
        assert!(client(2).take().is_ok());
        drop(taken);
        assert_eq!(clients.unauthenticated_memory_bytes(), 0);
    }

    #[test]
    fn namespace_with_many_accounts_yields_half_of_the_connections() {
        use futures::FutureExt as _;
        let clients = Clients::new(Limits::default());
        let fill = |namespace: &str| {
            let connect = |number| {
                let user =
                    User::authenticated(format!("system:serviceaccount:{namespace}:{number}"), []);
                let disconnect = Arc::default();
                Some((
                    clients.acquire_permit(&clients.find_client(user)?, &disconnect).ok()?,
                    disconnect,
                ))
            };
            (0..).map_while(connect).collect::<Vec<_>>()
        };
        let (first, second) = (fill("a"), fill("b"));
        let closed =
            first.iter().filter_map(|(_, disconnect)| disconnect.notified().now_or_never());
        assert_eq!((first.len(), second.len(), closed.count()), (512, 256, 256));
    }
}
