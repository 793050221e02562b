//! Pool of idle connections to webhooks and other servers that the API server calls. The pool is small and its
//! connections expire quickly, so a cluster that makes no such calls keeps no connections and runs no cleanup task.

use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::client::conn::http1::SendRequest;
use podium_std_ext::MutexExt as _;
use podium_types::time::InstantExt as _;
use sha2::{Digest as _, Sha256};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep_until};

use super::resolver::{Address, Destination};
use super::{TlsOptions, WebhookTarget};

/// Maximum number of idle connections. Each takes about 50 kB. The one that has been idle longest is evicted first.
const IDLE_CONNECTIONS_MAX: usize = 64;
/// Idle timeout, shorter than that of most servers.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// An HTTP connection, closed on drop.
pub(super) struct PooledConnection {
    pub(super) sender: SendRequest<Full<Bytes>>,
    destination: Destination,
    task: AbortHandle,
    _permit: Option<OwnedSemaphorePermit>,
}

impl PooledConnection {
    pub(super) fn new(
        destination: Destination,
        sender: SendRequest<Full<Bytes>>,
        task: AbortHandle,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Self {
        Self { sender, destination, task, _permit: permit }
    }
}

impl Drop for PooledConnection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Pool key: a hash of the TLS settings that identify the client and the server. Calls with other settings never reuse
/// the connection.
#[derive(PartialEq, Eq)]
pub(super) struct PoolKey([u8; 32]);

/// The connection pool.
#[derive(Default)]
pub(super) struct ConnectionPool(Arc<Mutex<IdleConnections>>);

#[derive(Default)]
struct IdleConnections {
    /// Ordered by expiry, earliest first.
    entries: Vec<IdleConnection>,
    /// Whether the task that closes expired connections is running.
    is_swept: bool,
}

struct IdleConnection {
    key: PoolKey,
    connection: PooledConnection,
    expiry: Instant,
}

impl ConnectionPool {
    /// Hashes the server name and the TLS settings of a call.
    pub(super) fn key(
        address: &Address,
        callee: &WebhookTarget,
        tls_options: &TlsOptions,
    ) -> PoolKey {
        let client_certificate =
            tls_options.certificate.as_ref().and_then(|certified| certified.cert.first());
        let client_certificate: &[u8] = client_certificate.map_or(&[], |certificate| certificate);
        let mut hash = Sha256::new();
        let skips_verification = [u8::from(tls_options.insecure_skip_verify)];
        for part in
            [address.host.as_bytes(), &callee.authorities, client_certificate, &skips_verification]
        {
            hash.update(part.len().to_le_bytes());
            hash.update(part);
        }
        PoolKey(hash.finalize().into())
    }

    /// Takes the most recently used connection to one of these endpoints.
    pub(super) fn take(
        &self,
        key: &PoolKey,
        destinations: &[Destination],
    ) -> Option<PooledConnection> {
        let entries = &mut lock(&self.0).entries;
        entries.retain(|entry| !entry.connection.sender.is_closed());
        let index = entries.iter().rposition(|entry| {
            entry.key == *key && destinations.contains(&entry.connection.destination)
        })?;
        Some(entries.remove(index).connection)
    }

    pub(super) fn keep(&self, key: PoolKey, connection: PooledConnection) {
        let mut idle = lock(&self.0);
        if idle.entries.len() >= IDLE_CONNECTIONS_MAX {
            idle.entries.remove(0);
        }
        idle.entries.push(IdleConnection {
            key,
            connection,
            expiry: Instant::now().saturating_add(IDLE_TIMEOUT),
        });
        if !std::mem::replace(&mut idle.is_swept, true) {
            podium_tasks::spawn(sweep(Arc::downgrade(&self.0)));
        }
    }
}

fn lock(idle: &Mutex<IdleConnections>) -> MutexGuard<'_, IdleConnections> {
    idle.lock_unpoisoned()
}

/// Closes expired connections until the pool is empty.
async fn sweep(idle: Weak<Mutex<IdleConnections>>) {
    let next_expiry = |idle: Arc<Mutex<IdleConnections>>| {
        let mut idle = lock(&idle);
        let now = Instant::now();
        idle.entries.retain(|entry| entry.expiry > now);
        idle.is_swept = !idle.entries.is_empty();
        idle.entries.first().map(|entry| entry.expiry)
    };
    while let Some(expiry) = idle.upgrade().and_then(next_expiry) {
        sleep_until(expiry).await;
    }
}
