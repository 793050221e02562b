//! The fsync latency of the store's log, for `etcd_disk_wal_fsync_duration_seconds`.

use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use podium_std_ext::MutexExt as _;
use podium_telemetry::Histogram;

/// Latencies of the log's fsyncs. Global because a process has one store, which is opened before anything else.
static SYNCS: LazyLock<Mutex<Histogram>> = LazyLock::new(Mutex::default);

/// Records the duration of one fsync.
pub(crate) fn record_sync(time: Duration) {
    SYNCS.lock_unpoisoned().observe(time, 1);
}

/// Returns the latencies of all log syncs since the process started.
pub fn histogram() -> Histogram {
    *SYNCS.lock_unpoisoned()
}
