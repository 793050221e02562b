//! `podium kubeconfig`: builds the admin kubeconfig from a cluster's credentials, and prints or merges it.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::Args;
use podium_client::kubeconfig::Context;
use podium_types::kinds::podium::machine::is_expelled;
use serde_json::{Value, json};

use super::objects::{MACHINES, address, votes};
use crate::connect::{Api, PORT, SecretsDir};
use crate::kubeconfig_merge;
use crate::output;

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
    of: SecretsDir,
}

pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let name = options.of.name();
    if !options.merge && !options.remove {
        let config = portable(&options.of.api(dir)?).document(name, "admin");
        return output::print_result(&config, format!("{config:#}"));
    }
    let file = kubeconfig_merge::choose_file(options.kubeconfig.as_deref(), dir)?;
    let shown = file.display().to_string();
    if options.remove {
        let removed = kubeconfig_merge::remove(&file, name)?;
        let words = if removed { "was removed from" } else { "was not in" };
        let value = json!({"kubeconfig": shown, "removed": removed});
        return output::print_result(&value, format!("cluster {name} {words} {shown}"));
    }
    let context = portable(&options.of.api(dir)?);
    let context = kubeconfig_merge::add(&file, &context, options.of.rig(dir).as_ref())?;
    output::print_result(
        &json!({"kubeconfig": shown, "context": context}),
        kubeconfig_merge::describe_merge(&file, &context),
    )
}

/// Returns the context of `api` with additional server addresses.
pub(super) fn portable(api: &Api) -> Context {
    let mut context = api.context().clone();
    // Tolerate errors, because an unhealthy cluster still needs a kubeconfig.
    let machines = api.items(MACHINES).unwrap_or_default();
    let given = api.items(ANNOUNCEMENTS).unwrap_or_default();
    context.set_servers(&with_voters(context.servers(), &machines, &given));
    context
}

/// Adds the voters' addresses if the client reaches a machine directly; behind a tunnel or load balancer they could belong to other hosts.
/// An announced API address from a pool goes first, because kubectl uses only the first server.
fn with_voters(mut urls: Vec<String>, machines: &[Value], given: &[Value]) -> Vec<String> {
    let at = |ip: &str| {
        let ip: IpAddr = ip.parse().ok()?;
        Some(format!("https://{}", SocketAddr::new(ip, PORT)))
    };
    let url = |machine: &Value| at(address(machine));
    let serves =
        |it: &&Value| it["spec"]["service"].is_null() && it["spec"]["nodes"][0].is_string();
    let lasting = given.iter().filter(serves).find_map(|it| at(it["metadata"]["name"].as_str()?));
    if machines.iter().filter_map(url).chain(lasting.clone()).any(|own| urls.contains(&own)) {
        urls.retain(|url| Some(url) != lasting.as_ref());
        urls.splice(..0, lasting);
        let voters = machines
            .iter()
            .filter(|machine| votes(machine) && !is_expelled(machine))
            .filter_map(url);
        let more: Vec<String> = voters.filter(|url| !urls.contains(url)).collect();
        urls.extend(more);
    }
    urls
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voter_addresses_are_added_only_for_direct_clients() {
        let machines = [(1, true), (2, true), (3, false)].map(|(number, votes)| {
            let address = json!({"type": "InternalIP", "address": format!("10.0.0.{number}")});
            json!({"status": {"voter": votes, "addresses": [address]}})
        });
        let urls = |url: &str| with_voters(vec![url.to_owned()], &machines, &[]);
        assert_eq!(
            urls("https://10.0.0.2:6443"),
            ["https://10.0.0.2:6443", "https://10.0.0.1:6443"]
        );
        assert_eq!(urls("https://127.0.0.1:6443"), ["https://127.0.0.1:6443"]);
        let given = [json!({"metadata": {"name": "10.0.0.200"}, "spec": {"nodes": ["n2"]}})];
        let first = |url: &str| with_voters(vec![url.to_owned()], &machines, &given).remove(0);
        assert_eq!(first("https://10.0.0.2:6443"), "https://10.0.0.200:6443");
        assert_eq!(first("https://127.0.0.1:6443"), "https://127.0.0.1:6443");
    }
}
