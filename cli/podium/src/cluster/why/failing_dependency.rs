//! Reports a container that keeps failing to reach, or to log in to, something that it depends on.
//!
//! Only its log shows this. A client that retried and then succeeded in silence has the same last lines, so the
//! failures must have lasted, and must still recur.

use jiff::{SignedDuration, Timestamp};
use podium_remedy::remedy;
use podium_types::problem::ACKNOWLEDGED;
use serde_json::json;

use super::log_errors::{CLEAN_LINES, RBAC_DENIAL, read_log};
use crate::cluster::objects::{Pod, Trouble, WithJson};
use crate::connect::Api;
use crate::connect::api::{decode, escaped};

pub(super) const REASON: &str = "DependencyFailing";
/// How long the failures of a ready container must have lasted.
pub(super) const READY_GRACE: SignedDuration = SignedDuration::from_secs(20);
/// The same for a container that is starting, and that may be waiting for another one to start.
pub(super) const STARTING_GRACE: SignedDuration = SignedDuration::from_secs(120);
const FAILURES_MIN: usize = 3;
const WINDOW_SECONDS: i64 = 300;
const QUIET_SECONDS_MIN: i64 = 10;
const FAILURE_PHRASES: [&str; 15] = [
    "authentication failed",
    "authentication required",
    "bad address",
    "can't resolve",
    "connection refused",
    "connection timed out",
    "could not resolve",
    "could not translate host name",
    "econnrefused",
    "i/o timeout",
    "name or service not known",
    "no route to host",
    "no such host",
    "nxdomain",
    "wrongpass",
];

/// The failures at the end of a log.
#[derive(Debug, PartialEq, Eq)]
struct Failures {
    last: Timestamp,
    /// They are over if there is none for this long.
    quiet_seconds: i64,
}

/// Returns a warning if the container's failures have lasted for `grace`, and go on.
pub(super) fn examine(
    api: &Api,
    (namespace, pod, container): (&str, &str, &str),
    grace: SignedDuration,
) -> Option<WithJson<Trouble>> {
    let read = |query: String| {
        read_log(api, (namespace, pod, container), &format!("timestamps=true&{query}"))
    };
    let failures = summarize(&read(format!("tailLines=40&sinceSeconds={WINDOW_SECONDS}"))?)?;
    let first = *list_failure_times(&read(format!("sinceSeconds={WINDOW_SECONDS}"))?).first()?;
    if failures.last.duration_since(first) < grace {
        return None;
    }
    // The node's clock decides what is recent, because that of this computer may differ.
    let recent = read(format!("tailLines=40&sinceSeconds={}", failures.quiet_seconds))?;
    list_failure_times(&recent).first()?;
    let path = format!("/api/v1/namespaces/{}/pods/{}", escaped(namespace), escaped(pod));
    let stored: Pod = api.read_as(&path).ok()?;
    let reasons = stored.metadata.annotation(ACKNOWLEDGED).unwrap_or_default();
    let is_acknowledged = reasons.split(',').any(|entry| entry.trim().eq_ignore_ascii_case(REASON));
    let next = remedy!(
        "Correct the address or the credentials in its configuration, or start what it depends on. If this is \
         intended: `kubectl annotate pod {pod} -n {namespace} {ACKNOWLEDGED}={REASON}`",
        pod,
        namespace,
        ACKNOWLEDGED,
        REASON
    );
    let trouble = json!({
        "about": {"kind": "Pod", "namespace": namespace, "name": pod},
        "severity": if is_acknowledged { "Waiting" } else { "Warning" },
        "acknowledged": is_acknowledged,
        "reason": REASON,
        "cause": format!("Container {container} of pod {pod} keeps logging failed lookups, connections or logins."),
        "next": next.to_string(),
        "steps": next.steps(),
    });
    decode(&trouble).ok()
}

/// Reads a log with timestamps. Returns `None` if it has few failures, or has moved on.
fn summarize(log: &str) -> Option<Failures> {
    let times = list_failure_times(log);
    if times.len() < FAILURES_MIN || !log.lines().rev().take(CLEAN_LINES).any(is_failure) {
        return None;
    }
    let gaps = times.iter().zip(&times[1..]).map(|(one, next)| next.duration_since(*one).as_secs());
    let quiet_seconds = (gaps.max()? * 2 + 2).clamp(QUIET_SECONDS_MIN, WINDOW_SECONDS);
    Some(Failures { last: *times.last()?, quiet_seconds })
}

fn list_failure_times(log: &str) -> Vec<Timestamp> {
    let failures = log.lines().filter(|line| is_failure(line));
    failures.filter_map(|line| line.split_once(' ')?.0.parse().ok()).collect()
}

fn is_failure(line: &str) -> bool {
    let lower_case = line.to_lowercase();
    line.contains(RBAC_DENIAL) || FAILURE_PHRASES.iter().any(|phrase| lower_case.contains(phrase))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(lines: &[(u8, &str)]) -> String {
        let format =
            |(second, text): &(u8, &str)| format!("2027-01-01T00:00:{second:02}Z {text}\n");
        lines.iter().map(format).collect()
    }

    #[test]
    fn failures_end_after_twice_their_interval() {
        let refused = "connect: Connection refused";
        let slow = summarize(&log(&[(0, refused), (20, refused), (40, refused), (40, "retrying")]));
        let last = "2027-01-01T00:00:40Z".parse().unwrap();
        assert_eq!(slow, Some(Failures { last, quiet_seconds: 42 }));
        assert_eq!(summarize(&log(&[(0, refused), (1, refused)])), None);
        assert_eq!(summarize(&log(&[(0, "error: no such file"); 9])), None);
        assert_eq!(summarize(&(log(&[(0, refused); 9]) + &log(&[(1, "GET / 200"); 5]))), None);
    }
}
