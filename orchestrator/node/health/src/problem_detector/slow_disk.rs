//! Slow disk detection for the disk of the STATE partition (`/var`), from the kernel's counters of normal I/O
//! (Documentation/block/stat.rst). This also works on workers, which have no Raft log to sync.
//!
//! The metric is busy time per completed request, not queueing latency: a healthy disk under heavy load has long
//! queues. An idle disk gives no signal. Probe writes are issued only while the disk is considered slow, to detect
//! recovery.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use podium_node_common::atomic_file;
use tokio::task::{JoinHandle, spawn_blocking};

use super::{NodeProblem, failing_disk};

/// Average time per request above which a disk is slow. The problem clears at half this value. A hard disk takes 5 to
/// 20 ms to seek and flush.
const SLOW: Duration = Duration::from_millis(50);
/// How long the disk must be busy with only slow requests before it is reported. This is longer than a cache flush
/// takes.
const SLOW_DURATION: Duration = Duration::from_secs(3);
/// Average time per request above which a disk is failing. No healthy disk is this slow, even under emulation.
const FAILING: Duration = Duration::from_millis(250);
/// How long the disk must be busy without a request below the failing threshold before it counts as failing. Occasional
/// two-second stalls do not qualify.
const FAILING_DURATION: Duration = Duration::from_secs(20);
/// Number of sectors (256 KiB) that count as one additional request. For large transfers, a disk is thus slow below 5
/// MB/s.
const SECTORS_A_REQUEST: u64 = 512;
/// Number of consecutive checks with a fast disk that clear the problem. Also the number with an idle disk before a
/// probe write.
const CHECKS: u32 = 3;

/// Block device counters since boot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Counts {
    finished: u64,
    sectors: u64,
    busy_milliseconds: u64,
    /// The number of requests currently in flight. Unlike the other fields, it is not cumulative.
    in_flight: u64,
}

impl Counts {
    fn parse(stat: &str) -> Option<Self> {
        let numbers: Vec<u64> =
            stat.split_whitespace().map_while(|field| field.parse().ok()).collect();
        let [reads, _, read, _, writes, _, written, _, in_flight, busy_milliseconds] =
            *numbers.first_chunk::<10>()?;
        let discards = numbers.get(11).copied().unwrap_or_default();
        let finished = reads.saturating_add(writes).saturating_add(discards);
        Some(Self { finished, sectors: read.saturating_add(written), busy_milliseconds, in_flight })
    }
}

/// Decides from I/O counters whether a disk is slow. It does no I/O itself.
#[derive(Debug, Default)]
struct SlowDiskDetector {
    disk: String,
    factor: u32,
    /// Busy time since the disk was last fast.
    slow_time: Duration,
    /// The requests that completed in `slow_time`.
    slow_requests: u64,
    /// Busy time since the disk was last faster than [`FAILING`].
    failing_time: Duration,
    fast_checks: u32,
    idle_checks: u32,
    reported: Option<NodeProblem>,
}

impl SlowDiskDetector {
    /// Updates the slow-disk problem from two readings of the disk's counters, taken `interval` apart. It is raised
    /// once requests have been slow for long enough, and cleared after [`CHECKS`] fast intervals. Idle intervals count
    /// as neither.
    fn observe(&mut self, before: Counts, now: Counts, interval: Duration) {
        let finished = now.finished.saturating_sub(before.finished);
        let hangs = finished == 0 && before.in_flight > 0 && now.in_flight > 0;
        let busy_milliseconds = now.busy_milliseconds.saturating_sub(before.busy_milliseconds);
        let busy =
            if hangs { interval } else { Duration::from_millis(busy_milliseconds).min(interval) };
        // Large transfers count as several requests, so that they do not look slow.
        let requests =
            finished.saturating_add(now.sectors.saturating_sub(before.sectors) / SECTORS_A_REQUEST);
        let latency = busy.checked_div(u32::try_from(requests).unwrap_or(u32::MAX)).unwrap_or(busy);
        let slow_threshold = SLOW.saturating_mul(self.factor);

        self.idle_checks =
            if finished == 0 && !hangs { self.idle_checks.wrapping_add(1) } else { 0 };
        if latency >= FAILING.max(slow_threshold) {
            self.failing_time = self.failing_time.saturating_add(busy);
        } else if finished > 0 {
            self.failing_time = Duration::ZERO;
        }
        if latency >= slow_threshold {
            self.slow_time = self.slow_time.saturating_add(busy);
            self.slow_requests = self.slow_requests.saturating_add(finished);
            self.fast_checks = 0;
        } else if finished > 0 {
            self.slow_time = Duration::ZERO;
            self.slow_requests = 0;
            let is_fast = latency < slow_threshold.checked_div(2).unwrap_or_default();
            self.fast_checks = if is_fast { self.fast_checks.saturating_add(1) } else { 0 };
        }

        if self.fast_checks >= CHECKS {
            self.reported = None;
        } else if self.reported.is_none()
            && self.slow_time >= SLOW_DURATION.saturating_mul(self.factor)
        {
            self.reported = Some(self.build_problem());
        }
    }

