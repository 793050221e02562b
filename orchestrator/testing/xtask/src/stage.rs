//! Elapsed and CPU time of the stages of `make test` and the parts of `make test-full` and `make test-release`.

use std::fs::{self, File};
use std::io::Write as _;
use std::process::Command;
use std::time::Instant;

use anyhow::Context as _;

use crate::process;

/// The unit of the times in `/proc`, on every supported architecture.
const TICKS_PER_SECOND: u64 = 100;

/// Runs a command, prints its times and appends them to `.podium/stages`.
pub(crate) fn run(name: &str, program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    println!("==== {name}");
    let start = Instant::now();
    let result = process::run(Command::new(program).args(arguments));
    let seconds = start.elapsed().as_secs();
    let stat = fs::read_to_string("/proc/self/stat")?;
    let cpu_seconds = parse_child_cpu_seconds(&stat).context("cannot parse /proc/self/stat")?;
    let verdict = if result.is_ok() { "passed" } else { "FAILED" };
    let line = format!("{name:<30} {verdict} {seconds:5} s {cpu_seconds:5} CPU-seconds\n");
    print!("{line}");
    fs::create_dir_all(".podium")?;
    File::options().create(true).append(true).open(".podium/stages")?.write_all(line.as_bytes())?;
    result
}

/// Adds `cutime` and `cstime` of proc_pid_stat(5), which cover the descendants that were waited for.
fn parse_child_cpu_seconds(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(") ")?;
    let mut fields = after_name.split(' ').skip(13);
    let user_ticks: u64 = fields.next()?.parse().ok()?;
    let system_ticks: u64 = fields.next()?.parse().ok()?;
    Some((user_ticks + system_ticks) / TICKS_PER_SECOND)
}

#[cfg(test)]
mod tests {
    #[test]
    fn cpu_time_is_that_of_the_children() {
        let stat = "7 (a) b) R 1 7 7 0 -1 4194304 90 0 0 0 9000 9000 1250 350 20 0 1";
        assert_eq!(super::parse_child_cpu_seconds(stat), Some(16));
    }
}
