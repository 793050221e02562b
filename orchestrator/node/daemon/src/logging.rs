//! Log output and its filter (`podium.log=` on the kernel command line).

mod rate_limit;

use std::io::Write as _;

use jiff::Timestamp;
use podium_init::flight_recorder::kmsg::KmsgWriter;
use podium_init::log_filter::{ENVIRONMENT_VARIABLE, KERNEL_PARAMETER};
use podium_init::log_line::CLOCK_MARK;
use podium_init::stderr;
use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::fmt::writer::MakeWriterExt as _;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

/// The default log filter. It quiets two verbose libraries. openraft reports its own clean shutdown as an error.
const LOG_FILTER: &str = "info,openraft=error,openraft::raft::raft_inner=off,hickory_server=warn";
/// Writer for the kernel log, which the flight recorder saves to disk.
static KERNEL_LOG: KmsgWriter = KmsgWriter::new("node");

/// The log target prefixes of the daemon's own crates. In a log filter, the target `node` selects all of them.
const NODE_TARGETS: [&str; 5] =
    ["podium_node", "podium_backup_service", "podium_membership", "podium_pki", "podium_upgrade"];

/// Starts logging to the console and the kernel log, filtered by [`LOG_FILTER`] and any directives from the kernel
/// command line.
pub(crate) fn start() {
    let directives = std::env::var(ENVIRONMENT_VARIABLE).unwrap_or_default();
    // A parse error can be logged only once logging has started.
    let (filter, parse_error) = match log_filter(&directives) {
        Ok(filter) => (filter, None),
        Err(error) => (EnvFilter::new(LOG_FILTER), Some(error)),
    };
    // The store aborts the process right after it logs a fatal error.
    let console = (|| stderr::Writer::Flushed)
        .with_filter(|event| event.target() == "podium_store::fatal")
        .or_else(|| stderr::Writer::Queued);
    // Without the time: early in a boot the clock may be years off.
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(false)
        .log_internal_errors(false)
        .with_writer(console.and(|| &KERNEL_LOG))
        .without_time()
        .finish()
        .with(rate_limit::RateLimit::new(write_line))
        .init();
    if let Some(error) = parse_error {
        tracing::warn!(
            "{KERNEL_PARAMETER}={directives} on the kernel's command line is ignored: {error}"
        );
    }
}

fn write_line(line: &str) {
    // The console may be unavailable, and there is nowhere to report that.
    let _ = stderr::Writer::Queued.write_all(format!("{line}\n").as_bytes());
    KERNEL_LOG.log(line);
}

/// Appends directives to [`LOG_FILTER`]. The last directive for a target wins, so additions can override defaults.
fn log_filter(added: &str) -> Result<EnvFilter, ParseError> {
    let expand = |directive: &str| match directive.strip_prefix("node") {
        Some(level) if level.is_empty() || level.starts_with('=') => {
            NODE_TARGETS.map(|target| format!("{target}{level}")).join(",")
        }
        Some(_) | None => directive.to_owned(),
    };
    let added = added.split(',').map(expand).collect::<Vec<_>>().join(",");
    EnvFilter::builder().parse(format!("{LOG_FILTER},{added}"))
}

/// Returns the time of the kernel log's timestamp zero, by the current clock.
pub(crate) fn compute_boot_time() -> Timestamp {
    let uptime = Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default();
    Timestamp::now().checked_sub(uptime).unwrap_or_default()
}

/// Logs the time at startup and whenever the clock is stepped, and repeats it so that it survives log rotation.
pub(crate) async fn log_clock() {
    const CHECK_INTERVAL: Duration = Duration::from_secs(10);
    const CHECKS_PER_HOUR: usize = 360;
    loop {
        let boot_time = compute_boot_time();
        KERNEL_LOG.log(&format!("{CLOCK_MARK}{:.3}", Timestamp::now()));
        for _ in 0..CHECKS_PER_HOUR {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if compute_boot_time().duration_since(boot_time).as_secs() != 0 {
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the effective filter directives, in alphabetical order.
    fn directives(added: &str) -> Vec<String> {
        let filter = log_filter(added).expect("a filter").to_string();
        let mut directives: Vec<String> = filter.split(',').map(str::to_owned).collect();
        directives.sort();
        directives
    }

    #[test]
    fn added_log_directives_keep_other_defaults() {
        assert_eq!(
            directives(""),
            ["hickory_server=warn", "info", "openraft::raft::raft_inner=off", "openraft=error"]
        );
        assert_eq!(
            directives("debug"),
            ["debug", "hickory_server=warn", "openraft::raft::raft_inner=off", "openraft=error"]
        );
        assert_eq!(
            directives("podium_store=trace,openraft=info"),
            [
                "hickory_server=warn",
                "info",
                "openraft::raft::raft_inner=off",
                "openraft=info",
                "podium_store=trace"
            ]
        );
    }

    #[test]
    fn log_filter_target_node_selects_the_daemons_own_crates() {
        let filter = log_filter("node=debug").expect("a filter");
        let subscriber = tracing_subscriber::fmt().with_env_filter(filter).finish();
        tracing::subscriber::with_default(subscriber, || {
            use tracing::{Level, enabled};
            assert!(enabled!(Level::DEBUG));
            assert!(enabled!(target: "podium_node_network::dns", Level::DEBUG));
            assert!(enabled!(target: "podium_pki::ca", Level::DEBUG));
            assert!(!enabled!(target: "podium_store", Level::DEBUG));
        });
    }

    #[test]
    fn invalid_log_filter_is_rejected() {
        assert!(log_filter("podium_store=loud").is_err());
    }
}