    fn build_problem(&self) -> NodeProblem {
        let disk = &self.disk;
        let (reason, message) =
            match self.slow_time.as_millis().checked_div(self.slow_requests.into()) {
                Some(per_request) => (
                    "SlowRequests",
                    format!("its disk {disk} takes {per_request} ms for each read or write"),
                ),
                None => {
                    let seconds = self.slow_time.as_secs();
                    ("RequestHangs", format!("its disk {disk} has finished nothing in {seconds} s"))
                }
            };
        NodeProblem { condition: "DiskSlow", reason, message }
    }

    fn find_failure(&self) -> Option<NodeProblem> {
        let NodeProblem { message, .. } = self.reported.as_ref()?;
        let limit = FAILING_DURATION.saturating_mul(self.factor);
        let describe = || format!("{message}, and has not improved for {} s", limit.as_secs());
        (self.failing_time >= limit).then(|| failing_disk::stays_slow(describe()))
    }

    /// Whether a probe write is needed to detect recovery.
    fn needs_probe_write(&self) -> bool {
        self.reported.is_some() && (self.fast_checks > 0 || self.idle_checks % CHECKS == CHECKS - 1)
    }
}

/// Reads the I/O counters of one disk.
pub(super) struct DiskStatsReader {
    stat: PathBuf,
    scratch: PathBuf,
    last: Option<(Counts, Instant)>,
    detector: SlowDiskDetector,
    writing: Option<JoinHandle<()>>,
}

impl DiskStatsReader {
    /// Opens the counters of the disk that holds `partition`. `None` if the kernel does not know it. `scratch` is a
    /// file on that disk.
    pub(super) fn open(sys: &Path, partition: &str, scratch: PathBuf, factor: u32) -> Option<Self> {
        let name = Path::new(partition).file_name()?;
        let mut folder = fs::canonicalize(sys.join("class/block").join(name)).ok()?;
        if folder.join("partition").exists() {
            folder.pop();
        }
        let disk = format!("/dev/{}", folder.file_name()?.display());
        let detector = SlowDiskDetector { disk, factor, ..SlowDiskDetector::default() };
        Some(Self { stat: folder.join("stat"), scratch, last: None, detector, writing: None })
    }

    /// Runs one check without waiting for the disk.
    pub(super) fn check(&mut self, now: Instant) -> Option<NodeProblem> {
        let counts = Counts::parse(&fs::read_to_string(&self.stat).ok()?)?;
        if let Some((before, then)) = self.last.replace((counts, now)) {
            self.detector.observe(before, counts, now.saturating_duration_since(then));
        }
        if self.detector.needs_probe_write()
            && self.writing.as_ref().is_none_or(JoinHandle::is_finished)
        {
            let scratch = self.scratch.clone();
            // The result shows up in the counters.
            self.writing =
                Some(spawn_blocking(move || drop(atomic_file::replace(&scratch, b"\n"))));
        }
        self.detector.reported.clone()
    }

