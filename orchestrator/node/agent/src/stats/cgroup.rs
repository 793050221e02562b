//! cgroup v2 usage counters and PSI (see the kernel's `admin-guide/cgroup-v2` and `accounting/psi`).

use std::fs::read_to_string;
use std::path::Path;

use jiff::Timestamp;
use podium_types::kinds::metrics::summary::{Cpu, Io, Load, Memory, Pressure, Stall};

pub(super) fn cpu_nanos(group: &Path) -> Option<u64> {
    counter(&read_to_string(group.join("cpu.stat")).ok()?, "usage_usec")?.checked_mul(1000)
}

/// Reads a cgroup's counters. Rates are not filled in.
pub(super) fn load(group: &Path, time: Timestamp) -> Option<Load> {
    let usage_core_nano_seconds = cpu_nanos(group)?;
    let read = |file: &str| read_to_string(group.join(file)).unwrap_or_default();
    let [cpu, memory, io] =
        ["cpu.pressure", "memory.pressure", "io.pressure"].map(|file| pressure(&read(file)));
    let counters = MemoryCounters::read(group);
    Some(Load {
        cpu: Cpu { time, usage_core_nano_seconds, psi: cpu, ..Cpu::default() },
        memory: Memory {
            time,
            usage_bytes: counters.usage_bytes,
            working_set_bytes: counters.working_set_bytes(),
            rss_bytes: counters.get("anon"),
            page_faults: counters.get("pgfault"),
            major_page_faults: counters.get("pgmajfault"),
            psi: memory,
        },
        io: Io { time, psi: io },
    })
}

pub(crate) fn working_set_bytes(group: &Path) -> u64 {
    MemoryCounters::read(group).working_set_bytes()
}

/// A cgroup's unreclaimable memory: usage minus caches.
pub(crate) fn unreclaimable_bytes(group: &Path) -> u64 {
    let counters = MemoryCounters::read(group);
    let caches =
        ["active_file", "inactive_file", "slab_reclaimable"].map(|name| counters.get(name));
    caches.into_iter().fold(counters.usage_bytes, u64::saturating_sub)
}

/// A cgroup's memory usage and the text of its `memory.stat`.
struct MemoryCounters {
    usage_bytes: u64,
    stat: String,
}

impl MemoryCounters {
    fn read(group: &Path) -> Self {
        let stat = read_to_string(group.join("memory.stat"))
            .unwrap_or_else(|_| format!("anon {}", anonymous_bytes(group)));
        let get = |name| counter(&stat, name).unwrap_or_default();
        // The root cgroup has no `memory.current`.
        let current = read_to_string(group.join("memory.current")).unwrap_or_default();
        let usage_bytes =
            current.trim().parse().unwrap_or_else(|_| get("anon").saturating_add(get("file")));
        Self { usage_bytes, stat }
    }

    fn get(&self, name: &str) -> u64 {
        counter(&self.stat, name).unwrap_or_default()
    }

    fn working_set_bytes(&self) -> u64 {
        self.usage_bytes.saturating_sub(self.get("inactive_file"))
    }
}

/// Estimates memory usage on hosts without the memory controller, as the anonymous memory of the processes in a cgroup
/// and its descendants.
fn anonymous_bytes(group: &Path) -> u64 {
    let read_rss_bytes = |pid: &str| {
        let status = read_to_string(format!("/proc/{pid}/status")).ok()?;
        let value = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
        value.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
    };
    let entries = std::fs::read_dir(group).into_iter().flatten().flatten();
    let children = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    let processes = read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    let process_bytes = processes.lines().filter_map(read_rss_bytes);
    process_bytes
        .chain(children.map(|child| anonymous_bytes(&child.path())))
        .fold(0, u64::saturating_add)
}

/// The PID of any process in the cgroup.
pub(super) fn any_process(group: &Path) -> Option<String> {
    read_to_string(group.join("cgroup.procs")).ok()?.lines().next().map(str::to_owned)
}

fn counter(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// Parses a pressure stall information (PSI) file, which has a `some` line and a `full` line.
fn pressure(text: &str) -> Option<Pressure> {
    let parse_line = |prefix: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(prefix))?;
        let field = |name: &str| line.split(' ').find_map(|word| word.strip_prefix(name));
        let [avg10, avg60, avg300] =
            ["avg10=", "avg60=", "avg300="].map(|name| field(name)?.parse().ok());
        Some(Stall {
            avg10: avg10?,
            avg60: avg60?,
            avg300: avg300?,
            total: field("total=")?.parse().ok()?,
        })
    };
    Some(Pressure { some: parse_line("some")?, full: parse_line("full")? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_without_the_controller_is_summed_from_processes() {
        let root = tempfile::tempdir().expect("a directory");
        let child = root.path().join("child");
        std::fs::create_dir(&child).expect("a child");
        assert_eq!(unreclaimable_bytes(root.path()), 0);
        std::fs::write(child.join("cgroup.procs"), std::process::id().to_string()).expect("a file");
        let _resident = std::hint::black_box(vec![1_u8; 8 << 20]);
        assert!(unreclaimable_bytes(root.path()) >= 4 << 20);
    }

    #[test]
    fn working_set_excludes_inactive_file_pages() {
        let group = tempfile::tempdir().expect("a folder");
        let write =
            |file, text: &str| std::fs::write(group.path().join(file), text).expect("a file");
        let read = || load(group.path(), Timestamp::UNIX_EPOCH);
        assert_eq!(read(), None);
        write("cpu.stat", "usage_usec 7\nuser_usec 5\n");
        write("memory.stat", "anon_thp 1\nanon 100\nfile 50\ninactive_file 30\n");
        assert_eq!(read().map(|root| root.memory.working_set_bytes), Some(120));
        write("memory.current", "170\n");
        let stall = "avg10=1.50 avg60=0.25 avg300=0.00 total=";
        write("io.pressure", &format!("some {stall}9\nfull {stall}4\n"));
        let Load { cpu, memory, io } = read().expect("a group");
        assert_eq!((cpu.usage_core_nano_seconds, memory.working_set_bytes), (7000, 140));
        assert_eq!(io.psi.map(|it| (it.some.avg10, it.full.total)), Some((1.5, 4)));
    }
}
