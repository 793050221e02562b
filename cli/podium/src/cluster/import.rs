//! `podium cluster import`: moves namespaces in from any Kubernetes cluster, with the mechanism of the partial restore.

#[cfg(target_os = "linux")]
pub(crate) mod files;
mod read;
mod tools;
mod volumes;

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use podium_client::exit::ExitReason;
use podium_client::kubeconfig;
use podium_import::{Assessment, Findings, Import, ImportChoices, SYSTEM_NAMESPACES, Verdict};
use podium_restore::{Input, Item, Options, Source, State, VolumePlan};
use serde_json::json;

use super::object_restore::{Client, NoData, RunArgs, plan};
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress};

const SYSTEM_PREFIX: &str = "kube-system/";

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// Kubeconfig of the source cluster, which is only read unless --volumes is given.
    #[arg(long, value_name = "KUBECONFIG")]
    from: PathBuf,
    /// Context in that kubeconfig.
    #[arg(long, value_name = "NAME")]
    from_context: Option<String>,
    /// Namespaces to copy, or `kube-system/NAME` for one workload, such as an ingress controller. Without any, the whole source is checked and nothing is copied.
    #[arg(value_name = "NAMESPACE")]
    namespaces: Vec<String>,
    /// Copy the data of claims, through a temporary pod in each cluster.
    #[arg(long, requires = "namespaces")]
    volumes: bool,
    /// Give claims new, empty volumes.
    #[arg(long, requires = "namespaces", conflicts_with = "volumes")]
    empty_volumes: bool,
    /// Copy a volume even while a pod uses it. The copy may be inconsistent.
    #[arg(long, requires = "volumes")]
    allow_running: bool,
    /// Import applications even if they lose a login, an allowlist or a network policy.
    #[arg(long, requires = "namespaces", hide_short_help = true)]
    allow_unprotected: bool,
    /// Let the gateway serve this IngressClass or GatewayClass, even if it lacks some of the controller's features.
    #[arg(long, value_name = "CLASS", value_delimiter = ',', hide_short_help = true)]
    serve_class: Vec<String>,
    /// Image of the temporary pods. It needs a shell, and GNU tar if a node cannot run this program; the default is then Debian.
    #[arg(long, value_name = "IMAGE", default_value = tools::DEFAULT_IMAGE, hide_short_help = true)]
    helper_image: String,
    #[command(flatten)]
    run: RunArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Reads both clusters, adapts and simulates the objects, and reports the findings. Unless one is an obstacle, it then
/// copies the named namespaces.
pub(crate) fn run(dir: &Path, arguments: &ImportArgs) -> anyhow::Result<()> {
    let ImportArgs { namespaces, run, .. } = arguments;
    let [source, destination] = connect(dir, arguments)?;
    let system_workloads: Vec<&str> =
        namespaces.iter().filter_map(|name| name.strip_prefix(SYSTEM_PREFIX)).collect();
    let whole_namespaces: Vec<String> =
        namespaces.iter().filter(|name| !name.starts_with(SYSTEM_PREFIX)).cloned().collect();
    let contents = progress::during("reading the source cluster", || {
        read::read_source(&source, &whole_namespaces, &system_workloads)
    })
    .context("cannot read the source cluster")?;
    let existing = read::read_destination(&destination, &whole_namespaces)?;
    let choices = ImportChoices { skip: &run.skip, take_over: &arguments.serve_class };
    let mut import = Import::prepare(contents, &existing, choices);

    let options = Options {
        source: Source::Import,
        empty_volumes: arguments.empty_volumes,
        skip: run.skip.clone(),
        ..Options::default()
    };
    let items =
        plan(&Client::new(&destination, &NoData)?, Input::Saved(&import.selection), &options)?
            .items;
    let Assessment { placement, open_decisions } =
        progress::during("simulating the import", || {
            import.assess(&items, |request| super::plan::fetch(&destination, request))
        });
    let Import { selection, others, findings, .. } = import;
    let result = json!({"findings": findings.to_json(), "decisions": open_decisions});
    let report = open_decisions.iter().fold(format_findings(&findings), |report, decision| {
        format!("{report}Note: {decision}.\n")
    });
    if namespaces.is_empty() {
        return output::print_result(
            &result,
            report + "Nothing was copied. To copy namespaces, add their names to the command.",
        );
    }
    progress::note(if run.dry_run { report } else { format_findings(&findings) });
    if !run.dry_run {
        check_obstacles(arguments, &open_decisions, &findings, &items)?;
    }
    let outcome = if arguments.volumes {
        let copier = volumes::Copier::new([&source, &destination], arguments, &others, placement)?;
        let outcome = copier.helpers.clean_up_on_signal(|| {
            run.restore_objects(
                &Client::new(&destination, &copier)?,
                Input::Saved(&selection),
                options,
            )
        })?;
        copier.check_for_writers(&outcome.items)?;
        outcome
    } else {
        run.restore_objects(
            &Client::new(&destination, &NoData)?,
            Input::Saved(&selection),
            options,
        )?
    };
    run.report(&outcome, result)
}

