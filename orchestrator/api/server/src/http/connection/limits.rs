//! How much of this server its clients may take: all numbers, and what they are reckoned from.
//!
//! A voter has to serve with 512 MiB, of which its store and the system take some 200. What all clients together can make it hold
//! is below 224 MiB, and strangers can make it hold less than 21 of them:
//!
//! | who | connections | memory |
//! |---|---|---|
//! | strangers | 96, 24 from an address | 4 MiB, 1 MiB for an address, and their connections |
//! | users | 192, 64 each | 32 MiB, 16 MiB each |
//! | people | 192, 64 each | 24 MiB, 16 MiB each |
//! | nodes | 192, 8 each | 32 MiB, 16 MiB each |
//! | administrators | 192 | 64 MiB |
//! | watches of anybody that have nothing to tell | | 64 MiB, 48 MiB each |
//!
//! Each row is a store of its own, so nobody can use up what is kept for others. A watch that finds no room in the last stays in its client's.

use std::time::Duration;

use podium_limits::QuotaLimits;

const MIB: usize = 1024 * 1024;

/// What Kubernetes takes. The store's limit for one object is below.
pub(in crate::http) const BODY_BYTES: usize = 3 * MIB;
/// What a body takes until it is answered, for each of its bytes: itself, and the object that it becomes.
pub(in crate::http) const BODY_WEIGHT: usize = 4;
/// What is read of a body that is refused: who is still writing when the connection closes may never read why.
pub(in crate::http) const REFUSED_BYTES: usize = 2 * BODY_BYTES;
/// The same for strangers. Reading costs time that others want, and who has forgotten to say who it is sends something small first.
pub(in crate::http) const REFUSED_STRANGER_BYTES: usize = 64 * 1024;
/// What a request takes beside its body: its headers, its task, and what waits to be sent.
pub(super) const REQUEST_BYTES: usize = 64 * 1024;
/// What is left of that while a watch has nothing to tell: its task, its stream, and its place in the history.
pub(in crate::http) const WATCH_BYTES: usize = 4 * 1024;
/// What of an answer may wait for its client; more is only made when that is gone.
pub(in crate::http) const UNSENT_BYTES: usize = 32 * 1024;
/// What one HTTP/2 stream, and one connection, may send ahead of being read.
pub(super) const WINDOW_BYTES: u32 = 64 * 1024;
/// Requests at a time on an HTTP/2 connection without a certificate. Its client may show a token with the first of them, and has to be told
/// before; those beyond [`ClientLimits::streams`] of a stranger are refused unheard, and take next to nothing.
pub(super) const NEWCOMER_STREAMS: u32 = 64;
/// What such a one takes until the client has read that it is refused.
#[cfg(test)]
const REFUSED_STREAM_BYTES: usize = 1024;
/// Streams that a client opens and takes back before they were looked at (CVE-2023-44487); honest ones do it to a few.
pub(super) const RESETS_MAX: usize = 20;
/// Streams that this server had to reset, for errors of the client.
pub(super) const ERRORS_MAX: usize = 64;
/// A client that is cut off says nothing: it is asked this often, and has as long again to answer.
pub(super) const ALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// How long answers under way get when their connection closes; longer than any but streams, which are told to end.
pub(super) const CLOSING_TIME: Duration = Duration::from_secs(5);

/// See the module. The default is what ships.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Who has not proven anything, yet or ever.
    pub strangers: ClientLimits,
    /// Who has a certificate of the cluster or a token, and is none of the others.
    pub users: ClientLimits,
    /// Those whom `podium user add` has let in: they are who stops a pod that takes all places of users.
    pub people: ClientLimits,
    /// Nodes.
    pub nodes: ClientLimits,
    /// Who may do everything: there has to be a way in when everything else is used up.
    pub administrators: ClientLimits,
    /// Memory for watches that have nothing to tell, whosever they are.
    pub watches_bytes: QuotaLimits,
    /// How many requests are worked on at once.
    pub seating: SeatLimits,
    /// For the TLS handshake. A slow machine takes some 100 ms, a lost packet is repeated after a second.
    pub handshake: Duration,
    /// For a whole body: the largest in this time is 50 kB a second.
    pub body: Duration,
    /// For what is read of a body that is refused.
    pub refused_body: Duration,
    /// An answer of which the client has taken nothing for so long is given up. People read long lists with a pager.
    pub stall: Duration,
}

/// The seats that priority levels share.
#[derive(Clone, Copy, Debug)]
pub struct SeatLimits {
    /// How many there are. Most requests wait for the store most of their time, which commits dozens together.
    pub seats: u64,
    /// A request that has had its seats for so long, and waits for something, loses them to those who wait for seats. It is longer than a
    /// commit, and all that a hanging webhook costs others.
    pub patience: Duration,
    /// A request that could not begin for so long is refused; Kubernetes' time.
    pub wait: Duration,
}

/// What one class of clients may take.
#[derive(Clone, Copy, Debug)]
pub struct ClientLimits {
    /// Connections.
    pub connections: QuotaLimits,
    /// Memory for requests under way, watches among them.
    pub memory_bytes: QuotaLimits,
    /// Requests at a time on one HTTP/2 connection.
    pub streams: u32,
    /// The head of a request: its line and headers. `kubectl exec` has its whole command there.
    pub head_bytes: u32,
    /// A connection without a request for so long is closed, whether nothing comes or a head that does not end.
    pub idle: Duration,
}

impl Limits {
    /// What a connection is told that has no certificate: it may turn out to be a user's. Less counts as long as it is a stranger's.
    pub(super) fn newcomer(&self) -> ClientLimits {
        let idle = self.users.idle.max(self.strangers.idle);
        ClientLimits { streams: NEWCOMER_STREAMS, idle, ..self.strangers }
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
            // Go's clients close theirs after 90 s: they should be the first, or a request may cross the closing.
            idle: Duration::from_secs(120),
        };
        let bounds = |all, each| QuotaLimits { all, each };
        Self {
            strangers: ClientLimits {
                connections: bounds(96, 24),
                memory_bytes: bounds(4 * MIB, MIB),
                // They may only ask whether the server lives, and for its certificate.
                streams: 8,
                head_bytes: 16 * 1024,
                idle: Duration::from_secs(10),
            },
            // One whole body fits beside the requests of whoever sends it.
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
                patience: Duration::from_millis(50),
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
    fn whoever_may_write_can_send_the_largest_body() {
        let Limits { users, people, nodes, administrators, .. } = Limits::default();
        for class in [users, people, nodes, administrators] {
            assert!(class.memory_bytes.each >= BODY_BYTES * BODY_WEIGHT + REQUEST_BYTES);
        }
    }

    #[test]
    fn all_clients_together_leave_a_small_machine_its_memory() {
        let Limits { strangers, users, people, nodes, administrators, .. } = Limits::default();
        let all = [strangers, users, people, nodes, administrators];
        let memory: usize = all.iter().map(|class| class.memory_bytes.all).sum();
        assert!(memory + Limits::default().watches_bytes.all < 224 * MIB, "{memory}");
        // A TLS session with its buffers takes some 100 kB at most.
        let heads = strangers.head_bytes as usize + 100 * 1024;
        let heads = heads + NEWCOMER_STREAMS as usize * REFUSED_STREAM_BYTES;
        assert!(strangers.memory_bytes.all + strangers.connections.all * heads < 21 * MIB);
    }
}
