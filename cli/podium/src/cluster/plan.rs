//! `podium plan`: asks the cluster to simulate a drain, a machine failure, an upgrade or an apply, and prints the
//! prediction.

pub(crate) mod manifests;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::Subcommand;
use podium_client::exit::ExitReason;
use podium_diagnostics::plan::{
    FAULT_TOLERANCE_PATH, FaultTolerance, Finding, NAMESPACE_PARAMETER, PLAN_PATH, PlanReport,
    PlanRequest, QUORUM_LOST,
};
use serde_json::json;

use crate::connect::{Api, ClusterArgs, api};
use crate::{output, progress};

/// The most rows of a list in text output.
const MAX_ROWS: usize = 40;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Predict the effect of draining a machine.
    Drain {
        /// Name of the machine.
        machine: String,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Predict the effect of losing machines permanently.
    Lose {
        /// Names of the machines.
        #[arg(value_name = "MACHINE", required_unless_present = "zone")]
        machines: Vec<String>,
        /// Lose every machine with this `topology.kubernetes.io/zone` label.
        #[arg(long)]
        zone: Option<String>,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Predict the effect of a rolling OS upgrade.
    Upgrade {
        /// Maximum number of machines down at once.
        #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
        max_unavailable: Option<u16>,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Predict the effect of `kubectl apply`.
    Apply {
        /// YAML or JSON file, a directory of such files, or `-` for standard input. May be repeated.
        #[arg(
            long = "file",
            alias = "filename",
            short,
            required_unless_present = "kustomize",
            value_name = "FILE"
        )]
        filename: Vec<PathBuf>,
        /// Directory with a kustomization, which `kubectl kustomize` or `kustomize` builds.
        #[arg(long, short, conflicts_with = "filename", value_name = "DIRECTORY")]
        kustomize: Option<PathBuf>,
        /// Namespace for objects that have none (defaults to the context's).
        #[arg(long, short)]
        namespace: Option<String>,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Predict the effect of `kubectl delete`.
    Delete {
        /// The objects, as KIND/NAME or as KIND followed by names.
        #[arg(value_name = "OBJECT", required_unless_present_any = ["filename", "kustomize"])]
        objects: Vec<String>,
        /// YAML or JSON file with the objects, a directory of such files, or `-` for standard input. May be repeated.
        #[arg(long = "file", alias = "filename", short, value_name = "FILE")]
        filename: Vec<PathBuf>,
        /// Directory with a kustomization, which `kubectl kustomize` or `kustomize` builds.
        #[arg(long, short, conflicts_with = "filename", value_name = "DIRECTORY")]
        kustomize: Option<PathBuf>,
        /// The objects' namespace. Defaults to that of the kubeconfig context.
        #[arg(long, short)]
        namespace: Option<String>,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Predict the effect of rebooting a machine without a drain.
    Reboot {
        /// The machine's name.
        machine: String,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
}

/// Builds the request for a subcommand, prints the plan, and then fails if it has blockers.
pub(crate) fn run(dir: &Path, command: Command) -> anyhow::Result<()> {
    let (request, api) = match command {
        Command::Drain { machine, cluster } => (PlanRequest::Drain { machine }, cluster.api(dir)?),
        Command::Reboot { machine, cluster } => {
            (PlanRequest::Reboot { machine }, cluster.api(dir)?)
        }
        Command::Delete { mut objects, filename, kustomize, namespace, cluster } => {
            let mut manifests = Vec::new();
            if kustomize.is_some() || !filename.is_empty() {
                let documents = manifests::load(&filename, kustomize.as_deref())?;
                manifests = manifests::to_references(&documents)?;
            }
            if let [kind, names @ ..] = &objects[..]
                && !kind.contains('/')
                && !names.is_empty()
            {
                objects = names.iter().map(|name| format!("{kind}/{name}")).collect();
            }
            let api = cluster.api(dir)?;
            let namespace = namespace.unwrap_or_else(|| api.namespace().to_owned());
            (PlanRequest::Delete { namespace, objects, manifests }, api)
        }
        Command::Lose { machines, zone, cluster } => {
            (PlanRequest::Lose { machines, zone }, cluster.api(dir)?)
        }
        Command::Upgrade { max_unavailable, cluster } => {
            (PlanRequest::Upgrade { max_unavailable, stop_in_place: None }, cluster.api(dir)?)
        }
        Command::Apply { filename, kustomize, namespace, cluster } => {
            let objects = manifests::load(&filename, kustomize.as_deref())?;
            let api = cluster.api(dir)?;
            let namespace = namespace.unwrap_or_else(|| api.namespace().to_owned());
            (PlanRequest::Apply { namespace, objects }, api)
        }
    };
    let report = fetch(&api, &request)?;
    output::print_result(&json!(report), render(&report))?;
    if report.blockers.is_empty() {
        Ok(())
    } else {
        Err(ExitReason::Trouble.because("the plan has blockers"))
    }
}

/// Asks the API server to simulate a request, and returns its report.
pub(super) fn fetch(api: &Api, request: &PlanRequest) -> anyhow::Result<PlanReport> {
    let parameters = list_namespaces(request).into_iter();
    let parameters =
        parameters.map(|namespace| format!("{NAMESPACE_PARAMETER}={}", api::escaped(namespace)));
    let path = format!("{PLAN_PATH}?{}", parameters.collect::<Vec<_>>().join("&"));
    let response = api.request(
        "POST",
        path.trim_end_matches('?'),
        "application/json",
        &serde_json::to_vec(request)?,
    )?;
    let is_unknown_path = response.status == 404 && !response.body.starts_with(b"{");
    ensure!(
        !is_unknown_path,
        "the API server does not support plans; they need Podium 0.2.0 or later"
    );
    serde_json::from_value(api::json(&response)?).context("cannot decode the plan")
}

/// Lists the namespaces for which a user without cluster-wide access needs permission.
fn list_namespaces(request: &PlanRequest) -> BTreeSet<&str> {
    match request {
        PlanRequest::Delete { namespace, objects, manifests } => {
            let in_manifests =
                manifests.iter().map(|it| it.namespace.as_ref().unwrap_or(namespace));
            in_manifests.chain(objects.first().map(|_| namespace)).map(String::as_str).collect()
        }
        PlanRequest::Apply { namespace, objects } => {
            let explicit = objects.iter().map(podium_types::object::namespace);
            explicit
                .map(|explicit| if explicit.is_empty() { namespace } else { explicit })
                .collect()
        }
        _ => BTreeSet::new(),
    }
}

/// Prints the plan of an upgrade to stderr. The upgrade does not depend on it, so an error is only reported.
pub(super) fn preview_upgrade(
    api: &Api,
    max_unavailable: Option<u16>,
    stop_in_place: Option<bool>,
) {
    match fetch(api, &PlanRequest::Upgrade { max_unavailable, stop_in_place }) {
        Ok(report) => progress::note(output::sanitize(&render(&report))),
        Err(error) => progress::note(format!("continuing without a plan: {error:#}")),
    }
}

/// Fetches the fault tolerance result, if the server supports it and the user may read it.
pub(super) fn fault_tolerance(api: &Api) -> Option<FaultTolerance> {
    serde_json::from_value(api.read(FAULT_TOLERANCE_PATH).ok()?).ok()
}

/// Formats the fault tolerance section of `podium status`.
pub(super) fn render_fault_tolerance(result: &FaultTolerance) -> String {
    let verdict = match result.survives() {
        Some(true) => "yes".to_owned(),
        Some(false) => "no; `podium plan lose MACHINE` has the details".to_owned(),
        None => format!("unknown; checked {} machines so far", result.checked),
    };
    let machines = result.single_points_of_failure.iter();
    let lines = machines.filter_map(|(name, blockers)| {
        // The loss of quorum affects all workloads, so it is shown in place of any other blocker.
        let quorum_loss = blockers.iter().find(|blocker| blocker.reason == QUORUM_LOST);
        let worst = quorum_loss.or(blockers.first())?;
        Some(format!("losing {name}: {}", format_finding(worst)))
    });
    format!("survives the loss of any one machine: {verdict}{}", format_list(lines.collect()))
}

/// Formats a plan: the verdict, and a section for each list that is not empty.
fn render(report: &PlanReport) -> String {
    let ready = report.workloads.iter().map(|change| {
        format!("{}: {} -> {}", change.workload, change.ready_before, change.ready_after)
    });
    let quorum = report.quorum;
    let verdict = match report.blockers.len() {
        0 => "No blockers".to_owned(),
        1 => "1 blocker".to_owned(),
        count => format!("{count} blockers"),
    };
    let state = if quorum.holds { "holds" } else { "is lost" };
    let mut text =
        format!("{verdict}. Quorum {state} with {} of {} voters.", quorum.available, quorum.voters);
    for (title, lines) in [
        ("Blockers", report.blockers.iter().map(format_finding).collect::<Vec<_>>()),
        ("Warnings", report.warnings.iter().map(format_finding).collect()),
        ("Also taken away", report.removed.iter().map(format_finding).collect()),
        ("Reboot order", report.reboots.chunks(10).map(|names| names.join(", ")).collect()),
        ("Pods", render_pods(report)),
        ("Ready pods", ready.collect()),
        ("Not simulated", report.unknowns.clone()),
    ] {
        if !lines.is_empty() {
            text += &format!("\n\n{title}:{}", format_list(lines));
        }
    }
    text
}

/// Returns the lines of the table of pods that move, or none if no pod does.
fn render_pods(report: &PlanReport) -> Vec<String> {
    if report.pods.is_empty() {
        return Vec::new();
    }
    let rows = report.pods.iter().map(|change| {
        let pod = change.pod.as_deref().unwrap_or("(new)");
        let from = change.from.as_deref().unwrap_or_default();
        let to =
            if change.pending { "Pending" } else { change.to.as_deref().unwrap_or("(removed)") };
        [change.workload.as_str(), pod, from, to]
    });
    output::table(["WORKLOAD", "POD", "FROM", "TO"], rows).lines().map(str::to_owned).collect()
}

fn format_finding(finding: &Finding) -> String {
    format!("{} {}", finding.object, finding.message)
}

fn format_list(mut lines: Vec<String>) -> String {
    if lines.len() > MAX_ROWS {
        let omitted = lines.split_off(MAX_ROWS).len();
        lines.push(format!("and {omitted} more; `-o json` lists all"));
    }
    lines.iter().flat_map(|line| ["\n  ", line]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_names_the_loss_of_quorum_before_other_blockers() {
        let finding = |reason: &str, object: &str| Finding {
            reason: reason.to_owned(),
            object: object.to_owned(),
            message: "is lost".to_owned(),
        };
        let service = finding("NoEndpoints", "Service default/web");
        let voter = ("n1".to_owned(), vec![service.clone(), finding(QUORUM_LOST, "Cluster")]);
        let worker = ("n2".to_owned(), vec![service]);
        let single_points_of_failure = [voter, worker].into();
        let result = FaultTolerance { single_points_of_failure, ..FaultTolerance::default() };
        let text = render_fault_tolerance(&result);
        let lines: Vec<&str> = text.lines().skip(1).map(str::trim).collect();
        assert_eq!(lines, ["losing n1: Cluster is lost", "losing n2: Service default/web is lost"]);
    }
}
