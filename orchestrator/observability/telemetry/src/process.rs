//! Standard Prometheus process metrics, read from proc_pid_stat(5). Blocks for microseconds.

use std::fs::{read_dir, read_to_string};

use rustix::param::{clock_ticks_per_second, page_size};
use rustix::process::{Resource, getrlimit};

use crate::Exposition;
use crate::machine::find_value;

/// Writes the standard `process_*` metrics of this process.
pub fn write(exposition: &mut Exposition) {
    let stat = read_to_string("/proc/self/stat").unwrap_or_default();
    // The command name may contain any character. It is followed by field 3, as proc_pid_stat(5) numbers them.
    let Some((_, fields)) = stat.rsplit_once(") ") else { return };
    let field = |number: usize| {
        fields
            .split(' ')
            .nth(number - 3)
            .and_then(|text| text.parse::<f64>().ok())
            .unwrap_or_default()
    };
    let cpu_ticks = field(14) + field(15); // utime and stime
    let threads = field(20);
    let start_ticks = field(22);
    let virtual_bytes = field(23);
    let resident_pages = field(24);
    let ticks_per_second = clock_ticks_per_second() as f64;
    exposition.counter("process_cpu_seconds_total", "CPU time of the node process in seconds.");
    exposition.value(&[], cpu_ticks / ticks_per_second);
    exposition.gauge("process_resident_memory_bytes", "Resident memory size in bytes.");
    exposition.value(&[], resident_pages * page_size() as f64);
    exposition
        .gauge("process_virtual_memory_bytes", "Virtual memory size in bytes.")
        .value(&[], virtual_bytes);
    exposition.gauge("process_threads", "Number of threads.").value(&[], threads);
    if let Some(booted) = find_value(&read_to_string("/proc/stat").unwrap_or_default(), "btime") {
        exposition.gauge(
            "process_start_time_seconds",
            "Process start time in seconds since the Unix epoch.",
        );
        exposition.value(&[], booted + start_ticks / ticks_per_second);
    }
    if let Ok(open) = read_dir("/proc/self/fd") {
        exposition
            .gauge("process_open_fds", "Number of open file descriptors.")
            .count(&[], open.count() as u64);
    }
    if let Some(limit) = getrlimit(Resource::Nofile).current {
        exposition
            .gauge("process_max_fds", "Maximum number of open file descriptors.")
            .count(&[], limit);
    }
}
