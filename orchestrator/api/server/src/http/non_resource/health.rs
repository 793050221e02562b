//! Health and version endpoints: `/livez`, `/readyz`, `/healthz`, `/metrics/slis` and `/version`.

use podium_store::Role;
use podium_telemetry::Exposition;
use serde_json::{Value, json};

use crate::http::Server;
use crate::http::response::{self, Reply};
use crate::query::Query;

/// The Kubernetes version reported to clients, with a Podium suffix.
pub const GIT_VERSION: &str = "v1.37.0+podium";

/// Name of the health check for the storage quota. A server with a full store stays ready, because everything else
/// works and clients need it to delete objects.
const QUOTA_CHECK: &str = "room";

/// Returns the `/version` document.
#[must_use]
pub fn version() -> Value {
    json!({
        "major": "1", "minor": "37", "gitVersion": GIT_VERSION, "gitCommit": "", "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z", "goVersion": "none", "compiler": "rustc",
        "platform": format!("linux/{}", podium_types::HOST_ARCHITECTURE),
    })
}

/// Serves `/livez`, `/readyz`, `/healthz` and their individual checks.
pub(in crate::http) fn serve(server: &Server, name: &str, query: &Query) -> Reply {
    let mut parts = name.split('/');
    let endpoint = parts.next().unwrap_or_default();
    let checks = run_checks(server, endpoint == "livez");
    match parts.next() {
        None => report_all(endpoint, &checks, query.flag("verbose")),
        Some(check_name) => match checks.iter().find(|(name, _)| *name == check_name) {
            Some((_, true)) => response::text(200, "ok"),
            Some((name, false)) => {
                response::text(500, format!("internal server error: {name} failed"))
            }
            None => response::not_found(),
        },
    }
}

/// Serves `/metrics/slis`.
pub(in crate::http) fn answer_metrics(server: &Server) -> Reply {
    let mut page = Exposition::default();
    page.gauge("kubernetes_healthcheck", "Whether a health check passes.");
    for endpoint in ["healthz", "livez", "readyz"] {
        for (name, passes) in run_checks(server, endpoint == "livez") {
            page.count(&[("name", name), ("type", endpoint)], passes.into());
        }
    }
    super::prometheus::mark_as_metrics(response::text(200, page.into_text()))
}

/// Runs the checks. A server is live if it responds, and ready if its store can serve.
fn run_checks(server: &Server, alive_only: bool) -> Vec<(&'static str, bool)> {
    let mut checks = vec![("ping", true)];
    if !alive_only {
        let status = server.pipeline.store().status();
        let serving = matches!(status.role, Role::Leader | Role::Follower | Role::Learner);
        checks.push((
            "store",
            serving && status.leader.is_some() && server.pipeline.leaderless().is_none(),
        ));
        checks.push(("shutdown", !*server.closing.borrow()));
        checks.push((QUOTA_CHECK, server.pipeline.is_within_quota()));
    }
    checks
}

/// Reports the result of all checks, with a line for each if one fails or `verbose` is set. The quota check does not
/// count.
fn report_all(endpoint: &str, checks: &[(&str, bool)], verbose: bool) -> Reply {
    let passes = checks.iter().all(|(name, passes)| *passes || *name == QUOTA_CHECK);
    if passes && !verbose {
        return response::text(200, "ok");
    }
    let format_line = |(name, passes): &(&str, bool)| {
        if *passes {
            format!("[+]{name} ok\n")
        } else {
            format!("[-]{name} failed: reason withheld\n")
        }
    };
    let lines: String = checks.iter().map(format_line).collect();
    if passes {
        response::text(200, format!("{lines}{endpoint} check passed\n"))
    } else {
        response::text(500, format!("{lines}{endpoint} check failed\n"))
    }
}
