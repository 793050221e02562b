//! This process, by the names that all of Prometheus' clients use (proc_pid_stat(5)). Blocks for microseconds.

use std::fs::{read_dir, read_to_string};

use rustix::param::{clock_ticks_per_second, page_size};
use rustix::process::{Resource, getrlimit};

use crate::Exposition;
use crate::machine::named;

/// Writes `process_*`.
pub fn write(page: &mut Exposition) {
    let stat = read_to_string("/proc/self/stat").unwrap_or_default();
    // Its name may have anything in it. What follows is the third field.
    let Some((_, fields)) = stat.rsplit_once(") ") else { return };
    let field = |number: usize| {
        fields.split(' ').nth(number - 3).and_then(|it| it.parse::<f64>().ok()).unwrap_or_default()
    };
    let ticks = clock_ticks_per_second() as f64;
    page.counter("process_cpu_seconds_total", "Processor time of the node's program.");
    page.value(&[], (field(14) + field(15)) / ticks);
    page.gauge("process_resident_memory_bytes", "Its memory.");
    page.value(&[], field(24) * page_size() as f64);
    page.gauge("process_virtual_memory_bytes", "Its address space.").value(&[], field(23));
    page.gauge("process_threads", "Its threads.").value(&[], field(20));
    if let Some(booted) = named(&read_to_string("/proc/stat").unwrap_or_default(), "btime") {
        page.gauge("process_start_time_seconds", "When it began, since 1970.");
        page.value(&[], booted + field(22) / ticks);
    }
    if let Ok(open) = read_dir("/proc/self/fd") {
        page.gauge("process_open_fds", "Its open files.").count(&[], open.count() as u64);
    }
    if let Some(most) = getrlimit(Resource::Nofile).current {
        page.gauge("process_max_fds", "How many it may have.").count(&[], most);
    }
}
