//! Connection, memory and time limits for API clients (denial-of-service protection).
//!
//! [`podium_limits::sizing`] has the sizes. Each class of client has separate pools, so no class can starve another. On
//! a machine with 512 MiB, all requests together can hold less than 224 MiB, and unauthenticated clients less than 21
//! MiB of that.

use std::time::Duration;

use podium_limits::{QuotaLimits, sizing};

const MIB: usize = 1024 * 1024;

/// Request body limit, as in Kubernetes. The store's object size limit is lower.
pub(in crate::http) const BODY_BYTES: usize = 3 * MIB;
/// Bytes of memory charged per byte of request body until the response is sent. Covers the body and the decoded object.
pub(in crate::http) const BODY_WEIGHT: usize = 4;
/// Maximum bytes read and discarded from the body of a rejected request. A client that is still writing when the
/// connection closes may never see the error.
pub(in crate::http) const DRAIN_BYTES: usize = 2 * BODY_BYTES;
/// Maximum bytes read and discarded from the rejected body of an unauthenticated client. Reading costs CPU, and a
/// client that forgot its credentials sends a small request first.
pub(in crate::http) const UNAUTHENTICATED_DRAIN_BYTES: usize = 64 * 1024;
/// Memory charged per request besides the body: headers, task and unsent response data.
pub(super) const REQUEST_BYTES: usize = 64 * 1024;
/// Memory charged per idle watch: task, stream and history cursor.
pub(in crate::http) const WATCH_BYTES: usize = 4 * 1024;
/// Maximum unsent response data. More is produced only after the client reads it.
pub(in crate::http) const UNSENT_BYTES: usize = 32 * 1024;
/// HTTP/2 flow control window, per stream and per connection.
pub(super) const WINDOW_BYTES: u32 = 64 * 1024;
/// HTTP/2 stream limit advertised to a connection without a certificate, before it can present a token. Unauthenticated
/// streams beyond [`ClientLimits::streams`] are rejected unread at almost no cost.
pub(super) const PRE_AUTH_STREAMS: u32 = 64;
/// Memory used by a rejected stream until the client reads the rejection.
#[cfg(test)]
const REFUSED_STREAM_BYTES: usize = 1024;
/// Limit on streams reset before being processed (Rapid Reset, CVE-2023-44487). Legitimate clients reset a few.
pub(super) const RESETS_MAX: usize = 20;
/// Limit on streams that the server resets because of client errors.
pub(super) const ERRORS_MAX: usize = 64;
/// Keepalive interval and timeout, for detecting disconnected clients.
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// Grace period for in-flight responses when a connection closes. Enough for everything but streams, which are closed
/// explicitly.
pub(super) const CLOSE_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Client limits. The default is the production configuration.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Limits for unauthenticated clients.
    pub unauthenticated: ClientLimits,
    /// Limits for clients with a cluster certificate or token that are in no other class.
    pub users: ClientLimits,
    /// Limits for users created by `podium user add`. They have their own pool, so that they can still stop a pod that
    /// exhausts the `users` pool.
    pub named_users: ClientLimits,
    pub nodes: ClientLimits,
    /// Limits for superusers, who need access even when all other pools are exhausted.
    pub administrators: ClientLimits,
    /// Memory for idle watches of all clients.
    pub watches_bytes: QuotaLimits,
    /// Request concurrency limits.
    pub seat_limits: SeatLimits,
    /// TLS handshake timeout, as in kube-apiserver. The handshakes of a burst progress together, so each takes as long
    /// as all.
    pub handshake: Duration,
    /// Timeout for reading a request body. To send the largest body in time, a client needs 50 kB/s.
    pub body: Duration,
    /// Timeout for draining a rejected body.
    pub refused_body: Duration,
    /// Timeout for a response that the client has stopped reading. Allows for viewing a long list in a pager.
    pub stall: Duration,
}

/// The concurrency limits, in seats, that the API Priority and Fairness levels share.
#[derive(Clone, Copy, Debug)]
pub struct SeatLimits {
    /// Total seats, shared by all priority levels. Most requests mainly wait for the store, which commits dozens of
    /// them per batch.
    pub seats: u64,
    /// Time after which a blocked request gives up its seats to queued requests. It is longer than a commit takes, and
    /// limits how long a hanging webhook can delay other requests.
    pub min_hold: Duration,
    /// Queue timeout, as in Kubernetes.
    pub wait: Duration,
}

