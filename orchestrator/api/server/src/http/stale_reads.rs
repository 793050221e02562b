//! Which clients get the last known state from a server that has no leader.
//!
//! Programs ignore warnings, so only requests whose result is shown to a user qualify.

use http::HeaderMap;
use http::header::USER_AGENT;

/// As a request header, accepts the last known state. As a response header, marks it and gives the reason.
pub(super) const HEADER: &str = "podium-stale";

/// Commands that read an object only to describe it or to reach its pod. kubectl sends the command in a header
/// (KEP-859).
const KUBECTL_COMMANDS: [&str; 6] = ["attach", "cp", "describe", "exec", "logs", "port-forward"];

pub(super) fn are_accepted(headers: &HeaderMap) -> bool {
    let read =
        |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let command = read("kubectl-command").strip_prefix("kubectl ");
    read(HEADER) == "accept"
        || read(USER_AGENT.as_str()).starts_with("podium/")
        || command.is_some_and(|command| KUBECTL_COMMANDS.contains(&command))
}
