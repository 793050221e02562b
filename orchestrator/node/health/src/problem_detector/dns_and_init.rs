//! Derives Node conditions for upstream DNS servers that do not respond, a machine config that PID 1 has rejected, and
//! a machine that is not installed. Does no I/O.

use podium_dns::Upstream;
use podium_init::config::Problem;
use podium_init::protocol::{ConfigStatus, SlotsStatus};

use super::NodeProblem;

/// Maximum items listed in a message.
const NAMED_MAX: usize = 4;
/// Maximum message length, because field names come from the config.
const MESSAGE_CHARS_MAX: usize = 600;

/// Returns the node problem to report if upstream nameservers do not respond to queries.
pub(super) fn nameservers(upstreams: &[Upstream]) -> Option<NodeProblem> {
    let is_default = |upstream: &Upstream| upstream.domains.iter().any(|domain| domain == ".");
    let describe = |upstream: &Upstream| match upstream.domains.first() {
        Some(domain) if !is_default(upstream) => {
            format!("{} (for {domain})", upstream.address.ip())
        }
        Some(_) | None => upstream.address.ip().to_string(),
    };
    let silent = upstreams.iter().filter(|upstream| upstream.is_silent);
    let names: Vec<String> = silent.take(NAMED_MAX).map(describe).collect();
    let summary = match names.as_slice() {
        [] => return None,
        [name] => format!("its nameserver {name} does not answer"),
        names => format!("its nameservers {} do not answer", names.join(" and ")),
    };
    let mut defaults = upstreams.iter().filter(|upstream| is_default(upstream)).peekable();
    let (reason, message) = if defaults.peek().is_some()
        && defaults.all(|upstream| upstream.is_silent)
    {
        ("AllSilent", format!("{summary}, so its pods cannot resolve names outside the cluster"))
    } else {
        ("SomeSilent", summary)
    };
    Some(NodeProblem { condition: "NameserversSilent", reason, message })
}

pub(super) fn server_down() -> NodeProblem {
    let message = "its DNS server is not running, so its pods cannot resolve any name".to_owned();
    NodeProblem { condition: "NameserversSilent", reason: "AllSilent", message }
}

/// Returns the node problem to report for a rejected or rolled-back machine config. Reports only field locations,
/// because validation errors may quote secrets.
pub(super) fn config(status: &ConfigStatus) -> Option<NodeProblem> {
    let location = |problem: &Problem| {
        let field = if problem.field.is_empty() { "the document" } else { &problem.field };
        problem.line.map_or_else(|| field.to_owned(), |line| format!("{field} (line {line})"))
    };
    let locations: Vec<String> = status.problems.iter().take(NAMED_MAX).map(location).collect();
    let (reason, message) = match &status.undone {
        Some(undone) => ("ConfigUndone", undone.clone()),
        None if locations.is_empty() => return None,
        None => {
            let locations = locations.join(" and ");
            ("ConfigInvalid", format!("the machine config found at boot has errors in {locations}"))
        }
    };
    let message = message.chars().take(MESSAGE_CHARS_MAX).collect();
    Some(NodeProblem { condition: "ConfigRefused", reason, message })
}

/// Returns the node problem to report if the machine runs from its installation medium.
pub(super) fn installation(slots: &SlotsStatus) -> Option<NodeProblem> {
    let message = "Podium is not installed on its disk, so it needs the installer for every boot and cannot be upgraded";
    slots.runs_from_medium.then(|| NodeProblem {
        condition: "NotInstalled",
        reason: "RunsFromMedium",
        message: message.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nameserver_problem_lists_servers_and_detects_total_failure() {
        let upstream = |last: u8, domain: &str, silent: bool| Upstream {
            address: ([10, 0, 0, last], 53).into(),
            domains: vec![domain.to_owned()],
            sent: 1,
            unanswered: silent.into(),
            is_silent: silent,
            loops: false,
        };
        let said = |all: &[Upstream]| nameservers(all).map(|it| it.message).unwrap_or_default();
        assert_eq!(said(&[upstream(1, ".", false)]), "");
        assert_eq!(
            said(&[upstream(1, ".", true), upstream(2, ".", false), upstream(3, "corp", true)]),
            "its nameservers 10.0.0.1 and 10.0.0.3 (for corp) do not answer"
        );
        assert_eq!(
            said(&[upstream(1, ".", true), upstream(3, "corp", false)]),
            "its nameserver 10.0.0.1 does not answer, so its pods cannot resolve names outside the cluster"
        );
    }

    #[test]
    fn config_problem_omits_field_values() {
        let mut status = ConfigStatus::default();
        assert_eq!(config(&status), None);
        let reason = "must be longer, found \"hunter2\"".to_owned();
        status.problems = vec![Problem { field: "cluster.token".into(), line: Some(4), reason }];
        assert_eq!(
            config(&status).expect("a finding").message,
            "the machine config found at boot has errors in cluster.token (line 4)"
        );
        status.undone = Some("config 0a1b is undone: it was not confirmed within 40 s".to_owned());
        assert_eq!(config(&status).map(|it| it.message), status.undone);
    }
}