/// Limits for one client class.
#[derive(Clone, Copy, Debug)]
pub struct ClientLimits {
    pub connections: QuotaLimits,
    /// Memory for in-flight requests, including watches.
    pub memory_bytes: QuotaLimits,
    /// Concurrent requests per HTTP/2 connection.
    pub streams: u32,
    /// Size limit for the request line and headers, which hold the entire `kubectl exec` command.
    pub head_bytes: u32,
    /// Idle timeout. Incomplete request headers do not reset it.
    pub idle: Duration,
}

impl Limits {
    /// Returns the limits advertised to a connection without a certificate, which may still authenticate with a token.
    /// Until it does, stricter limits are enforced.
    pub(super) fn pre_auth(&self) -> ClientLimits {
        let idle = self.users.idle.max(self.unauthenticated.idle);
        ClientLimits { streams: PRE_AUTH_STREAMS, idle, ..self.unauthenticated }
    }
}

impl Default for Limits {
    fn default() -> Self {
        let connections = sizing::API_CONNECTIONS.quota();
        let administrators = ClientLimits {
            connections: QuotaLimits { each: connections.all, ..connections },
            memory_bytes: sizing::API_ADMIN_REQUEST_BYTES.quota(),
            // Informers use one stream per watch.
            streams: 250,
            head_bytes: 128 * 1024,
            // Go clients close idle connections after 90 s. They should close first, or a request may race with the
            // close.
            idle: Duration::from_secs(120),
        };
        Self {
            unauthenticated: ClientLimits {
                connections: sizing::API_HANDSHAKES.quota(),
                memory_bytes: sizing::API_ANONYMOUS_BYTES.quota(),
                // Unauthenticated clients may only request health and the server's certificate.
                streams: 8,
                head_bytes: 16 * 1024,
                idle: Duration::from_secs(10),
            },
            // A maximum-size body fits alongside the sender's other requests.
            users: ClientLimits {
                connections,
                memory_bytes: sizing::API_REQUEST_BYTES.quota(),
                ..administrators
            },
            named_users: ClientLimits {
                connections,
                memory_bytes: sizing::API_PERSON_REQUEST_BYTES.quota(),
                ..administrators
            },
            nodes: ClientLimits {
                connections: sizing::API_NODE_CONNECTIONS.quota(),
                memory_bytes: sizing::API_REQUEST_BYTES.quota(),
                ..administrators
            },
            administrators,
            watches_bytes: sizing::API_WATCH_BYTES.quota(),
            seat_limits: SeatLimits {
                seats: sizing::API_SEATS.get() as u64,
                min_hold: Duration::from_millis(50),
                wait: Duration::from_secs(15),
            },
            handshake: Duration::from_secs(32),
            body: Duration::from_secs(60),
            refused_body: Duration::from_secs(2),
            stall: Duration::from_secs(5 * 60),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_limit_of_every_authenticated_client_class_fits_the_largest_body() {
        let Limits { users, named_users: people, nodes, administrators, .. } = Limits::default();
        for class in [users, people, nodes, administrators] {
            assert!(class.memory_bytes.each >= BODY_BYTES * BODY_WEIGHT + REQUEST_BYTES);
        }
    }

    #[test]
    fn total_client_memory_fits_a_small_machine() {
        let Limits { unauthenticated, users, named_users: people, nodes, administrators, .. } =
            Limits::default();
        let all = [unauthenticated, users, people, nodes, administrators];
        let memory: usize = all.iter().map(|class| class.memory_bytes.all).sum();
        assert!(memory + Limits::default().watches_bytes.all < 224 * MIB, "{memory}");
        // A TLS session with its buffers takes some 100 kB at most.
        let heads = unauthenticated.head_bytes as usize + 100 * 1024;
        let heads = heads + PRE_AUTH_STREAMS as usize * REFUSED_STREAM_BYTES;
        assert!(
            unauthenticated.memory_bytes.all + unauthenticated.connections.all * heads < 21 * MIB
        );
    }
}
