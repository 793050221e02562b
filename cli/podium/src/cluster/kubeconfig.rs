//! `podium kubeconfig`: builds the admin kubeconfig from a cluster's credentials, and prints or merges it.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::Args;
use podium_client::credentials::Credentials;
use podium_client::exit::ExitReason;
use podium_client::kubeconfig::Context;
use podium_views::Announcement;
use serde_json::json;

use super::objects::{Machine, list_machines};
use crate::connect::{Api, PORT, SecretsDir};
use crate::kubeconfig_merge::{self, stored_key};
use crate::{output, progress};

const ANNOUNCEMENTS: &str = "/apis/podium.dev/v1/announcements";

/// Options of `podium kubeconfig`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Merge it into your kubeconfig as the context `NAME`, and switch to that context.
    #[arg(long, group = "edit")]
    merge: bool,
    /// Remove the context from your kubeconfig, without contacting the cluster.
    #[arg(long, group = "edit")]
    remove: bool,
    /// Kubeconfig to modify. Defaults to the first file in `$KUBECONFIG`, or `~/.kube/config`.
    #[arg(long, value_name = "FILE", requires = "edit")]
    kubeconfig: Option<PathBuf>,
    #[command(flatten)]
    secrets: SecretsDir,
}

/// Prints the admin kubeconfig, merges it into the user's, or removes it from there.
pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let name = options.secrets.name();
    if !options.merge && !options.remove {
        let api = options.secrets.api(dir)?;
        warn_if_refused(api.context());
        let config = build_portable_context(&api).document(name, "admin");
        return output::print_result(&config, format!("{config:#}"));
    }
    let file = kubeconfig_merge::choose_file(options.kubeconfig.as_deref(), dir)?;
    let path = file.display().to_string();
    if options.remove {
        let credentials = Credentials::open(&options.secrets.folder(dir));
        let saved_key = credentials.and_then(|credentials| credentials.key_pem()).ok();
        let removed = kubeconfig_merge::remove(&file, name, saved_key.as_deref())?;
        let outcome = if removed { "was removed from" } else { "was not in" };
        let result = json!({"kubeconfig": path, "removed": removed});
        return output::print_result(&result, format!("cluster {name} {outcome} {path}"));
    }
    let offered = options.secrets.api(dir)?;
    let chosen = stored_key::choose(&file, offered.context(), stored_key::verify)?;
    warn_if_refused(&chosen);
    let context = build_portable_context(&Api::new(chosen)?);
    let context = kubeconfig_merge::add(&file, &context, options.secrets.rig(dir).as_ref())?;
    output::print_result(
        &json!({"kubeconfig": path, "context": context}),
        kubeconfig_merge::describe_merge(&file, &context),
    )
}

fn warn_if_refused(context: &Context) {
    let is_refusal = |error| ExitReason::of(&error) == ExitReason::Denied;
    if stored_key::verify(context).is_err_and(is_refusal) {
        progress::note(format!(
            "podium: warning: cluster {} refuses this admin key, which a rotation may have revoked",
            context.name
        ));
    }
}

/// Returns the context of `api` with additional server addresses.
pub(super) fn build_portable_context(api: &Api) -> Context {
    let mut context = api.context().clone();
    // Tolerate errors, because an unhealthy cluster still needs a kubeconfig.
    let machines = list_machines(api).unwrap_or_default();
    let announcements = api.items_as(ANNOUNCEMENTS).unwrap_or_default();
    context.set_servers(&with_voters(context.servers(), &machines, &announcements));
    context
}

/// Adds the addresses of the voters and learners if the client reaches a machine directly; behind a tunnel or load balancer they could
/// belong to other hosts.
/// An announced API address from a pool goes first, because kubectl uses only the first server.
fn with_voters(
    mut urls: Vec<String>,
    machines: &[Machine],
    announcements: &[Announcement],
) -> Vec<String> {
    let announced_url = announcements
        .iter()
        .filter(|Announcement { spec, .. }| spec.service.is_none() && !spec.nodes.is_empty())
        .find_map(|announcement| to_api_url(&announcement.metadata.name));
    let machine_urls = machines.iter().filter_map(|machine| to_api_url(machine.address()));
    let is_direct = machine_urls.chain(announced_url.clone()).any(|url| urls.contains(&url));
    if !is_direct {
        return urls;
    }
    if let Some(announced_url) = announced_url {
        urls.retain(|url| *url != announced_url);
        urls.insert(0, announced_url);
    }
    let voters = machines.iter().filter(|machine| machine.has_store() && !machine.is_expelled());
    let voter_urls = voters.filter_map(|voter| to_api_url(voter.address()));
    let added: Vec<String> = voter_urls.filter(|url| !urls.contains(url)).collect();
    urls.extend(added);
    urls
}

fn to_api_url(address: &str) -> Option<String> {
    let address: IpAddr = address.parse().ok()?;
    Some(format!("https://{}", SocketAddr::new(address, PORT)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connect::api::decode;

    #[test]
    fn voter_addresses_are_added_only_for_direct_clients() {
        let machines = [(1, true), (2, true), (3, false)].map(|(number, votes)| {
            let address = json!({"type": "InternalIP", "address": format!("10.0.0.{number}")});
            decode(&json!({"status": {"voter": votes, "addresses": [address]}})).unwrap()
        });
        let urls = |url: &str| with_voters(vec![url.to_owned()], &machines, &[]);
        assert_eq!(
            urls("https://10.0.0.2:6443"),
            ["https://10.0.0.2:6443", "https://10.0.0.1:6443"]
        );
        assert_eq!(urls("https://127.0.0.1:6443"), ["https://127.0.0.1:6443"]);
        let given =
            [decode(&json!({"metadata": {"name": "10.0.0.200"}, "spec": {"nodes": ["n2"]}}))
                .unwrap()];
        let first = |url: &str| with_voters(vec![url.to_owned()], &machines, &given).remove(0);
        assert_eq!(first("https://10.0.0.2:6443"), "https://10.0.0.200:6443");
        assert_eq!(first("https://127.0.0.1:6443"), "https://127.0.0.1:6443");
    }
}
