//! `podium kubeconfig`: the administrator's, made of a cluster's secrets; printed, or merged into the user's own.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::{Value, json};

use super::objects::{MACHINES, address, votes};
use crate::connect::{Api, PORT, Secrets};
use crate::kubeconfig::{Context, merge};
use crate::output;

/// Of which cluster, and where to.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Put it into your kubeconfig as the context `NAME`, and make that the current one.
    #[arg(long, group = "edit")]
    merge: bool,
    /// Take it out of your kubeconfig again; the cluster is not asked.
    #[arg(long, group = "edit")]
    remove: bool,
    /// Your kubeconfig; the first of `$KUBECONFIG`, or `~/.kube/config`, if left out.
    #[arg(long, value_name = "FILE", requires = "edit")]
    kubeconfig: Option<PathBuf>,
    #[command(flatten)]
    of: Secrets,
}

/// Prints, merges or removes it.
pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let name = options.of.name();
    if !options.merge && !options.remove {
        let config = portable(&options.of.api(dir)?).document(name, "admin");
        return output::tell(&config, format!("{config:#}"));
    }
    let file = merge::target(options.kubeconfig.as_deref(), dir)?;
    let shown = file.display().to_string();
    if options.remove {
        let removed = merge::remove(&file, name)?;
        let words = if removed { "is taken out of" } else { "was not in" };
        let value = json!({"kubeconfig": shown, "removed": removed});
        return output::tell(&value, format!("cluster {name} {words} {shown}"));
    }
    let context = portable(&options.of.api(dir)?);
    let context = merge::add(&file, &context, options.of.rig(dir).as_ref())?;
    output::tell(&json!({"kubeconfig": shown, "context": context}), merge::added(&file, &context))
}

/// The cluster as `api` reaches it, with more ways to it.
pub(super) fn portable(api: &Api) -> Context {
    let mut context = api.context().clone();
    // A cluster that cannot list its machines needs a kubeconfig all the more.
    let machines = api.items(MACHINES).unwrap_or_default();
    context.set_servers(&with_voters(context.servers(), &machines));
    context
}

/// Who reaches one machine by its own address reaches the others so. Behind a tunnel or a balancer, those addresses may be strangers'.
fn with_voters(mut urls: Vec<String>, machines: &[Value]) -> Vec<String> {
    let url = |machine: &Value| {
        let ip: IpAddr = address(machine).parse().ok()?;
        Some(format!("https://{}", SocketAddr::new(ip, PORT)))
    };
    if machines.iter().filter_map(url).any(|own| urls.contains(&own)) {
        let voters = machines.iter().filter(|machine| votes(machine)).filter_map(url);
        let more: Vec<String> = voters.filter(|url| !urls.contains(url)).collect();
        urls.extend(more);
    }
    urls
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_are_named_to_those_who_reach_machines_directly() {
        let machines = [(1, true), (2, true), (3, false)].map(|(number, votes)| {
            let address = json!({"type": "InternalIP", "address": format!("10.0.0.{number}")});
            json!({"status": {"voter": votes, "addresses": [address]}})
        });
        let urls = |url: &str| with_voters(vec![url.to_owned()], &machines);
        assert_eq!(
            urls("https://10.0.0.2:6443"),
            ["https://10.0.0.2:6443", "https://10.0.0.1:6443"]
        );
        assert_eq!(urls("https://127.0.0.1:6443"), ["https://127.0.0.1:6443"]);
    }
}