    /// The problem to report if the last check found the disk slow for long enough to count as failing.
    pub(super) fn find_failure(&self) -> Option<NodeProblem> {
        self.detector.find_failure()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn detector(factor: u32) -> SlowDiskDetector {
        SlowDiskDetector { disk: "/dev/sda".to_owned(), factor, ..SlowDiskDetector::default() }
    }

    /// Simulates `seconds` with the given I/O counts in each second, and returns the problem's message.
    fn after(
        detector: &mut SlowDiskDetector,
        seconds: u32,
        per_request: (u64, u64, u64),
    ) -> Option<String> {
        let (finished, sectors, busy_milliseconds) = per_request;
        let now = Counts { finished, sectors, busy_milliseconds, in_flight: 0 };
        (0..seconds).for_each(|_| detector.observe(Counts::default(), now, SECOND));
        detector.reported.as_ref().map(|it| it.message.clone())
    }

    #[test]
    fn busy_healthy_disk_is_not_slow() {
        for per_request in [(0, 0, 0), (80, 640, 1000), (16, 40_000, 1000), (2, 16, 30)] {
            assert_eq!(after(&mut detector(1), 100, per_request), None, "{per_request:?}");
        }
        assert_eq!(after(&mut detector(5), 100, (5, 40, 1000)), None, "an emulated one");
        let stumbling = &mut detector(1);
        for _ in 0..10 {
            assert_eq!(after(stumbling, 2, (1, 8, 1000)), None);
            assert_eq!(after(stumbling, 1, (50, 400, 100)), None);
        }
    }

    #[test]
    fn slow_disk_message_is_stable_until_recovery() {
        let pace = &mut detector(1);
        let said = after(pace, 3, (2, 16, 1000));
        assert_eq!(said.as_deref(), Some("its disk /dev/sda takes 500 ms for each read or write"));
        assert_eq!(after(pace, 10, (1, 8, 900)), said);
        assert_eq!(after(pace, 10, (10, 80, 400)), said);
        assert!(!pace.needs_probe_write());
        assert_eq!(after(pace, CHECKS - 1, (0, 0, 0)), said);
        assert!(pace.needs_probe_write());
        assert_eq!(after(pace, CHECKS - 1, (3, 24, 6)), said);
        assert_eq!(after(pace, 1, (3, 24, 6)), None);
        assert!(!pace.needs_probe_write());
    }

    #[test]
    fn disk_is_failing_only_if_persistently_very_slow() {
        let pace = &mut detector(1);
        assert!(after(pace, 100, (10, 80, 1000)).is_some());
        for _ in 0..50 {
            after(pace, 2, (1, 8, 1000));
            after(pace, 1, (50, 400, 100));
        }
        after(pace, 19, (2, 16, 1000));
        after(pace, 100, (0, 0, 0));
        assert_eq!(pace.find_failure(), None);
        after(pace, 1, (2, 16, 1000));
        assert_eq!(pace.find_failure().map(|it| it.condition), Some("DiskFailing"));
    }

    #[test]
    fn hung_request_is_detected_on_parent_disk_before_completion() {
        let folder = tempfile::tempdir().expect("a folder");
        let (sys, disk) = (folder.path(), folder.path().join("devices/vda"));
        fs::create_dir_all(disk.join("vda2")).expect("made");
        fs::create_dir_all(sys.join("class/block")).expect("made");
        fs::write(disk.join("vda2/partition"), "2\n").expect("written");
        std::os::unix::fs::symlink(disk.join("vda2"), sys.join("class/block/vda2"))
            .expect("linked");
        let stat = "   412   7  30210  351   96  40  5120  820    1  640  1300  0 0 0 0  31 129\n";
        fs::write(disk.join("stat"), stat).expect("written");
        let counts =
            Counts { finished: 508, sectors: 35_330, busy_milliseconds: 640, in_flight: 1 };
        assert_eq!((Counts::parse(stat), Counts::parse("1 2 3")), (Some(counts), None));
        assert!(DiskStatsReader::open(sys, "/dev/sdb1", PathBuf::new(), 1).is_none());
        let mut gauge = DiskStatsReader::open(sys, "/dev/vda2", PathBuf::new(), 1).expect("a disk");
        let began = Instant::now();
        let said = [0, 1, 2, 3].map(|at| gauge.check(began + SECOND * at).map(|it| it.message));
        let hangs = "its disk /dev/vda has finished nothing in 3 s".to_owned();
        assert_eq!(said, [None, None, None, Some(hangs)]);
    }
}
