//! The sizing policy: the limits that bound a machine's capacity, as functions of its memory and CPUs.
//!
//! A limit is a ceiling and allocates nothing, so an idle machine stays small. Limits on the size of one input, such as
//! a header or a frame, are the same on all machines and stay with their parsers.

use std::sync::atomic::AtomicU64;

use crate::{Limit, MachineSize};

#[cfg(test)]
mod tests;

const MIB: usize = 1 << 20;
const SMALL_MIB: usize = 512;
/// A machine with 2 GiB reports at least this much.
const STANDARD_MIB: usize = 1792;

/// Each entry has a name, the share of one client, and the total.
macro_rules! limits {
    ($(#[doc = $description:literal] $item:ident: $name:literal, $numerator:literal / $denominator:literal, $size:expr;)+) => {
        $(
            #[doc = $description]
            pub static $item: Limit = Limit {
                name: $name,
                description: $description,
                size: $size,
                share: ($numerator, $denominator),
                times_reached: AtomicU64::new(0),
            };
        )+
        pub static ALL: &[&Limit] = &[$(&$item),+];
    };
}

limits! {
    /// API connections that have not authenticated. More wait; stalled ones are closed.
    API_HANDSHAKES: "api-handshakes", 1 / 4, |machine| by_memory(machine, [96, 2048, 8192]);
    /// Memory for unauthenticated requests. More get 429.
    API_ANONYMOUS_BYTES: "api-anonymous-bytes", 1 / 4, |machine| by_memory(machine, [4, 32, 128]) * MIB;
    /// Connections of ServiceAccounts and OIDC users. More get 429. Persons and administrators have the same number again.
    API_CONNECTIONS: "api-connections", 3 / 4, |machine| by_memory(machine, [512, 8192, 65_536]);
    /// HTTPS connections with the identity of a node. More are closed.
    API_NODE_CONNECTIONS: "api-node-connections", 1 / 24, |machine| by_memory(machine, [192, 8192, 65_536]);
    /// Memory for the requests of ServiceAccounts and OIDC users. More get 429. Nodes have the same amount again.
    API_REQUEST_BYTES: "api-request-bytes", 1 / 2, |machine| by_memory(machine, [32, 256, 4096]) * MIB;
    /// Memory for the requests of Persons and the dashboard. More get 429.
    API_PERSON_REQUEST_BYTES: "api-person-request-bytes", 2 / 3, |machine| by_memory(machine, [24, 96, 1536]) * MIB;
    /// Memory for the requests of administrators. More get 429.
    API_ADMIN_REQUEST_BYTES: "api-admin-request-bytes", 1 / 1, |machine| by_memory(machine, [64, 256, 4096]) * MIB;
    /// Memory for idle watches, at 4 KiB each. Further watches count as requests.
    API_WATCH_BYTES: "api-watch-bytes", 3 / 4, |machine| by_memory(machine, [64, 128, 2048]) * MIB;
    /// Seats of API Priority and Fairness. Requests queue, and get 429 after 15 s.
    API_SEATS: "api-seats", 1 / 1, |machine| by_memory(machine, [128, 600, 600]);
    /// Encoded objects that lists and watches share. Others are encoded again.
    API_ENCODING_CACHE_BYTES: "api-encoding-cache-bytes", 1 / 1, |machine| by_memory(machine, [8, 32, 256]) * MIB;
    /// Connections that a worker forwards to voters. The oldest of the busiest client is closed.
    API_PROXY_CONNECTIONS: "api-proxy-connections", 3 / 4, |machine| by_memory(machine, [512, 8192, 24_000]);
    /// Requests and watches that are proxied to aggregated API servers. More get 429.
    AGGREGATED_REQUESTS: "aggregated-requests", 5 / 7, |machine| by_memory(machine, [56, 896, 3584]);
    /// The same, for discovery and OpenAPI.
    AGGREGATED_DISCOVERY_REQUESTS: "aggregated-discovery-requests", 1 / 2, |machine| by_memory(machine, [16, 256, 1024]);
    /// The same, for administrators.
    AGGREGATED_ADMIN_REQUESTS: "aggregated-admin-requests", 2 / 3, |machine| by_memory(machine, [24, 768, 3072]);
    /// Concurrent calls to one webhook. More wait.
    WEBHOOK_CALLS: "webhook-calls", 1 / 1, |machine| by_memory(machine, [64, 600, 600]);
    /// Connections to the webhooks and aggregated API servers on one node. More wait.
    WEBHOOK_CONNECTIONS: "webhook-connections", 1 / 1, |machine| by_memory(machine, [128, 2048, 8192]);
    /// Streams of one `kubectl port-forward`, two per connection. More are refused.
    PORT_FORWARD_STREAMS: "port-forward-streams", 1 / 1, |machine| by_memory(machine, [512, 4096, 16_384]);
    /// Processes that evaluate CEL. Requests wait.
    CEL_EVALUATORS: "cel-evaluators", 1 / 1, |machine| machine.cpus.clamp(4, by_memory(machine, [4, 4, 16]));
    /// Stored objects, by the smallest voter or `cluster.storeMiB`. New objects are refused.
    STORE_BYTES: "store-bytes", 1 / 1, |machine| (machine.memory_bytes / 16).clamp(48 * MIB, 4096 * MIB);
    /// Past events. A watch from an older version gets 410.
    WATCH_HISTORY_BYTES: "watch-history-bytes", 1 / 1, |machine| (machine.memory_bytes / 32).max(8 * MIB);
    /// Handshakes on port 6444 from unknown addresses. The oldest of the busiest client is closed.
    PEER_UNKNOWN_HANDSHAKES: "peer-unknown-handshakes", 1 / 4, |machine| by_memory(machine, [64, 256, 1024]);
    /// Handshakes from the addresses of machines. More wait; stalled ones are closed.
    PEER_HANDSHAKES: "peer-handshakes", 1 / 16, |machine| by_memory(machine, [256, 2048, 4096]);
    /// Connections from other machines, such as logs and exec. More are closed. Raft and heartbeats have the same number again.
    PEER_CONNECTIONS: "peer-connections", 1 / 4, |machine| by_memory(machine, [1024, 16_384, 65_536]);
    /// Connections from workers to a voter, normally one each. More are closed.
    WORKER_CONNECTIONS: "worker-connections", 1 / 4096, |_| 32_768;
    /// Queries that wait for an upstream nameserver. More fail.
    DNS_FORWARDED_QUERIES: "dns-forwarded-queries", 1 / 8, |machine| by_memory(machine, [512, 8192, 16_384]);
    /// TCP connections to upstream nameservers. Queries wait.
    DNS_UPSTREAM_CONNECTIONS: "dns-upstream-connections", 1 / 1, |machine| by_memory(machine, [16, 256, 1024]);
    /// TCP connections from pods. The oldest of the busiest client is closed.
    DNS_CONNECTIONS: "dns-connections", 1 / 16, |machine| by_memory(machine, [128, 2048, 8192]);
    /// Cached responses. The oldest are dropped.
    DNS_CACHE_BYTES: "dns-cache-bytes", 1 / 1, |machine| by_memory(machine, [1, 8, 32]) * MIB;
    /// Memory of the DNS server. Above it, the process exits and is restarted.
    DNS_BYTES: "dns-bytes", 1 / 1, |machine| (machine.memory_bytes / 4).max(128 * MIB);
    /// Connections to `healthCheckNodePort`s. The oldest of the busiest client is closed.
    HEALTH_CHECK_CONNECTIONS: "health-check-connections", 1 / 4, |machine| by_memory(machine, [256, 2048, 8192]);
    /// Tracked connections, unless the kernel's default is higher or `machine.sysctls` sets it. New ones are dropped.
    CONNTRACK_ENTRIES: "conntrack-entries", 1 / 1, |machine| (machine.cpus * 32_768).max(131_072);
    /// Memory of the gateway process.
    GATEWAY_BYTES: "gateway-bytes", 1 / 1, |machine| (machine.memory_bytes / 4).max(128 * MIB);
    /// Client connections of the gateway, and half as many HTTP/2 streams and UDP sessions. The oldest of the busiest client is closed.
    GATEWAY_CONNECTIONS: "gateway-connections", 1 / 1, |machine| (GATEWAY_BYTES.on(machine) / (128 << 10)).min(240_000);
    /// Threads of the gateway.
    GATEWAY_THREADS: "gateway-threads", 1 / 1, |machine| machine.cpus.min(16);
    /// Pods, unless `machine.maxPods` sets it. More stay Pending.
    PODS: "pods", 1 / 1, |machine| by_memory(machine, [110, 110, 250]);
    /// Files in the ConfigMap, Secret, downward API and projected volumes of one pod, with a share per volume. The mount fails.
    POD_VOLUME_BYTES: "pod-volume-bytes", 1 / 4, |machine| by_memory(machine, [16, 128, 512]) * MIB;
    /// Use of `/run` from which only pods with at most 128 KiB of Secret and projected files can mount them.
    SECRET_VOLUME_BYTES: "secret-volume-bytes", 1 / 1, |machine| machine.memory_bytes / 10;
    /// Concurrent starts of containers. More wait.
    CONTAINER_STARTS: "container-starts", 1 / 1, |machine| (machine.cpus * 2).clamp(8, 64);
    /// Concurrent image pulls. More wait.
    IMAGE_PULLS: "image-pulls", 1 / 1, |machine| machine.cpus.clamp(4, by_memory(machine, [4, 4, 16]));
    /// Buffers for a backup job, which then waits. The bucket may have one pack per 64 bytes of it; with more, the job fails.
    BACKUP_BUFFER_BYTES: "backup-buffer-bytes", 1 / 1, |machine| by_memory(machine, [16, 96, 192]) * MIB;
    /// Events that a node has yet to write. More are dropped.
    QUEUED_EVENTS: "queued-events", 1 / 1, |machine| by_memory(machine, [1024, 4096, 16_384]);
    /// Threads for requests and pods, and as many again for long computations.
    WORKER_THREADS: "worker-threads", 1 / 1, |machine| machine.cpus.clamp(2, by_memory(machine, [2, 8, 64]));
    /// Threads for Raft, heartbeats and peer connections.
    RAFT_THREADS: "raft-threads", 1 / 1, |machine| (machine.cpus / 4).clamp(2, 8);
    /// Threads for files, netlink and unpacking, started on demand.
    BLOCKING_THREADS: "blocking-threads", 1 / 1, |machine| by_memory(machine, [24, 128, 512]);
    /// Memory that is not allocatable, unless `machine.systemReserved` sets it.
    RESERVED_BYTES: "reserved-bytes", 1 / 1, |machine| reserve_for_system(machine);
    /// What a voter reserves in addition. With `cluster.storeMiB` it is that amount, up to half of the memory above 256 MiB.
    VOTER_RESERVED_BYTES: "voter-reserved-bytes", 1 / 1, |machine| reserve_for_store(machine, None);
    /// Available memory below which pods are evicted.
    EVICTION_THRESHOLD_BYTES: "eviction-threshold-bytes", 1 / 1, |machine| (machine.memory_bytes / 20).min(100 * MIB);
}

/// Grows from `small` on 512 MiB to `standard` on 2 GiB, and from there in proportion to the memory, up to `most`.
fn by_memory(machine: MachineSize, [small, standard, most]: [usize; 3]) -> usize {
    let mebibytes = machine.memory_bytes / MIB;
    if mebibytes >= STANDARD_MIB {
        return (standard * mebibytes / 2048).clamp(standard, most);
    }
    small + (standard - small) * mebibytes.saturating_sub(SMALL_MIB) / (STANDARD_MIB - SMALL_MIB)
}

/// Covers the idle system, the eviction threshold and bursts, and the kernel's structures, which grow with the memory.
fn reserve_for_system(machine: MachineSize) -> usize {
    let spare_bytes = count_spare_bytes(machine);
    96 * MIB + (spare_bytes / 6).min(160 * MIB) + spare_bytes / 64
}

/// Returns the memory that a voter reserves for its store, whose quota may be configured.
#[must_use]
pub fn reserve_for_store(machine: MachineSize, quota_bytes: Option<usize>) -> usize {
    let spare_bytes = count_spare_bytes(machine);
    match quota_bytes {
        Some(quota_bytes) => quota_bytes.min(spare_bytes / 2),
        None => STORE_BYTES.on(machine).min(spare_bytes / 16),
    }
}

/// Returns the size of the store that suits a machine with this much memory. With history and controller caches, an
/// object uses up to seven times its stored size, so a full store takes under half of the memory.
#[must_use]
pub fn size_store(memory_bytes: u64) -> u64 {
    STORE_BYTES.on(MachineSize { memory_bytes: memory_bytes as usize, ..MachineSize::SMALLEST })
        as u64
}

/// From this percentage of [`size_store`], a machine is too small to become a learner or a voting witness.
pub const STORE_FIT_PERCENT: u64 = 60;

fn count_spare_bytes(machine: MachineSize) -> usize {
    machine.memory_bytes.saturating_sub(MachineSize::SMALLEST.memory_bytes)
}
