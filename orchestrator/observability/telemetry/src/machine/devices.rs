//! Network interface metrics (proc_net(5)) and disk metrics (the kernel's `admin-guide/iostats`).

use super::parse_numbers;
use crate::Exposition;

/// The sector size in diskstats, regardless of the disk's real sector size.
const SECTOR_BYTES: f64 = 512.0;

/// The disk metrics. Each has its name without the prefix `node_disk_`, its `diskstats` column (counted after the
/// device name), a unit factor and help text.
const DISK: [(&str, usize, f64, &str); 8] = [
    ("reads_completed_total", 0, 1.0, "Reads."),
    ("read_bytes_total", 2, SECTOR_BYTES, "Bytes read."),
    ("read_time_seconds_total", 3, 0.001, "Seconds spent on all reads."),
    ("writes_completed_total", 4, 1.0, "Writes."),
    ("written_bytes_total", 6, SECTOR_BYTES, "Bytes written."),
    ("write_time_seconds_total", 7, 0.001, "Seconds spent on all writes."),
    ("io_time_seconds_total", 9, 0.001, "Seconds spent doing I/O."),
    (
        "io_time_weighted_seconds_total",
        10,
        0.001,
        "Seconds spent doing I/O, weighted by the requests in flight.",
    ),
];

/// Parses `net/dev` into interfaces and their columns. Bytes, packets, errors and drops start at column 0 for receive
/// and 8 for transmit.
pub(crate) fn links(text: &str) -> Vec<(&str, Vec<f64>)> {
    let rows = text.lines().filter_map(|line| line.split_once(':'));
    rows.map(|(name, columns)| (name.trim(), parse_numbers(columns).collect())).collect()
}

pub(super) fn write_network(exposition: &mut Exposition, text: &str) {
    let links = links(text);
    for (direction, first_column) in [("receive", 0), ("transmit", 8)] {
        for (column, statistic) in (first_column..).zip(["bytes", "packets", "errs", "drop"]) {
            exposition.counter(
                &format!("node_network_{direction}_{statistic}_total"),
                "Network interface statistic.",
            );
            for (device, columns) in &links {
                if let Some(value) = columns.get(column) {
                    exposition.value(&[("device", device)], *value);
                }
            }
        }
    }
}

/// Writes `node_disk_*` from the content of `/proc/diskstats`, without partitions, loop devices and RAM disks.
pub(super) fn write_disks(exposition: &mut Exposition, text: &str) {
    // After the major and minor numbers, each row has the device name and its statistics.
    let rows: Vec<Vec<&str>> =
        text.lines().map(|line| line.split_whitespace().skip(2).collect()).collect();
    let names: Vec<&str> = rows.iter().filter_map(|row| row.first().copied()).collect();
    let is_disk = |name: &str| {
        let is_part = names.iter().any(|disk| is_partition(name, disk));
        !is_part && !["loop", "ram", "zram"].iter().any(|kind| name.starts_with(kind))
    };
    let disks = rows.iter().filter_map(|row| row.split_first()).filter(|(name, _)| is_disk(name));
    let disks: Vec<_> = disks.collect();
    for (name, column, unit, help) in DISK {
        exposition.counter(&format!("node_disk_{name}"), help);
        for (device, columns) in &disks {
            if let Some(value) = columns.get(column).and_then(|text| parse_numbers(text).next()) {
                exposition.value(&[("device", **device)], value * unit);
            }
        }
    }
}

/// Whether `name` is a partition of `disk`, such as `vda1` of `vda` or `nvme0n1p1` of `nvme0n1`. A sum over all devices
/// would count partitions twice.
fn is_partition(name: &str, disk: &str) -> bool {
    let separator = if disk.ends_with(|last: char| last.is_ascii_digit()) { "p" } else { "" };
    let number = name.strip_prefix(disk).and_then(|rest| rest.strip_prefix(separator));
    number.is_some_and(|number| number.parse::<u32>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_with_longer_name_is_not_a_partition() {
        assert!(is_partition("vda1", "vda") && is_partition("nvme0n1p2", "nvme0n1"));
        assert!(!is_partition("dm-10", "dm-1") && !is_partition("sdaa", "sda"));
    }
}