/// Fails if the import needs a decision that the user has not made.
fn check_obstacles(
    arguments: &ImportArgs,
    open_decisions: &[String],
    findings: &Findings,
    items: &[Item],
) -> anyhow::Result<()> {
    anyhow::ensure!(
        open_decisions.is_empty(),
        "nothing was copied, because {}",
        open_decisions.join("; ")
    );
    anyhow::ensure!(
        arguments.allow_unprotected || !findings.has(Verdict::Unprotected),
        "nothing was copied, because applications would lose their protection; leave the unprotected objects out with --skip, \
         or protect them in another way and pass --allow-unprotected"
    );
    let claim_with_data =
        items.iter().find(|item| item.state != State::Excluded && item.volume != VolumePlan::None);
    if let Some(claim) = claim_with_data
        && !arguments.volumes
    {
        return Err(ExitReason::Usage.because(format!(
            "{} has data: pass --volumes to copy it, or --empty-volumes to start without it",
            claim.key
        )));
    }
    Ok(())
}

/// Returns clients for the source and the destination.
fn connect(dir: &Path, arguments: &ImportArgs) -> anyhow::Result<[Api; 2]> {
    let ImportArgs { from, from_context, namespaces, .. } = arguments;
    if let Some(name) = namespaces.iter().find(|name| SYSTEM_NAMESPACES.contains(&name.as_str())) {
        return Err(ExitReason::Usage.because(format!(
            "{name} belongs to the source cluster; name a workload as kube-system/NAME, or apply your own objects from it with kubectl"
        )));
    }
    let source = kubeconfig::read(std::slice::from_ref(from), from_context.as_deref())
        .and_then(Api::new)
        .context("--from")?;
    let destination = arguments.cluster.api(dir)?;
    if !namespaces.is_empty() && read::is_same_cluster(&source, &destination)? {
        return Err(ExitReason::Usage.because("--from names the destination itself; choose the destination with --context or --kubeconfig"));
    }
    Ok([source, destination])
}

fn format_findings(findings: &Findings) -> String {
    let table = if findings.list_rows().next().is_none() {
        String::new()
    } else {
        output::format_rows(["NAMESPACE", "OBJECT", "RESULT", "DETAIL"], findings.list_rows())
    };
    let mut report = format!("{table}{} objects need no change.\n", findings.unchanged);
    if !findings.manifests.is_empty() {
        report += "In your manifests, put these in place of the policies that they replace:\n";
        for manifest in &findings.manifests {
            // JSON is valid YAML.
            let text =
                serde_saphyr::to_string(manifest).unwrap_or_else(|_| format!("{manifest}\n"));
            report += &format!("---\n{text}");
        }
        report += "---\n";
    }
    report
}
