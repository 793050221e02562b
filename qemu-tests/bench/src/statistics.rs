//! Statistics, Markdown tables and the host description for benchmark reports.

use std::fmt::Write as _;
use std::process::Command;

use super::Bench;

/// Returns the nearest-rank quantile `share`, or 0 for no values.
pub(crate) fn quantile(values: &[f64], share: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let rank = (sorted.len() as f64 * share).ceil().max(1.0) as usize;
    sorted.get(rank - 1).copied().unwrap_or_default()
}

pub(crate) fn median(values: &[f64]) -> f64 {
    quantile(values, 0.5)
}

/// Formats `min / **median** / max` with this many decimal places.
pub(crate) fn spread(values: &[f64], digits: usize) -> String {
    let (least, most) = (quantile(values, 0.0), quantile(values, 1.0));
    format!("{least:.digits$} / **{:.digits$}** / {most:.digits$}", median(values))
}

/// A Markdown table.
pub(crate) struct Table {
    text: String,
}

impl Table {
    pub(crate) fn new(title: &str, columns: &[&str]) -> Self {
        let mut text = format!("\n### {title}\n\n| {} |\n|", columns.join(" | "));
        columns.iter().for_each(|_| text.push_str("---|"));
        text.push('\n');
        Self { text }
    }

    pub(crate) fn row(&mut self, cells: &[String]) {
        let _ = writeln!(self.text, "| {} |", cells.join(" | "));
    }

    pub(crate) fn finish(self) -> String {
        self.text
    }
}

/// Describes the benchmark host.
pub(crate) fn host(bench: &Bench) -> anyhow::Result<String> {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let cpuinfo = read("/proc/cpuinfo");
    let model = cpuinfo.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let processors = std::thread::available_parallelism()?;
    let meminfo = read("/proc/meminfo");
    let memory =
        meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB"));
    let memory = memory.and_then(|text| text.parse::<u64>().ok()).unwrap_or_default() >> 20;
    let version = Command::new("qemu-system-x86_64").arg("--version").output()?;
    let version =
        String::from_utf8_lossy(&version.stdout).lines().next().unwrap_or_default().to_owned();
    Ok(format!(
        "\nPodium {}. Host: {processors} CPUs ({}), {memory} GiB, Linux {}.\n{version}, {:?}. Host load before the run: {}.",
        env!("CARGO_PKG_VERSION"),
        model.map_or("unknown", |(_, model)| model),
        read("/proc/sys/kernel/osrelease").trim(),
        bench.accelerator,
        load_average(),
    ))
}

fn load_average() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split_whitespace().next().unwrap_or("unknown").to_owned()
}

/// Returns a process's user and system CPU time in seconds.
pub(crate) fn processor_seconds(process: u32) -> anyhow::Result<f64> {
    let clock = nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(process.try_into()?))?;
    Ok(std::time::Duration::from(clock.now()?).as_secs_f64())
}
