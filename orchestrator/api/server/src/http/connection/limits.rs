//! Connection, memory and time limits for API clients (denial-of-service protection).
//!
//! A control-plane machine must run in 512 MiB, of which the store and the system use about 200 MiB. All clients together can hold less
//! than 224 MiB, and unauthenticated clients less than 21 MiB of that:
//!
//! | class | connections | memory |
//! |---|---|---|
//! | unauthenticated | 96, 24 per address | 4 MiB, 1 MiB per address, plus their connections |
//! | users | 192, 64 each | 32 MiB, 16 MiB each |
//! | Persons | 192, 64 each | 24 MiB, 16 MiB each |
//! | nodes | 192, 8 each | 32 MiB, 16 MiB each |
//! | administrators | 192 | 64 MiB |
//! | idle watches of any client | | 64 MiB, 48 MiB each |
//!
//! Each row is a separate pool, so no class can starve another. If the idle watch pool is full, a watch stays in its client's pool.

use std::time::Duration;

use podium_limits::QuotaLimits;

const MIB: usize = 1024 * 1024;

/// Request body limit, as in Kubernetes. The store's object size limit is lower.
pub(in crate::http) const BODY_BYTES: usize = 3 * MIB;
/// Memory charged per body byte until the response, covering the body and the decoded object.
pub(in crate::http) const BODY_WEIGHT: usize = 4;
/// Bytes drained from a rejected body. A client that is still writing when the connection closes may never see the error.
pub(in crate::http) const DRAIN_BYTES: usize = 2 * BODY_BYTES;
/// Drain limit for unauthenticated clients. Draining costs CPU, and a client that forgot its credentials sends a small request first.
pub(in crate::http) const UNAUTHENTICATED_DRAIN_BYTES: usize = 64 * 1024;
/// Memory charged per request besides the body: headers, task and unsent response data.
pub(super) const REQUEST_BYTES: usize = 64 * 1024;
/// Memory charged per idle watch: task, stream and history cursor.
pub(in crate::http) const WATCH_BYTES: usize = 4 * 1024;
/// Maximum unsent response data. More is produced only after the client reads it.
pub(in crate::http) const UNSENT_BYTES: usize = 32 * 1024;
/// HTTP/2 flow control window, per stream and per connection.
pub(super) const WINDOW_BYTES: u32 = 64 * 1024;
/// HTTP/2 stream limit advertised to a connection without a certificate, before it can present a token. Unauthenticated streams beyond
/// [`ClientLimits::streams`] are rejected unread at almost no cost.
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
/// Grace period for in-flight responses when a connection closes. Enough for everything but streams, which are closed explicitly.
pub(super) const CLOSE_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Client limits. The default is the production configuration.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Unauthenticated clients.
    pub unauthenticated: ClientLimits,
    /// Clients with a cluster certificate or token that are in no other class.
    pub users: ClientLimits,
    /// Users created by `podium user add`. They need their own pool to stop a pod that uses all `users` slots.
    pub people: ClientLimits,
    pub nodes: ClientLimits,
    /// Superusers, who need access even when all other pools are exhausted.
    pub administrators: ClientLimits,
    /// Memory for idle watches of all clients.
    pub watches_bytes: QuotaLimits,
    /// Request concurrency limits.
    pub seating: SeatLimits,
    /// TLS handshake timeout. A slow machine needs about 100 ms, and a lost packet is retransmitted after a second.
    pub handshake: Duration,
    /// Timeout for reading a body. The largest body needs 50 kB/s.
    pub body: Duration,
    /// Timeout for draining a rejected body.
    pub refused_body: Duration,
    /// Timeout for a response that the client has stopped reading. Allows for viewing a long list in a pager.
    pub stall: Duration,
}

/// The concurrency limits, in seats, that the API Priority and Fairness levels share.
#[derive(Clone, Copy, Debug)]
pub struct SeatLimits {
    /// Total seats. Most requests mainly wait for the store, which commits dozens per batch.
    pub seats: u64,
    /// After this time, a blocked request yields its seats to queued ones. It is longer than a commit, and bounds the delay that a hanging
    /// webhook causes others.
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
    /// Returns the limits advertised to a connection without a certificate, which may yet authenticate. Stricter limits apply until it
    /// does.
    pub(super) fn pre_auth(&self) -> ClientLimits {
        let idle = self.users.idle.max(self.unauthenticated.idle);
        ClientLimits { streams: PRE_AUTH_STREAMS, idle, ..self.unauthenticated }
    }
}

impl Default for Limits {
    fn default() -> Self {
        let known = ClientLimits {
            connections: QuotaLimits { all: 192, each: 192 },
            memory_bytes: QuotaLimits { all: 64 * MIB, each: 64 * MIB },
            // Informers use one stream per watch.
            streams: 250,
            head_bytes: 128 * 1024,
            // Go clients close idle connections after 90 s. They should close first, or a request may race with the close.
            idle: Duration::from_secs(120),
        };
        let bounds = |all, each| QuotaLimits { all, each };
        Self {
            unauthenticated: ClientLimits {
                connections: bounds(96, 24),
                memory_bytes: bounds(4 * MIB, MIB),
                // Unauthenticated clients may only request health and the server's certificate.
                streams: 8,
                head_bytes: 16 * 1024,
                idle: Duration::from_secs(10),
            },
            // A maximum-size body fits alongside the sender's other requests.
            users: ClientLimits {
                connections: bounds(192, 64),
                memory_bytes: bounds(32 * MIB, 16 * MIB),
                ..known
            },
            people: ClientLimits {
                connections: bounds(192, 64),
                memory_bytes: bounds(24 * MIB, 16 * MIB),
                ..known
            },
            nodes: ClientLimits {
                connections: bounds(192, 8),
                memory_bytes: bounds(32 * MIB, 16 * MIB),
                ..known
            },
            administrators: known,
            watches_bytes: bounds(64 * MIB, 48 * MIB),
            seating: SeatLimits {
                seats: 128,
                min_hold: Duration::from_millis(50),
                wait: Duration::from_secs(15),
            },
            handshake: Duration::from_secs(5),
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
    fn every_writing_class_can_send_the_largest_body() {
        let Limits { users, people, nodes, administrators, .. } = Limits::default();
        for class in [users, people, nodes, administrators] {
            assert!(class.memory_bytes.each >= BODY_BYTES * BODY_WEIGHT + REQUEST_BYTES);
        }
    }

    #[test]
    fn total_client_memory_fits_a_small_machine() {
        let Limits { unauthenticated, users, people, nodes, administrators, .. } =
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
