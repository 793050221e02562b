//! `podium cluster import`: moves namespaces in from any Kubernetes cluster, with the mechanism of the partial restore.

mod adapt;
mod exec;
mod findings;
mod source;
mod volumes;

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use podium_backup::partial::{Item, Options, Source};
use podium_client::exit::ExitReason;
use podium_client::kubeconfig;
use serde_json::{Value, json};

use super::object_restore::{Client, REPEAT, RunArgs};
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress};

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// Kubeconfig of the source cluster, which is only read unless --volumes is given.
    #[arg(long, value_name = "KUBECONFIG")]
    from: PathBuf,
    /// Context in that kubeconfig.
    #[arg(long, value_name = "NAME")]
    from_context: Option<String>,
    /// Namespaces to copy. Without any, the whole source is checked and nothing is copied.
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
    /// Image of the temporary pods. It needs sh, sleep, tail and tar.
    #[arg(long, value_name = "IMAGE", default_value = "busybox")]
    helper_image: String,
    #[command(flatten)]
    run: RunArgs,
    #[command(flatten)]
    at: ClusterArgs,
}

pub(crate) fn run(dir: &Path, arguments: &ImportArgs) -> anyhow::Result<()> {
    let ImportArgs { from, from_context, namespaces, run, .. } = arguments;
    if let Some(name) =
        namespaces.iter().find(|name| source::SYSTEM_NAMESPACES.contains(&name.as_str()))
    {
        return Err(ExitReason::Usage.because(format!(
            "{name} belongs to the source cluster; apply your own objects from it with kubectl"
        )));
    }
    let source = kubeconfig::read(std::slice::from_ref(from), from_context.as_deref())
        .and_then(Api::new)
        .context("--from")?;
    let destination = arguments.at.api(dir)?;
    let mut contents =
        progress::during("reading the source cluster", || source::read(&source, namespaces))
            .context("cannot read the source cluster")?;
    let findings = findings::check(&contents, &findings::Destination::read(&destination)?);
    let (result, text) = (json!({"findings": findings.to_json()}), findings.format());
    if namespaces.is_empty() {
        return output::print_result(
            &result,
            text + "Nothing was copied. To copy namespaces, add their names to the command.",
        );
    }
    progress::note(text);

    let mut claims = contents.objects.iter().filter(|(key, object)| {
        volumes::has_data(object) && !run.skip.iter().any(|skipped| skipped.matches(key))
    });
    if let Some((key, _)) =
        claims.next().filter(|_| !(arguments.volumes || arguments.empty_volumes || run.dry_run))
    {
        return Err(ExitReason::Usage.because(format!(
            "{key} has data: pass --volumes to copy it, or --empty-volumes to start without it"
        )));
    }
    adapt::apply(&mut contents.objects, &destination)?;
    let copier = volumes::Copier {
        source: &source,
        destination: &destination,
        image: &arguments.helper_image,
        allows_running: arguments.allow_running,
    };
    let copy_data = |item: &Item, claim: &Value, _: Option<&mut Value>| {
        if arguments.volumes { copier.copy(&item.original, claim) } else { Ok(()) }
    };
    let items = run.run(
        &Client::new(&destination, &copy_data),
        &contents.objects,
        Options {
            source: Source::Import,
            empty_volumes: arguments.empty_volumes,
            ..Options::default()
        },
    )?;
    run.report(&items, result, &[], REPEAT)
}
